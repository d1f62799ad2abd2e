//! The request with which a bulk write waits for an index, so that searches do not have to read
//! many rows that the index lacks. A keyword search also waits with it for an index that has missed deletes.

use crate::CollectionId;
use serde::{Deserialize, Serialize};

/// The agent's endpoint. `POST` takes a [`CatchUpRequest`], encoded with postcard. The response is
/// empty.
pub const CATCH_UP_PATH: &str = "/agent/v1/catch-up";

/// Asks an agent to respond when a table's index has the table's earlier writes. The agent responds
/// at once if the table has no usable index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatchUpRequest {
    pub collection: CollectionId,
    /// The table's schema.
    pub schema: String,
    /// The index may lack the writes of this last period before the request.
    pub max_lag_ms: u32,
    /// The agent responds after this time in any case.
    pub timeout_ms: u32,
}
