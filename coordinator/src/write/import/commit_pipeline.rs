//! Commits an import's batches with bounded concurrency.
//!
//! If several lines have the same entry ID, the last one must win. Batches that share an ID
//! therefore never run concurrently: the earlier one could commit last, especially if it is
//! retried.

use super::ImportState;
use crate::routing::error::RequestError;
use atoll_fairness::ImportThrottle;
use atoll_fairness::memory::Reservation;
use atoll_proto::api::entry::{ImportFailure, NewEntry};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;

/// The batches in flight. The callback `P` runs after each commit.
pub(super) struct CommitPipeline<'a, P> {
    pub(super) state: &'a mut ImportState,
    on_progress: P,
    throttle: &'a ImportThrottle,
    in_flight: FuturesUnordered<CommitFuture<'a>>,
    in_flight_ids: HashSet<u64>,
    /// The memory of the batches in flight.
    memory: Reservation,
    hasher: RandomState,
}

type CommitFuture<'a> = Pin<Box<dyn Future<Output = FinishedBatch> + Send + 'a>>;

struct FinishedBatch {
    ids: IdHashes,
    memory_bytes: usize,
    result: Result<CommitOutcome, RequestError>,
}

/// The result of a batch that was at least partly processed.
#[derive(Default)]
pub(super) struct CommitOutcome {
    /// The number of committed rows. They count as written even if there is an `error`.
    pub(super) written: u64,
    /// The lines whose texts the embedder rejected.
    pub(super) rejected: Vec<ImportFailure>,
    /// A failure to write to the batch's other shards, or to propagate a reference collection's rows.
    pub(super) error: Option<RequestError>,
}

/// The hashes of a batch's entry IDs. A collision only makes a batch wait unnecessarily.
#[derive(Debug, Default)]
pub(super) struct IdHashes(HashSet<u64>);

impl<'a, P: FnMut(&ImportState)> CommitPipeline<'a, P> {
    pub(super) fn new(throttle: &'a ImportThrottle, state: &'a mut ImportState, on_progress: P) -> Self {
        Self {
            state,
            on_progress,
            throttle,
            in_flight: FuturesUnordered::new(),
            in_flight_ids: HashSet::new(),
            memory: Reservation::default(),
            hasher: RandomState::new(),
        }
    }

    /// Adds an entry's ID to its batch's `ids`.
    pub(super) fn add_entry_id(&self, ids: &mut IdHashes, entry: &NewEntry) {
        ids.0.insert(self.hasher.hash_one((&entry.namespace, &entry.key)));
    }

    /// Returns the memory of the batches in flight, which is 0 only if there are none.
    pub(super) fn in_flight_bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns whether fewer than the maximum number of batches are in flight.
    pub(super) fn has_free_slot(&self) -> bool {
        self.in_flight.len() < self.throttle.batches()
    }

    /// Starts a batch once a slot is free and no batch in flight shares an ID with it. Fails if an
    /// earlier batch fails during the wait.
    pub(super) async fn submit(
        &mut self,
        ids: IdHashes,
        memory: Reservation,
        commit: impl Future<Output = Result<CommitOutcome, RequestError>> + Send + 'a,
    ) -> Result<(), RequestError> {
        while !self.has_free_slot() || !self.in_flight_ids.is_disjoint(&ids.0) {
            self.wait_for_commit().await?;
        }

        self.in_flight_ids.extend(&ids.0);
        let memory_bytes = memory.bytes();
        self.memory.absorb(memory);

        self.in_flight.push(Box::pin(async move { FinishedBatch { ids, memory_bytes, result: commit.await } }));
        Ok(())
    }

    /// Waits for the next batch to finish. Never returns if none is in flight. Cancel safe.
    pub(super) async fn wait_for_commit(&mut self) -> Result<(), RequestError> {
        let Some(FinishedBatch { ids, memory_bytes, result }) = self.in_flight.next().await else {
            return std::future::pending().await;
        };

        self.memory.resize(self.memory.bytes() - memory_bytes);
        self.in_flight_ids.retain(|id| !ids.0.contains(id));
        debug_assert!(
            !self.in_flight.is_empty() || (self.in_flight_ids.is_empty() && self.memory.bytes() == 0),
            "only batches in flight hold IDs and memory"
        );

        let CommitOutcome { written, rejected, error } = result?;
        self.state.written += written;
        for ImportFailure { line, problem } in rejected {
            self.state.record_failure(line, problem);
        }

        (self.on_progress)(self.state);
        error.map_or(Ok(()), Err)
    }

    /// Waits for all batches, even after a failure, so that every committed row is counted. Returns
    /// the first error, beginning with that of `result`. An unknown outcome takes precedence, because
    /// the client would otherwise assume that only the counted rows were written.
    pub(super) async fn drain(mut self, mut result: Result<(), RequestError>) -> Result<(), RequestError> {
        while !self.in_flight.is_empty() {
            let committed = self.wait_for_commit().await;

            let is_unknown = matches!(committed, Err(RequestError::OutcomeUnknown { .. }));
            if result.is_ok() || is_unknown {
                result = committed;
            }
        }

        result
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_postgres::pool::ShardError;
    use futures::FutureExt;
    use serde_json::json;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tokio::time::{Instant, advance};

    fn committed(written: u64) -> CommitOutcome {
        CommitOutcome { written, ..CommitOutcome::default() }
    }

    fn entry(key: &str) -> NewEntry {
        serde_json::from_value(json!({"namespace": "n", "key": key})).unwrap()
    }

    #[tokio::test]
    async fn unknown_outcome_of_a_batch_in_flight_replaces_an_earlier_error() {
        let mut state = ImportState::default();
        let throttle = ImportThrottle::new(3);
        let mut pipeline = CommitPipeline::new(&throttle, &mut state, |_: &ImportState| {});

        let cause = Box::new(ShardError::DeadlineExceeded { worker: "w".to_owned() });
        let commit = async { Err(RequestError::OutcomeUnknown { cause }) };
        pipeline.submit(IdHashes::default(), Reservation::default(), commit).await.unwrap();

        let result = pipeline.drain(Err(RequestError::invalid("", "truncated"))).await;
        assert!(matches!(result, Err(RequestError::OutcomeUnknown { .. })), "{result:?}");
    }

    #[test]
    fn batches_run_concurrently_unless_they_share_an_id() {
        let mut state = ImportState::default();
        let mut reported = Vec::new();
        let throttle = ImportThrottle::new(3);
        let mut pipeline =
            CommitPipeline::new(&throttle, &mut state, |state: &ImportState| reported.push(state.written));
        let batch = |pipeline: &CommitPipeline<'_, _>, keys: [&str; 2]| {
            let mut ids = IdHashes::default();
            keys.iter().for_each(|key| pipeline.add_entry_id(&mut ids, &entry(key)));
            let (finish, finished) = oneshot::channel::<u64>();
            (ids, finish, async move { Ok(committed(finished.await.unwrap())) })
        };
        let (ids, finish_first, first) = batch(&pipeline, ["a", "b"]);
        assert_eq!(
            pipeline.submit(ids, Reservation::default(), first).now_or_never().map(|submitted| submitted.is_ok()),
            Some(true)
        );
        let (ids, _finish_second, second) = batch(&pipeline, ["c", "d"]);
        assert!(
            pipeline.submit(ids, Reservation::default(), second).now_or_never().is_some(),
            "the batches share no ID"
        );
        let (ids, _finish_third, third) = batch(&pipeline, ["b", "e"]);
        let mut submitted = Box::pin(pipeline.submit(ids, Reservation::default(), third));
        assert!(submitted.as_mut().now_or_never().is_none(), "the first batch may still write b");
        finish_first.send(2).unwrap();
        assert!(submitted.now_or_never().is_some());
        let (ids, _finish_fourth, fourth) = batch(&pipeline, ["f", "g"]);
        assert!(pipeline.submit(ids, Reservation::default(), fourth).now_or_never().is_some());
        let (ids, _finish_fifth, fifth) = batch(&pipeline, ["h", "i"]);
        assert!(
            pipeline.submit(ids, Reservation::default(), fifth).now_or_never().is_none(),
            "at most three batches may be in flight"
        );
        drop(pipeline);
        assert_eq!((state.written, reported), (2, vec![2]));
    }

    #[tokio::test]
    async fn rows_committed_after_a_failure_are_counted() {
        let mut state = ImportState::default();
        let throttle = ImportThrottle::new(3);
        let mut pipeline = CommitPipeline::new(&throttle, &mut state, |_: &ImportState| {});
        let (finish, finished) = oneshot::channel::<u64>();
        pipeline
            .submit(IdHashes::default(), Reservation::default(), async { Err(RequestError::DeadlineExceeded) })
            .await
            .unwrap();
        pipeline
            .submit(IdHashes::default(), Reservation::default(), async { Ok(committed(finished.await.unwrap())) })
            .await
            .unwrap();
        pipeline
            .submit(IdHashes::default(), Reservation::default(), async {
                Ok(CommitOutcome { error: Some(RequestError::DeadlineExceeded), ..committed(2) })
            })
            .await
            .unwrap();
        let mut draining = Box::pin(pipeline.drain(Ok(())));
        assert!(draining.as_mut().now_or_never().is_none(), "the second batch is still in flight");
        finish.send(5).unwrap();
        assert!(draining.await.is_err(), "the first error must be returned");
        assert_eq!(state.written, 7, "rows must count even if their propagation failed");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_search_takes_a_slot_away_for_a_while() {
        let mut state = ImportState::default();
        let throttle = ImportThrottle::new(2);
        let mut pipeline = CommitPipeline::new(&throttle, &mut state, |_: &ImportState| {});
        pipeline.submit(IdHashes::default(), Reservation::default(), std::future::pending()).await.unwrap();
        assert!(pipeline.has_free_slot());

        let search = throttle.time_search(Instant::now() + Duration::from_secs(2));
        advance(Duration::from_secs(1)).await;
        drop(search);
        assert!(!pipeline.has_free_slot());

        advance(Duration::from_secs(10)).await;
        assert!(pipeline.has_free_slot());
    }
}
