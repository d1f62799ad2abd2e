//! The maintainer's state for one table, which decides when to poll and when to rebuild its index.

use super::version::{IncrementalBuild, TrackedIndex, UpdateError};
use crate::indexes::memory::change_feed::TableInfo;
use crate::state::index_registry::{IndexVersion, PublishedTable};
use crate::state::memory_index::IndexDefinition;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::error_chain;
use atoll_proto::internal::index::{AgentIndexState, IndexPosition};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const FAILURE_RETRY_DELAY: Duration = Duration::from_millis(250);
const OVER_BUDGET_RETRY_DELAY: Duration = Duration::from_secs(10);
/// A build that ran out of memory is retried only after this many times its duration, which limits
/// the CPU time of builds that cannot succeed.
const OVER_BUDGET_PAUSE_FACTOR: u32 = 10;
/// Retraining waits until one row in this many has changed, which bounds its amortized cost.
const ROWS_PER_CHANGE_FOR_RETRAINING: usize = 4;

/// A table with its serving index, the build of its next index, or both.
#[derive(Debug)]
pub(super) struct TableState {
    pub(super) info: TableInfo,
    pub(super) definition: IndexDefinition,
    pub(super) serving: Option<TrackedIndex>,
    pub(super) build: Option<IncrementalBuild>,
    /// The start of the oldest poll that has not yet succeeded. The reported lag is measured from
    /// it.
    pub(super) pending_since: Option<Instant>,
    /// The state to report while no index serves and the last attempt has failed.
    failure: Option<AgentIndexState>,
    failures: FailureStreak,
    /// Set by the scanner when a search requests the table, and cleared by a successful poll.
    searched: Arc<AtomicBool>,
    polled_at: Instant,
    /// True if the last poll found changes.
    is_active: bool,
    next_poll: Instant,
    next_build: Instant,
}

impl TableState {
    pub(super) fn new(info: TableInfo, definition: IndexDefinition) -> Self {
        let now = Instant::now();
        Self {
            info,
            definition,
            serving: None,
            build: None,
            pending_since: None,
            failure: None,
            failures: FailureStreak::default(),
            searched: Arc::default(),
            polled_at: now,
            is_active: false,
            next_poll: now,
            next_build: now,
        }
    }

    /// Updates the table's name and properties. Discards an index that may have missed writes.
    pub(super) fn update_info(&mut self, info: TableInfo) {
        if info.tracking_version != self.info.tracking_version {
            (self.serving, self.build, self.pending_since) = (None, None, None);
        }
        self.info = info;
    }

    /// Returns true if the serving index should catch up to `position` now. A table that was neither
    /// written nor searched lately is polled only once per `quiet_interval`.
    pub(super) fn needs_poll(&self, position: &IndexPosition, quiet_interval: Duration, now: Instant) -> bool {
        let Some(serving) = &self.serving else { return false };
        let may_have_changed = serving.position.cursor != position.cursor || serving.has_expiring_rows;
        let is_due = self.is_active || self.searched.load(Ordering::Relaxed) || now >= self.polled_at + quiet_interval;
        may_have_changed && is_due && now >= self.next_poll && !self.is_retired()
    }

    pub(super) fn record_poll(&mut self, changed_rows: usize, now: Instant) {
        self.searched.store(false, Ordering::Relaxed);
        (self.polled_at, self.is_active, self.pending_since) = (now, changed_rows > 0, None);
    }

    /// Returns true if a build should start or continue now.
    pub(super) fn needs_build(&self, now: Instant) -> bool {
        let is_outdated = |serving: &TrackedIndex| {
            // A rewritten table may have been truncated, which leaves no record of the deleted
            // rows.
            serving.file.filenode != self.info.filenode
                || (serving.index.as_quantized().is_some_and(|index| index.needs_retraining())
                    && serving.changed_rows * ROWS_PER_CHANGE_FOR_RETRAINING >= serving.index.rows())
        };
        let is_wanted = self.build.is_some() || self.serving.as_ref().is_none_or(is_outdated);
        is_wanted && self.info.tracking_version.is_some() && now >= self.next_build && !self.is_retired()
    }

    /// Replaces the serving index with the finished build.
    pub(super) fn finish_build(&mut self) {
        self.serving = self.build.take().map(|build| build.partial);
        if let Some(serving) = &self.serving {
            // The listing may be older than the build.
            self.info.filenode = serving.file.filenode;
        }
        (self.failure, self.pending_since) = (None, None);
        self.failures.reset();
    }

    /// Records a failed poll. The index keeps serving unless it has outgrown the memory limit.
    pub(super) fn poll_failed(&mut self, error: &UpdateError, now: Instant) {
        self.next_poll = now + FAILURE_RETRY_DELAY;
        if matches!(error, UpdateError::OverBudget) {
            (self.serving, self.pending_since) = (None, None);
            self.build_failed(error, now);
        }
    }

    /// Records a failed build step. A step that PostgreSQL rejected is repeated.
    pub(super) fn build_failed(&mut self, error: &UpdateError, now: Instant) {
        let (failure, delay) = match error {
            UpdateError::OverBudget => {
                let elapsed = self.build.as_ref().map_or(Duration::ZERO, |build| now.duration_since(build.started));
                (Some(AgentIndexState::OverBudget), OVER_BUDGET_RETRY_DELAY.max(elapsed * OVER_BUDGET_PAUSE_FACTOR))
            }
            UpdateError::Postgres(error)
                if error.is_lock_timeout() || error.is_cancelled() || error.is_undefined_object() =>
            {
                (None, FAILURE_RETRY_DELAY)
            }
            UpdateError::Postgres(_) | UpdateError::Interrupted => {
                (Some(AgentIndexState::Unavailable), FAILURE_RETRY_DELAY * 4)
            }
            UpdateError::Rewritten => (None, Duration::ZERO),
        };
        let (schema, table, kind) = (&self.info.schema, &self.info.name, self.definition.kind().as_str());
        if failure == Some(AgentIndexState::Unavailable) {
            log_failure!(self.failures, error_chain(error), schema, table, "failed to build a {kind} index");
        } else if failure.is_some() && failure != self.failure {
            tracing::warn!(schema, table, error = error_chain(error), "failed to build a {kind} index");
        }
        if !matches!(error, UpdateError::Postgres(_)) {
            self.build = None;
        }
        (self.failure, self.next_build) = (failure, now + delay);
    }

    /// Returns the memory of the serving index and of the build.
    pub(super) fn bytes(&self) -> u64 {
        self.indexes().map(TrackedIndex::bytes).sum()
    }

    /// Returns the memory that indexes of the other kind must leave to this table. A text index's
    /// build reserves none: its final size is unknown, so it could evict a quantized index and then
    /// fail anyway.
    pub(super) fn reserved_bytes(&self) -> u64 {
        match self.definition {
            IndexDefinition::Quantized { .. } => self.bytes(),
            IndexDefinition::Text(_) => self.serving.as_ref().map_or(0, TrackedIndex::bytes),
        }
    }

    pub(super) fn to_published(&self) -> PublishedTable {
        let version = match (&self.serving, &self.info.tracking_version) {
            (Some(serving), _) => {
                Ok(Arc::new(IndexVersion { index: serving.index.clone(), position: serving.position.clone() }))
            }
            (None, Some(_)) => Err(self.failure.unwrap_or(AgentIndexState::Building)),
            (None, None) => Err(AgentIndexState::Unavailable),
        };
        PublishedTable {
            definition: self.definition,
            version,
            rows: self.indexes().next().map_or(0, |tracked| tracked.index.rows() as u64),
            bytes: self.bytes(),
            pending_since: self.pending_since,
            searched: self.searched.clone(),
        }
    }

    fn indexes(&self) -> impl Iterator<Item = &TrackedIndex> {
        self.serving.iter().chain(self.build.as_ref().map(|build| &build.partial))
    }

    /// Returns true if a move has renamed the table's schema away on its source. The index is kept
    /// but not updated, because the move may still be rolled back.
    fn is_retired(&self) -> bool {
        self.info.schema.starts_with("retired_")
    }
}
