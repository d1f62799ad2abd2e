//! Streams the entries of one table. The backup code in `snapshot` shares its helpers.

use super::read::NOT_EXPIRED;
use super::row;
use crate::pool::unless_superseded;
use crate::pool::{ShardError, WorkerPool};
use crate::sql::ShardTable;
use atoll_fairness::send_sized;
use atoll_proto::api::entry::Entry;
use futures::TryStreamExt;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_postgres::{Row, RowStream};

/// Timeout for the short steps around an export, such as opening or committing its transaction.
pub(super) const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for exporting one shard.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// Sends the wanted entries of a shard, or of one of its namespaces, in ID order from one snapshot.
/// The channel provides backpressure. Returns the number of sent entries, or `None` if the receiver
/// was dropped.
///
/// The caller must drop the receiver if its client stops reading, because an export holds a
/// connection and a snapshot that blocks vacuum.
///
/// # Errors
///
/// Returns `Stale` before sending any entry if the server is not a primary. Other errors can occur
/// mid-stream.
pub async fn export<E>(
    pool: &WorkerPool,
    table: &ShardTable,
    namespace: Option<&str>,
    is_wanted: impl Fn(&Entry) -> bool,
    sender: &mpsc::Sender<Result<Entry, E>>,
) -> Result<Option<u64>, ShardError> {
    unless_superseded(pool, stream_table(pool, table, namespace, is_wanted, sender)).await
}

async fn stream_table<E>(
    pool: &WorkerPool,
    table: &ShardTable,
    namespace: Option<&str>,
    is_wanted: impl Fn(&Entry) -> bool,
    sender: &mpsc::Sender<Result<Entry, E>>,
) -> Result<Option<u64>, ShardError> {
    let text = format!(
        "select {} from {} where {NOT_EXPIRED} and ($1::text is null or namespace = $1) order by namespace, key",
        row::columns(table, row::ALL_FIELDS),
        table.quoted()
    );
    let timed_out = |_| ShardError::DeadlineExceeded { worker: pool.worker().to_owned() };

    let open_deadline = Instant::now() + CONTROL_TIMEOUT;
    let _permit = pool.export_permit(open_deadline).await?;
    let mut connection = pool.connection(open_deadline).await?;
    let session = connection.start();

    let begin = begin_snapshot_sql(EXPORT_TIMEOUT, [table]);
    let opened = timeout_at(open_deadline, async {
        session.batch_execute(&session.opening_sql(&begin)).await?;
        session.prepare_cached(&text).await
    });
    let statement = opened.await.map_err(timed_out)?.map_err(|error| pool.handle_error(error))?;

    // The server buffers a few KB before it sends any row, which takes long if most rows have
    // expired.
    let rows = timeout(EXPORT_TIMEOUT, session.query_raw(&statement, [namespace]));
    let Some(rows) = unless_closed(sender, rows).await else { return Ok(None) };
    let rows = rows.map_err(timed_out)?.map_err(|error| pool.handle_error(error))?;

    let decode = |row: &Row| {
        row::entry(pool.worker(), table, row::ALL_FIELDS, row).map(|entry| is_wanted(&entry).then_some(entry))
    };
    let Some(count) = send_rows(pool, rows, EXPORT_TIMEOUT, sender, decode).await? else {
        // Dropping the connection cancels the statement.
        return Ok(None);
    };

    let committed = timeout(CONTROL_TIMEOUT, session.batch_execute("commit")).await;
    committed.map_err(timed_out)?.map_err(|error| pool.handle_error(error))?;
    connection.finish();
    Ok(Some(count))
}

/// Sends each row that decodes to an item. Returns the number of items, or `None` if the receiver
/// was dropped.
pub(super) async fn send_rows<T, E>(
    pool: &WorkerPool,
    rows: RowStream,
    max_duration: Duration,
    sender: &mpsc::Sender<Result<T, E>>,
    decode: impl Fn(&Row) -> Result<Option<T>, ShardError>,
) -> Result<Option<u64>, ShardError> {
    let mut rows = pin!(rows);
    let deadline = Instant::now() + max_duration;
    let mut sent = 0;

    loop {
        let next = timeout_at(deadline, rows.try_next());
        let Some(next) = unless_closed(sender, next).await else { return Ok(None) };
        let next = next.map_err(|_| ShardError::DeadlineExceeded { worker: pool.worker().to_owned() })?;
        let Some(row) = next.map_err(|error| pool.handle_error(error))? else { return Ok(Some(sent)) };
        let Some(item) = decode(&row)? else { continue };

        let bytes = row.raw_size_bytes();
        drop(row);
        if !send_sized(sender, Ok(item), bytes).await {
            return Ok(None);
        }
        sent += 1;
    }
}

/// Returns SQL that begins a `repeatable read` transaction on `tables`, with `max_duration` as its
/// statement and idle timeouts.
///
/// The tables are locked before the snapshot is taken. A table is rewritten when its collection
/// changes to or from `ephemeral`, and would appear empty to an older snapshot.
pub(crate) fn begin_snapshot_sql<'a>(
    max_duration: Duration,
    tables: impl IntoIterator<Item = &'a ShardTable>,
) -> String {
    let tables: Vec<String> = tables.into_iter().map(ShardTable::quoted).collect();

    // `read write` makes the transaction fail on a standby, which may lack acknowledged writes. The
    // idle timeout is raised because the server finishes sending long before a slow client finishes
    // reading. Sorts are disabled because sorting a large table needs as much temporary disk space
    // as the table.
    format!(
        "begin isolation level repeatable read read write; set local statement_timeout = {limit}; \
         set local idle_in_transaction_session_timeout = {limit}; set local enable_sort = off; \
         set local lock_timeout = 0; lock table {tables} in access share mode",
        limit = max_duration.as_millis(),
        tables = tables.join(", ")
    )
}

/// Runs `work`, or returns `None` if the channel's receiver is dropped first.
pub(super) async fn unless_closed<T, F: Future>(sender: &mpsc::Sender<T>, work: F) -> Option<F::Output> {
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
