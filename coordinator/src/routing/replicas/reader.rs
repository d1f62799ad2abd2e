//! Runs the reads of one request on the replicas that its [`ReadPolicy`] permits.

use super::hedge::{HedgeDelays, hedged_request};
use super::{ReadPolicy, ReplicaRouter};
use crate::routing::failover_retry::WaitPermit;
use crate::routing::scope::{ShardTarget, read_with_retry, wait_for_catalog_version};
use atoll_core::consistency::{GroupPosition, ReplayCheck, ReplayRequirement, SessionToken};
use atoll_core::routing::replicas::{HedgeBudget, rank_replicas};
use atoll_postgres::pool::{ShardError, WorkerPool};
use atoll_postgres::sql::{LsnTracking, ReadOutput, visible_lsn};
use atoll_proto::api::search::Consistency;
use atoll_proto::{CatalogVersion, Lsn, WorkerId, error_chain};
use parking_lot::{Mutex, MutexGuard};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum wait for a standby to replay the required LSN. Replay usually takes less time than a
/// read. After this, the read falls back to the primary.
const REPLAY_TIMEOUT: Duration = Duration::from_millis(50);
/// Interval between polls of a standby's replay LSN.
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(4);
/// A replica counts as stalled if it has not responded within 1/4 of the remaining time.
const STALL_TIMEOUT_DIVISOR: u32 = 4;
/// Maximum number of passes over a group's replicas. One pass may not suffice: a standby closes its
/// connections while it is promoted, and another replica may be down.
const MAX_ROUNDS: usize = 3;
const ROUND_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Routes the reads of one request to replicas, and tracks the WAL positions that they observed.
pub(crate) struct ReplicaReader<'a> {
    router: &'a ReplicaRouter,
    policy: ReadPolicy,
    /// The version of the routing snapshot that the request started with. After a restart, the
    /// request's routes are newer, which is safe.
    catalog_version: CatalogVersion,
    /// The token that the client sent.
    session: SessionToken,
    /// The WAL positions that this request's reads observed.
    observed: Mutex<SessionToken>,
    /// The permit to wait for a failover, shared by all reads of the request.
    wait_permit: WaitPermit,
}

/// Selects the replica that a read tries first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaPreference {
    /// The best-ranked replica.
    Any,
    /// The replica that served the previous round, which is known to have the rows that it
    /// returned.
    Previous,
}

impl<'a> ReplicaReader<'a> {
    pub(crate) fn new(
        router: &'a ReplicaRouter,
        policy: ReadPolicy,
        catalog_version: CatalogVersion,
        session: SessionToken,
    ) -> Self {
        Self {
            router,
            policy,
            catalog_version,
            session,
            observed: Mutex::default(),
            wait_permit: WaitPermit::default(),
        }
    }

    /// Returns true if the request may read only primaries.
    pub(crate) fn is_primary_only(&self) -> bool {
        self.policy.consistency == Consistency::Primary
    }

    /// Returns true if the session token is from a newer catalog version than this request's routing
    /// snapshot, so that any shard may have moved.
    pub(crate) fn is_routing_stale(&self) -> bool {
        self.session.catalog_version() > self.catalog_version
    }

    /// Returns the client's token, advanced by the positions that this request observed.
    pub(crate) fn session_token(&self) -> SessionToken {
        self.session.followed_by(&self.observed.lock())
    }

    /// Runs `read` on a replica in the group of `target`. Returns the replica that served it, along
    /// with the result.
    pub(crate) async fn read<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: &ShardTarget,
        preference: ReplicaPreference,
        deadline: Instant,
        read: impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> (ShardTarget, Result<T, ShardError>) {
        match self.policy.consistency {
            Consistency::Primary => self.read_primary(target, deadline, &read).await,
            Consistency::Session => box_future(|| self.read_session(target, preference, deadline, &read)).await,
            Consistency::Eventual => box_future(|| self.read_eventual(target, preference, deadline, &read)).await,
        }
    }

    async fn read_primary<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: &ShardTarget,
        deadline: Instant,
        read: &impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> (ShardTarget, Result<T, ShardError>) {
        let session = &self.session;
        let catalog_version = self.catalog_version;
        let read = |target: ShardTarget| async move {
            target.check_not_superseded(session, catalog_version)?;
            Ok(read(target, LsnTracking::Off).await?.value)
        };

        self.read_primary_with_retry(target, deadline, read).await
    }

    /// Reads from the primary. Waits for a failover unless the request accepts a partial result.
    async fn read_primary_with_retry<T, F: Future<Output = Result<T, ShardError>>>(
        &self,
        target: &ShardTarget,
        deadline: Instant,
        read: impl Fn(ShardTarget) -> F,
    ) -> (ShardTarget, Result<T, ShardError>) {
        let ReplicaRouter { routing_watch, workers, failover, .. } = self.router;
        if self.policy.allows_partial {
            // A client that accepts a partial result does not wait for a missing shard.
            read_with_retry(routing_watch, workers, target, deadline, read).await
        } else {
            failover.read_with_failover(target, deadline, &self.wait_permit, read).await
        }
    }

    /// Reads from any replica, with hedging. Repeats the pass over the replicas after a transient
    /// failure.
    async fn read_eventual<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: &ShardTarget,
        preference: ReplicaPreference,
        deadline: Instant,
        read: &impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> (ShardTarget, Result<T, ShardError>) {
        let ReplicaRouter { routing_watch, workers, .. } = self.router;
        let mut target = target.clone();
        let mut round = 1;

        loop {
            // During a failover, a read that no standby can serve waits for the new primary.
            let standbys = &target.route.standbys;
            if !standbys.is_empty() && standbys.iter().all(|standby| self.is_stale(standby.worker)) {
                let primary = target.on_member(workers, &target.route.primary);
                return self.read_primary(&primary, deadline, read).await;
            }

            let mut failures = match self.read_hedged(&target, preference, deadline, read).await {
                Ok((target, value)) => return (target, Ok(value)),
                Err(failures) => failures,
            };

            if failures.iter().any(|error| matches!(error, ShardError::Stale { .. })) {
                // A lagging standby may not have the table yet. If the primary lacks it too, the
                // shard has moved.
                let primary = target.on_member(workers, &target.route.primary);
                match self.read_primary(&primary, deadline, read).await {
                    (target, Ok(value)) => return (target, Ok(value)),
                    (_, Err(error)) => failures.push(error),
                }
            }

            let error = failures.pop().expect("the primary is always tried, so there is at least one failure");
            let may_retry = round < MAX_ROUNDS && is_transient_server_error(&error);
            if !may_retry || Instant::now() + ROUND_RETRY_DELAY >= deadline {
                return (target, Err(error));
            }

            sleep(ROUND_RETRY_DELAY).await;
            target = target.refresh(routing_watch, workers).unwrap_or(target);
            round += 1;
        }
    }

    /// Makes one pass over the group's replicas. Returns the first success, or else all failures.
    async fn read_hedged<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: &ShardTarget,
        preference: ReplicaPreference,
        deadline: Instant,
        read: &impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> Result<(ShardTarget, T), Vec<ShardError>> {
        let replicas = self.ranked_replicas(target, preference);
        let first_pool = replicas.first().map(|target| target.pool.clone());
        let hedge_delay = first_pool.as_ref().and_then(|pool| pool.hedge_delay());
        let delays = HedgeDelays { hedge_delay, ..hedge_delays(deadline) };
        self.hedge_budget().record_read();

        // A slow server may merely be busy, and hedging adds load, so it draws on the budget.
        // After the stall timeout, a server that responds to no request at all is hedged
        // regardless.
        let may_hedge = |is_early_hedge: bool| {
            let is_hung = !is_early_hedge && first_pool.as_ref().is_some_and(|pool| pool.is_unresponsive());
            is_hung || self.hedge_budget().try_spend()
        };

        let attempts = replicas.into_iter().map(|target| async move {
            let pool = target.pool.clone();
            let read_guard = pool.start_read();
            let result = read(target.clone(), LsnTracking::Off).await;

            match &result {
                Ok(_) => read_guard.record_success(),
                Err(error) if is_transient_server_error(error) => read_guard.record_failure(),
                Err(_) => {}
            }
            result.map(|output| (target, output.value))
        });

        hedged_request(attempts, delays, may_hedge).await
    }

    /// Reads from a standby that has replayed the session's position, falling back to the primary.
    async fn read_session<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: &ShardTarget,
        preference: ReplicaPreference,
        deadline: Instant,
        read: &impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> (ShardTarget, Result<T, ShardError>) {
        let Some(target) = &self.refresh_for_session(target, deadline).await else {
            return (target.clone(), Err(ShardError::Stale { worker: target.pool.worker().to_owned() }));
        };

        let route = &target.route;
        let catalog_version = self.catalog_version.max(self.session.catalog_version());
        let must_use_primary = preference == ReplicaPreference::Previous && target.is_primary();
        let requirement = ReplayRequirement::for_session(
            &self.session,
            route.group,
            route.group_generation,
            catalog_version,
            target.collection_version,
        );
        let requirement = requirement.filter(|_| !must_use_primary);

        let primary = target.on_member(&self.router.workers, &route.primary);
        let mut targets = if requirement.is_some() { self.ranked_replicas(target, preference) } else { Vec::new() };
        targets.retain(|target| !target.is_primary());
        targets.push(primary.clone());

        let replay_deadline = Instant::now() + REPLAY_TIMEOUT;
        let attempts = targets.into_iter().map(|target| async move {
            match requirement.filter(|_| !target.is_primary()) {
                Some(requirement) => {
                    self.read_session_standby(target, requirement, replay_deadline, read).await.ok_or(None)
                }
                None => self.read_session_primary(target, deadline, read).await.map_err(Some),
            }
        });

        match hedged_request(attempts, hedge_delays(deadline), |is_early_hedge| !is_early_hedge).await {
            Ok((target, value)) => (target, Ok(value)),
            Err(failures) => {
                let error = failures.into_iter().flatten().next();
                (primary, Err(error.expect("the primary is always tried and reports its error")))
            }
        }
    }

    /// Resolves `target` in a routing snapshot at least as new as the session token. Returns `None`
    /// if no such snapshot arrives in time, or if the table was dropped or resharded.
    ///
    /// An older snapshot may point to a former primary that lacks the session's writes.
    async fn refresh_for_session(&self, target: &ShardTarget, deadline: Instant) -> Option<ShardTarget> {
        let required_version = self.session.catalog_version();
        if required_version <= self.catalog_version {
            return Some(target.clone());
        }

        let ReplicaRouter { routing_watch, workers, .. } = self.router;
        if wait_for_catalog_version(routing_watch, required_version, deadline).await {
            target.refresh(routing_watch, workers)
        } else {
            None
        }
    }

    /// Reads from the primary, and records the LSN after the read for the session token.
    async fn read_session_primary<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: ShardTarget,
        deadline: Instant,
        read: &impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> Result<(ShardTarget, T), ShardError> {
        let read = |target: ShardTarget| {
            let worker = target.pool.worker().to_owned();
            let read_future = read(target, LsnTracking::After);
            async move {
                let ReadOutput { value, wal_span } = read_future.await?;
                match wal_span {
                    Some(wal_span) if !wal_span.is_standby => Ok((value, wal_span.after)),
                    // The server is no longer the primary, so the routing snapshot is stale.
                    Some(_) | None => Err(ShardError::Stale { worker }),
                }
            }
        };

        let (target, result) = self.read_primary_with_retry(&target, deadline, read).await;
        let (value, after) = result?;

        self.record_position(&target, after);
        Ok((target, value))
    }

    /// Reads from a standby once it satisfies `requirement`. Returns `None` if the read fails, or
    /// if the standby cannot be shown to satisfy it in time.
    async fn read_session_standby<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: ShardTarget,
        requirement: ReplayRequirement,
        replay_deadline: Instant,
        read: &impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> Option<(ShardTarget, T)> {
        let pool = target.pool.clone();
        loop {
            let read_guard = pool.start_read();
            let ReadOutput { value, wal_span } = match read(target.clone(), LsnTracking::BeforeAndAfter).await {
                Ok(output) => output,
                Err(error) => {
                    tracing::debug!(error = error_chain(&error), "session read from a standby failed");
                    if is_transient_server_error(&error) {
                        read_guard.record_failure();
                    }
                    return None;
                }
            };
            read_guard.record_success();

            let wal_span = wal_span?;
            match requirement.check(&wal_span) {
                ReplayCheck::Satisfied => {
                    self.record_position(&target, wal_span.after);
                    return Some((target, value));
                }
                // Poll the replay LSN, which is far cheaper than repeating the read.
                ReplayCheck::Lagging if wait_for_replay(&pool, requirement.lsn(), replay_deadline).await => {}
                ReplayCheck::Lagging | ReplayCheck::Incomparable => return None,
            }
        }
    }

    /// Returns the group's eligible replicas in the order in which to try them. Skips standbys that
    /// may exceed the request's `max_staleness`.
    fn ranked_replicas(&self, target: &ShardTarget, preference: ReplicaPreference) -> Vec<ShardTarget> {
        let route = &target.route;
        let workers = &self.router.workers;

        let standbys = route.standbys.iter().filter(|standby| !self.is_stale(standby.worker));
        let members = std::iter::once(&route.primary).chain(standbys);
        let targets: Vec<ShardTarget> = members.map(|member| target.on_member(workers, member)).collect();

        let costs: Vec<u64> = targets.iter().map(|target| target.pool.read_cost()).collect();
        let order = rank_replicas(&costs, rand::random());
        let mut targets: Vec<ShardTarget> = order.into_iter().map(|member| targets[member].clone()).collect();

        if preference == ReplicaPreference::Previous {
            let is_other = |member: &ShardTarget| member.pool.worker_id() != target.pool.worker_id();
            targets.sort_by_key(is_other);
        }

        targets
    }

    fn is_stale(&self, standby: WorkerId) -> bool {
        self.policy.max_staleness.is_some_and(|max_lag| self.router.status_cache.is_standby_stale(standby, max_lag))
    }

    /// Records that a read at `target` observed nothing beyond `lsn`.
    fn record_position(&self, target: &ShardTarget, lsn: Lsn) {
        let position = GroupPosition { generation: target.route.group_generation, lsn };
        // The current version is at least as new as the one that resolved `target`.
        let catalog_version = self.router.routing_watch.borrow().version;
        self.observed.lock().add(target.route.group, position, catalog_version);
    }

    fn hedge_budget(&self) -> MutexGuard<'_, HedgeBudget> {
        self.router.hedge_budget.lock()
    }
}

/// Creates a future on the heap in a separate stack frame, so that its size inflates neither the
/// future nor the stack of the common path.
#[inline(never)]
fn box_future<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::pin(create())
}

/// Waits until a standby has replayed its WAL up to `required_lsn`. Returns false on a timeout or
/// an error.
async fn wait_for_replay(pool: &WorkerPool, required_lsn: Lsn, replay_deadline: Instant) -> bool {
    while Instant::now() < replay_deadline {
        sleep(REPLAY_POLL_INTERVAL).await;
        match visible_lsn(pool, replay_deadline + REPLAY_TIMEOUT).await {
            Ok(replayed) if replayed >= required_lsn => return true,
            Ok(_) => {}
            Err(_) => return false,
        }
    }

    false
}

/// Returns the hedge delays for a read that is due at `deadline`, without an early hedge.
fn hedge_delays(deadline: Instant) -> HedgeDelays {
    let remaining = deadline.saturating_duration_since(Instant::now());
    HedgeDelays { hedge_delay: None, stall_timeout: remaining / STALL_TIMEOUT_DIVISOR }
}

/// Returns true if an error is caused by the server's state rather than by the request, and may
/// clear soon.
fn is_transient_server_error(error: &ShardError) -> bool {
    match error {
        ShardError::Unreachable { .. }
        | ShardError::ConnectionLost { .. }
        | ShardError::Superseded { .. }
        | ShardError::DeadlineExceeded { .. }
        | ShardError::StatementTimeout { .. }
        | ShardError::Overloaded { .. } => true,
        ShardError::InDoubt { .. }
        | ShardError::Stale { .. }
        | ShardError::Fenced { .. }
        | ShardError::Conflict { .. }
        | ShardError::StaleBatch { .. }
        | ShardError::IndexUnavailable { .. }
        | ShardError::PermissionDenied { .. }
        | ShardError::Memory(_)
        | ShardError::Rejected { .. }
        | ShardError::MalformedRow { .. } => false,
    }
}
