//! Caches the latest status of every worker agent.
//!
//! Each coordinator polls all agents once per second, so that serving a request never depends on
//! another coordinator. Readers see the last completed polling round and never wait for an agent.

use super::client::AgentClient;
use crate::consistency::FreshnessTracker;
use atoll_common::failure_streak::WARNING_THRESHOLD;
use atoll_common::http::client::CallError;
use atoll_core::catalog::{Catalog, Group};
use atoll_core::consistency::GroupPosition;
use atoll_core::diagnostics::reachability::AgentReachability;
use atoll_core::failover::{MemberStatuses, is_serving_primary};
use atoll_core::rebalance::ShardSize;
use atoll_core::routing::RoutingTable;
use atoll_core::routing::replicas::staleness_bounds;
use atoll_proto::internal::agent::{AgentStatus, LARGE_NAMESPACE_ROWS, TableStats, shard_schema};
use atoll_proto::internal::moves::MoveProgress;
use atoll_proto::internal::replication::{GroupPhase, ReplayLag, ReplicationState};
use atoll_proto::{CatalogVersion, CollectionName, GroupId, MoveId, Namespace, ShardId, WorkerId, error_chain};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_millis(900);

/// Maximum age of a status that still counts as recent. Covers a few rounds, because a response can
/// be lost or a machine can be busy.
const RECENT_STATUS_WINDOW: Duration = Duration::from_secs(5);

/// A status stays current for this long if later polls time out. This tolerates a single timeout,
/// because the next response arrives within the window.
const TIMEOUT_GRACE_WINDOW: Duration = Duration::from_millis(2_500);

/// Consecutive rounds with the same outcome before an agent counts as reachable or unreachable. By
/// then this coordinator has learned whether the other coordinators observe the same.
const MIN_STABLE_ROUNDS: u32 = 6;
/// A round that started longer ago than this is no evidence of current reachability, because this
/// coordinator has stalled since.
const STALE_ROUND_THRESHOLD: Duration = Duration::from_secs(3);

/// A member report of this age or older no longer describes the server's current state.
const MAX_REPORT_AGE_MS: u64 = 2_500;

/// The result of polling one agent.
#[derive(Debug, Clone)]
pub struct AgentStatusEntry {
    /// The last status received, or `None` if the agent has never responded.
    pub status: Option<Arc<AgentStatus>>,
    /// The time at which `status` was received.
    pub last_seen_at: Option<Instant>,
    /// The error from the latest poll, or `None` if that poll succeeded.
    pub error: Option<Arc<CallError>>,
    /// Whether the ongoing failure has been logged.
    failure_logged: bool,
    /// Number of consecutive rounds with the same outcome (success or failure) as the latest.
    streak: u32,
}

impl AgentStatusEntry {
    /// Returns true if the latest poll succeeded, or timed out within [`TIMEOUT_GRACE_WINDOW`] of
    /// the last response. Any other error invalidates the status immediately.
    fn is_current(&self) -> bool {
        let Some(error) = &self.error else { return true };
        let timed_out = matches!(**error, CallError::Timeout { .. });
        timed_out && self.last_seen_at.is_some_and(|at| at.elapsed() < TIMEOUT_GRACE_WINDOW)
    }
}

/// A handle to the cached agent statuses. Clones share the cache, and polling stops when the last
/// clone is dropped.
///
/// In methods that take an `Option<ShardId>`, `None` selects a reference collection, which is not
/// sharded but copied to every group.
#[derive(Clone)]
pub struct AgentStatusCache {
    latest: Arc<RwLock<Arc<PollRound>>>,
    /// The time at which polling started.
    started_at: Instant,
    _poll_task: Arc<AbortOnDropHandle<()>>,
}

/// The cache's contents after one polling round.
#[derive(Debug, Default)]
struct PollRound {
    /// The start of the round, or `None` before the first round.
    polled_at: Option<Instant>,
    agents: BTreeMap<WorkerId, AgentStatusEntry>,
    /// For each member of a replicated group, a time whose writes it is known to have replayed.
    caught_up_at: BTreeMap<WorkerId, Instant>,
    /// Table statistics. A shard's come from its primary. A reference collection's (shard `None`)
    /// come from the first group whose primary has reported them.
    tables: BTreeMap<(Option<ShardId>, CollectionName), TableStats>,
    /// The catalog version whose shard ranges `tables` describes. `None` before the first round.
    catalog_version: Option<CatalogVersion>,
}

const UNPOISONED: &str = "the lock is only held to swap or clone, which cannot panic";

impl AgentStatusCache {
    /// Starts polling the workers in the current routing table. The visible LSNs that primaries
    /// report (every write below one is visible to new reads) are recorded in `freshness`.
    pub fn start(
        client: AgentClient,
        routing: watch::Receiver<Arc<RoutingTable>>,
        freshness: FreshnessTracker,
    ) -> Self {
        let latest = Arc::new(RwLock::new(Arc::new(PollRound::default())));
        let poll_task = tokio::spawn(poll_loop(client, routing, latest.clone(), freshness));
        Self { latest, started_at: Instant::now(), _poll_task: Arc::new(AbortOnDropHandle::new(poll_task)) }
    }

    /// Returns a worker's cache entry, or `None` if the worker has not been polled yet.
    pub fn entry(&self, worker: WorkerId) -> Option<AgentStatusEntry> {
        self.round().agents.get(&worker).cloned()
    }

    /// Returns a worker's last status, regardless of its age.
    pub fn status(&self, worker: WorkerId) -> Option<Arc<AgentStatus>> {
        self.entry(worker)?.status
    }

    /// Returns true if the worker's agent is responding, tolerating a single timeout. A different
    /// agent at the same address, whose registration was not accepted, does not count.
    pub fn is_responsive(&self, worker: WorkerId) -> bool {
        let Some(entry) = self.entry(worker) else { return false };
        entry.is_current() && entry.status.is_some_and(|status| status.worker == Some(worker))
    }

    /// Returns the workers whose agents have been consistently reachable or unreachable for several
    /// rounds. Both sets are empty if the latest round is stale.
    pub fn reachability(&self) -> AgentReachability {
        let mut reachability = AgentReachability::default();
        let round = self.round();
        if !round.is_recent() {
            return reachability;
        }

        for (id, entry) in round.agents.iter().filter(|(_, entry)| entry.streak >= MIN_STABLE_ROUNDS) {
            if entry.error.is_some() {
                reachability.unreachable.insert(*id);
            } else if entry.status.as_ref().is_some_and(|status| status.worker == Some(*id)) {
                reachability.reachable.insert(*id);
            }
        }

        reachability
    }

    /// Returns true if the worker's agent is responding and reports that PostgreSQL is up.
    pub fn is_up(&self, worker: WorkerId) -> bool {
        self.is_responsive(worker) && self.status(worker).is_some_and(|status| status.postgres_up)
    }

    /// Returns true if the worker's last status is recent and reports that PostgreSQL is up, even
    /// if the polls since then have failed.
    pub fn was_up_recently(&self, worker: WorkerId) -> bool {
        let Some(AgentStatusEntry { status: Some(status), last_seen_at: Some(at), .. }) = self.entry(worker) else {
            return false;
        };

        status.worker == Some(worker) && status.postgres_up && at.elapsed() <= RECENT_STATUS_WINDOW
    }

    /// Returns true if an agent has applied a placement, a collection or a failover that `routing` lacks.
    pub fn is_ahead_of(&self, routing: &RoutingTable) -> bool {
        routing.catalog.workers.iter().any(|(id, worker)| {
            let Some(status) = self.status(*id).filter(|_| self.is_responsive(*id)) else { return false };
            let replication = routing.catalog.groups[&worker.group].replication.as_ref();
            let generations = status.member.as_ref().zip(replication);

            let has_newer_state = status.latest_ack().is_some_and(|ack| ack.catalog_version > routing.version);
            has_newer_state || generations.is_some_and(|(member, state)| member.report.generation > state.generation)
        })
    }

    /// Returns the replication status of the given group members. Omits a member whose agent is not
    /// responding or has not observed its server recently.
    pub fn member_statuses<'a>(&self, members: impl IntoIterator<Item = &'a WorkerId>) -> MemberStatuses {
        let recent_status = |member: &WorkerId| {
            let entry = self.entry(*member).filter(AgentStatusEntry::is_current)?;
            let member_status = entry.status?.member.clone()?;
            (member_status.report.age_ms < MAX_REPORT_AGE_MS).then_some((*member, member_status))
        };

        members.into_iter().filter_map(recent_status).collect()
    }

    /// Returns true if the group is steady (not changing its primary) and its primary is serving,
    /// according to the primary's agent.
    pub fn has_primary(&self, state: &ReplicationState) -> bool {
        let primary = state.primary.worker;
        let is_serving =
            self.member_statuses([&primary]).values().any(|status| is_serving_primary(state, &status.report));

        state.phase == GroupPhase::Steady && is_serving && self.is_up(primary)
    }

    /// Returns true if the member is up and holds an in-sync replica. An agent that replaces a lost
    /// one has different data, and may not have been admitted yet.
    pub fn is_up_in_sync(&self, state: &ReplicationState, member: WorkerId) -> bool {
        let statuses = self.member_statuses([&member]);
        self.is_up(member) && statuses.values().any(|status| state.in_sync.contains(&status.report.replica))
    }

    /// Returns the replay lag of each standby as reported by the primary. Empty without a recent
    /// report.
    pub fn replay_lags(&self, primary: WorkerId) -> BTreeMap<WorkerId, ReplayLag> {
        let status = self.member_statuses([&primary]).into_values().next();
        status.map(|status| status.lags).unwrap_or_default()
    }

    /// Returns true unless the standby is known to have had all of its group's writes within
    /// `max_staleness`.
    pub fn is_standby_stale(&self, standby: WorkerId, max_staleness: Duration) -> bool {
        self.round().caught_up_at.get(&standby).is_none_or(|at| at.elapsed() > max_staleness)
    }

    /// Returns the seconds since the agent last responded, or `None` if it never has.
    pub fn last_seen_seconds_ago(&self, worker: WorkerId) -> Option<u64> {
        Some(self.entry(worker)?.last_seen_at?.elapsed().as_secs())
    }

    /// Returns the seconds since the agent last responded, or since polling started if it never
    /// has.
    pub fn unresponsive_seconds(&self, worker: WorkerId) -> u64 {
        self.last_seen_seconds_ago(worker).unwrap_or_else(|| self.started_at.elapsed().as_secs())
    }

    /// Returns the age of the agent's row counts, or `None` if it has not reported any.
    pub fn row_count_age_seconds(&self, worker: WorkerId) -> Option<u64> {
        let entry = self.entry(worker)?;
        Some(entry.status?.stats_age_seconds? + entry.last_seen_at?.elapsed().as_secs())
    }

    /// Returns the statistics of a collection's table.
    pub fn table(&self, shard: Option<ShardId>, collection: &CollectionName) -> Option<TableStats> {
        self.round().tables.get(&(shard, collection.clone())).cloned()
    }

    /// Returns the `(rows, bytes)` of a collection's table.
    pub fn size(&self, shard: Option<ShardId>, collection: &CollectionName) -> Option<(u64, u64)> {
        self.round().tables.get(&(shard, collection.clone())).map(|table| (table.rows, table.bytes))
    }

    /// Returns a move's progress as last reported by the group's primary.
    pub fn move_progress(&self, catalog: &Catalog, group: GroupId, id: MoveId) -> Option<MoveProgress> {
        let status = self.status(catalog.groups.get(&group)?.primary)?;
        status.moves.iter().find(|progress| progress.id == id).cloned()
    }

    /// Returns the total size of a shard's tables and idempotency records, or `None` until all collections have
    /// been counted.
    pub fn shard_size(&self, catalog: &Catalog, shard: ShardId) -> Option<ShardSize> {
        let mut size = catalog.shard_size(|collection| self.size(Some(shard), collection))?;
        size.bytes += self.idempotency_bytes(catalog, shard).unwrap_or(0);
        Some(size)
    }

    /// Returns the estimated size of a shard after a rewrite, or `None` until all collections have been counted.
    pub fn compacted_size(&self, catalog: &Catalog, shard: ShardId) -> Option<ShardSize> {
        let round = self.round();
        let table_size = |collection: &CollectionName| {
            let table = round.tables.get(&(Some(shard), collection.clone()))?;
            Some((table.rows, table.bytes.saturating_sub(table.reclaimable_bytes)))
        };

        let mut size = catalog.shard_size(table_size)?;
        size.bytes += self.idempotency_bytes(catalog, shard).unwrap_or(0);
        Some(size)
    }

    /// Returns the size of a shard's idempotency records, or `None` until its primary has measured them.
    fn idempotency_bytes(&self, catalog: &Catalog, shard: ShardId) -> Option<u64> {
        let placement = catalog.placements.get(&shard)?;
        let status = self.status(catalog.groups.get(&placement.group)?.primary)?;

        status.idempotency_bytes.get(&shard_schema(shard, placement.generation)).copied()
    }

    /// Returns the row count of a collection's table.
    pub fn rows(&self, shard: Option<ShardId>, collection: &CollectionName) -> Option<u64> {
        self.round().tables.get(&(shard, collection.clone())).map(|table| table.rows)
    }

    /// Returns an upper bound on the total rows of `namespaces` in a collection's table, as of the
    /// last row count. `None` if the table has not been counted.
    ///
    /// Large namespaces contribute their row counts. Each small one contributes
    /// `LARGE_NAMESPACE_ROWS`, but together no more than the rows outside all large namespaces.
    pub fn max_namespace_rows(
        &self,
        shard: Option<ShardId>,
        collection: &CollectionName,
        namespaces: &[Namespace],
    ) -> Option<u64> {
        let round = self.round();
        let table = round.tables.get(&(shard, collection.clone()))?;
        let requested: BTreeSet<&str> = namespaces.iter().map(Namespace::as_str).collect();

        let mut rows = 0;
        let mut small_count = requested.len() as u64;
        let mut remaining_rows = table.rows;
        for large in table.large_namespaces.iter().filter(|large| large.rows >= LARGE_NAMESPACE_ROWS) {
            remaining_rows = remaining_rows.saturating_sub(large.rows);
            if small_count > 0 && requested.contains(large.namespace.as_str()) {
                rows += large.rows;
                small_count -= 1;
            }
        }

        Some(rows + remaining_rows.min(small_count * LARGE_NAMESPACE_ROWS))
    }

    /// Returns true if a collection's table has a usable `hnsw` or `vchordrq` index.
    pub fn hnsw_ready(&self, shard: Option<ShardId>, collection: &CollectionName) -> bool {
        self.round().tables.get(&(shard, collection.clone())).is_some_and(|table| table.hnsw_ready)
    }

    fn round(&self) -> Arc<PollRound> {
        self.latest.read().expect(UNPOISONED).clone()
    }
}

async fn poll_loop(
    client: AgentClient,
    mut routing: watch::Receiver<Arc<RoutingTable>>,
    latest: Arc<RwLock<Arc<PollRound>>>,
    freshness: FreshnessTracker,
) {
    let mut ticker = interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        ticker.tick().await;
        // The state machine owns the sender, so a closed channel means that the coordinator is
        // shutting down.
        if routing.has_changed().is_err() {
            return;
        }

        let current_routing = routing.borrow_and_update().clone();
        let previous_round = latest.read().expect(UNPOISONED).clone();
        let polled_at = Instant::now();
        let agents = poll_agents(&client, &current_routing, &previous_round).await;

        for (group, position) in visible_positions(&agents, &current_routing) {
            freshness.record_visible_lsn(group, position);
        }

        let round = PollRound::new(polled_at, agents, &current_routing, &previous_round);
        *latest.write().expect(UNPOISONED) = Arc::new(round);
    }
}

async fn poll_agents(
    client: &AgentClient,
    routing: &RoutingTable,
    previous_round: &PollRound,
) -> BTreeMap<WorkerId, AgentStatusEntry> {
    let deadline = Instant::now() + POLL_TIMEOUT;
    let requests = routing.catalog.workers.iter().map(async |(id, worker)| {
        let previous = previous_round.agents.get(id).and_then(|entry| entry.status.as_deref());
        let response = client.worker_status(*id, worker, previous, deadline).await;
        (*id, worker.name.to_string(), response)
    });

    let mut responses: FuturesUnordered<_> = requests.collect();
    let mut agents = BTreeMap::new();
    while let Some((id, name, response)) = responses.next().await {
        let previous = previous_round.agents.get(&id);
        let same_outcome =
            previous.filter(|previous| previous_round.is_recent() && previous.error.is_none() == response.is_ok());
        let streak = same_outcome.map_or(1, |previous| previous.streak.saturating_add(1));

        let entry = match response {
            Ok(status) => entry_after_success(&name, previous, status, streak),
            Err(error) => entry_after_failure(&name, previous, error, streak),
        };
        agents.insert(id, entry);
    }

    agents
}

/// Returns the entry of an agent that has responded, and logs the end of a logged outage.
fn entry_after_success(
    name: &str,
    previous: Option<&AgentStatusEntry>,
    status: AgentStatus,
    streak: u32,
) -> AgentStatusEntry {
    if previous.is_some_and(|previous| previous.failure_logged) {
        tracing::info!(worker = name, "the agent is responding again");
    }

    AgentStatusEntry {
        status: Some(status.into()),
        last_seen_at: Some(Instant::now()),
        error: None,
        failure_logged: false,
        streak,
    }
}

/// Returns the entry of an agent whose poll has failed, which retains its last status. Logs each outage once.
fn entry_after_failure(
    name: &str,
    previous: Option<&AgentStatusEntry>,
    error: CallError,
    streak: u32,
) -> AgentStatusEntry {
    let should_warn = previous.is_some_and(|previous| should_warn(previous, &error));
    if previous.is_none() {
        // When both start at the same time, the coordinator is often ready before the agent.
        tracing::info!(worker = name, error = error_chain(&error), "the agent is not responding yet");
    } else if should_warn {
        tracing::warn!(worker = name, error = error_chain(&error), "the agent is not responding");
    }

    AgentStatusEntry {
        status: previous.and_then(|previous| previous.status.clone()),
        last_seen_at: previous.and_then(|previous| previous.last_seen_at),
        error: Some(error.into()),
        failure_logged: should_warn || previous.is_none_or(|previous| previous.failure_logged),
        streak,
    }
}

/// Returns true if a failed poll warrants a warning. Each outage is logged once, and an agent that
/// has never responded causes no warning. Timeouts are normal on a busy machine, so they count only
/// if they repeat and the last response is older than [`WARNING_THRESHOLD`].
fn should_warn(previous: &AgentStatusEntry, error: &CallError) -> bool {
    let is_brief = previous.error.is_none() || previous.last_seen_at.is_some_and(|at| at.elapsed() < WARNING_THRESHOLD);
    let is_brief_stall = is_brief && matches!(error, CallError::Timeout { .. });
    !previous.failure_logged && !is_brief_stall
}

/// Returns the visible LSNs that primaries reported in this round. Each is paired with the group's
/// generation from before the poll.
fn visible_positions(
    agents: &BTreeMap<WorkerId, AgentStatusEntry>,
    routing: &RoutingTable,
) -> Vec<(GroupId, GroupPosition)> {
    let position = |(id, group): (&GroupId, &Group)| {
        let entry = agents.get(&group.primary).filter(|entry| entry.error.is_none())?;
        let lsn = entry.status.as_ref()?.visible_lsn?;
        Some((*id, GroupPosition { generation: group.generation, lsn }))
    };

    routing.catalog.groups.iter().filter_map(position).collect()
}

/// Updates [`PollRound::caught_up_at`] from the primaries that responded in this round. A response may
/// have been delayed, so its ages count from `polled_at`, which precedes the request.
fn caught_up_times(
    polled_at: Instant,
    agents: &BTreeMap<WorkerId, AgentStatusEntry>,
    catalog: &Catalog,
    previous_round: &PollRound,
) -> BTreeMap<WorkerId, Instant> {
    let mut times = previous_round.caught_up_at.clone();
    times.retain(|worker, _| catalog.workers.contains_key(worker));

    for entry in catalog.groups.values().filter_map(|group| agents.get(&group.primary)) {
        let AgentStatusEntry { status: Some(status), error: None, .. } = entry else {
            continue;
        };

        for (member, staleness) in status.member.iter().flat_map(staleness_bounds) {
            match polled_at.checked_sub(staleness) {
                Some(caught_up_at) => times.insert(member, caught_up_at),
                None => times.remove(&member),
            };
        }
    }

    times
}

/// Returns false for the statistics of a schema that is not the shard's current one. A resharded
/// shard can keep its ID and its group, but not its generation.
pub(super) fn is_current_table(catalog: &Catalog, table: &TableStats) -> bool {
    let Some((shard, generation)) = table.shard.zip(table.generation) else { return true };
    catalog.placements.get(&shard).is_some_and(|placement| placement.generation == generation)
}

impl PollRound {
    fn is_recent(&self) -> bool {
        self.polled_at.is_some_and(|at| at.elapsed() < STALE_ROUND_THRESHOLD)
    }

    fn new(
        polled_at: Instant,
        agents: BTreeMap<WorkerId, AgentStatusEntry>,
        routing: &RoutingTable,
        previous_round: &Self,
    ) -> Self {
        let caught_up_at = caught_up_times(polled_at, &agents, &routing.catalog, previous_round);
        let mut round = Self {
            polled_at: Some(polled_at),
            agents,
            caught_up_at,
            catalog_version: Some(routing.version),
            ..Self::default()
        };

        for group in routing.catalog.groups.values() {
            let Some(status) = round.agents.get(&group.primary).and_then(|entry| entry.status.clone()) else {
                continue;
            };

            for table in &status.tables {
                // Skip shards that have moved away or are still moving in, or they would be counted
                // twice.
                let owned = table.shard.is_none_or(|shard| {
                    routing.shard(shard).is_some_and(|route| route.primary.worker == group.primary)
                });
                if owned && is_current_table(&routing.catalog, table) {
                    // Every group has a copy of a reference collection. The first group's copy
                    // wins.
                    let key = (table.shard, table.collection.clone());
                    round.tables.entry(key).or_insert_with(|| table.clone());
                }
            }
        }

        // A move does not change a shard's rows or index, so keep the previous statistics until the
        // new owner reports its own. Resharding does change them.
        let has_same_rows = |shard: ShardId| {
            routing.shard(shard).is_some_and(|route| Some(route.range_version) <= previous_round.catalog_version)
        };
        for (key @ (shard, collection), table) in &previous_round.tables {
            let still_exists = || shard.is_none_or(has_same_rows) && routing.catalog.table_owner(collection).is_some();
            if !round.tables.contains_key(key) && still_exists() {
                round.tables.insert(key.clone(), table.clone());
            }
        }

        round
    }
}

#[cfg(test)]
#[path = "status_cache_tests.rs"]
mod tests;
