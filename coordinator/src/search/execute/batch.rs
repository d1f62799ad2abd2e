//! A batch of shards, and its progress through the phases of a search.

use super::ShardSearch;
use super::fetch::FetchResult;
use crate::routing::scope::ShardTarget;
use atoll_postgres::pool::ShardError;
use atoll_proto::WorkerId;

/// Shards of one group that share a round trip to PostgreSQL, and are in one request to the agent.
pub(crate) struct ShardBatch {
    /// At least one shard.
    pub(crate) shards: Vec<ShardSearch>,
    pub(super) state: BatchState,
}

/// The progress of a batch. The states before `Fetched` are *pending*: the next round fetches the batch.
#[derive(Default)]
pub(super) enum BatchState {
    /// No phase has read the batch yet.
    #[default]
    Planned,
    /// The statistics phase of a keyword search has counted the batch.
    Counted,
    /// A row that the last fetch omitted could change the hits. Holds that fetch's result, which the search
    /// may still use if the next fetch runs out of time.
    Incomplete(FetchResult),
    /// The rows are ready for the re-rank phase.
    Fetched(FetchResult),
    /// A phase failed. The batch is not read again, but new batches may replace it.
    Failed(ShardError),
}

impl ShardBatch {
    pub(super) fn new(shard: ShardSearch) -> Self {
        Self { shards: vec![shard], state: BatchState::Planned }
    }

    /// Returns the first shard's target, which routes the whole batch.
    pub(crate) fn lead_target(&self) -> &ShardTarget {
        &self.shards[0].target
    }

    /// Returns the worker that the batch is planned for.
    pub(crate) fn worker(&self) -> WorkerId {
        self.lead_target().pool.worker_id()
    }

    /// Returns true if the next round fetches this batch.
    pub(super) fn is_pending(&self) -> bool {
        match self.state {
            BatchState::Planned | BatchState::Counted | BatchState::Incomplete(_) => true,
            BatchState::Fetched(_) | BatchState::Failed(_) => false,
        }
    }

    /// Returns the fetch result. `None` if the batch is pending or has failed.
    pub(crate) fn fetched(&self) -> Option<&FetchResult> {
        if let BatchState::Fetched(fetched) = &self.state { Some(fetched) } else { None }
    }

    /// Returns the error of a failed batch.
    pub(super) fn error(&self) -> Option<&ShardError> {
        if let BatchState::Failed(error) = &self.state { Some(error) } else { None }
    }

    /// Makes a fetched batch pending again.
    pub(super) fn mark_incomplete(&mut self) {
        let BatchState::Fetched(fetched) = std::mem::take(&mut self.state) else {
            unreachable!("only a fetched batch can be incomplete");
        };
        self.state = BatchState::Incomplete(fetched);
    }

    /// Uses the earlier result of an incomplete batch, whose next fetch ran out of time.
    pub(super) fn accept_incomplete(&mut self) {
        let BatchState::Incomplete(fetched) = std::mem::take(&mut self.state) else {
            unreachable!("only an incomplete batch has an earlier result");
        };
        self.state = BatchState::Fetched(fetched);

        for shard in &mut self.shards {
            shard.fallback_timed_out = true;
        }
    }
}
