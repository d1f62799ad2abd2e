//! Long waits for a server end when another one takes its place. One that hangs keeps its connections, and would be waited for until the end.

use super::{ShardError, WorkerPool};

/// What comes of `work`, unless the pool's server is superseded first. Then the work is dropped, and its connection's guard cancels what is
/// under way.
pub(super) async fn unless_superseded<T>(
    pool: &WorkerPool,
    work: impl Future<Output = Result<T, ShardError>>,
) -> Result<T, ShardError> {
    // Told also when this is not polled yet.
    let superseded = pool.superseded.notified();
    tokio::select! {
        biased;
        done = work => done,
        () = superseded => Err(ShardError::Superseded { worker: pool.worker().to_owned() }),
    }
}
