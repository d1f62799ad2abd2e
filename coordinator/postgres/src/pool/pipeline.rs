//! Runs reads and transactions as pipelines, which send all statements without waiting for a
//! response in between.
//!
//! A read is pipelined with its settings. A transaction is pipelined as `begin; set local …`, its
//! statements and `commit`. The request's deadline bounds every statement.

use super::lock_wait::TableAccess;
use super::session::{ReadSettings, WorkerSession};
use crate::pool::{ShardError, WorkerPool};
use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_proto::internal::server_issue::{
    RESTORING_STANDBYS_SETTING, STANDBYS_CHECKSUM_SETTING, STANDBYS_CHECKSUM_SQL,
};
use atoll_proto::{Durability, Lsn};
use futures::future::{join, join_all};
use futures::{Stream, TryStreamExt};
use std::pin::pin;
use std::slice;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row, SimpleQueryMessage, Statement};

/// The initial capacity for a read's rows: the number of candidates in a typical search.
const INITIAL_ROW_CAPACITY: usize = 18;
/// A read yields at this interval. If decoding is slower than the server, its stream is always ready, and
/// its deadline could otherwise never take effect.
const MAX_DECODE_TIME: Duration = Duration::from_millis(10);

/// After a lack of memory, a read discards up to this much of its remaining rows. Beyond that, opening
/// a new connection is cheaper.
const MAX_DRAINED_BYTES: usize = 32 * 1024 * 1024;
/// The approximate size of the driver's description of one column in a row.
const COLUMN_OVERHEAD_BYTES: usize = 24;

/// Decoded rows, and the reservation for their memory.
#[derive(Debug)]
pub struct ReservedRows<T> {
    pub rows: Vec<T>,
    pub memory: Reservation,
}

impl<T> ReservedRows<T> {
    /// Returns the rows, whose memory stays reserved until the request's handler returns.
    pub fn hold_until_response(self) -> Vec<T> {
        self.memory.hold_until_response();
        self.rows
    }
}

/// An undecoded row that counts against the memory budget.
struct RawRow(Row);

impl MemorySize for RawRow {
    /// A row is a slice of a read buffer, which on average is 1.5 times as large.
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.0.len() * COLUMN_OVERHEAD_BYTES + self.0.raw_size_bytes() * 3 / 2
    }
}

/// A statement's SQL text and its borrowed parameters.
pub(crate) struct BoundStatement<'a> {
    pub(crate) text: &'a str,
    pub(crate) params: Vec<&'a (dyn ToSql + Sync)>,
}

/// The SQL that begins and commits a transaction.
pub(crate) struct TransactionSpec {
    begin: String,
    commit: CommitKind,
}

/// The statements that commit a transaction.
enum CommitKind {
    /// `commit`, followed in the same message by this SQL, which may select the LSN.
    Plain(&'static str),
    /// [`FORCE_SYNC_WAIT`], `commit`, and then [`VERIFY_QUORUM`].
    Quorum,
}

/// The planning mode for a transaction's statements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlanMode {
    /// Plans each execution for its parameter values.
    Custom,
    /// Caches one generic plan per connection, with sorts and sequential scans disabled. This suits
    /// statements that then have only one access path.
    Generic,
}

/// The result of a write, with the WAL position at which it is visible.
#[derive(Debug)]
pub struct WriteOutput<T> {
    pub value: T,
    /// An LSN at or after the commit, or `Lsn::UNKNOWN` if it could not be read. `None` if the
    /// request was rejected or its transaction reports no LSN.
    pub lsn: Option<Lsn>,
}

impl<T> WriteOutput<T> {
    pub(crate) fn without_lsn(value: T) -> Self {
        Self { value, lsn: None }
    }
}

/// The bounds of the time for which a write transaction may wait for its coordinator's next statement.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Forces a transaction that changed nothing to wait for the synchronous standbys, if there are
/// any.
///
/// A commit without a WAL record does not wait. Its result ("unchanged", or an earlier request's
/// outcome) may still depend on a commit that exists only on this server, because that commit's
/// wait was cancelled. Waiting for a new WAL record also covers everything that the transaction
/// read.
const FORCE_SYNC_WAIT: &str = "select pg_logical_emit_message(true, 'atoll', '') \
    where pg_current_xact_id_if_assigned() is null and current_setting('synchronous_standby_names') <> ''";

/// Selects the LSN after a `quorum` commit, and whether the server's settings made the commit
/// durable.
///
/// If `synchronous_standby_names` is overridden, PostgreSQL releases waiting commits without a
/// warning. The check is therefore a separate protocol message after the commit, because a backend
/// applies a reload only between messages. See `docs/explanation/failover.md`.
static VERIFY_QUORUM: LazyLock<String> = LazyLock::new(|| {
    format!(
        "select pg_current_wal_flush_lsn(), current_setting('fsync')::bool and current_setting('full_page_writes')::bool \
         and ({STANDBYS_CHECKSUM_SQL} = current_setting('{STANDBYS_CHECKSUM_SETTING}', true)) is not false \
         and coalesce(current_setting('{RESTORING_STANDBYS_SETTING}', true), '') = ''"
    )
});

/// Returns a write transaction that commits with `durability` and reports its LSN.
pub(crate) fn write_transaction(durability: Durability, deadline: Instant) -> TransactionSpec {
    let commit = match durability {
        Durability::Quorum => CommitKind::Quorum,
        Durability::Local => CommitKind::Plain("; select pg_current_wal_flush_lsn()"),
        // An asynchronous commit may not be flushed yet.
        Durability::Ephemeral => CommitKind::Plain("; select pg_current_wal_insert_lsn()"),
    };
    TransactionSpec { begin: begin_sql(durability, deadline), commit }
}

/// Returns a read transaction that starts with the SQL in `begin`.
pub(crate) fn read_transaction(begin: String) -> TransactionSpec {
    TransactionSpec { begin, commit: CommitKind::Plain("") }
}

/// Returns SQL that begins a transaction and sets `synchronous_commit` to match `durability`.
fn begin_sql(durability: Durability, deadline: Instant) -> String {
    let synchronous_commit = match durability {
        Durability::Quorum => "on",
        Durability::Local => "local",
        Durability::Ephemeral => "off",
    };

    // If this coordinator vanishes, a writer with a similar deadline must still get the row locks in time.
    let idle_timeout =
        (deadline.saturating_duration_since(Instant::now()) / 2).clamp(MIN_IDLE_TIMEOUT, MAX_IDLE_TIMEOUT);

    format!(
        "begin; {}; set local synchronous_commit = {synchronous_commit}; \
         set local idle_in_transaction_session_timeout = {}",
        statement_timeout_sql(deadline),
        idle_timeout.as_millis()
    )
}

impl TransactionSpec {
    /// Sets the planning mode. The default is `PlanMode::Custom`.
    pub(crate) fn with_plan_mode(mut self, plan_mode: PlanMode) -> Self {
        self.begin.push_str(match plan_mode {
            PlanMode::Custom => "",
            PlanMode::Generic => {
                "; set local plan_cache_mode = force_generic_plan; set local enable_seqscan = off; \
                 set local enable_sort = off"
            }
        });
        self
    }

    /// Returns the SQL that opens this transaction on `session`. The caller must send it.
    pub(crate) fn opening_sql(&self, session: &WorkerSession) -> String {
        session.opening_sql(&self.begin).into_owned()
    }

    /// Begins the transaction and runs its first statement, in one round trip.
    ///
    /// The statement is autocommitted if `begin` fails, so it must be harmless on its own.
    pub(crate) async fn begin_with(&self, session: &WorkerSession, first: &BoundStatement<'_>) -> Result<Row, Error> {
        let prepared = session.prepare_for_transaction(first.text).await?;
        let begin = self.opening_sql(session);

        let (begun, row) = join(session.batch_execute(&begin), session.query_one(&prepared, &first.params)).await;
        begun.and(row)
    }

    /// Runs the last statement and commits, in one round trip. After a failed statement, the server treats
    /// the commit as a rollback.
    pub(crate) async fn commit_after(
        &self,
        session: &WorkerSession,
        last: &BoundStatement<'_>,
    ) -> Result<Option<Lsn>, Error> {
        let prepared = session.prepare_cached(last.text).await?;

        let (executed, committed) = join(session.execute(&prepared, &last.params), self.commit(session)).await;
        executed.and(committed)
    }

    /// Commits and returns the LSN after the commit, if this kind of transaction reports one.
    pub(crate) async fn commit(&self, session: &WorkerSession) -> Result<Option<Lsn>, Error> {
        match self.commit {
            CommitKind::Plain(lsn_query) => {
                let responses = session.simple_query_raw(&format!("commit{lsn_query}")).await?;
                read_commit_response(responses).await
            }
            CommitKind::Quorum => commit_quorum(session).await,
        }
    }

    /// Rolls back and resets the session's settings.
    pub(crate) async fn roll_back(&self, session: &WorkerSession) -> Result<(), Error> {
        session.roll_back().await
    }
}

/// Commits and verifies the commit in one round trip. Marks the session as in doubt if the commit
/// succeeded and its durability could not be verified.
async fn commit_quorum(session: &WorkerSession) -> Result<Option<Lsn>, Error> {
    // The chained transaction makes a pooler send the check to the backend that committed.
    let (chain, end_chain) = if session.is_pooled() { (" and chain", "; commit") } else { ("", "") };
    let commit = format!("{FORCE_SYNC_WAIT}; commit{chain}");
    let verify = [VERIFY_QUORUM.as_str(), end_chain].concat();

    let (committed, verified) = join(session.batch_execute(&commit), session.simple_query(&verify)).await;
    committed?;

    let lsn = verified.iter().flatten().find_map(|message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        row.get(0).filter(|_| row.get(1) == Some("t"))?.parse().ok()
    });
    if lsn.is_none() {
        session.mark_outcome_unknown();
    }

    Ok(lsn)
}

/// Reads the responses to `commit` and to an optional LSN query in the same message. An error after
/// the commit only makes the LSN unknown.
async fn read_commit_response<E>(
    responses: impl Stream<Item = Result<SimpleQueryMessage, E>>,
) -> Result<Option<Lsn>, E> {
    let mut responses = pin!(responses);
    let mut committed = false;
    let mut lsn = None;

    loop {
        match responses.try_next().await {
            Ok(Some(SimpleQueryMessage::CommandComplete(_))) => committed = true,
            Ok(Some(SimpleQueryMessage::Row(row))) => {
                lsn = Some(row.get(0).and_then(|text| text.parse().ok()).unwrap_or(Lsn::UNKNOWN));
            }
            Ok(Some(_)) => {}
            Ok(None) => return Ok(lsn),
            Err(_) if committed => return Ok(Some(Lsn::UNKNOWN)),
            Err(error) => return Err(error),
        }
    }
}

/// Returns SQL that sets `statement_timeout` slightly before the deadline. The server can then
/// still report a rollback, whereas a timeout in the coordinator leaves the outcome unknown.
pub(crate) fn statement_timeout_sql(deadline: Instant) -> String {
    let remaining_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
    let timeout_ms = (remaining_ms - (remaining_ms / 20).min(100)).max(1);
    format!("set local statement_timeout = {timeout_ms}")
}

/// Runs one read statement. Its rows count against the memory budget only until they are returned.
pub(crate) async fn read(
    pool: &WorkerPool,
    access: TableAccess,
    settings: &ReadSettings,
    statement: BoundStatement<'_>,
    deadline: Instant,
) -> Result<Vec<Row>, ShardError> {
    let read = pool.run_on(access, deadline, async |session| {
        read_on_session(session, settings, &statement, |row| Ok(RawRow(row))).await
    });
    let rows = read.await??.rows;

    Ok(rows.into_iter().map(|RawRow(row)| row).collect())
}

/// The decoded rows or the first decoding error, which leaves the connection usable.
pub(crate) type DecodedRows<T> = Result<ReservedRows<T>, ShardError>;

/// Prepares and runs a read on `session`, and passes each row to `decode` as it arrives.
pub(super) async fn read_on_session<T: MemorySize>(
    session: &WorkerSession,
    settings: &ReadSettings,
    statement: &BoundStatement<'_>,
    decode: impl FnMut(Row) -> Result<T, ShardError>,
) -> Result<DecodedRows<T>, Error> {
    let prepared = session.prepare_for_read(statement.text, settings).await?;
    read_prepared(session, settings, &prepared, &statement.params, decode).await
}

/// Runs a prepared read, and passes each row to `decode` as it arrives. The first poll sends both
/// the changed settings and the statement. The decoded rows count against the memory budget.
pub(crate) async fn read_prepared<T: MemorySize>(
    session: &WorkerSession,
    settings: &ReadSettings,
    prepared: &Statement,
    params: &[&(dyn ToSql + Sync)],
    mut decode: impl FnMut(Row) -> Result<T, ShardError>,
) -> Result<DecodedRows<T>, Error> {
    let query = async {
        let mut stream = pin!(session.query_raw(prepared, params.iter().copied()).await?);
        let mut rows = Vec::with_capacity(INITIAL_ROW_CAPACITY);
        let mut memory = Reservation::default();
        let mut yield_at = Instant::now() + MAX_DECODE_TIME;

        let error = loop {
            if Instant::now() >= yield_at {
                tokio::task::yield_now().await;
                yield_at = Instant::now() + MAX_DECODE_TIME;
            }

            let Some(row) = stream.try_next().await? else { return Ok(Ok(ReservedRows { rows, memory })) };
            let decoded = match decode(row) {
                Ok(decoded) => decoded,
                Err(error) => break error,
            };
            if let Err(error) = memory.grow(decoded.memory_bytes()) {
                break error.into();
            }
            rows.push(decoded);
        };
        drop(rows);
        drop(memory);

        // Drain the stream, so that the connection stays usable.
        let mut drained_bytes = 0;
        while let Some(row) = stream.try_next().await? {
            drained_bytes += row.raw_size_bytes();
            if drained_bytes > MAX_DRAINED_BYTES
                && let ShardError::Memory(error) = error
            {
                session.abort(error).await;
            }
        }
        Ok(Err(error))
    };

    // `join` first polls the futures in this order, so they are pipelined in this order.
    let (changed, rows) = join(session.apply_settings(settings), query).await;
    changed?;
    rows
}

/// Runs one statement in a transaction.
pub(crate) async fn query(
    pool: &WorkerPool,
    access: TableAccess,
    transaction: &TransactionSpec,
    statement: BoundStatement<'_>,
    deadline: Instant,
) -> Result<Vec<Row>, ShardError> {
    let statements = slice::from_ref(&statement);
    let run = pool.run_on(access, deadline, async |session| run_transaction(session, transaction, statements).await);
    let output = run.await?;

    Ok(output.value.into_iter().next().unwrap_or_default())
}

/// Runs a complete transaction as one pipeline and returns the rows of each statement.
pub(crate) async fn run_transaction(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    statements: &[BoundStatement<'_>],
) -> Result<WriteOutput<Vec<Vec<Row>>>, Error> {
    debug_assert!(statements.len() <= 30, "`join_all` sends only a short pipeline in order");

    let prepared = prepare(session, statements).await?;

    let begin = transaction.opening_sql(session);
    let begin = session.batch_execute(&begin);
    // `join_all` polls in order only for small inputs, and there are at most a few statements.
    let queries =
        join_all(prepared.iter().zip(statements).map(|(prepared, bound)| session.query(prepared, &bound.params)));
    let commit = transaction.commit(session);

    // `join` first polls the futures in this order, so they are pipelined in this order. All
    // responses are awaited even after a failure, so that the connection stays usable. After a
    // failed statement, the server treats the commit as a rollback.
    let (begun, (rows, committed)) = join(begin, join(queries, commit)).await;

    if ran_outside_transaction(&begun, &rows) {
        session.mark_outcome_unknown();
    }

    begun?;
    let value = rows.into_iter().collect::<Result<_, _>>()?;
    Ok(WriteOutput { value, lsn: committed? })
}

/// Returns true if a statement succeeded although `begin` failed, which means that it was
/// autocommitted.
///
/// The previous read's `statement_timeout` applies until the opening SQL has reset it, so it can
/// cancel `begin` on a stalled server.
fn ran_outside_transaction<T, E>(begun: &Result<(), E>, rows: &[Result<T, E>]) -> bool {
    begun.is_err() && rows.iter().any(Result::is_ok)
}

/// Runs statements one at a time in an open transaction, and returns the rows of each.
pub(crate) async fn run_sequentially(
    session: &WorkerSession,
    statements: &[BoundStatement<'_>],
) -> Result<Vec<Vec<Row>>, Error> {
    let mut rows = Vec::with_capacity(statements.len());
    for bound in statements {
        let prepared = session.prepare_cached(bound.text).await?;
        rows.push(session.query(&prepared, &bound.params).await?);
    }
    Ok(rows)
}

async fn prepare(session: &WorkerSession, statements: &[BoundStatement<'_>]) -> Result<Vec<Statement>, Error> {
    let mut prepared = Vec::with_capacity(statements.len());
    for statement in statements {
        prepared.push(session.prepare_for_transaction(statement.text).await?);
    }
    Ok(prepared)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    #[tokio::test]
    async fn error_after_commit_only_loses_the_lsn() {
        let done = || Ok(SimpleQueryMessage::CommandComplete(0));
        let read_response =
            |responses: Vec<Result<SimpleQueryMessage, &'static str>>| read_commit_response(stream::iter(responses));
        assert_eq!(read_response(vec![done(), Err("LSN query failed")]).await, Ok(Some(Lsn::UNKNOWN)));
        assert_eq!(read_response(vec![Err("commit failed")]).await, Err("commit failed"));
        assert_eq!(read_response(vec![done()]).await, Ok(None));
    }

    #[test]
    fn statement_outside_its_transaction_is_detected() {
        assert!(ran_outside_transaction(&Err("cancelled"), &[Err("rejected"), Ok(1)]));
        assert!(!ran_outside_transaction(&Err("cancelled"), &[Err::<i32, _>("rejected")]), "no statement succeeded");
        assert!(!ran_outside_transaction(&Ok(()), &[Ok(1), Err("rejected")]), "the transaction was rolled back");
    }
}
