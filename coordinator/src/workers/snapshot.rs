//! Tables of one server as of one moment, for a backup.
//!
//! All are locked when the moment is taken, so that none of them goes, and read when their turns come, hours later if need be. By then a table may
//! have another name, for its shard has moved away: it is found by its number. What reading it locks besides, its indexes, is let go after it.

use super::connection::Connection;
use super::export::{OPEN_TIME, begin, send, unless_gone};
use super::read::ALIVE;
use super::superseded::unless_superseded;
use super::{Session, ShardError, ShardTable, WorkerPool, row};
use atoll_proto::entry::{Entry, Include};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_postgres::{Error, Row, RowStream, Statement};

/// Longest that one table may be read, or wait for its turn.
const SNAPSHOT_TIME: Duration = Duration::from_secs(24 * 3600);

/// The moment. Dropped before [`Snapshot::end`] it takes its connection with it.
pub struct Snapshot {
    pool: Arc<WorkerPool>,
    /// With the server's numbers for them.
    tables: Vec<(ShardTable, u32)>,
    connection: Connection,
    _place: OwnedSemaphorePermit,
}

impl Snapshot {
    /// Takes the moment, of a primary alone. A table that is not there makes it stale.
    pub async fn take(pool: Arc<WorkerPool>, tables: Vec<ShardTable>) -> Result<Self, ShardError> {
        let soon = Instant::now() + OPEN_TIME;
        let place = pool.export_place(soon).await?;
        let mut connection = pool.connection(soon).await?;
        let client = connection.start();
        let opened = timeout_at(soon, async {
            client.batch_execute(&client.opening(&begin(SNAPSHOT_TIME, &tables))).await?;
            let names: Vec<String> = tables.iter().map(ShardTable::quoted).collect();
            let numbers = "select array(select name::regclass::oid from unnest($1::text[]) with ordinality as t(name, place) order by place)";
            client.query_one(&client.prepare_cached(numbers).await?, &[&names]).await?.try_get(0)
        });
        let numbers: Vec<u32> = opened.await.map_err(|_| late(&pool))?.map_err(|error| pool.failed(error))?;
        Ok(Self { pool, tables: tables.into_iter().zip(numbers).collect(), connection, _place: place })
    }

    /// Sends every entry of a table, by its position, as `item` makes it of the entry and the time when it expires, and waits for the receiver.
    /// Tells how many there were; none if the receiver is gone.
    pub async fn read<T, E>(
        &mut self,
        position: usize,
        out: &mpsc::Sender<Result<T, E>>,
        item: impl Fn(Entry, Option<String>) -> T,
    ) -> Result<Option<u64>, ShardError> {
        let pool = self.pool.clone();
        unless_superseded(&pool, self.read_all(position, out, item)).await
    }

    async fn read_all<T, E>(
        &mut self,
        position: usize,
        out: &mpsc::Sender<Result<T, E>>,
        item: impl Fn(Entry, Option<String>) -> T,
    ) -> Result<Option<u64>, ShardError> {
        let mut rows = self.rows(position, out).await;
        // Its shard went between the look for its name and the statement: now it is where it stays.
        if matches!(rows, Err(ShardError::Stale { .. })) {
            self.tell("rollback to savepoint table_read").await?;
            rows = self.rows(position, out).await;
        }
        let Some(rows) = rows? else { return Ok(None) };
        let (pool, (table, _)) = (&self.pool, &self.tables[position]);
        let item = |row: &Row| Ok(item(row::entry(pool.worker(), table, row)?, row::expiry(pool.worker(), row)?));
        let Some(entries) = send(pool, rows, SNAPSHOT_TIME, out, item).await? else { return Ok(None) };
        self.tell("rollback to savepoint table_read; release savepoint table_read").await?;
        Ok(Some(entries))
    }

    /// Lets the moment go.
    pub async fn end(mut self) -> Result<(), ShardError> {
        self.tell("commit").await?;
        self.connection.finish();
        Ok(())
    }

    /// The rows of a table; none if the receiver goes before the first ones come, which may take long.
    async fn rows<T>(&mut self, position: usize, out: &mpsc::Sender<T>) -> Result<Option<RowStream>, ShardError> {
        let (table, number) = &self.tables[position];
        let client = self.connection.start();
        let prepared = timeout(OPEN_TIME, prepare(client, table, *number)).await;
        let statement = prepared.map_err(|_| late(&self.pool))?.map_err(|error| self.pool.failed(error))?;
        let rows = timeout(SNAPSHOT_TIME, client.query_raw(&statement, [""; 0]));
        let Some(rows) = unless_gone(out, rows).await else { return Ok(None) };
        rows.map_err(|_| late(&self.pool))?.map(Some).map_err(|error| self.pool.failed(error))
    }

    async fn tell(&mut self, statement: &str) -> Result<(), ShardError> {
        let told = timeout(OPEN_TIME, self.connection.start().batch_execute(statement)).await;
        told.map_err(|_| late(&self.pool))?.map_err(|error| self.pool.failed(error))
    }
}

async fn prepare(client: &Session, table: &ShardTable, number: u32) -> Result<Statement, Error> {
    client.batch_execute("savepoint table_read").await?;
    // A server hears of new names when it locks something that it has not locked: here it is the catalog.
    let named = "select oid::regclass::text from pg_class where oid = $1";
    let name = client.query_one(&client.prepare_cached(named).await?, &[&number]).await?;
    let include = [Include::Value, Include::Metadata, Include::Tags, Include::Vector];
    let text = format!(
        "select {}, expires_at from {} where {ALIVE} order by namespace, key",
        row::columns(table, &include),
        name.try_get::<_, &str>(0)?
    );
    // Not kept: it is hardly ever wanted again.
    client.prepare(&text).await
}

fn late(pool: &WorkerPool) -> ShardError {
    ShardError::Deadline { worker: pool.worker().to_owned() }
}
