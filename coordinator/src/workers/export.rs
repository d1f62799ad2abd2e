//! All rows of a table as a stream.

use super::read::ALIVE;
use super::superseded::unless_superseded;
use super::{ShardError, ShardTable, WorkerPool, row};
use atoll_proto::entry::{Entry, Include};
use futures::TryStreamExt;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_postgres::{Row, RowStream};

/// Longest that beginning or ending an export may take.
pub(super) const OPEN_TIME: Duration = Duration::from_secs(10);
/// Longest that one shard's export may take.
const EXPORT_TIME: Duration = Duration::from_secs(4 * 3600);

/// Sends every entry of one shard, or of one of its namespaces, in the order of ids, as of one moment. Waits for
/// the receiver: memory stays bounded. Ends early when the receiver is gone, as it must be soon if a client reads nothing: meanwhile an export
/// holds a connection, and a snapshot that keeps the server from cleaning up. A server that is no primary is refused as stale, before
/// anything is sent. Tells how many entries there were; none if the receiver did not take them all.
pub async fn export<E>(
    pool: &WorkerPool,
    table: &ShardTable,
    namespace: Option<&str>,
    out: &mpsc::Sender<Result<Entry, E>>,
) -> Result<Option<u64>, ShardError> {
    unless_superseded(pool, read_all(pool, table, namespace, out)).await
}

async fn read_all<E>(
    pool: &WorkerPool,
    table: &ShardTable,
    namespace: Option<&str>,
    out: &mpsc::Sender<Result<Entry, E>>,
) -> Result<Option<u64>, ShardError> {
    let include = [Include::Value, Include::Metadata, Include::Tags, Include::Vector];
    let text = format!(
        "select {} from {} where {ALIVE} and ($1::text is null or namespace = $1) order by namespace, key",
        row::columns(table, &include),
        table.quoted()
    );
    let soon = Instant::now() + OPEN_TIME;
    let silent = |_| ShardError::Deadline { worker: pool.worker().to_owned() };
    let _place = pool.export_place(soon).await?;
    let mut connection = pool.connection(soon).await?;
    let client = connection.start();
    let begin = begin(EXPORT_TIME, [table]);
    let opened = timeout_at(soon, async {
        client.batch_execute(&client.opening(&begin)).await?;
        client.prepare_cached(&text).await
    });
    let statement = opened.await.map_err(silent)?.map_err(|error| pool.failed(error))?;
    // The server is silent until it has some KB of rows: where most have expired, that takes long.
    let rows = timeout(EXPORT_TIME, client.query_raw(&statement, [namespace]));
    let Some(rows) = unless_gone(out, rows).await else { return Ok(None) };
    let rows = rows.map_err(silent)?.map_err(|error| pool.failed(error))?;
    let item = |row: &Row| row::entry(pool.worker(), table, row);
    let Some(entries) = send(pool, rows, EXPORT_TIME, out, item).await? else {
        // The guard cancels the statement.
        return Ok(None);
    };
    let ended = timeout(OPEN_TIME, client.batch_execute("commit")).await;
    ended.map_err(silent)?.map_err(|error| pool.failed(error))?;
    connection.finish();
    Ok(Some(entries))
}

/// Sends what `item` makes of each row. Tells how many there were; none if the receiver did not take them all.
pub(super) async fn send<T, E>(
    pool: &WorkerPool,
    rows: RowStream,
    limit: Duration,
    out: &mpsc::Sender<Result<T, E>>,
    item: impl Fn(&Row) -> Result<T, ShardError>,
) -> Result<Option<u64>, ShardError> {
    let (mut rows, deadline, mut sent) = (pin!(rows), Instant::now() + limit, 0);
    loop {
        let next = timeout_at(deadline, rows.try_next());
        let Some(next) = unless_gone(out, next).await else { return Ok(None) };
        let next = next.map_err(|_| ShardError::Deadline { worker: pool.worker().to_owned() })?;
        let Some(row) = next.map_err(|error| pool.failed(error))? else { return Ok(Some(sent)) };
        if out.send(Ok(item(&row)?)).await.is_err() {
            return Ok(None);
        }
        sent += 1;
    }
}

/// Opens a transaction that reads these tables for so long at most.
///
/// They are locked before its snapshot is taken. One that is being rewritten, because its collection becomes `ephemeral` or stops being it, would
/// seem empty by an older snapshot.
pub(super) fn begin<'a>(limit: Duration, tables: impl IntoIterator<Item = &'a ShardTable>) -> String {
    let tables: Vec<String> = tables.into_iter().map(ShardTable::quoted).collect();
    // It only reads. But a standby refuses to begin what may write, and is not to be read: it may lack what was acknowledged.
    // A server has sent its last rows long before a slow client has read them: then it waits idle.
    // Rows come in the order of an index. To sort a large table first would take its size on the disk once more.
    format!(
        "begin isolation level repeatable read read write; set local statement_timeout = {limit}; \
         set local idle_in_transaction_session_timeout = {limit}; set local enable_sort = off; lock table {tables} in access share mode",
        limit = limit.as_millis(),
        tables = tables.join(", ")
    )
}

/// What comes of `work`; none if the receiver goes before.
pub(super) async fn unless_gone<T, F: Future>(out: &mpsc::Sender<T>, work: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        done = work => Some(done),
        () = out.closed() => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nothing_is_waited_for_when_the_receiver_is_gone() {
        let (out, receiver) = mpsc::channel::<u8>(1);
        assert_eq!(unless_gone(&out, std::future::ready(1)).await, Some(1));
        drop(receiver);
        assert_eq!(unless_gone(&out, std::future::pending::<u8>()).await, None);
    }
}
