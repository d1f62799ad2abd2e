//! A connection that reads the rows of tables.

use super::rows::{self, Embedding, RowStream};
use super::{IN_PROGRESS_SQL, TableInfo, XMAX_SQL, open_session, to_sql_parameters};
use crate::postgres::Statement;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::postgres::types::ToSql;
use crate::state::index_version::{IndexDefinition, Tracking};
use atoll_proto::internal::index::{Epoch, tail_sql};
use lru::LruCache;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::time::SystemTime;

/// Limits the statement cache, because the server keeps a plan for each prepared statement.
const MAX_PREPARED_STATEMENTS: NonZeroUsize = NonZeroUsize::new(256).expect("256 is not zero");
/// The approximate number of table pages from which a quantizer's training sample is taken.
const SAMPLE_PAGES: f32 = 200.0;
const SAMPLE_ROWS: usize = 256;

/// A connection to the run of the server that an epoch belongs to.
#[derive(Debug)]
pub(crate) struct TableReader {
    session: PgSession,
    /// By the table's OID and the text. A table that replaces another can have other column types.
    statements: LruCache<(u32, String), Statement>,
}

/// A table's main file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableFile {
    /// Changes when the table is rewritten or truncated.
    pub(crate) filenode: u32,
    /// The size in pages.
    pub(crate) pages: u32,
}

impl TableReader {
    /// Connects, and fails unless the feed's connection still holds the epoch's lock.
    pub(super) async fn connect(options: &ConnectOptions, Epoch(epoch): Epoch) -> Result<Self, PgError> {
        let session = open_session(options).await?;
        session.disable_access_statistics().await?;

        let statement = "select from pg_locks where locktype = 'advisory' and objsubid = 1 and granted \
                         and (classid::int8 << 32 | objid::int8) = $1";
        match session.query_opt("check the index epoch", statement, &[&epoch]).await? {
            Some(_) => Ok(Self { session, statements: LruCache::new(MAX_PREPARED_STATEMENTS) }),
            None => Err(PgError::EpochEnded),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.session.is_closed()
    }

    /// Returns a table's current file.
    pub(crate) async fn file(&self, table: &TableInfo) -> Result<TableFile, PgError> {
        let statement = "select pg_relation_filenode($1::regclass), \
                         (pg_relation_size($1::regclass) / current_setting('block_size')::int8)::oid";
        let row = self.session.query_one("read a table's size", statement, &[&table.quoted()]).await?;

        // Both are null if the table was dropped just now.
        Ok(TableFile { filenode: row.try_get(0).unwrap_or_default(), pages: row.try_get(1).unwrap_or_default() })
    }

    /// Returns up to `SAMPLE_ROWS` pseudo-random vectors. The same table gives the same sample, so that a
    /// rebuild or another replica gives the same search results.
    pub(crate) async fn sample(&self, table: &TableInfo, file: TableFile) -> Result<Vec<Vec<f32>>, PgError> {
        let percent = (100.0 * SAMPLE_PAGES / file.pages.max(1) as f32).min(100.0);
        let statement = format!(
            "select embedding from {} tablesample system ({percent}) repeatable (0) where embedding is not null \
             order by hashtextextended(key, hashtextextended(namespace, 0)) limit {SAMPLE_ROWS}",
            table.quoted()
        );

        // `vector` is no built-in type, so `PgSession::query` could deadlock. This call prepares the statement.
        let query = self.session.client().query(&statement, &[]);
        let rows = self.session.with_timeout("sample a table", query).await?;

        Ok(rows.iter().filter_map(|row| Some(row.try_get::<_, Embedding>(0).ok()?.0)).collect())
    }

    /// Reads the rows in a range of pages.
    pub(crate) async fn pages(
        &mut self,
        table: &TableInfo,
        index: IndexDefinition,
        pages: Range<u32>,
    ) -> Result<RowStream, PgError> {
        let columns = rows::columns(index);
        let text =
            format!("select {columns} from {} where ctid >= $1::text::tid and ctid < $2::text::tid", table.quoted());

        self.stream(table, text, &[&format!("({},0)", pages.start), &format!("({},0)", pages.end)]).await
    }

    /// Reads the rows that were written, deleted or have expired since an index's position.
    pub(crate) async fn changes(&mut self, table: &TableInfo, index: &Tracking) -> Result<RowStream, PgError> {
        let text = format!(
            include_str!("changes.sql"),
            table = table.quoted(),
            columns = rows::columns(index.definition),
            nulls = rows::NULL_CONTENTS,
            xmax = XMAX_SQL,
            in_progress = IN_PROGRESS_SQL,
            uncovered = tail_sql::uncovered(XMAX_SQL, IN_PROGRESS_SQL),
            written_since = tail_sql::written_since(XMAX_SQL),
            written_by_any = tail_sql::written_by_any(IN_PROGRESS_SQL),
        );
        let (xmax, in_progress) = to_sql_parameters(&index.position.cursor);

        self.stream(table, text, &[&xmax, &in_progress, &index.position.time, &table.oid, &index.filenode]).await
    }

    /// Returns the first time later than `after` at which a row expires.
    pub(crate) async fn next_expiry(
        &self,
        table: &TableInfo,
        after: SystemTime,
    ) -> Result<Option<SystemTime>, PgError> {
        let statement = format!("select min(expires_at) from {} where expires_at > $1", table.quoted());

        Ok(self.session.query_one("find a table's next expiry", &statement, &[&after]).await?.try_get(0).ok())
    }

    /// Reads the namespace and the key of every row.
    pub(crate) async fn ids(&mut self, table: &TableInfo) -> Result<RowStream, PgError> {
        self.stream(table, format!("select namespace, key from {}", table.quoted()), &[]).await
    }

    async fn stream(
        &mut self,
        table: &TableInfo,
        text: String,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<RowStream, PgError> {
        // A statement that fails is not cached again, because its column types may have changed.
        let key = (table.oid, text);
        let statement = match self.statements.pop(&key) {
            Some(statement) => statement,
            None => self.session.with_timeout("prepare a query", self.session.client().prepare(&key.1)).await?,
        };

        let query = self.session.client().query_raw(&statement, parameters.iter().copied());
        let rows = self.session.with_timeout("read a table", query).await?;

        self.statements.put(key, statement);
        Ok(RowStream::new(rows))
    }
}
