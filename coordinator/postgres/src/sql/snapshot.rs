//! Reads several tables of one server from a single MVCC snapshot, for a backup.
//!
//! All tables are locked up front so that none can be dropped, and may be read hours later. A move
//! may rename a table's schema in the meantime, so tables are tracked by OID. Each read runs in a
//! savepoint, whose rollback releases the read's index locks.

use super::read::NOT_EXPIRED;
use super::row;
use crate::pool::connection::PooledConnection;
use crate::pool::unless_superseded;
use crate::pool::{ShardError, WorkerPool, WorkerSession};
use crate::sql::ShardTable;
use atoll_fairness::{Permit, send_sized};
use atoll_proto::api::entry::Entry;
use atoll_proto::internal::agent::EMPTIED_COMMENT;
use futures::TryStreamExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_postgres::{Error, Row, RowStream, Statement};

/// Timeout for the short steps of a backup, such as opening or committing its transaction.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading one table, and for the idle time between two tables.
const TABLE_READ_TIMEOUT: Duration = Duration::from_hours(24);

/// An open `repeatable read` transaction. Dropping it before [`BackupSnapshot::end`] closes the
/// connection.
pub struct BackupSnapshot {
    pool: Arc<WorkerPool>,
    /// Each table with its OID.
    tables: Vec<(ShardTable, u32)>,
    /// The schemas of those tables that an agent has recreated empty, as of the snapshot.
    pub emptied_schemas: Vec<String>,
    connection: PooledConnection,
    _permit: Permit,
}

impl BackupSnapshot {
    /// Locks `tables` and takes the snapshot.
    ///
    /// # Errors
    ///
    /// Returns `Stale` if a table is missing or the server is not a primary. Also fails if no
    /// backup permit or connection is available in time.
    pub async fn take(pool: Arc<WorkerPool>, tables: Vec<ShardTable>) -> Result<Self, ShardError> {
        let open_deadline = Instant::now() + CONTROL_TIMEOUT;
        let permit = pool.backup_permit(open_deadline).await?;
        let mut connection = pool.connection(open_deadline).await?;
        let session = connection.start();

        let opened = timeout_at(open_deadline, async {
            let begin = begin_snapshot_sql(&tables);
            session.batch_execute(&session.opening_sql(&begin)).await?;

            let names: Vec<String> = tables.iter().map(ShardTable::quoted).collect();
            let statement = session.prepare_cached(include_str!("snapshot_tables.sql")).await?;
            let row = session.query_one(&statement, &[&names, &EMPTIED_COMMENT]).await?;
            Ok((row.try_get(0)?, row.try_get(1)?))
        });

        let (oids, emptied_schemas): (Vec<u32>, _) =
            opened.await.map_err(|_| deadline_error(&pool))?.map_err(|error| pool.handle_error(error))?;

        let tables = tables.into_iter().zip(oids).collect();
        Ok(Self { pool, tables, emptied_schemas, connection, _permit: permit })
    }

    /// Sends every unexpired entry of one table, with backpressure. `table_index` is the table's
    /// position in the list passed to `take`. `make_item` converts an entry.
    /// Returns the number of entries, or `None` if the receiver was dropped.
    pub async fn read<T, E>(
        &mut self,
        table_index: usize,
        sender: &mpsc::Sender<Result<T, E>>,
        make_item: impl Fn(Entry) -> T,
    ) -> Result<Option<u64>, ShardError> {
        let pool = self.pool.clone();
        unless_superseded(&pool, self.stream_table(table_index, sender, make_item)).await
    }

    async fn stream_table<T, E>(
        &mut self,
        table_index: usize,
        sender: &mpsc::Sender<Result<T, E>>,
        make_item: impl Fn(Entry) -> T,
    ) -> Result<Option<u64>, ShardError> {
        let mut rows = self.query_table(table_index, sender).await;

        // A move renamed the table between the name lookup and the query. The new name is final, so
        // one retry is enough.
        if matches!(rows, Err(ShardError::Stale { .. })) {
            self.execute("rollback to savepoint table_read").await?;
            rows = self.query_table(table_index, sender).await;
        }
        let Some(rows) = rows? else { return Ok(None) };

        let pool = &self.pool;
        let (table, _) = &self.tables[table_index];
        let make_item = |row: &Row| row::entry(pool.worker(), table, row::ALL_FIELDS, row).map(&make_item);
        let Some(count) = send_rows(pool, rows, sender, make_item).await? else { return Ok(None) };

        self.execute("rollback to savepoint table_read; release savepoint table_read").await?;
        Ok(Some(count))
    }

    /// Ends the transaction, which releases the snapshot and the locks.
    pub async fn end(mut self) -> Result<(), ShardError> {
        self.execute("commit").await?;
        self.connection.finish();
        Ok(())
    }

    /// Starts reading a table. Returns `None` if the receiver is dropped before the first rows
    /// arrive, which can take long.
    async fn query_table<T>(
        &mut self,
        table_index: usize,
        sender: &mpsc::Sender<T>,
    ) -> Result<Option<RowStream>, ShardError> {
        let (table, oid) = &self.tables[table_index];
        let session = self.connection.start();

        let prepared = timeout(CONTROL_TIMEOUT, prepare(session, table, *oid)).await;
        let statement =
            prepared.map_err(|_| deadline_error(&self.pool))?.map_err(|error| self.pool.handle_error(error))?;

        let rows = timeout(TABLE_READ_TIMEOUT, session.query_raw(&statement, [""; 0]));
        let Some(rows) = unless_closed(sender, rows).await else { return Ok(None) };
        rows.map_err(|_| deadline_error(&self.pool))?.map(Some).map_err(|error| self.pool.handle_error(error))
    }

    async fn execute(&mut self, statement: &str) -> Result<(), ShardError> {
        let result = timeout(CONTROL_TIMEOUT, self.connection.start().batch_execute(statement)).await;
        result.map_err(|_| deadline_error(&self.pool))?.map_err(|error| self.pool.handle_error(error))
    }
}

/// Opens the savepoint, and prepares the table's read under its current name.
async fn prepare(session: &WorkerSession, table: &ShardTable, oid: u32) -> Result<Statement, Error> {
    session.batch_execute("savepoint table_read").await?;

    // A backend processes cache invalidations, and so sees renames, only when it takes a new lock.
    // Reading `pg_class` takes one.
    let name_query = "select oid::regclass::text from pg_class where oid = $1";
    let statement = session.prepare_cached(name_query).await?;
    let name = session.query_one(&statement, &[&oid]).await?;

    let text = format!(
        "select {} from {} where {NOT_EXPIRED} order by namespace, key",
        row::columns(table, row::ALL_FIELDS),
        name.try_get::<_, &str>(0)?
    );
    session.prepare_uncached(&text).await
}

fn deadline_error(pool: &WorkerPool) -> ShardError {
    ShardError::DeadlineExceeded { worker: pool.worker().to_owned() }
}

/// Sends each row as an item. Returns the number of items, or `None` if the receiver
/// was dropped.
async fn send_rows<T, E>(
    pool: &WorkerPool,
    rows: RowStream,
    sender: &mpsc::Sender<Result<T, E>>,
    decode: impl Fn(&Row) -> Result<T, ShardError>,
) -> Result<Option<u64>, ShardError> {
    let mut rows = pin!(rows);
    let deadline = Instant::now() + TABLE_READ_TIMEOUT;
    let mut sent = 0;

    loop {
        let next = timeout_at(deadline, rows.try_next());
        let Some(next) = unless_closed(sender, next).await else { return Ok(None) };
        let next = next.map_err(|_| deadline_error(pool))?;
        let Some(row) = next.map_err(|error| pool.handle_error(error))? else { return Ok(Some(sent)) };
        let item = decode(&row)?;

        let bytes = row.raw_size_bytes();
        drop(row);
        if !send_sized(sender, Ok(item), bytes).await {
            return Ok(None);
        }
        sent += 1;
    }
}

/// Returns SQL that begins a `repeatable read` transaction on `tables`, with [`TABLE_READ_TIMEOUT`]
/// as its statement and idle timeouts.
///
/// The tables are locked before the snapshot is taken. A table is rewritten when its collection
/// changes to or from `ephemeral`, and would appear empty to an older snapshot.
fn begin_snapshot_sql(tables: &[ShardTable]) -> String {
    let tables: Vec<String> = tables.iter().map(ShardTable::quoted).collect();

    // `read write` makes the transaction fail on a standby, which may lack acknowledged writes. The
    // idle timeout is raised because the transaction is idle while other servers are being
    // read. Sorts are disabled because sorting a large table needs as much temporary disk space
    // as the table.
    format!(
        "begin isolation level repeatable read read write; set local statement_timeout = {limit}; \
         set local idle_in_transaction_session_timeout = {limit}; set local enable_sort = off; \
         set local lock_timeout = 0; lock table {tables} in access share mode",
        limit = TABLE_READ_TIMEOUT.as_millis(),
        tables = tables.join(", ")
    )
}

/// Runs `work`, or returns `None` if the channel's receiver is dropped first.
async fn unless_closed<T, F: Future>(sender: &mpsc::Sender<T>, work: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = work => Some(output),
        () = sender.closed() => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wait_ends_when_the_receiver_is_dropped() {
        let (sender, receiver) = mpsc::channel::<u8>(1);
        assert_eq!(unless_closed(&sender, std::future::ready(1)).await, Some(1));
        drop(receiver);
        assert_eq!(unless_closed(&sender, std::future::pending::<u8>()).await, None);
    }
}
