//! Collects a collection's size and index state from the agents of its primaries.

use super::status_cache::is_current_table;
use super::{AgentClient, AgentStatusCache};
use atoll_core::catalog::{Catalog, Collection};
use atoll_core::diagnostics::index_status::{CollectionTotals, TableLocation, TableReport, table_locations};
use atoll_core::routing::RoutingTable;
use atoll_proto::WorkerId;
use atoll_proto::api::collection::IndexState;
use atoll_proto::internal::agent::{AgentStatus, FRESH_STATUS_TIMEOUT};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time allowed for an agent's response, on top of the [`FRESH_STATUS_TIMEOUT`] that the agent may
/// spend recounting its rows.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the totals from the cached statuses, without any request.
pub fn cached_totals(cache: &AgentStatusCache, routing: &RoutingTable, collection: &Collection) -> CollectionTotals {
    let tables = table_locations(routing, &collection.settings);
    totals(cache, &routing.catalog, collection, &tables, &BTreeMap::new())
}

/// Returns the totals after the agents recount their changed tables, so that a bulk import that
/// just ended is included. An agent whose recount exceeds [`FRESH_STATUS_TIMEOUT`] reports its
/// previous counts. One that is down or times out is represented by its cached status. Cancel safe.
pub async fn fresh_totals(
    client: &AgentClient,
    cache: &AgentStatusCache,
    routing: &RoutingTable,
    collection: &Collection,
) -> CollectionTotals {
    let tables = table_locations(routing, &collection.settings);
    let deadline = Instant::now() + FRESH_STATUS_TIMEOUT + RESPONSE_TIMEOUT;

    // Skip the agents that are known to be unresponsive.
    let should_query = |id: &WorkerId| cache.is_responsive(*id) || cache.entry(*id).is_none();
    let primaries: BTreeSet<WorkerId> = tables.iter().map(|table| table.primary).filter(should_query).collect();
    let requests = primaries.into_iter().map(async |id| {
        let worker = routing.catalog.workers.get(&id)?;
        let status = client.fresh_status(&worker.agent_url, deadline).await.ok()?;
        // A different agent may now be listening at this URL.
        (status.worker == Some(id)).then(|| (id, Arc::new(status)))
    });
    let fresh: BTreeMap<_, _> = join_all(requests).await.into_iter().flatten().collect();

    totals(cache, &routing.catalog, collection, &tables, &fresh)
}

fn totals(
    cache: &AgentStatusCache,
    catalog: &Catalog,
    collection: &Collection,
    tables: &[TableLocation],
    fresh: &BTreeMap<WorkerId, Arc<AgentStatus>>,
) -> CollectionTotals {
    let latest = |id: WorkerId| {
        let mut status = fresh.get(&id).cloned().or_else(|| cache.status(id))?;
        // A resharded shard's old schema would add the rows that have left it a second time.
        if !status.tables.iter().all(|table| is_current_table(catalog, table)) {
            Arc::make_mut(&mut status).tables.retain(|table| is_current_table(catalog, table));
        }
        Some((id, status))
    };
    let primaries: BTreeSet<WorkerId> = tables.iter().map(|table| table.primary).collect();
    let statuses: BTreeMap<WorkerId, Arc<AgentStatus>> = primaries.into_iter().filter_map(latest).collect();

    let reports = tables.iter().map(|table| TableReport {
        shard: table.shard,
        status: statuses.get(&table.primary).map(|status| &**status),
        is_up: fresh.get(&table.primary).map_or_else(|| cache.is_up(table.primary), |status| status.postgres_up),
    });
    let reports: Vec<_> = reports.collect();
    let mut totals =
        CollectionTotals::from_reports(collection.table_name(), collection.settings.index_kind(), &reports);

    let mut groups = tables.iter().filter_map(|table| catalog.workers.get(&table.primary)).map(|worker| worker.group);
    if !groups.all(|group| catalog.can_build_index(&collection.settings, group)) {
        totals.state = IndexState::Unavailable;
    }

    totals.lacks_resharded_rows = reports.iter().any(|report| {
        let is_resharded = report.shard.is_some_and(|shard| catalog.layout.resharded.contains_key(&shard));
        let mut counted = report.status.into_iter().flat_map(|status| &status.tables);
        is_resharded
            && !counted.any(|table| table.shard == report.shard && table.collection == *collection.table_name())
    });

    if collection.settings.text_index.is_some() {
        totals.with_text_index(collection.table_name(), &reports)
    } else {
        totals
    }
}
