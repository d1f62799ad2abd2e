//! The sizes of the namespaces that may have reached their quota. See
//! `docs/explanation/adr/0030-namespace-quotas.md`.

use crate::CollectionId;
use crate::types::quota::NamespaceUsage;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};

/// Agent endpoint: `POST` takes a [`UsageRequest`] and returns a [`UsageResponse`].
pub const NAMESPACE_USAGE_PATH: &str = "/agent/v1/namespace-usage";

/// A request for the reports that the coordinator does not have yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRequest {
    /// The IDs of the reports that the coordinator has.
    pub known: BTreeSet<u64>,
}

/// The current reports of a primary. A table without a reported namespace has no report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageResponse {
    /// The IDs of the known reports that are still current.
    pub unchanged: BTreeSet<u64>,
    /// All other reports.
    pub changed: Vec<TableUsage>,
}

/// The report on one table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableUsage {
    /// A random ID, which changes whenever `namespaces` does.
    pub id: u64,
    pub collection: CollectionId,
    pub schema: String,
    /// The namespaces that have reached the quota in this table, and those that are spread.
    pub namespaces: HashMap<String, NamespaceUsage>,
}
