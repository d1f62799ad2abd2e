//! Caches the sizes of the namespaces that may have reached their quota.
//!
//! The reports can be large, so they are polled apart from the agents' statuses, and only while a
//! collection has a quota. A group that does not respond keeps its last reports.

use super::client::AgentClient;
use atoll_core::routing::RoutingTable;
use atoll_proto::internal::namespace_usage::{TableUsage, UsageRequest};
use atoll_proto::types::quota::NamespaceUsage;
use atoll_proto::{CollectionId, GroupId, error_chain};
use futures::future::join_all;
use parking_lot::RwLock;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// An unresponsive agent delays the next poll of the other groups by this much.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// One group's reports, by schema.
type GroupReports = HashMap<String, Vec<Arc<TableUsage>>>;
type SharedReports = Arc<RwLock<BTreeMap<GroupId, GroupReports>>>;

/// A handle to the cached reports. Clones share the cache, and polling stops when the last clone is
/// dropped.
#[derive(Clone)]
pub struct NamespaceUsageCache {
    reports: SharedReports,
    _poll_task: Arc<AbortOnDropHandle<()>>,
}

impl NamespaceUsageCache {
    /// Starts polling the primaries in the current routing table.
    pub fn start(client: AgentClient, routing: watch::Receiver<Arc<RoutingTable>>) -> Self {
        let reports = SharedReports::default();
        let poll_task = tokio::spawn(poll_loop(client, routing, Arc::clone(&reports)));
        Self { reports, _poll_task: Arc::new(AbortOnDropHandle::new(poll_task)) }
    }

    /// Returns a namespace's total usage in `schemas`, each of which is given with its group. The usage is
    /// zero for a namespace that is neither full nor spread.
    pub fn usage<'a>(
        &self,
        collection: CollectionId,
        schemas: impl Iterator<Item = (GroupId, &'a str)>,
        namespace: &str,
    ) -> NamespaceUsage {
        let reports = self.reports.read();
        let usage_in = |(group, schema): (GroupId, &str)| {
            let tables = reports.get(&group)?.get(schema)?;
            let table = tables.iter().find(|table| table.collection == collection)?;
            table.namespaces.get(namespace).copied()
        };

        schemas.filter_map(usage_in).sum()
    }
}

async fn poll_loop(client: AgentClient, routing: watch::Receiver<Arc<RoutingTable>>, reports: SharedReports) {
    loop {
        let catalog = routing.borrow().catalog.clone();
        let has_quota = catalog.collections.values().any(|collection| collection.settings.namespace_quota.is_some());
        let is_polled = |id: &GroupId| has_quota && catalog.groups.contains_key(id);
        reports.write().retain(|id, _| is_polled(id));

        if has_quota {
            let polls = catalog
                .groups
                .iter()
                .map(|(id, group)| poll_group(&client, *id, &catalog.primary(group).agent_url, &reports));
            join_all(polls).await;
        }

        sleep(POLL_INTERVAL).await;
    }
}

async fn poll_group(client: &AgentClient, group: GroupId, agent_url: &str, reports: &SharedReports) {
    let previous = reports.read().get(&group).cloned();
    let mut tables: Vec<Arc<TableUsage>> = previous.unwrap_or_default().into_values().flatten().collect();

    let request = UsageRequest { known: tables.iter().map(|table| table.id).collect() };
    let response = match client.namespace_usage(agent_url, &request, Instant::now() + POLL_TIMEOUT).await {
        Ok(response) => response,
        // The status cache reports an unresponsive agent.
        Err(error) => return tracing::debug!(error = error_chain(&error), "failed to read the namespaces' usage"),
    };

    tables.retain(|table| response.unchanged.contains(&table.id));
    tables.extend(response.changed.into_iter().map(Arc::new));

    let mut by_schema = GroupReports::new();
    for table in tables {
        by_schema.entry(table.schema.clone()).or_default().push(table);
    }
    reports.write().insert(group, by_schema);
}
