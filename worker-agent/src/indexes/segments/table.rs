//! The task that keeps one table's index current.
//!
//! The task polls for changes itself. A build and a merge run concurrently with it, on snapshots, and
//! hand their results back.
//!
//! The task sleeps until its table is written or searched, or a row expires. Only a poll advances the
//! index's position, so a late wake-up lengthens the tail but never hides a row from a search.

use super::build::{self, Build};
use super::context::{EpochContext, IndexedTable, Tick};
use super::manifest::SavedTable;
use super::update::{self, UpdateError};
use crate::state::index_registry::{PublishedTable, TableHandle};
use crate::state::index_version::{IndexVersion, Tracking};
use crate::state::issues::IssueSource;
use atoll_common::backoff::Backoff;
use atoll_common::{FailureStreak, failpoint, log_failure};
use atoll_index::{Activity, MergedSegment, StorageError, TableIndex};
use atoll_proto::error_chain;
use atoll_proto::internal::server_issue::IssueKind;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

/// The delay after a failure that normally ends soon, such as a lock timeout.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The range of the growing delay after any other failure, such as a full disk.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(20);
/// A table without changes for this long has its segments merged further.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// The delay between polls while a transaction that is older than the table's last change is running.
const OPEN_TRANSACTION_POLL_DELAY: Duration = Duration::from_secs(60);
/// The range of the random delay between the polls of a quiet table. They bound the age of its cursor.
const QUIET_POLL_DELAYS: Range<Duration> = Duration::from_mins(30)..Duration::from_hours(1);

/// The state of one table's task.
pub(super) struct TableTask {
    context: Arc<EpochContext>,
    handle: Arc<TableHandle>,
    tables: watch::Receiver<IndexedTable>,
    ticks: watch::Receiver<Tick>,
    /// The latest value of `tables`.
    table: IndexedTable,
    /// The state to publish, which includes the serving index.
    state: PublishedTable,
    /// The result of the last build step.
    build: Option<Build>,
    build_step: Option<AbortOnDropHandle<Result<Build, UpdateError>>>,
    merge: Option<AbortOnDropHandle<Result<MergedSegment, StorageError>>>,
    failures: FailureStreak,
    backoff: Backoff,
    started_at: Instant,
    changed_at: Instant,
    /// The cursor's `xmax` after the last poll that found a change. `None` before the index's first poll.
    changed_xmax: Option<u64>,
    /// The time of the next poll, unless one is requested.
    quiet_until: Instant,
    /// The earliest times after a failure.
    next_poll: Instant,
    next_build: Instant,
    next_merge: Instant,
}

impl TableTask {
    pub(super) fn new(
        context: Arc<EpochContext>,
        handle: Arc<TableHandle>,
        tables: watch::Receiver<IndexedTable>,
    ) -> Self {
        let now = Instant::now();
        let table = tables.borrow().clone();

        Self {
            ticks: context.ticks.subscribe(),
            context,
            handle,
            tables,
            table,
            state: PublishedTable::default(),
            build: None,
            build_step: None,
            merge: None,
            failures: FailureStreak::default(),
            backoff: Backoff::new(LONG_RETRY_DELAY, MAX_RETRY_DELAY),
            started_at: now,
            changed_at: now,
            changed_xmax: None,
            quiet_until: now,
            next_poll: now,
            next_build: now,
            next_merge: now,
        }
    }

    /// Runs until the table is dropped or the epoch ends. `saved` is the table's entry in a checkpoint
    /// that is valid for the server's history. `previous` is its handle from the last epoch, whose open
    /// segments need not be verified again.
    pub(super) async fn run(mut self, saved: Option<SavedTable>, previous: Option<Arc<TableHandle>>) {
        if let Some(saved) = saved {
            self.load(saved).await;
        }
        drop(previous);

        loop {
            self.adapt_to_table();
            let reported = self.state.version.as_ref().and_then(|serving| self.handle.take_reported_error(serving));
            if let Some(error) = reported {
                self.serving_failed(error);
            }

            let merge_at = self.next_merge_check();
            self.start_build_step();
            self.start_merge();
            self.publish();

            let poll_at =
                if self.handle.is_poll_requested() { self.next_poll } else { self.next_poll.max(self.quiet_until) };
            tokio::select! {
                biased;
                changed = self.tables.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                result = finished(&mut self.build_step) => self.finish_build_step(result),
                result = finished(&mut self.merge) => self.finish_merge(result).await,
                () = next_tick(&mut self.ticks, poll_at) => self.poll().await,
                () = sleep_until(merge_at) => {}
                () = self.handle.wake.notified() => {}
            }
        }
    }

    async fn load(&mut self, SavedTable { tracking, files, .. }: SavedTable) {
        let turn = self.context.load_turn.acquire().await;
        let store = Arc::clone(&self.context.store);
        let loaded = update::run_blocking(move || TableIndex::load(&store, &files)).await;
        drop(turn);

        match loaded {
            Ok(Some(index)) => {
                self.state.version = Some(Arc::new(IndexVersion { index, tracking }));
                // Requests to catch up then wait for the first poll.
                self.state.current_as_of = Some(self.started_at);
            }
            Ok(None) => {}
            Err(error) => self.serving_failed(error),
        }

        self.ticks.mark_changed();
    }

    /// Takes the table's latest name and settings, and discards what no longer fits them.
    fn adapt_to_table(&mut self) {
        let table = self.tables.borrow_and_update().clone();
        if table.info != self.table.info {
            // The latest position may precede the change.
            self.ticks.mark_unchanged();
            self.handle.request_poll();
        }
        if table.definition != self.table.definition || table.info.trigger_version != self.table.info.trigger_version {
            self.cancel_build();
        }
        self.table = table;

        let Some(serving) = &mut self.state.version else { return };
        let usable = serving.tracking.definition.intersection(self.table.definition);
        let may_have_missed_writes =
            self.table.info.trigger_version.as_ref() != Some(&serving.tracking.trigger_version);

        if usable.is_empty() || may_have_missed_writes {
            self.discard_serving();
        } else if usable != serving.tracking.definition {
            let tracking = &mut Arc::make_mut(serving).tracking;
            tracking.definition = usable;
            tracking.is_outdated = true;
        }
    }

    async fn poll(&mut self) {
        failpoint::pause_at(|| "index-poll".to_owned()).await;

        // In this order, the position covers the changes of every request that is cleared.
        self.handle.clear_poll_request();
        let tick = self.ticks.borrow_and_update().clone();
        self.quiet_until = tick.taken_at + rand::random_range(QUIET_POLL_DELAYS);

        let Some(serving) = self.state.version.clone().filter(|_| !self.table.info.is_retired()) else {
            self.state.current_as_of = None;
            return;
        };
        if serving.tracking.position.cursor == tick.position.cursor
            && !serving.tracking.has_expiry_by(tick.position.time)
        {
            return self.record_poll(&serving.tracking, &tick);
        }

        self.state.pending_since.get_or_insert(tick.taken_at);
        self.publish();

        match update::poll(&self.context, &self.table, IndexVersion::clone(&serving), tick.position.clone()).await {
            Ok(applied) => {
                if applied.bytes > 0 {
                    self.backoff.reset();
                    self.changed_at = Instant::now();
                    self.changed_xmax = None;
                }

                self.record_poll(&applied.version.tracking, &tick);
                self.state.version = Some(Arc::new(applied.version));
            }
            Err(error) => self.poll_failed(error),
        }
    }

    /// Records that the index is current at `tick`, and schedules the polls that no write announces.
    fn record_poll(&mut self, tracking: &Tracking, Tick { position, taken_at }: &Tick) {
        self.state.current_as_of = Some(*taken_at);
        self.state.pending_since = None;

        if let Some(expiry) = tracking.next_expiry {
            let delay = expiry.duration_since(position.time).unwrap_or_default();
            self.quiet_until = self.quiet_until.min(*taken_at + delay.min(QUIET_POLL_DELAYS.end));
        }

        // The cursor must cover the older transactions before the last change's tombstones are purged.
        // `atoll.has_unrecorded_deletes` would otherwise make the index compare all IDs with the table.
        let changed_xmax = *self.changed_xmax.get_or_insert(position.cursor.xmax);
        if position.cursor.in_progress.iter().any(|id| *id < changed_xmax) {
            self.quiet_until = self.quiet_until.min(*taken_at + OPEN_TRANSACTION_POLL_DELAY);
        }
    }

    fn poll_failed(&mut self, error: UpdateError) {
        // After a lock or a cancelled statement, the retry usually succeeds, so requests keep waiting for it.
        let will_advance =
            matches!(&error, UpdateError::Postgres(error) if error.is_lock_timeout() || error.is_cancelled());
        if !will_advance {
            self.state.current_as_of = None;
        }
        self.next_poll = Instant::now() + self.retry_delay(&error);
        self.handle.request_poll();

        match error {
            UpdateError::Storage(error) => self.serving_failed(error),
            UpdateError::Postgres(_) | UpdateError::Rewritten => {
                tracing::debug!(table = self.table.info.label(), error = error_chain(&error), "failed to poll a table");
            }
        }
    }

    fn start_build_step(&mut self) {
        let IndexedTable { info, definition, .. } = &self.table;
        let is_current = self.state.version.as_ref().is_some_and(|serving| {
            let tracking = &serving.tracking;
            !tracking.is_outdated && tracking.definition == *definition
        });

        if is_current || info.trigger_version.is_none() || info.is_retired() {
            return self.cancel_build();
        }
        if self.build_step.is_some() {
            return;
        }

        let context = Arc::clone(&self.context);
        let table = self.table.clone();
        let build = self.build.clone();
        let has_all_parts =
            self.state.version.as_ref().is_some_and(|serving| serving.tracking.definition == *definition);
        let slots = Arc::clone(if has_all_parts { &context.rebuilds } else { &context.urgent_builds });
        let start_at = self.next_build;

        let task = tokio::spawn(async move {
            sleep_until(start_at).await;
            build::step(&context, &table, build, slots).await
        });
        self.build_step = Some(AbortOnDropHandle::new(task));
    }

    fn finish_build_step(&mut self, result: Result<Build, UpdateError>) {
        let build = match result {
            Ok(build) => build,
            Err(error) => return self.build_failed(&error),
        };

        self.state.is_unavailable = false;
        self.failures.reset();
        self.backoff.reset();
        if !build.is_complete() {
            self.build = Some(build);
            return;
        }

        self.discard_serving();
        self.build = None;
        self.state.version = Some(Arc::new(build.partial));
        self.state.current_as_of = Some(self.started_at);
        self.context.worker.metrics.index_builds.inc();
        self.handle.request_poll();
    }

    /// Records a failed step. The step is repeated, unless the partial index is unusable.
    fn build_failed(&mut self, error: &UpdateError) {
        self.next_build = Instant::now() + self.retry_delay(error);
        self.state.is_unavailable = !error.is_transient();
        if let Some(build) = &mut self.build {
            build.slot = None;
        }

        if self.state.is_unavailable {
            let table = self.table.info.label();
            log_failure!(self.failures, error_chain(error), table, "failed to build an index");
        }

        match error {
            UpdateError::Storage(error @ StorageError::Io { .. }) => self.report_write_failure(error),
            UpdateError::Storage(_) | UpdateError::Rewritten => self.build = None,
            UpdateError::Postgres(_) => {}
        }
    }

    /// Returns the next time at which a merge can become due although the table does not change.
    fn next_merge_check(&self) -> Instant {
        let now = Instant::now();
        let times = [self.changed_at + QUIET_PERIOD, self.next_merge];

        times.into_iter().filter(|time| *time > now).min().unwrap_or(now + QUIET_POLL_DELAYS.end)
    }

    fn start_merge(&mut self) {
        let Some(serving) = self.state.version.as_ref().filter(|_| self.merge.is_none()) else { return };
        if Instant::now() < self.next_merge {
            return;
        }

        let activity = if self.changed_at.elapsed() >= QUIET_PERIOD { Activity::Quiet } else { Activity::Busy };
        let Some(merge) = serving.index.plan_merge(activity, SystemTime::now()) else { return };

        let context = Arc::clone(&self.context);
        let task = tokio::spawn(async move { update::run_merge(&context, merge).await });
        self.merge = Some(AbortOnDropHandle::new(task));
    }

    async fn finish_merge(&mut self, result: Result<MergedSegment, StorageError>) {
        let Some(serving) = self.state.version.clone() else { return };
        let finished = async { update::finish_merge(IndexVersion::clone(&serving), result?).await };

        match finished.await {
            Ok(version) => self.state.version = Some(Arc::new(version)),
            Err(error) => {
                self.next_merge = Instant::now() + MAX_RETRY_DELAY;
                self.serving_failed(error);
            }
        }
    }

    /// Reacts to a failure of the serving index's files.
    fn serving_failed(&mut self, error: StorageError) {
        let table = self.table.info.label();

        match &error {
            StorageError::Io { .. } => self.report_write_failure(&error),
            StorageError::Missing { .. } => {
                tracing::info!(table, error = error_chain(&error), "rebuilding an index whose file was deleted");
                if let Some(serving) = &mut self.state.version {
                    Arc::make_mut(serving).tracking.is_outdated = true;
                }
            }
            StorageError::Damaged(_) => {
                tracing::warn!(table, error = error_chain(&error), "rebuilding a damaged index");
                self.discard_serving();

                let issue = IssueKind::IndexDamaged { table, error: error_chain(&error) };
                self.context.worker.status.issues.record_repair(issue);
            }
        }
    }

    /// The next successful checkpoint clears the issue.
    fn report_write_failure(&self, error: &StorageError) {
        let issue = IssueKind::IndexNotWritable { error: error_chain(error) };

        self.context.worker.status.issues.set(IssueSource::IndexFiles, vec![issue]);
    }

    fn retry_delay(&mut self, error: &UpdateError) -> Duration {
        if error.is_transient() { RETRY_DELAY } else { self.backoff.next_delay() }
    }

    fn discard_serving(&mut self) {
        self.state.version = None;
        self.state.current_as_of = None;
        self.state.pending_since = None;
        self.changed_xmax = None;
        self.merge = None;
    }

    fn cancel_build(&mut self) {
        self.build = None;
        self.build_step = None;
    }

    fn publish(&self) {
        let state = PublishedTable {
            built: self.build.as_ref().map(|build| build.partial.index.size()).unwrap_or_default(),
            is_unavailable: self.state.is_unavailable || self.table.info.trigger_version.is_none(),
            ..self.state.clone()
        };

        self.handle.published.send_replace(state);
    }
}

/// Waits for the result of a job, and clears it. Waits indefinitely if there is no job. Cancel safe.
async fn finished<T>(job: &mut Option<AbortOnDropHandle<T>>) -> T {
    let Some(running) = job else { return std::future::pending().await };
    let result = running.await;
    *job = None;

    match result {
        Ok(output) => output,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and drops this task too.
        Err(_) => std::future::pending().await,
    }
}

/// Waits until the time `earliest`, and then for a position that the task has not seen. Cancel safe.
async fn next_tick(ticks: &mut watch::Receiver<Tick>, earliest: Instant) {
    if Instant::now() < earliest {
        sleep_until(earliest).await;
    }

    ticks.changed().await.expect("the task's context owns the sender");
}
