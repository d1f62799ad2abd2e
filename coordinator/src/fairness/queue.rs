//! Per-key queues in front of a shared first-in, first-out queue. Each key has only a few requests
//! in the shared queue, so keys take turns, and a key's backlog delays only that key.

use super::current;
use atoll_core::fairness::Account;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Unused queues are removed once there are this many queues.
const MIN_QUEUES_TO_PRUNE: usize = 64;
/// Caps each limit, so that the product of 2 limits fits into a semaphore.
const MAX_TURNS: usize = 16_384;

/// A semaphore whose waiters are served in turn by API key.
#[derive(Debug)]
pub struct FairSemaphore {
    queues: KeyQueues,
    permits: Arc<Semaphore>,
}

/// A permit of a [`FairSemaphore`], which is released on drop.
#[derive(Debug)]
pub struct FairPermit {
    _permit: OwnedSemaphorePermit,
    _turn: KeyTurn,
}

impl FairSemaphore {
    /// Creates a semaphore for short work. One key may hold all permits.
    pub fn new(permits: usize) -> Self {
        Self { queues: KeyQueues::new(permits, permits), permits: Arc::new(Semaphore::new(permits)) }
    }

    /// Creates a semaphore for work that other keys should not have to wait for. A key that has
    /// peers may hold only half of the permits, rounded up.
    pub fn with_headroom(permits: usize) -> Self {
        Self { queues: KeyQueues::new(permits, permits.div_ceil(2)), permits: Arc::new(Semaphore::new(permits)) }
    }

    /// Waits for a permit for the current request. The caller must bound the wait. Cancel safe.
    pub async fn acquire(&self) -> FairPermit {
        let claimant = current();
        let turn = self.queues.enter(claimant.account, claimant.has_peers).await;
        let permit = self.permits.clone().acquire_owned().await.expect("the semaphore is never closed");
        FairPermit { _permit: permit, _turn: turn }
    }
}

/// Limits each account's concurrent turns, and queues its further requests.
///
/// An account's semaphore has `alone_turns * contended_turns` permits. A turn takes one factor, so
/// that the other factor is the number of turns.
#[derive(Debug)]
pub(super) struct KeyQueues {
    alone_turns: u32,
    contended_turns: u32,
    queues: Mutex<BTreeMap<Account, Arc<KeyQueue>>>,
}

#[derive(Debug)]
struct KeyQueue {
    permits: Arc<Semaphore>,
    /// `None` while no request waits.
    backlog: Mutex<Option<Backlog>>,
}

/// One key's requests that wait for a turn.
#[derive(Debug, Clone, Copy)]
pub struct Backlog {
    pub waiting: usize,
    /// The number of concurrent turns that the key has for its latest waiter.
    pub turns: usize,
    /// The last time that the key's queue was empty.
    pub since: Instant,
}

/// One of a key's concurrent turns, which ends on drop.
#[derive(Debug)]
pub struct KeyTurn {
    _permit: OwnedSemaphorePermit,
    /// Keeps the queue from being pruned.
    _queue: Arc<KeyQueue>,
}

impl KeyQueues {
    /// Creates queues that allow an account `contended_turns` under contention, and `alone_turns`
    /// otherwise. Both are at least 1.
    pub(super) fn new(alone_turns: usize, contended_turns: usize) -> Self {
        let clamp = |turns: usize| turns.clamp(1, MAX_TURNS) as u32;
        Self { alone_turns: clamp(alone_turns), contended_turns: clamp(contended_turns), queues: Mutex::default() }
    }

    /// Waits for a turn. Cancel safe.
    pub(super) async fn enter(&self, account: Account, is_contended: bool) -> KeyTurn {
        let queue = self.queue(account);
        let weight = if is_contended { self.alone_turns } else { self.contended_turns };

        let permit = match queue.permits.clone().try_acquire_many_owned(weight) {
            Ok(permit) => permit,
            Err(_) => {
                let turns = self.alone_turns * self.contended_turns / weight;
                let _waiter = queue.add_waiter(turns as usize);
                queue.permits.clone().acquire_many_owned(weight).await.expect("the semaphore is never closed")
            }
        };

        KeyTurn { _permit: permit, _queue: queue }
    }

    /// Returns `None` if none of the account's requests waits for a turn.
    pub(super) fn backlog(&self, account: Account) -> Option<Backlog> {
        *self.lock().get(&account)?.backlog()
    }

    pub(super) fn total_waiting(&self) -> usize {
        self.lock().values().filter_map(|queue| *queue.backlog()).map(|backlog| backlog.waiting).sum()
    }

    fn queue(&self, account: Account) -> Arc<KeyQueue> {
        let mut queues = self.lock();
        if let Some(queue) = queues.get(&account) {
            return queue.clone();
        }

        if queues.len() >= MIN_QUEUES_TO_PRUNE {
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        }

        let permits = Arc::new(Semaphore::new((self.alone_turns * self.contended_turns) as usize));
        let queue = Arc::new(KeyQueue { permits, backlog: Mutex::default() });
        queues.insert(account, queue.clone());
        queue
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Account, Arc<KeyQueue>>> {
        self.queues.lock()
    }
}

impl KeyQueue {
    fn add_waiter(&self, turns: usize) -> Waiter<'_> {
        let mut backlog = self.backlog();
        let backlog = backlog.get_or_insert_with(|| Backlog { waiting: 0, turns, since: Instant::now() });

        backlog.waiting += 1;
        backlog.turns = turns;
        Waiter(self)
    }

    fn backlog(&self) -> MutexGuard<'_, Option<Backlog>> {
        self.backlog.lock()
    }
}

/// Leaves a queue's backlog on drop.
struct Waiter<'a>(&'a KeyQueue);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.backlog().take_if(|backlog| {
            backlog.waiting -= 1;
            backlog.waiting == 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fairness::scope;
    use crate::fairness::tests::tenant;
    use futures::FutureExt;

    #[tokio::test]
    async fn other_key_is_served_before_a_backlog() {
        let semaphore = FairSemaphore::new(1);
        let acquire = |key| Box::pin(scope(tenant(key), semaphore.acquire()));
        let running = acquire(1).await;
        let mut backlog = acquire(1);
        let mut other = acquire(2);
        assert!(backlog.as_mut().now_or_never().is_none() && other.as_mut().now_or_never().is_none());
        drop(running);
        assert!(backlog.as_mut().now_or_never().is_none());
        assert!(other.now_or_never().is_some());
        assert!(backlog.now_or_never().is_some());
    }

    #[tokio::test]
    async fn key_with_peers_leaves_headroom() {
        let semaphore = FairSemaphore::with_headroom(2);
        let try_acquire = |key| scope(tenant(key), semaphore.acquire()).now_or_never();
        let permits = [1, 1, 2].map(try_acquire);
        assert_eq!(permits.each_ref().map(Option::is_some), [true, false, true]);
        assert_eq!(semaphore.queues.total_waiting(), 0, "the rejected waiter was dropped");
    }

    #[tokio::test]
    async fn only_unused_queues_are_pruned() {
        let queues = KeyQueues::new(1, 1);
        let _turn = queues.enter(tenant(0).account, false).await;
        for key in 1..200 {
            drop(queues.enter(tenant(key).account, false).await);
        }
        assert!(queues.lock().len() <= MIN_QUEUES_TO_PRUNE);
        assert!(queues.enter(tenant(0).account, false).now_or_never().is_none());
    }
}
