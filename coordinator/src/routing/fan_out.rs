//! Bounds the calls that one request sends to one worker at a time.

use atoll_proto::WorkerId;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Enough calls to keep a worker's connections busy, and far fewer than its queue holds by default.
pub(crate) const MAX_CALLS_PER_WORKER: usize = 16;

/// Returns `calls` in the same order. However they are polled, at most [`MAX_CALLS_PER_WORKER`] of one
/// worker's calls run at a time, so that a request over many shards cannot fill that worker's queue. A
/// slow worker does not delay the calls to others.
pub(crate) fn limit_per_worker<F: Future>(calls: Vec<(WorkerId, F)>) -> Vec<impl Future<Output = F::Output>> {
    let needs_limit = calls.len() > MAX_CALLS_PER_WORKER;
    let new_permits = || Arc::new(Semaphore::new(MAX_CALLS_PER_WORKER));
    let mut permits_by_worker = BTreeMap::new();

    let mut limited = Vec::with_capacity(calls.len());
    for (worker, call) in calls {
        let permits = needs_limit.then(|| Arc::clone(permits_by_worker.entry(worker).or_insert_with(new_permits)));
        let call = Box::pin(call);

        limited.push(async move {
            let _permit = match &permits {
                Some(permits) => Some(permits.acquire().await.expect("the semaphore is never closed")),
                None => None,
            };
            call.await
        });
    }

    limited
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::join_all;
    use std::cell::Cell;

    #[test]
    fn stalled_worker_gets_a_bounded_number_of_calls_and_delays_no_other() {
        let started = [Cell::new(0), Cell::new(0)];
        let call = async |worker: usize| {
            started[worker].set(started[worker].get() + 1);
            if worker == 0 {
                std::future::pending::<()>().await;
            }
        };
        let calls = (0..200).map(|number| (WorkerId((number / 100) as _), call(number / 100))).collect();

        let mut all = Box::pin(join_all(limit_per_worker(calls)));
        assert!((&mut all).now_or_never().is_none());

        assert_eq!([started[0].get(), started[1].get()], [MAX_CALLS_PER_WORKER, 100]);
    }
}
