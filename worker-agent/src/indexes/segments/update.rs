//! Applies a table's rows and changes to its index. Each function returns a new version, so a failure
//! leaves the previous one intact.

use super::change_feed::{Change, RowBatch, RowStream, TableReader};
use super::context::{EpochContext, IndexedTable};
use crate::postgres::error::PgError;
use crate::state::index_version::IndexVersion;
use atoll_common::failpoint;
use atoll_index::{IdSet, Merge, MergedSegment, NewRow, StorageError, Store};
use atoll_proto::internal::index::IndexPosition;
use atoll_text::Analyzer;
use std::sync::Arc;

/// A long read writes a segment whenever its new rows reach this size.
const MAX_BUFFERED_BYTES: usize = 8 << 20;
/// The quantizer is compared with a new sample when one row in this many has changed, which bounds
/// the amortized cost of retraining.
const ROWS_PER_CHANGE_FOR_RETRAINING: u64 = 4;
const MIN_CHANGES_FOR_RETRAINING: u64 = 256;

/// An index could not be brought up to date.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("the table was rewritten during the build")]
    Rewritten,
}

/// A version, and the amount of input that it has beyond the previous one.
#[derive(Debug)]
pub(super) struct Applied {
    pub(super) version: IndexVersion,
    /// The size of the rows as PostgreSQL sent them.
    pub(super) bytes: usize,
    /// True if the version may have rows that were deleted without a tombstone.
    has_missed_deletes: bool,
}

impl UpdateError {
    /// Returns true if the cause normally ends soon.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Postgres(error) => {
                error.is_lock_timeout()
                    || error.is_cancelled()
                    || error.is_undefined_object()
                    || error.is_disconnected()
                    || error.is_starting_or_stopping()
            }
            Self::Storage(_) => false,
            Self::Rewritten => true,
        }
    }

    /// Returns true if no statement is left running on the reader's connection.
    pub(super) fn keeps_connection(&self) -> bool {
        match self {
            Self::Postgres(error) => !error.is_connection_unusable(),
            Self::Storage(_) => false,
            Self::Rewritten => true,
        }
    }
}

/// Applies the table's changes and advances to `position`, which the caller took beforehand.
pub(super) async fn poll(
    context: &EpochContext,
    table: &IndexedTable,
    version: IndexVersion,
    position: IndexPosition,
) -> Result<Applied, UpdateError> {
    failpoint::pause_at(|| "index-changes".to_owned()).await;

    let mut pooled = context.readers.check_out().await?;
    let result = async {
        let mut applied = catch_up(context, &mut pooled.reader, table, version, position).await?;
        check_quantizer(&pooled.reader, table, &mut applied.version).await?;
        Ok(applied)
    };

    let result = result.await;
    if result.as_ref().err().is_none_or(UpdateError::keeps_connection) {
        pooled.release();
    }
    result
}

/// Like [`poll`], on the caller's connection.
pub(super) async fn catch_up(
    context: &EpochContext,
    reader: &mut TableReader,
    table: &IndexedTable,
    version: IndexVersion,
    position: IndexPosition,
) -> Result<Applied, UpdateError> {
    let rows = reader.changes(&table.info, &version.tracking).await?;
    let mut applied = apply(context, table, version, rows).await?;

    if applied.has_missed_deletes {
        applied.version = delete_absent_rows(reader, table, applied.version).await?;
    }

    let tracking = &mut applied.version.tracking;
    if tracking.has_expiry_by(position.time) {
        tracking.next_expiry = reader.next_expiry(&table.info, position.time).await?;
    }

    tracking.position = position;
    Ok(applied)
}

/// Compares the index's IDs with the table's. Keyword statistics would otherwise count deleted rows.
async fn delete_absent_rows(
    reader: &mut TableReader,
    table: &IndexedTable,
    mut version: IndexVersion,
) -> Result<IndexVersion, UpdateError> {
    // The file node is read first, so that the next poll detects a `TRUNCATE` that follows the read of the IDs.
    let filenode = reader.file(&table.info).await?.filenode;

    let mut ids = IdSet::default();
    let mut rows = reader.ids(&table.info).await?;
    while let Some(batch) = rows.next_batch().await? {
        batch.ids().for_each(|(namespace, key)| ids.insert(namespace, key));
    }

    // `ALTER TABLE` can rewrite values without firing a trigger.
    version.tracking.is_outdated |= filenode != version.tracking.filenode;
    version.tracking.filenode = filenode;

    Ok(run_blocking(move || version.index.retain(&ids).map(|()| version)).await?)
}

/// Applies all rows of a statement, and leaves the buffer small enough for searches.
pub(super) async fn apply(
    context: &EpochContext,
    table: &IndexedTable,
    version: IndexVersion,
    mut rows: RowStream,
) -> Result<Applied, UpdateError> {
    let analyzer = table.analyzer.clone().filter(|_| version.tracking.definition.analyzer.is_some());

    let mut applied = Applied { version, bytes: 0, has_missed_deletes: false };
    while let Some(batch) = rows.next_batch().await? {
        let analyzer = analyzer.clone();
        let store = Arc::clone(&context.store);
        applied = run_blocking(move || apply_batch(applied, &batch, analyzer.as_deref(), &store)).await?;
    }

    if applied.bytes > 0 && applied.version.index.is_buffer_full() {
        let store = Arc::clone(&context.store);
        applied = run_blocking(move || applied.version.index.flush(&store).map(|()| applied)).await?;
    }
    Ok(applied)
}

/// Runs a merge when it has its turn.
pub(super) async fn run_merge(context: &EpochContext, merge: Merge) -> Result<MergedSegment, StorageError> {
    let _turn = context.merge_turn.acquire().await;
    let store = Arc::clone(&context.store);

    run_blocking(move || merge.run(&store)).await
}

/// Returns a version in which a merge's result replaces its sources.
pub(super) async fn finish_merge(
    mut version: IndexVersion,
    merged: MergedSegment,
) -> Result<IndexVersion, StorageError> {
    run_blocking(move || version.index.finish_merge(merged).map(|()| version)).await
}

/// Runs work on the index's files outside the async runtime, so that it never delays heartbeats.
/// Reading a damaged file can panic, so a panic counts as damage.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => Err(StorageError::Damaged(error.to_string())),
        // The runtime is shutting down, and drops this task too.
        Err(_) => std::future::pending().await,
    }
}

fn apply_batch(
    mut applied: Applied,
    batch: &RowBatch,
    analyzer: Option<&Analyzer>,
    store: &Store,
) -> Result<Applied, StorageError> {
    let IndexVersion { index, tracking } = &mut applied.version;
    if let Err(damage @ StorageError::Damaged(_)) = index.check_files() {
        return Err(damage);
    }

    for change in batch.changes(analyzer) {
        tracking.changed_rows += 1;
        match change {
            Change::Upsert { namespace, key, vector, document, attributes, expires_at } => {
                tracking.next_expiry = tracking.next_expiry.into_iter().chain(expires_at).min();
                index.upsert(NewRow { namespace, key, vector: vector.as_deref(), document, attributes })?;
            }
            Change::Delete { namespace, key } => index.delete(namespace, key)?,
            Change::MissedDeletes => applied.has_missed_deletes = true,
        }
    }

    if index.buffered_bytes() >= MAX_BUFFERED_BYTES {
        index.flush(store)?;
    }

    applied.bytes += batch.bytes;
    Ok(applied)
}

/// Marks the index as outdated if enough rows have changed, and a new quantizer would fit them better.
async fn check_quantizer(
    reader: &TableReader,
    table: &IndexedTable,
    version: &mut IndexVersion,
) -> Result<(), PgError> {
    let IndexVersion { index, tracking } = version;
    let Some(quantizer) = index.quantizer().filter(|_| tracking.definition.vectors.is_some()) else { return Ok(()) };
    if tracking.changed_rows < MIN_CHANGES_FOR_RETRAINING.max(index.size().rows / ROWS_PER_CHANGE_FOR_RETRAINING) {
        return Ok(());
    }

    let file = reader.file(&table.info).await?;
    let sample = reader.sample(&table.info, file).await?;
    tracking.is_outdated |= quantizer.needs_retraining(&sample);
    tracking.changed_rows = 0;
    Ok(())
}
