//! A connection to the source, and the statements that concern the entire server.

use super::parse_lsn;
use crate::commands::data::follow::changes::Snapshot;
use crate::commands::data::follow::error::FollowError;
use crate::commands::postgres::connect;
use crate::output::print_stderr;
use atoll_proto::Lsn;
use std::time::{Duration, Instant};
use tokio_postgres::Client;

/// The first version with `pg_current_snapshot()`.
const MIN_SERVER_VERSION: i32 = 130_000;
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A wait for a transaction is reported at this interval.
const WAIT_NOTICE_INTERVAL: Duration = Duration::from_secs(5);

const CONFIGURE: &str = include_str!("configure_session.sql");
const PREPARE_FOR_DECODING: &str = include_str!("prepare_for_decoding.sql");
const CHECK_SERVER: &str =
    "select current_setting('server_version_num')::int, current_setting('wal_level'), pg_is_in_recovery()";
const WAL_POSITION: &str = "select pg_current_wal_flush_lsn()::text,
    (extract(epoch from clock_timestamp() - timestamptz '2000-01-01 00:00+00') * 1000000)::int8";
/// A commit waits for the flush only if its transaction has written WAL.
const FLUSH_WAL: &str = "select pg_logical_emit_message(true, 'atoll', '')
    where pg_current_wal_flush_lsn() < pg_current_wal_insert_lsn()";
const CURRENT_SNAPSHOT: &str = "select pg_snapshot_xmax(s)::text::int8, array(select pg_snapshot_xip(s)::text::int8)
    from pg_current_snapshot() s";
const ASSIGN_XID: &str = "select pg_current_xact_id()::text::int8";
const OLDEST_RUNNING_XID: &str = "select pg_snapshot_xmin(pg_current_snapshot())::text::int8";

/// A session in the source database.
pub(crate) struct Connection {
    pub(super) client: Client,
}

/// The end of the source's durable WAL at one time.
pub(crate) struct WalPosition {
    pub(crate) flushed: Lsn,
    /// The source's clock, in microseconds since 2000.
    source_time_us: i64,
    read_at: Instant,
}

impl WalPosition {
    /// Returns the time since a commit. It does not depend on the offset between the hosts' clocks.
    pub(crate) fn time_since(&self, committed_at_us: i64) -> Duration {
        let age_us = u64::try_from(self.source_time_us - committed_at_us).unwrap_or(0);
        Duration::from_micros(age_us) + self.read_at.elapsed()
    }
}

impl Connection {
    /// Connects to `address`, which is the URL after `://`.
    pub(crate) async fn open(address: &str) -> Result<Self, FollowError> {
        let client = Box::pin(connect(address, "the source database")).await.map_err(FollowError::Transient)?;
        client.batch_execute(CONFIGURE).await?;
        Ok(Self { client })
    }

    /// Makes all reads use one snapshot, until [`Self::end_snapshot`].
    pub(crate) async fn begin_snapshot(&self) -> Result<(), FollowError> {
        Ok(self.client.batch_execute("begin isolation level repeatable read read only").await?)
    }

    pub(crate) async fn end_snapshot(&self) -> Result<(), FollowError> {
        Ok(self.client.batch_execute("commit").await?)
    }

    /// Fails unless the server can decode its WAL.
    pub(crate) async fn prepare_for_decoding(&self) -> Result<(), FollowError> {
        let server = self.client.query_one(CHECK_SERVER, &[]).await?;
        let version: i32 = server.get(0);
        let wal_level: &str = server.get(1);
        let is_standby: bool = server.get(2);

        if version < MIN_SERVER_VERSION {
            return Err(FollowError::fatal("--follow needs PostgreSQL 13 or newer at the source; use --mirror"));
        }
        // During a failover, the address may lead to a server that is about to be promoted.
        if is_standby {
            return Err(FollowError::transient("the source is a standby; --follow needs the primary"));
        }
        if wal_level != "logical" {
            return Err(FollowError::fatal(format!(
                "the source's wal_level is {wal_level}; run this there, and restart the server:\n  \
                 ALTER SYSTEM SET wal_level = logical;"
            )));
        }

        Ok(self.client.batch_execute(PREPARE_FOR_DECODING).await?)
    }

    pub(crate) async fn wal_position(&self) -> Result<WalPosition, FollowError> {
        let row = self.client.query_one(WAL_POSITION, &[]).await?;
        Ok(WalPosition { flushed: parse_lsn(row.get(0))?, source_time_us: row.get(1), read_at: Instant::now() })
    }

    /// Makes every commit that this connection has seen durable, including asynchronous ones.
    pub(crate) async fn flush_wal(&self) -> Result<(), FollowError> {
        Ok(self.client.batch_execute(FLUSH_WAL).await?)
    }

    /// Waits until new statements see the committed transactions `xids`.
    pub(crate) async fn wait_until_visible(&self, xids: &[u32]) -> Result<(), FollowError> {
        if xids.is_empty() {
            return Ok(());
        }

        let find_invisible = async || {
            let row = self.client.query_one(CURRENT_SNAPSHOT, &[]).await?;
            let in_progress = row.get::<_, Vec<i64>>(1).into_iter().map(|xid| xid as u32).collect();
            let snapshot = Snapshot { xmax: row.get::<_, i64>(0) as u32, in_progress };
            Ok::<_, FollowError>(xids.iter().copied().find(|xid| !snapshot.sees(*xid)))
        };
        wait_for_transactions("become visible; it probably waits for a synchronous standby", find_invisible).await
    }

    /// Waits until all transactions that have written anything so far have ended.
    pub(crate) async fn wait_for_running_transactions(&self) -> Result<(), FollowError> {
        let horizon: i64 = self.client.query_one(ASSIGN_XID, &[]).await?.get(0);

        let find_running = async || {
            let oldest: i64 = self.client.query_one(OLDEST_RUNNING_XID, &[]).await?.get(0);
            Ok::<_, FollowError>((oldest < horizon).then_some(oldest as u32))
        };
        wait_for_transactions("end; see backend_xid in pg_stat_activity", find_running).await
    }
}

/// Polls until `find_pending` returns no transaction. `goal` completes the notice about a long wait.
async fn wait_for_transactions(
    goal: &str,
    find_pending: impl AsyncFn() -> Result<Option<u32>, FollowError>,
) -> Result<(), FollowError> {
    let mut noticed_at = Instant::now();

    while let Some(xid) = find_pending().await? {
        if noticed_at.elapsed() >= WAIT_NOTICE_INTERVAL {
            print_stderr(format_args!("waiting for the source's transaction {xid} to {goal}"));
            noticed_at = Instant::now();
        }
        tokio::time::sleep(VISIBILITY_POLL_INTERVAL).await;
    }

    Ok(())
}
