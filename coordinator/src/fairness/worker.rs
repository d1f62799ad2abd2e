//! Shares one worker among API keys.
//!
//! A key needs a turn for each statement. While another key is active on the worker, a key has
//! turns for half of the pool, which by default is one per CPU. Another key's statement then finds
//! a free connection. Turns are per worker and not per request, because a flood may target one
//! namespace or fan out to all shards. A request that waits for its body, an embedder, a lock or a
//! failover holds no turn.
//!
//! Searches of the agent's index have separate turns, so a hung agent does not delay statements.

use super::current;
use super::queue::{Backlog, FairPermit, FairSemaphore, KeyQueues, KeyTurn};
use atoll_core::fairness::RecentActivity;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// A request keeps `1 / TIME_RESERVE_DIVISOR` of its remaining time for the work after the wait.
const TIME_RESERVE_DIVISOR: u32 = 4;

/// The API keys' shares of one worker's connection pool.
#[derive(Debug)]
pub struct WorkerShares {
    statement_turns: KeyQueues,
    agent_turns: KeyQueues,
    /// The maximum length of one key's queue.
    max_waiters: usize,
    activity: Mutex<RecentActivity>,
    created_at: Instant,
    /// Exports hold a connection for as long as their client takes to read.
    exports: FairSemaphore,
    /// One more permit, which only a backup can take.
    backup_reserve: FairSemaphore,
}

/// The work that a turn is for.
#[derive(Debug, Clone, Copy)]
pub enum TurnKind {
    Statement,
    AgentCall,
}

/// The reason that a request got no turn.
#[derive(Debug, PartialEq, Eq)]
pub enum TurnError {
    QueueFull,
    /// Too little time would remain for the work.
    TimedOut,
}

impl WorkerShares {
    pub fn new(pool_size: usize, max_waiters: usize) -> Self {
        Self {
            // A key that is alone keeps the pool's own queue filled. The pool then stays busy, and
            // its admission control detects the overload.
            statement_turns: KeyQueues::new(pool_size * 2, pool_size / 2),
            agent_turns: KeyQueues::new(pool_size * 2, pool_size / 2),
            max_waiters,
            activity: Mutex::default(),
            created_at: Instant::now(),
            exports: FairSemaphore::with_headroom(pool_size.div_ceil(3)),
            backup_reserve: FairSemaphore::new(1),
        }
    }

    /// Waits for the current request's turn. Returns `None` at once for work without an API key.
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the key's queue is full, or if too little time would remain until `deadline`.
    pub async fn turn(&self, kind: TurnKind, deadline: Instant) -> Result<Option<KeyTurn>, TurnError> {
        let account = current().account;
        if account.key.is_none() {
            return Ok(None);
        }

        let now = Instant::now();
        let now_ms = now.saturating_duration_since(self.created_at).as_millis() as u64;
        let is_contended = self.activity.lock().record(account, now_ms);

        let turns = match kind {
            TurnKind::Statement => &self.statement_turns,
            TurnKind::AgentCall => &self.agent_turns,
        };
        if turns.backlog(account).is_some_and(|backlog| backlog.waiting >= self.max_waiters) {
            return Err(TurnError::QueueFull);
        }

        let reserve = deadline.saturating_duration_since(now) / TIME_RESERVE_DIVISOR;
        let turn = timeout_at(deadline - reserve, turns.enter(account, is_contended)).await;
        turn.map(Some).map_err(|_| TurnError::TimedOut)
    }

    /// Returns the statements that wait in the queue of the current request's key, if any.
    pub fn own_backlog(&self) -> Option<Backlog> {
        let account = current().account;
        account.key.and_then(|_| self.statement_turns.backlog(account))
    }

    /// Returns the number of statements that wait in all keys' queues.
    pub fn total_waiting(&self) -> usize {
        self.statement_turns.total_waiting()
    }

    /// Waits for a permit to run an export or a backup. The caller must bound the wait. Cancel
    /// safe.
    pub async fn export_permit(&self) -> FairPermit {
        let is_backup = current().account.is_admin_route;
        tokio::select! {
            biased;
            permit = self.exports.acquire() => permit,
            permit = self.backup_reserve.acquire(), if is_backup => permit,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fairness::scope;
    use crate::fairness::tests::tenant;
    use atoll_core::fairness::Claimant;
    use futures::FutureExt;
    use std::time::Duration;

    /// Takes up to `count` turns, without waiting.
    fn take_turns(shares: &WorkerShares, claimant: Claimant, count: usize) -> Vec<Option<KeyTurn>> {
        let deadline = Instant::now() + Duration::from_secs(60);
        (0..count)
            .filter_map(|_| scope(claimant, shares.turn(TurnKind::Statement, deadline)).now_or_never()?.ok())
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn key_gets_half_of_the_pool_only_while_another_is_active() {
        let shares = WorkerShares::new(5, 1);
        assert_eq!(take_turns(&shares, tenant(1), 12).len(), 10);
        assert_eq!(take_turns(&shares, tenant(2), 1).len(), 1);
        let flood = take_turns(&shares, tenant(1), 12);
        assert_eq!((flood.len(), take_turns(&shares, tenant(2), 12).len()), (2, 2));
        assert_eq!(take_turns(&shares, Claimant::default(), 12).len(), 12, "work without a key is not queued");
        drop(flood);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(take_turns(&shares, tenant(1), 12).len(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_is_bounded_and_affects_only_its_own_key_and_kind() {
        let shares = WorkerShares::new(5, 1);
        let deadline = Instant::now() + Duration::from_secs(60);
        let turn = |key, kind| Box::pin(scope(tenant(key), shares.turn(kind, deadline)));
        let backlog = |key| scope(tenant(key), async { shares.own_backlog().map(|own| (own.waiting, own.turns)) });
        drop(take_turns(&shares, tenant(2), 1));
        let _running = take_turns(&shares, tenant(1), 2);
        let mut waiter = turn(1, TurnKind::Statement);
        assert!(waiter.as_mut().now_or_never().is_none());
        assert_eq!((backlog(1).await, backlog(2).await), (Some((1, 2)), None));
        assert_eq!(turn(1, TurnKind::Statement).await.err(), Some(TurnError::QueueFull));
        assert!(turn(1, TurnKind::AgentCall).await.is_ok() && turn(2, TurnKind::Statement).await.is_ok());
        assert_eq!(waiter.await.err(), Some(TurnError::TimedOut));
        assert_eq!(backlog(1).await, None);
    }

    #[tokio::test]
    async fn backup_starts_while_exports_hold_all_permits() {
        let shares = WorkerShares::new(5, 1);
        let try_acquire = |claimant| scope(claimant, shares.export_permit()).now_or_never();
        let exports = [tenant(1), tenant(2), tenant(3)].map(try_acquire);
        assert_eq!(exports.each_ref().map(Option::is_some), [true, true, false]);
        let mut backup = tenant(4);
        backup.account.is_admin_route = true;
        assert!(try_acquire(backup).is_some());
    }
}
