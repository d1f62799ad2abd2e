//! Lists the combinable writes that wait for a connection.

use super::pending::{MAX_COMBINED_ROWS, PendingWrite};
use crate::routing::scope::ShardTarget;
use atoll_core::fairness::Account;
use atoll_postgres::pool::{ShardError, WriteOutput};
use atoll_postgres::sql::write::RowOutcome;
use atoll_proto::{CollectionSettings, WorkerId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A write looks for others among this many of the oldest. That bounds the cost if many write the same entry.
const MAX_EXAMINED_WRITES: usize = 2 * MAX_COMBINED_ROWS;

/// The waiting writes, oldest first. No queue is empty.
#[derive(Default)]
pub(super) struct WriteQueues(Mutex<BTreeMap<QueueKey, VecDeque<WaitingWrite>>>);

/// The writes that may share a transaction. Each API key has its own queue, so that no key uses another's share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueKey {
    worker: WorkerId,
    table: String,
    account: Account,
}

struct WaitingWrite {
    pending: Arc<PendingWrite>,
    /// The collection's settings in the write's routing snapshot.
    settings: CollectionSettings,
    taken: oneshot::Sender<oneshot::Receiver<Reply>>,
}

/// A write that belongs to a combined transaction.
pub(super) struct CombinedWrite {
    pub(super) pending: Arc<PendingWrite>,
    pub(super) reply: oneshot::Sender<Reply>,
}

/// The result of a combined transaction for one of its writes.
pub(super) enum Reply {
    Written(WriteOutput<Vec<RowOutcome>>),
    /// The write had no effect, and must run alone.
    NotWritten,
    /// The transaction may have committed.
    Unknown(ShardError),
}

/// A write's position in its queue. Dropping it removes the write.
pub(super) struct QueueSlot<'a> {
    queues: &'a WriteQueues,
    key: QueueKey,
    pending: Arc<PendingWrite>,
    taken: oneshot::Receiver<oneshot::Receiver<Reply>>,
}

impl QueueKey {
    /// Returns the key for the current request's write to `target`.
    pub(super) fn new(target: &ShardTarget) -> Self {
        Self {
            worker: target.pool.worker_id(),
            table: target.table.quoted(),
            account: atoll_fairness::current().account,
        }
    }
}

impl WriteQueues {
    pub(super) fn join(
        &self,
        key: QueueKey,
        settings: &CollectionSettings,
        pending: Arc<PendingWrite>,
    ) -> QueueSlot<'_> {
        let (sender, taken) = oneshot::channel();
        let waiting = WaitingWrite { pending: Arc::clone(&pending), settings: settings.clone(), taken: sender };
        self.lock().entry(key.clone()).or_default().push_back(waiting);

        QueueSlot { queues: self, key, pending, taken }
    }

    /// Calls `change` if the queue exists.
    fn change<T>(&self, key: &QueueKey, change: impl FnOnce(&mut VecDeque<WaitingWrite>) -> T) -> Option<T> {
        let mut queues = self.lock();
        let queue = queues.get_mut(key)?;

        let result = change(queue);
        if queue.is_empty() {
            queues.remove(key);
        }

        Some(result)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<QueueKey, VecDeque<WaitingWrite>>> {
        self.0.lock()
    }
}

impl QueueSlot<'_> {
    /// Waits until another write has taken this one, and returns the channel for the reply. Must not be called
    /// after [`Self::leave`] has returned true. Cancel safe.
    pub(super) async fn taken(&mut self) -> oneshot::Receiver<Reply> {
        (&mut self.taken).await.expect("a write that is taken receives a channel")
    }

    /// Removes the write from the queue. Returns false if another write has taken it.
    pub(super) fn leave(&self) -> bool {
        let removed = self.queues.change(&self.key, |queue| {
            let position = queue.iter().position(|waiting| Arc::ptr_eq(&waiting.pending, &self.pending))?;
            queue.remove(position)
        });

        removed.flatten().is_some()
    }

    /// Takes the waiting writes that can share a transaction with this one, which must have left the queue.
    pub(super) fn take_compatible(&self, settings: &CollectionSettings) -> Vec<CombinedWrite> {
        let taken = self.queues.change(&self.key, |queue| {
            let positions = compatible_positions(queue, &self.pending, settings);
            positions.into_iter().rev().filter_map(|position| queue.remove(position)).collect::<Vec<_>>()
        });

        let mut writes = Vec::new();
        for WaitingWrite { pending, taken, .. } in taken.into_iter().flatten() {
            let (reply, receiver) = oneshot::channel();
            // A write that was cancelled meanwhile is left out.
            if taken.send(receiver).is_ok() {
                writes.push(CombinedWrite { pending, reply });
            }
        }

        writes
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Returns the ascending positions of the writes to combine with `first`.
fn compatible_positions(
    queue: &VecDeque<WaitingWrite>,
    first: &PendingWrite,
    settings: &CollectionSettings,
) -> Vec<usize> {
    let now = Instant::now();
    let mut chosen = vec![first];
    let mut positions = Vec::new();

    for (position, waiting) in queue.iter().enumerate().take(MAX_EXAMINED_WRITES) {
        if waiting.settings == *settings && waiting.pending.can_join(&chosen, now) {
            chosen.push(&waiting.pending);
            positions.push(position);
        }
    }

    positions
}
