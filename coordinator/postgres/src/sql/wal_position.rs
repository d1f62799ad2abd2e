//! Pipelines WAL position queries around a read, so that a session token can record what the read
//! saw. The *generation* is a counter in `atoll.generation` that increases when the group's primary
//! changes.
//!
//! The order is: the LSN and the applied catalog version before, the read, the LSN after, and the
//! generation. Each statement has its own snapshot. WAL never rewinds during a connection, so the
//! generation that is read last is an upper bound for the earlier statements.

use crate::pool::lock_wait::TableAccess;
use crate::pool::pipeline;
use crate::pool::pipeline::BoundStatement;
use crate::pool::session::{ReadSettings, WorkerSession};
use crate::pool::{ReservedRows, ShardError, WorkerPool};
use atoll_core::consistency::ReadWalSpan;
use atoll_fairness::MemorySize;
use atoll_proto::{CatalogVersion, Generation, Lsn};
use futures::future::{OptionFuture, join};
use tokio::time::Instant;
use tokio_postgres::types::PgLsn;
use tokio_postgres::{Error, Row};

const LSN_QUERY: &str = "select pg_is_in_recovery(), \
    case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_flush_lsn() end";
const BEFORE_QUERY: &str = "select pg_is_in_recovery(), pg_last_wal_replay_lsn(), \
    coalesce((select created_through from atoll.applied), 0)";
const GENERATION_QUERY: &str = "select coalesce(max(generation), 1) from atoll.generation";

/// The WAL positions to report with a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LsnTracking {
    /// No position.
    #[default]
    Off,
    /// The LSN after the read. The caller already knows the generation, as it does for a primary.
    After,
    /// A standby's LSNs before and after the read, its applied catalog version, and the generation.
    BeforeAndAfter,
}

/// The result of a read, with the WAL positions around it.
#[derive(Debug)]
pub struct ReadOutput<T> {
    pub value: T,
    /// `None` if tracking was off.
    pub wal_span: Option<ReadWalSpan>,
}

impl<T> ReadOutput<T> {
    /// Applies a fallible conversion to the value, and keeps the WAL positions.
    pub fn and_then<U, E>(self, transform: impl FnOnce(T) -> Result<U, E>) -> Result<ReadOutput<U>, E> {
        Ok(ReadOutput { value: transform(self.value)?, wal_span: self.wal_span })
    }
}

/// Runs one read statement, decodes its rows, and reports the WAL positions that `tracking` requests.
pub(crate) async fn read<T: MemorySize>(
    pool: &WorkerPool,
    access: TableAccess,
    settings: &ReadSettings,
    statement: BoundStatement<'_>,
    tracking: LsnTracking,
    deadline: Instant,
    decode: impl Fn(&Row) -> Result<T, ShardError> + Sync,
) -> Result<ReadOutput<ReservedRows<T>>, ShardError> {
    let run = async |session: &WorkerSession| {
        let prepared = session.prepare_for_read(statement.text, settings).await?;
        let read = pipeline::read_prepared(session, settings, &prepared, &statement.params, |row| decode(&row));
        with_tracking(session, settings, tracking, read).await
    };

    pool.run_on(access, deadline, run).await?.and_then(|rows| rows)
}

/// Runs `read` between the queries that `tracking` needs. `read` must send all its statements when
/// it is first polled.
pub(super) async fn with_tracking<T>(
    session: &WorkerSession,
    settings: &ReadSettings,
    tracking: LsnTracking,
    read: impl Future<Output = Result<T, Error>>,
) -> Result<ReadOutput<T>, Error> {
    match tracking {
        LsnTracking::Off => Ok(ReadOutput { value: read.await?, wal_span: None }),
        // Boxed, so that the future of the common case stays small.
        LsnTracking::After | LsnTracking::BeforeAndAfter => {
            Box::pin(with_lsn_queries(session, settings, tracking, read)).await
        }
    }
}

async fn with_lsn_queries<T>(
    session: &WorkerSession,
    settings: &ReadSettings,
    tracking: LsnTracking,
    read: impl Future<Output = Result<T, Error>>,
) -> Result<ReadOutput<T>, Error> {
    let is_before_and_after = tracking == LsnTracking::BeforeAndAfter;
    let lsn_query = session.prepare_for_read(LSN_QUERY, settings).await?;
    let before = if is_before_and_after { Some(session.prepare_for_read(BEFORE_QUERY, settings).await?) } else { None };
    let generation =
        if is_before_and_after { Some(session.prepare_for_read(GENERATION_QUERY, settings).await?) } else { None };

    let before: OptionFuture<_> = before.as_ref().map(|statement| session.query_one(statement, &[])).into();
    let after = session.query_one(&lsn_query, &[]);
    let generation: OptionFuture<_> = generation.as_ref().map(|statement| session.query_one(statement, &[])).into();

    // `join` first polls the futures in this order, so they are pipelined in this order. All
    // responses are awaited even after a failure.
    // Through a pooler, the settings begin the transaction that keeps all queries on one backend.
    let queries = join(before, join(read, join(after, generation)));
    let (applied, (before, (rows, (after, generation)))) = join(session.apply_settings(settings), queries).await;
    applied?;

    let value = rows?;
    let (is_standby, after) = decode_lsn(&after?)?;
    let (before, created_through) = match before.transpose()? {
        Some(row) => (decode_lsn(&row)?.1, CatalogVersion(row.try_get::<_, i64>(2)?.unsigned_abs())),
        None => (Lsn(0), CatalogVersion(0)),
    };
    let generation = match generation {
        Some(row) => Some(Generation(row?.try_get::<_, i64>(0)?.unsigned_abs())),
        None => None,
    };

    Ok(ReadOutput { value, wal_span: Some(ReadWalSpan { is_standby, before, after, generation, created_through }) })
}

/// Returns the flush LSN of a primary, or the replay LSN of a standby.
pub async fn visible_lsn(pool: &WorkerPool, deadline: Instant) -> Result<Lsn, ShardError> {
    let result = pool.run(deadline, async |session| {
        let statement = session.prepare_cached(LSN_QUERY).await?;
        let row = session.query_one(&statement, &[]).await?;
        decode_lsn(&row)
    });

    let (_, lsn) = result.await?;
    Ok(lsn)
}

/// Decodes whether the server is a standby, and its LSN. A standby that has replayed nothing since
/// it started reports null, which becomes LSN 0.
fn decode_lsn(row: &Row) -> Result<(bool, Lsn), Error> {
    let lsn: Option<PgLsn> = row.try_get(1)?;
    Ok((row.try_get(0)?, lsn.map_or(Lsn(0), |lsn| Lsn(lsn.into()))))
}
