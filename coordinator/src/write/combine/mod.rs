//! Combines small writes that wait for a connection to the same shard into one transaction, like PostgreSQL's
//! group commit. See "Combined writes" in `docs/explanation/consistency.md`.
//!
//! A write never waits in order to be combined. It is in one of these states:
//!
//! 1. **Waiting.** It waits for a connection like any other request, and is also listed in its table's queue. If
//!    it fails or is cancelled, it leaves the queue and has had no effect.
//! 2. **Combined.** It has received a connection, or an earlier write has taken it from the queue. A separate task
//!    runs the transaction until the latest of the deadlines, so that one request's timeout or cancellation
//!    cannot fail another.
//! 3. **Alone.** It runs in its own transaction. That happens if it found a free connection or no other write, if
//!    its idempotency key has a record, or if the combined transaction was rolled back.
//!
//! If the outcome of a combined transaction is unknown, so is that of each of its writes.

mod pending;
mod queue;

pub(super) use pending::PendingWrite;

use crate::routing::scope::ShardTarget;
use atoll_postgres::pool::{Checkout, ShardError, WriteOutput, unless_superseded};
use atoll_postgres::sql::idempotency::IdempotentOutcome;
use atoll_postgres::sql::write::{RowOutcome, RowWrite};
use atoll_postgres::sql::{combined_write, write};
use atoll_proto::{Distribution, error_chain};
use futures::future::join_all;
use queue::{CombinedWrite, QueueKey, Reply, WriteQueues};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Executes writes of rows. Clones share their queues.
#[derive(Clone, Default)]
pub(super) struct WriteCombiner {
    queues: Arc<WriteQueues>,
}

/// The end of a write's wait for a connection.
enum Admission {
    Alone(Box<Checkout>),
    Combined(oneshot::Receiver<Reply>),
}

impl WriteCombiner {
    /// Makes one attempt to write rows atomically. Returns one outcome per row.
    ///
    /// Dropping the future leaves the outcome unknown.
    pub(super) async fn write(
        &self,
        target: ShardTarget,
        pending: PendingWrite,
    ) -> Result<WriteOutput<IdempotentOutcome<RowOutcome>>, ShardError> {
        // The steps of an attempt detect a failover themselves, but could miss one that happens between them.
        unless_superseded(&target.pool, Box::pin(self.attempt(&target, Arc::new(pending)))).await
    }

    async fn attempt(
        &self,
        target: &ShardTarget,
        pending: Arc<PendingWrite>,
    ) -> Result<WriteOutput<IdempotentOutcome<RowOutcome>>, ShardError> {
        let worker = || target.pool.worker().to_owned();

        let mut checkout = None;
        if pending.is_combinable(&target.table.settings) {
            match self.admit(target, &pending).await? {
                Admission::Alone(own) => checkout = Some(own),
                Admission::Combined(reply) => match timeout_at(pending.deadline, reply).await {
                    Ok(Ok(Reply::Written(WriteOutput { value, lsn }))) => {
                        return Ok(WriteOutput { value: IdempotentOutcome::Executed(value), lsn });
                    }
                    Ok(Ok(Reply::NotWritten)) if Instant::now() <= pending.send_by => {}
                    Ok(Ok(Reply::NotWritten)) => return Err(ShardError::StatementTimeout { worker: worker() }),
                    Ok(Ok(Reply::Unknown(error))) => return Err(error),
                    // The transaction's task has panicked.
                    Ok(Err(_)) => return Err(ShardError::InDoubt { worker: worker() }),
                    Err(_) => return Err(ShardError::DeadlineExceeded { worker: worker() }),
                },
            }
        }

        write::write(&target.pool, checkout, &target.table, pending.row_write(), pending.deadline).await
    }

    /// Waits until the write has a connection, or another write has taken it along.
    async fn admit(&self, target: &ShardTarget, pending: &Arc<PendingWrite>) -> Result<Admission, ShardError> {
        let mut checkout = pin!(target.pool.checkout(pending.deadline));
        if let Poll::Ready(checkout) = futures::poll!(checkout.as_mut()) {
            return checkout.map(Admission::Alone);
        }

        let mut slot = self.queues.join(QueueKey::new(target), &target.table.settings, Arc::clone(pending));
        let checkout = tokio::select! {
            biased;
            reply = slot.taken() => return Ok(Admission::Combined(reply)),
            checkout = checkout => checkout,
        };

        if !slot.leave() {
            return Ok(Admission::Combined(slot.taken().await));
        }
        let checkout = checkout?;

        let mut writes = slot.take_compatible(&target.table.settings);
        if writes.is_empty() {
            return Ok(Admission::Alone(checkout));
        }

        let (sender, reply) = oneshot::channel();
        writes.push(CombinedWrite { pending: Arc::clone(pending), reply: sender });
        tokio::spawn(atoll_fairness::inherit(run_transaction(target.clone(), checkout, writes)));

        Ok(Admission::Combined(reply))
    }
}

/// Executes the writes together, and replies to each. Cancels the transaction if no request waits for it.
async fn run_transaction(target: ShardTarget, checkout: Box<Checkout>, writes: Vec<CombinedWrite>) {
    let (pending, mut replies): (Vec<_>, Vec<_>) = writes.into_iter().map(|write| (write.pending, write.reply)).unzip();
    let requests: Vec<RowWrite<'_>> = pending.iter().map(|write| write.row_write()).collect();
    let deadline = pending.iter().map(|write| write.deadline).max().expect("a transaction has writes");

    debug_assert!(
        target.table.settings.distribution == Distribution::Hash,
        "a write under the writer lock never runs in a separate task"
    );
    debug_assert!(
        requests.iter().map(|request| request.rows.len()).sum::<usize>() <= pending::MAX_COMBINED_ROWS,
        "a combined write is small enough for a cached plan"
    );

    let all_cancelled = join_all(replies.iter_mut().map(oneshot::Sender::closed));
    let result = tokio::select! {
        biased;
        result = combined_write::write(&target.pool, checkout, &target.table, &requests, deadline) => result,
        _ = all_cancelled => return,
    };

    match result {
        Ok(WriteOutput { value: outcomes, lsn }) => {
            for (reply, outcomes) in replies.into_iter().zip(outcomes) {
                let output = outcomes.map(|value| WriteOutput { value, lsn });
                drop(reply.send(output.map_or(Reply::NotWritten, Reply::Written)));
            }
        }
        Err(error) => {
            tracing::debug!(writes = replies.len(), error = error_chain(&error), "a combined write failed");

            for reply in replies {
                drop(reply.send(error.clone_if_outcome_unknown().map_or(Reply::NotWritten, Reply::Unknown)));
            }
        }
    }
}
