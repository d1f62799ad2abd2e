//! Reads tables and their changes for the in-memory indexes. `docs/explanation/search.md` describes
//! the protocol.
//!
//! The feed polls by transaction ID, as PgQ does: a trigger stores the writer's ID in each row, and
//! a *cursor* is a set of finished transactions. An *epoch* identifies one connection, during which
//! no ID is reused. A caller takes an [`IndexPosition`] first and reads rows afterwards, so the
//! rows include every write that the position's cursor covers.

mod rows;

pub use rows::{ChangedRow, RowBatch, RowStream};

use crate::postgres::Statement;
use crate::postgres::connect::{ConnectOptions, PgError};
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::postgres::types::ToSql;
use crate::schema::sql::ddl::parse_collection_id;
use crate::state::memory_index::IndexDefinition;
use atoll_proto::CollectionId;
use atoll_proto::internal::index::{Cursor, Epoch, IndexPosition};
use lru::LruCache;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::time::Duration;

/// The `application_name` of each feed's connection.
pub const APPLICATION_NAME: &str = "atoll-index";
/// Bounds each wait for the server. A streamed statement may take longer in total.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The connection's settings. A locked table is skipped quickly, because all tables share the
/// connection. The planner settings force index scans, whatever the statistics were when a
/// statement was prepared.
const OPTIONS: &str = "-c statement_timeout=0 -c lock_timeout=100 -c idle_session_timeout=0 -c jit=off \
    -c max_parallel_workers_per_gather=0 -c plan_cache_mode=force_generic_plan -c enable_seqscan=off -c enable_sort=off";
/// Limits the statement cache, because the server keeps a plan for each prepared statement.
const MAX_PREPARED_STATEMENTS: NonZeroUsize = NonZeroUsize::new(256).expect("256 is not zero");
/// The approximate number of table pages in a quantizer's training sample.
const SAMPLE_PAGES: f32 = 200.0;

/// A connection for reading tables and their changes. It never outlives a server restart, so its
/// transaction IDs are comparable.
#[derive(Debug)]
pub struct ChangeFeed {
    session: PgSession,
    epoch: Epoch,
    statements: LruCache<String, Statement>,
    cursor: Cursor,
}

/// A collection's table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableInfo {
    /// The OID, which survives the renaming of a schema during a move.
    pub oid: u32,
    pub schema: String,
    /// The unqualified name.
    pub name: String,
    pub collection: CollectionId,
    /// Changes when the table is rewritten or truncated.
    pub filenode: u32,
    /// The planner's row estimate.
    pub estimated_rows: u64,
    /// Changes if writes may have bypassed the trigger. `None` while changes cannot be read: the
    /// trigger or its index is missing, or the table is unlogged and the server is a standby.
    pub tracking_version: Option<String>,
}

/// A table's main file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableFile {
    /// Changes when the table is rewritten or truncated.
    pub filenode: u32,
    /// The size in pages.
    pub pages: u32,
}

impl ChangeFeed {
    /// Connects and starts a new epoch.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails. After any method returns an error for which
    /// [`PgError::is_connection_unusable`] is true, the caller must drop the feed.
    pub async fn connect(connect_options: &ConnectOptions) -> Result<Self, PgError> {
        let session =
            connect_options.open(&connect_options.database, APPLICATION_NAME, RESPONSE_TIMEOUT, OPTIONS).await?;
        session.disable_access_statistics().await?;
        let epoch = Epoch(rand::random_range(1..i64::MAX));
        session.query("lock the index epoch", "select pg_advisory_lock_shared($1)", &[&epoch.0]).await?;
        Ok(Self { session, epoch, statements: LruCache::new(MAX_PREPARED_STATEMENTS), cursor: Cursor::default() })
    }

    /// Returns the epoch to which all positions of this feed belong.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the cursor of the last position.
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Returns the current position.
    pub async fn position(&mut self) -> Result<IndexPosition, PgError> {
        let statement = self.prepare(include_str!("cursor.sql")).await?;
        let (xmax, in_progress) = to_sql_parameters(&self.cursor);
        let parameters: [&(dyn ToSql + Sync); 2] = [&xmax, &in_progress];
        let query = self.session.client().query_one(&statement, &parameters);
        let row = self.session.with_timeout("read the running transactions", query).await?;
        let in_progress = row.get::<_, Vec<i64>>(1).into_iter().map(i64::cast_unsigned).collect();
        self.cursor = Cursor { xmax: row.get::<_, i64>(0).cast_unsigned(), in_progress };
        Ok(IndexPosition { cursor: self.cursor.clone(), time: row.get(2) })
    }

    /// Lists the tables of all collections, including a move's copy on its target and the retired
    /// (renamed) tables on its source.
    pub async fn tables(&mut self) -> Result<Vec<TableInfo>, PgError> {
        let statement = self.prepare(include_str!("tables.sql")).await?;
        let rows = self
            .session
            .with_timeout("list the collection tables", self.session.client().query(&statement, &[]))
            .await?;
        let tables = rows.iter().filter_map(|row| {
            Some(TableInfo {
                oid: row.get("oid"),
                schema: row.get("schema"),
                name: row.get("name"),
                collection: parse_collection_id(row.get("comment"))?,
                filenode: row.get("relfilenode"),
                estimated_rows: row.get::<_, i64>("estimated_rows").cast_unsigned(),
                tracking_version: row.get("tracking_version"),
            })
        });
        Ok(tables.collect())
    }

    /// Returns a table's current file.
    pub async fn file(&mut self, table: &TableInfo) -> Result<TableFile, PgError> {
        let statement = "select pg_relation_filenode($1::regclass), \
                         (pg_relation_size($1::regclass) / current_setting('block_size')::int8)::oid";
        let row = self.session.query_one("read a table's size", statement, &[&table.quoted()]).await?;
        // Both are null if the table was dropped just now.
        Ok(TableFile { filenode: row.try_get(0).unwrap_or_default(), pages: row.try_get(1).unwrap_or_default() })
    }

    /// Reads the rows of about `SAMPLE_PAGES` random pages, or all rows of a smaller table.
    pub async fn sample(
        &mut self,
        table: &TableInfo,
        index: IndexDefinition,
        file: TableFile,
    ) -> Result<RowStream, PgError> {
        let percent = (100.0 * SAMPLE_PAGES / file.pages.max(1) as f32).min(100.0);
        let text = format!("select {} from {} tablesample system ($1)", rows::columns(index), table.quoted());
        self.stream(&text, &[&percent]).await
    }

    /// Reads the rows in a range of pages.
    pub async fn pages(
        &mut self,
        table: &TableInfo,
        index: IndexDefinition,
        pages: Range<u32>,
    ) -> Result<RowStream, PgError> {
        let (columns, table) = (rows::columns(index), table.quoted());
        let text = format!("select {columns} from {table} where ctid >= $1::text::tid and ctid < $2::text::tid");
        self.stream(&text, &[&format!("({},0)", pages.start), &format!("({},0)", pages.end)]).await
    }

    /// Reads the rows that were written, deleted or have expired since a position.
    pub async fn changes(
        &mut self,
        table: &TableInfo,
        index: IndexDefinition,
        since: &IndexPosition,
    ) -> Result<RowStream, PgError> {
        let text =
            include_str!("changes.sql").replace("{columns}", &rows::columns(index)).replace("{table}", &table.quoted());
        let (xmax, in_progress) = to_sql_parameters(&since.cursor);
        self.stream(&text, &[&xmax, &in_progress, &since.time, &table.oid]).await
    }

    /// Drops the prepared statements. Their result types are wrong once a table has been replaced.
    pub fn clear_statements(&mut self) {
        self.statements.clear();
    }

    async fn stream(&mut self, text: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<RowStream, PgError> {
        let statement = self.prepare(text).await?;
        let query = self.session.client().query_raw(&statement, parameters.iter().copied());
        Ok(RowStream::new(self.session.with_timeout("read a table", query).await?))
    }

    async fn prepare(&mut self, text: &str) -> Result<Statement, PgError> {
        if let Some(statement) = self.statements.get(text) {
            return Ok(statement.clone());
        }
        let statement = self.session.with_timeout("prepare a query", self.session.client().prepare(text)).await?;
        self.statements.put(text.to_owned(), statement.clone());
        Ok(statement)
    }
}

impl TableInfo {
    fn quoted(&self) -> String {
        qualified(&self.schema, &self.name)
    }
}

fn to_sql_parameters(cursor: &Cursor) -> (i64, Vec<i64>) {
    (cursor.xmax.cast_signed(), cursor.in_progress.iter().copied().map(u64::cast_signed).collect())
}
