//! A connection to a worker that tracks its session settings and prepared statements.
//!
//! A read is one statement without a transaction block. Its planner settings, `hnsw.ef_search` and
//! timeout are set on the session, and only the changes since the previous read are sent, usually
//! none. That saves five statements and two responses per read.
//!
//! Settings cannot leak: a read specifies all that affect it, and [`WorkerSession::opening_sql`]
//! resets them for a transaction. A connection is closed after a failed or abandoned statement, so
//! the tracked state is accurate.
//!
//! Through a pooler, the reads of one request share a transaction block instead. See `pooler.rs`.

use super::in_doubt;
use super::in_doubt::{InDoubtFlag, MonitoredClient};
use super::pooler::Pooler;
use super::prepared::StatementCache;
use atoll_common::PostgresTls;
use atoll_core::search::plan::MAX_VCHORDRQ_ROWS;
use atoll_fairness::memory::{MemoryError, Reservation};
use atoll_proto::internal::index::Epoch;
use deadpool_postgres::ClientWrapper;
use futures::FutureExt;
use futures::future::join;
use parking_lot::{Mutex, MutexGuard};
use std::borrow::Cow;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;
use tokio_postgres::types::Type;
use tokio_postgres::{Config, Error, Statement};

/// Timeout for preparing a transaction's statements through a pooler.
const POOLED_PREPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a worker's PostgreSQL server. Dereferences to the tokio-postgres client.
#[derive(Debug)]
pub struct WorkerSession {
    client: ClientWrapper,
    in_doubt_flag: InDoubtFlag,
    /// Set by [`Self::mark_outcome_unknown`].
    outcome_unknown: AtomicBool,
    /// Set by [`Self::abort`]. The connection is then closed.
    pub(super) memory_error: OnceLock<MemoryError>,
    pub(super) is_standby: bool,
    /// `None` for a direct connection.
    pooler: Option<Arc<Pooler>>,
    /// The current request's `lock_timeout`, or 0 for the default.
    lock_timeout_ms: AtomicU64,
    /// The server's major version, or 0 if it is unknown.
    pub(crate) major_version: u32,
    /// The read settings that are in effect. `None` if the session has its defaults. Through a
    /// pooler, `Some` means that a read transaction is open.
    active_settings: Mutex<Option<ReadSettings>>,
    statement_cache: Mutex<StatementCache<Statement>>,
    /// The value of `pool_cache_version` for which `statement_cache` is valid.
    cache_version: AtomicU64,
    /// A pool-wide counter that is incremented to invalidate every session's statement cache.
    pool_cache_version: Arc<AtomicU64>,
    /// The last 2 epochs that `is_in_epoch` confirmed for this connection, newest first, or -1. An
    /// agent's quantized indexes and its text indexes have different epochs.
    verified_epochs: [AtomicI64; 2],
    tls: PostgresTls,
}

/// The session settings that a read requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadSettings {
    timeout_ms: u64,
    /// True to use a generic plan and disable sequential scans.
    is_generic_plan: bool,
    allows_sort: bool,
    /// `None` if the read uses no HNSW index.
    ef: Option<u32>,
    /// `vchordrq.epsilon` in tenths. `None` if the read uses no VectorChord index.
    epsilon_tenths: Option<u8>,
}

impl ReadSettings {
    /// Returns settings that let PostgreSQL plan each execution freely.
    ///
    /// `statement_timeout` is rounded up past the deadline, because an exact value would have to be
    /// sent with every read. The coordinator cancels overdue statements itself.
    pub(crate) fn with_deadline(deadline: Instant) -> Self {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = round_up_timeout_ms(remaining);
        Self { timeout_ms, is_generic_plan: false, allows_sort: true, ef: None, epsilon_tenths: None }
    }

    /// Forces a generic plan without sequential scans or sorts, for a statement whose only good
    /// plan is an ordered index scan. This ignores outdated statistics and avoids planning, which
    /// takes as long as scanning 100 rows.
    pub(crate) fn force_index_scan(self) -> Self {
        Self { is_generic_plan: true, allows_sort: false, ..self }
    }

    /// Re-enables sorts for a statement that must sort its matches. Otherwise the planner may scan
    /// all rows in index order instead of using a selective index.
    pub(crate) fn allow_sort(self) -> Self {
        Self { allows_sort: true, ..self }
    }

    /// Sets `hnsw.ef_search`. The scan is not iterative, so a shortfall of matching rows is visible
    /// (ADR 0013).
    pub(crate) fn with_ef(self, ef: u32) -> Self {
        Self { ef: Some(ef), ..self }
    }

    /// Sets `vchordrq.epsilon`, and limits the scan to [`MAX_VCHORDRQ_ROWS`].
    pub(crate) fn with_epsilon(self, epsilon: f32) -> Self {
        Self { epsilon_tenths: Some((epsilon * 10.0).round() as u8), ..self }
    }

    /// Returns SQL that begins a read-only transaction with these settings as `set local`.
    pub(crate) fn begin_sql(&self) -> String {
        format!("begin read only; set local {}", self.assignments().join("; set local "))
    }

    /// Returns each setting as `name = value`.
    fn assignments(&self) -> Vec<String> {
        let plan = if self.is_generic_plan { "force_generic_plan" } else { "force_custom_plan" };
        let on_off = |is_on| if is_on { "on" } else { "off" };

        let mut settings = vec![
            format!("statement_timeout = {}", self.timeout_ms),
            format!("plan_cache_mode = {plan}"),
            format!("enable_seqscan = {}", on_off(!self.is_generic_plan)),
            format!("enable_sort = {}", on_off(self.allows_sort)),
            format!("enable_incremental_sort = {}", on_off(self.allows_sort)),
        ];

        if let Some(ef) = self.ef {
            settings.extend([format!("hnsw.ef_search = {ef}"), "hnsw.iterative_scan = off".to_owned()]);
        }
        if let Some(tenths) = self.epsilon_tenths {
            settings.extend([
                format!("vchordrq.epsilon = {}", f32::from(tenths) / 10.0),
                format!("vchordrq.max_scan_tuples = {MAX_VCHORDRQ_ROWS}"),
                // The indexes have no lists, so a server-wide number of probes would be an error.
                "vchordrq.probes = ''".to_owned(),
            ]);
        }

        settings
    }
}

/// Rounds a timeout up to one of a few steps, so that consecutive reads usually share the value.
fn round_up_timeout_ms(remaining: Duration) -> u64 {
    const STEPS_MS: [u64; 8] = [20, 50, 200, 500, 1_000, 2_000, 5_000, 20_000];

    // Longer timeouts round up to minutes, because `limits.deadline_ms_max` can be arbitrarily
    // large.
    let minutes = || remaining.as_millis().div_ceil(60_000) as u64 * 60_000;
    STEPS_MS.into_iter().find(|ms| remaining <= Duration::from_millis(*ms)).unwrap_or_else(minutes)
}

impl WorkerSession {
    /// Opens a session with default settings and an empty statement cache.
    pub(super) async fn connect(
        config: &Config,
        pool_cache_version: Arc<AtomicU64>,
        tls: PostgresTls,
        pooler: Option<Arc<Pooler>>,
    ) -> Result<Self, Error> {
        let MonitoredClient { client, in_doubt_flag, is_standby, major_version } =
            in_doubt::connect(config, tls.clone()).await?;

        Ok(Self {
            client,
            in_doubt_flag,
            outcome_unknown: AtomicBool::new(false),
            memory_error: OnceLock::new(),
            is_standby,
            pooler,
            lock_timeout_ms: AtomicU64::new(0),
            major_version,
            active_settings: Mutex::default(),
            statement_cache: Mutex::new(StatementCache::new()),
            cache_version: AtomicU64::new(pool_cache_version.load(Ordering::Relaxed)),
            pool_cache_version,
            verified_epochs: [AtomicI64::new(-1), AtomicI64::new(-1)],
            tls,
        })
    }

    /// Returns true if a write has an unknown outcome, whatever the server's response said.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.in_doubt_flag.is_set() || self.outcome_unknown.load(Ordering::Relaxed)
    }

    /// Records that a statement ran outside its transaction, or that a commit may not be durable.
    pub(super) fn mark_outcome_unknown(&self) {
        self.outcome_unknown.store(true, Ordering::Relaxed);
    }

    /// Grows `memory` by `extra_bytes`, or else calls [`Self::abort`].
    pub(crate) async fn reserve(&self, memory: &mut Reservation, extra_bytes: usize) {
        if let Err(error) = memory.grow(extra_bytes) {
            self.abort(error).await;
        }
    }

    /// Never returns. The pool cancels the running statement, closes the connection and reports
    /// `ShardError::Memory`. Must run within `WorkerPool::run` or `run_on`, before a commit is sent.
    pub(super) async fn abort(&self, error: MemoryError) {
        self.memory_error.get_or_init(|| error);
        std::future::pending().await
    }

    /// Returns the TLS configuration for further connections to this server, such as cancel
    /// requests.
    pub(super) fn tls(&self) -> PostgresTls {
        self.tls.clone()
    }

    /// Returns true if the connection goes through a pooler.
    pub(super) fn is_pooled(&self) -> bool {
        self.pooler.is_some()
    }

    /// Replaces the default `lock_timeout` until the end of the current request.
    pub(super) async fn override_lock_timeout(&self, timeout_ms: u64) -> Result<(), Error> {
        debug_assert!(timeout_ms > 0, "a `lock_timeout` of 0 would disable the timeout");

        self.lock_timeout_ms.store(timeout_ms, Ordering::Relaxed);
        if self.is_pooled() {
            return Ok(());
        }

        // Reset now, because the reset before a transaction would undo the override.
        *self.active_settings() = None;
        self.client.batch_execute(&format!("reset all; set lock_timeout = {timeout_ms}")).await
    }

    /// Returns true if a lock has blocked the current request.
    pub(crate) fn was_blocked(&self) -> bool {
        self.lock_timeout_override().is_some()
    }

    fn lock_timeout_override(&self) -> Option<u64> {
        Some(self.lock_timeout_ms.load(Ordering::Relaxed)).filter(|timeout_ms| *timeout_ms > 0)
    }

    /// Rolls back any transaction and resets the session's settings.
    ///
    /// PostgreSQL treats the `reset all` from [`Self::opening_sql`] as part of the transaction and
    /// undoes it, so the reset is repeated.
    pub(super) async fn roll_back(&self) -> Result<(), Error> {
        *self.active_settings() = None;
        self.lock_timeout_ms.store(0, Ordering::Relaxed);

        let sql = if self.is_pooled() { "rollback" } else { "rollback; reset all" };
        self.client.batch_execute(sql).await
    }

    /// Undoes a lock timeout override, or ends a read transaction through a pooler. The request does
    /// not wait for the response.
    pub(super) fn end_request(&self) {
        let was_overridden = self.lock_timeout_ms.swap(0, Ordering::Relaxed) > 0;
        let cleanup = if self.is_pooled() {
            self.active_settings().take().map(|_| "commit")
        } else {
            was_overridden.then_some("reset lock_timeout")
        };

        if let Some(cleanup) = cleanup {
            // The first poll sends the command, and the driver discards the response.
            drop(self.client.batch_execute(cleanup).now_or_never());
        }
    }

    /// Returns the cached statement for `text`, and prepares it on a cache miss.
    pub(crate) async fn prepare_cached(&self, text: &str) -> Result<Statement, Error> {
        match self.cached_statement(text) {
            Some(statement) => Ok(statement),
            None => self.prepare_new(text).await,
        }
    }

    /// Like `prepare_cached`, but resets the session's settings on a cache miss. Preparing takes
    /// table locks, and the previous read's `statement_timeout` must not cancel that wait. Must
    /// be called before the transaction begins.
    pub(super) async fn prepare_for_transaction(&self, text: &str) -> Result<Statement, Error> {
        if let Some(statement) = self.cached_statement(text) {
            return Ok(statement);
        }

        if self.is_pooled() {
            // Outside a transaction, no timeout would apply.
            self.apply_settings(&ReadSettings::with_deadline(Instant::now() + POOLED_PREPARE_TIMEOUT)).await?;
        } else if self.take_active_settings() {
            self.client.batch_execute("reset all").await?;
        }

        self.prepare_new(text).await
    }

    /// Like `prepare_cached`, but applies `settings` on a cache miss, so that the previous read's
    /// `statement_timeout` cannot cancel a lock wait.
    pub(crate) async fn prepare_for_read(&self, text: &str, settings: &ReadSettings) -> Result<Statement, Error> {
        if let Some(statement) = self.cached_statement(text) {
            return Ok(statement);
        }

        self.apply_settings(settings).await?;
        self.prepare_new(text).await
    }

    fn cached_statement(&self, text: &str) -> Option<Statement> {
        self.statement_cache().get(text).cloned()
    }

    /// Prepares a statement that is rarely reused.
    pub(crate) async fn prepare_uncached(&self, text: &str) -> Result<Statement, Error> {
        self.prepare_tagged(text, rand::random()).await
    }

    /// A pooler shares a prepared statement only if its `tag` is also equal.
    async fn prepare_tagged(&self, text: &str, tag: u64) -> Result<Statement, Error> {
        let text = if self.is_pooled() { Cow::Owned(format!("{text} /* {tag:x} */")) } else { Cow::Borrowed(text) };
        self.client.prepare(&text).await
    }

    async fn prepare_new(&self, text: &str) -> Result<Statement, Error> {
        let statement = self.prepare_tagged(text, self.cache_version.load(Ordering::Relaxed)).await?;
        self.statement_cache().put(text, statement.clone());
        Ok(statement)
    }

    /// Returns true if this connection belongs to the server run that an agent's epoch identifies.
    /// An epoch is a random number on which the agent holds an advisory lock, so a server restart
    /// ends it.
    ///
    /// A positive result holds for the life of a direct connection, so only the first call queries
    /// the server. Through a pooler, it holds for the read transaction, which `settings` begin.
    pub(crate) async fn is_in_epoch(&self, Epoch(epoch): Epoch, settings: &ReadSettings) -> Result<bool, Error> {
        if !self.is_pooled() && self.verified_epochs.iter().any(|verified| verified.load(Ordering::Relaxed) == epoch) {
            return Ok(true);
        }

        let statement = "select exists (select from pg_locks where locktype = 'advisory' and objsubid = 1 and granted \
                         and (classid::int8 << 32 | objid::int8) = $1)";
        let query = async { self.client.query_typed_one(statement, &[(&epoch, Type::INT8)]).await };
        let (applied, row) = join(self.apply_settings(settings), query).await;
        applied?;
        let is_locked: bool = row?.try_get(0)?;

        if is_locked {
            let [newest, previous] = &self.verified_epochs;
            previous.store(newest.swap(epoch, Ordering::Relaxed), Ordering::Relaxed);
        }
        Ok(is_locked)
    }

    fn statement_cache(&self) -> MutexGuard<'_, StatementCache<Statement>> {
        let mut statement_cache = self.statement_cache.lock();
        let current_version = self.pool_cache_version.load(Ordering::Relaxed);
        if self.cache_version.swap(current_version, Ordering::Relaxed) != current_version {
            *statement_cache = StatementCache::new();
        }
        statement_cache
    }

    /// Sends the settings that a read needs, unless they are already in effect. Through a pooler,
    /// this also begins the request's read transaction. The first poll sends all commands.
    pub(crate) async fn apply_settings(&self, requested: &ReadSettings) -> Result<(), Error> {
        let (is_first, change) = {
            let mut active_settings = self.active_settings();
            (active_settings.is_none(), update_settings(&mut active_settings, *requested))
        };
        let Some(change) = change else { return Ok(()) };
        let Some(pooler) = &self.pooler else { return self.client.batch_execute(&change).await };

        let mut sql = change.replace("set ", "set local ");
        if is_first {
            let begin = format!("begin read only; {sql}select pg_is_in_recovery()");
            sql = pooler.with_defaults(&begin, self.lock_timeout_override());
        }
        pooler.run_and_record_role(&self.client, &sql).await
    }

    /// Returns the SQL that opens a transaction with the default settings. `begin` must start with a
    /// `begin` command. The caller must send the result, because it is recorded as applied.
    pub(crate) fn opening_sql<'a>(&self, begin: &'a str) -> Cow<'a, str> {
        debug_assert!(begin.starts_with("begin"), "the default settings are inserted after a `begin` command");

        let follows_read = self.take_active_settings();
        match &self.pooler {
            Some(pooler) => {
                let end_read = if follows_read { "commit; " } else { "" };
                format!("{end_read}{}", pooler.with_defaults(begin, self.lock_timeout_override())).into()
            }
            None if follows_read => format!("reset all; {begin}").into(),
            None => begin.into(),
        }
    }

    /// Records that the session has its defaults again. Returns true if a read had changed them.
    fn take_active_settings(&self) -> bool {
        self.active_settings().take().is_some()
    }

    fn active_settings(&self) -> MutexGuard<'_, Option<ReadSettings>> {
        self.active_settings.lock()
    }
}

/// Records `requested` as active. Returns the `set` commands for the differences, if any.
fn update_settings(active_settings: &mut Option<ReadSettings>, requested: ReadSettings) -> Option<String> {
    // A read without an HNSW scan leaves the previous `hnsw.ef_search` in effect.
    let ef = requested.ef.or(active_settings.and_then(|previous| previous.ef));
    let next = ReadSettings { ef, ..requested };

    let previous = active_settings.replace(next);
    if previous == Some(next) {
        return None;
    }

    let previous = previous.as_ref().map(ReadSettings::assignments).unwrap_or_default();
    let changed = next.assignments().into_iter().filter(|setting| !previous.contains(setting));
    Some(changed.map(|setting| format!("set {setting}; ")).collect())
}

impl Deref for WorkerSession {
    type Target = ClientWrapper;

    fn deref(&self) -> &ClientWrapper {
        &self.client
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_changed_settings_are_sent() {
        let deadline = Instant::now() + Duration::from_secs(2);
        let mut active_settings = None;
        let hnsw = ReadSettings::with_deadline(deadline).force_index_scan().with_ef(64);
        let initial = update_settings(&mut active_settings, hnsw).unwrap();
        for part in
            ["statement_timeout = 2000;", "force_generic_plan", "enable_sort = off", "ef_search = 64", "scan = off"]
        {
            assert!(initial.contains(part), "{part} in {initial}");
        }
        assert_eq!(update_settings(&mut active_settings, hnsw), None);
        assert_eq!(
            update_settings(&mut active_settings, ReadSettings::with_deadline(deadline).force_index_scan()),
            None,
            "a read without an HNSW scan leaves ef_search unchanged"
        );
        let larger_ef = update_settings(
            &mut active_settings,
            ReadSettings::with_deadline(deadline).force_index_scan().with_ef(120),
        );
        assert_eq!(larger_ef.unwrap(), "set hnsw.ef_search = 120; ");
        let unforced = update_settings(&mut active_settings, ReadSettings::with_deadline(deadline)).unwrap();
        assert_eq!(
            unforced,
            "set plan_cache_mode = force_custom_plan; set enable_seqscan = on; set enable_sort = on; \
             set enable_incremental_sort = on; "
        );
    }

    #[tokio::test(start_paused = true)]
    async fn statement_timeout_is_never_before_the_deadline() {
        for (ms, step) in
            [(1, 20), (20, 20), (21, 50), (1_999, 2_000), (20_001, 60_000), (60_000, 60_000), (60_001, 120_000)]
        {
            assert_eq!(round_up_timeout_ms(Duration::from_millis(ms)), step);
        }
    }
}
