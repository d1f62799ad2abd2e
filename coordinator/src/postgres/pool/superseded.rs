//! Interrupts long operations on a server that has been replaced as primary. A hung server keeps
//! its connections open, so they would otherwise wait until their timeout.

use crate::postgres::pool::{ShardError, WorkerPool};

/// Runs `work` until it completes or the pool's server is superseded. In the latter case `work` is
/// dropped, which cancels its running statement.
///
/// # Errors
///
/// Returns the error of `work`, or `ShardError::Superseded`.
pub async fn unless_superseded<T>(
    pool: &WorkerPool,
    work: impl Future<Output = Result<T, ShardError>>,
) -> Result<T, ShardError> {
    // A `Notified` receives `notify_waiters` calls even before its first poll.
    let superseded = pool.superseded.notified();
    tokio::select! {
        biased;
        result = work => result,
        () = superseded => Err(ShardError::Superseded { worker: pool.worker().to_owned() }),
    }
}
