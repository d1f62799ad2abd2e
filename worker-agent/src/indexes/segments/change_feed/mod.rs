//! Reads tables and their changes for the indexes. `docs/explanation/search.md` describes the
//! protocol.
//!
//! The feed polls by transaction ID, as PgQ does: a trigger stores the writer's ID in each row, and
//! a *cursor* is a set of finished transactions. An *epoch* identifies the feed's connection, during
//! which no ID is reused. A caller takes an [`IndexPosition`] first and reads rows afterwards, so the
//! rows include every write that the position's cursor covers.
//!
//! Rows are read on the connections of a `ReaderPool`, which belong to the same run of the server.

mod pool;
mod reader;
mod rows;

pub(super) use pool::ReaderPool;
pub(super) use reader::{TableFile, TableReader};
pub(super) use rows::{Change, RowBatch, RowStream};

use crate::postgres::Statement;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::postgres::system_catalogs::{self, CatalogFingerprint};
use crate::postgres::types::{PgLsn, ToSql};
use crate::schema::sql::table_spec::parse_collection_id;
use atoll_proto::CollectionId;
use atoll_proto::internal::index::{Cursor, Epoch, IndexPosition, tail_sql};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The `application_name` of the feed's and the readers' connections.
pub const APPLICATION_NAME: &str = "atoll-index";
/// Bounds each wait for the server. A streamed statement may take longer in total.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The connections' settings.
///
/// - A locked table is skipped quickly, because tables share the connections.
/// - The server cancels a statement whose connection was abandoned.
/// - A marker must be durable, but must not wait for standbys.
/// - The planner settings force index scans, whatever the statistics were when a statement was
///   prepared.
const OPTIONS: &str = "-c statement_timeout=0 -c lock_timeout=100 -c idle_session_timeout=0 \
    -c client_connection_check_interval=1000 -c synchronous_commit=local -c jit=off \
    -c max_parallel_workers_per_gather=0 -c plan_cache_mode=force_generic_plan -c enable_seqscan=off -c enable_sort=off";
/// The fields of a cursor that a statement receives as its first 2 parameters, in `bigint` values.
const XMAX_SQL: &str = "$1::int8::text::xid8";
const IN_PROGRESS_SQL: &str = "$2::int8[]::text[]::xid8[]";

/// The connection that defines an epoch. It never outlives a server restart, so its transaction IDs
/// are comparable.
///
/// After any method returns an error for which [`PgError::is_connection_unusable`] is true, the
/// caller must drop the feed.
#[derive(Debug)]
pub(super) struct ChangeFeed {
    session: PgSession,
    epoch: Epoch,
    cursor_statement: Statement,
}

/// A collection's table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TableInfo {
    /// The OID, which survives the renaming of a schema during a move.
    pub(super) oid: u32,
    pub(super) schema: String,
    /// The unqualified name.
    pub(super) name: String,
    pub(super) collection: CollectionId,
    /// False if a crash empties the table.
    pub(super) is_logged: bool,
    /// Changes when the table is rewritten, which fires no trigger.
    pub(super) filenode: u32,
    /// Changes if writes may have bypassed the trigger. `None` while changes cannot be read: the
    /// trigger or its index is missing, or the table is unlogged and the server is a standby.
    pub(super) trigger_version: Option<String>,
}

/// A commit that identifies a prefix of a server's history. Only the connection of `epoch` raises the
/// epoch's sequence number, so a server that shows this number or a higher one has that commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marker {
    epoch: i64,
    sequence: i64,
}

/// The end of the WAL that a server has written or replayed.
#[derive(Debug, Clone, Copy)]
pub(super) struct WalEnd {
    pub(super) lsn: u64,
    pub(super) is_in_recovery: bool,
}

impl ChangeFeed {
    /// Connects and starts a new epoch.
    pub(super) async fn connect(options: &ConnectOptions) -> Result<Self, PgError> {
        let session = open_session(options).await?;
        let epoch = Epoch(rand::random_range(1..i64::MAX));
        session.query("lock the index epoch", "select pg_advisory_lock_shared($1)", &[&epoch.0]).await?;

        let prepare = session.client().prepare(include_str!("cursor.sql"));
        let cursor_statement = session.with_timeout("prepare a query", prepare).await?;
        Ok(Self { session, epoch, cursor_statement })
    }

    /// Returns the epoch to which all positions of this feed belong.
    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the current position. `previous` is this feed's last cursor, or the default.
    pub(super) async fn position(&self, previous: &Cursor) -> Result<IndexPosition, PgError> {
        let (xmax, in_progress) = to_sql_parameters(previous);
        let parameters: [&(dyn ToSql + Sync); 2] = [&xmax, &in_progress];
        let query = self.session.client().query_one(&self.cursor_statement, &parameters);
        let row = self.session.with_timeout("read the running transactions", query).await?;

        let in_progress = row.get::<_, Vec<i64>>(1).into_iter().map(i64::cast_unsigned).collect();
        let cursor = Cursor { xmax: row.get::<_, i64>(0).cast_unsigned(), in_progress };
        Ok(IndexPosition { cursor, time: row.get(2) })
    }

    /// Returns the OIDs of the tables with writes that `cursor` does not cover.
    pub(super) async fn changed_tables(&self, cursor: &Cursor) -> Result<Vec<u32>, PgError> {
        let uncovered = tail_sql::uncovered(XMAX_SQL, IN_PROGRESS_SQL);
        let statement = format!("select distinct table_oid from atoll.changed_tables where {uncovered}");
        let (xmax, in_progress) = to_sql_parameters(cursor);

        let rows = self.session.query_prepared("find the changed tables", &statement, &[&xmax, &in_progress]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Returns a value that changes whenever the result of [`Self::tables`] does.
    pub(super) async fn tables_fingerprint(&self) -> Result<CatalogFingerprint, PgError> {
        system_catalogs::fingerprint(&self.session, system_catalogs::TABLES).await
    }

    /// Lists the tables of all collections, including a move's copy on its target and the retired
    /// (renamed) tables on its source.
    pub(super) async fn tables(&self) -> Result<Vec<TableInfo>, PgError> {
        let rows = self.session.query("list the collection tables", include_str!("tables.sql"), &[]).await?;

        let tables = rows.iter().filter_map(|row| {
            Some(TableInfo {
                oid: row.get("oid"),
                schema: row.get("schema"),
                name: row.get("name"),
                collection: parse_collection_id(row.get("comment"))?,
                is_logged: row.get("is_logged"),
                filenode: row.get("filenode"),
                trigger_version: row.get("trigger_version"),
            })
        });
        Ok(tables.collect())
    }

    /// Commits this epoch's next marker. Fails on a standby.
    pub(super) async fn write_marker(&self) -> Result<(), PgError> {
        self.session.execute("write an index marker", include_str!("write_marker.sql"), &[&self.epoch.0]).await?;

        Ok(())
    }

    /// Returns the last marker that is visible.
    pub(super) async fn newest_marker(&self) -> Result<Option<Marker>, PgError> {
        let statement =
            "select epoch, sequence from atoll.index_markers where xmin = written::xid order by written desc limit 1";
        let row = self.session.query_opt("read the index markers", statement, &[]).await?;

        Ok(row.map(|row| Marker { epoch: row.get(0), sequence: row.get(1) }))
    }

    /// Returns true if the server's history contains the marker. A logical dump copies the marker's
    /// row, but not its transaction ID.
    pub(super) async fn has_marker(&self, Marker { epoch, sequence }: Marker) -> Result<bool, PgError> {
        let statement = "select from atoll.index_markers where epoch = $1 and sequence >= $2 and xmin = written::xid";

        Ok(self.session.query_opt("read the index markers", statement, &[&epoch, &sequence]).await?.is_some())
    }

    pub(super) async fn wal_end(&self) -> Result<WalEnd, PgError> {
        let statement = "select pg_is_in_recovery(), \
                         case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end";
        let row = self.session.query_one("read the WAL position", statement, &[]).await?;

        Ok(WalEnd { is_in_recovery: row.get(0), lsn: row.get::<_, Option<PgLsn>>(1).map_or(0, u64::from) })
    }
}

impl TableInfo {
    /// Returns `schema.name`, for messages.
    pub(super) fn label(&self) -> String {
        format!("{}.{}", self.schema, self.name)
    }

    /// Returns true if a move has renamed the table's schema away on its source. The index is kept
    /// but not updated, because the move may still be rolled back.
    pub(super) fn is_retired(&self) -> bool {
        self.schema.starts_with("retired_")
    }

    fn quoted(&self) -> String {
        qualified(&self.schema, &self.name)
    }
}

async fn open_session(options: &ConnectOptions) -> Result<PgSession, PgError> {
    options.open(&options.database, APPLICATION_NAME, RESPONSE_TIMEOUT, OPTIONS).await
}

fn to_sql_parameters(cursor: &Cursor) -> (i64, Vec<i64>) {
    (cursor.xmax.cast_signed(), cursor.in_progress.iter().copied().map(u64::cast_signed).collect())
}
