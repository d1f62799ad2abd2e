//! A mutable index that follows one table, and its incremental build.

use crate::indexes::quantized::change_feed::{ChangeFeed, FeedPosition, RowBatch, RowStream, TableFile, TableInfo};
use crate::postgres::connect::PgError;
use atoll_index::{Index, Quantizer};
use atoll_proto::Metric;

/// The vector bytes that one build step reads. Other tables are polled between steps.
const BUILD_STEP_BYTES: u64 = 16 << 20;
const PAGE_BYTES: u64 = 8_192;
/// The assumed number of rows on a page whose vectors are stored out of line (TOAST).
const MAX_ROWS_PER_PAGE: u64 = 64;

/// The properties of a collection's vectors.
#[derive(Debug, Clone, Copy)]
pub(super) struct VectorSpace {
    pub(super) metric: Metric,
    pub(super) dimensions: usize,
}

/// An index could not be brought up to date.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error("the index does not fit into index.memory_limit_mb")]
    OverBudget,
    #[error("the table was rewritten during the build")]
    Rewritten,
    #[error("the task that updates the index panicked or was cancelled")]
    Interrupted,
}

/// An index that contains all writes up to a position.
#[derive(Debug)]
pub(super) struct TrackedIndex {
    pub(super) index: Index,
    pub(super) position: FeedPosition,
    /// The table's file when the build started.
    pub(super) file: TableFile,
    /// Rows written or deleted since the build.
    pub(super) changed_rows: usize,
    /// True if a row can expire, which changes the table without a transaction.
    pub(super) has_expiring_rows: bool,
}

/// A build that reads a table a few pages at a time, so that it holds no snapshot or lock for long.
///
/// A row that an update moves to a page already read is newer than the build's position, so the
/// final catch-up finds it.
#[derive(Debug)]
pub(super) struct IncrementalBuild {
    pub(super) partial: TrackedIndex,
    next_page: u32,
    pages_per_step: u32,
}

impl VectorSpace {
    /// Estimates an index's size from its row count: 5 bits per dimension, the factors, the
    /// signature and a short key.
    pub(super) fn estimated_bytes(self, rows: u64) -> u64 {
        rows * (self.dimensions.next_multiple_of(64) as u64 * 5 / 8 + 70)
    }
}

impl TrackedIndex {
    /// Applies the table's changes and advances to `position`, which the caller took beforehand.
    /// Returns the number of changed rows.
    ///
    /// After an error the position is unchanged, so the index is still safe to use.
    pub(super) async fn catch_up(
        &mut self,
        feed: &mut ChangeFeed,
        table: &TableInfo,
        position: &FeedPosition,
        max_bytes: u64,
    ) -> Result<usize, UpdateError> {
        let rows = self.apply(feed.changes(table, &self.position).await?, max_bytes).await?;
        self.position = position.clone();
        self.changed_rows += rows;
        Ok(rows)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.index.memory_bytes() as u64
    }

    async fn apply(&mut self, mut rows: RowStream, max_bytes: u64) -> Result<usize, UpdateError> {
        let mut count = 0;
        while let Some(batch) = rows.next_batch().await? {
            count += batch.row_count();
            // Encoding and merging run on the blocking pool, so that they never delay heartbeats.
            let mut index = self.index.clone();
            let applied = tokio::task::spawn_blocking(move || (apply_batch(&mut index, &batch), index)).await;
            let (expires, index) = applied.map_err(|_| UpdateError::Interrupted)?;
            (self.index, self.has_expiring_rows) = (index, self.has_expiring_rows || expires);
            if self.bytes() > max_bytes {
                return Err(UpdateError::OverBudget);
            }
        }
        Ok(count)
    }
}

impl IncrementalBuild {
    /// Trains a quantizer on a sample of the table. The caller took `position` beforehand.
    pub(super) async fn start(
        feed: &mut ChangeFeed,
        table: &TableInfo,
        space: VectorSpace,
        position: &FeedPosition,
    ) -> Result<Self, PgError> {
        let file = feed.file(table).await?;
        let mut sample: Vec<Vec<f32>> = Vec::new();
        if file.pages > 0
            && let Some(batch) = feed.sample(table, file).await?.next_batch().await?
        {
            batch.for_each(|row| sample.extend(row.vector.map(<[f32]>::to_vec)));
        }
        let train =
            |sample: &[Vec<f32>]| Quantizer::train(space.metric, space.dimensions, sample.iter().map(Vec::as_slice));
        // Hand-written SQL can store an invalid vector. An index without a centre is still correct.
        let quantizer = train(&sample).or_else(|_| train(&[])).expect("the catalog validates the dimensions");
        let vector_bytes = 4 * space.dimensions as u64;
        // Estimate the vector bytes per page. Vectors above 6,000 bytes are assumed to be out of
        // line.
        let page_bytes = if vector_bytes > 6_000 { vector_bytes * MAX_ROWS_PER_PAGE } else { PAGE_BYTES };
        let partial = TrackedIndex {
            index: Index::new(quantizer),
            position: position.clone(),
            file,
            changed_rows: 0,
            has_expiring_rows: false,
        };
        Ok(Self { partial, next_page: 0, pages_per_step: (BUILD_STEP_BYTES / page_bytes) as u32 })
    }

    /// Reads the next pages. Returns true when the index is complete and has caught up to `position`.
    pub(super) async fn step(
        &mut self,
        feed: &mut ChangeFeed,
        table: &TableInfo,
        position: &FeedPosition,
        max_bytes: u64,
    ) -> Result<bool, UpdateError> {
        let file = self.partial.file;
        if self.next_page < file.pages {
            let pages = self.next_page..self.next_page.saturating_add(self.pages_per_step);
            self.partial.apply(feed.pages(table, pages.clone()).await?, max_bytes).await?;
            // `VACUUM FULL` moves rows without changing them.
            if feed.file(table).await?.filenode != file.filenode {
                return Err(UpdateError::Rewritten);
            }
            self.next_page = pages.end;
        }
        if self.next_page < file.pages {
            return Ok(false);
        }
        self.partial.catch_up(feed, table, position, max_bytes).await?;
        Ok(true)
    }
}

/// Applies and commits the batch. Returns true if any of its rows has an expiry time.
fn apply_batch(index: &mut Index, batch: &RowBatch) -> bool {
    let (mut writer, mut expires) = (index.writer(), false);
    batch.for_each(|row| {
        expires |= row.expires;
        // A vector that the API would reject, such as a zero vector under cosine, is not indexed.
        if row.vector.is_none_or(|vector| writer.upsert(row.namespace, row.key, vector, row.signature).is_err()) {
            writer.delete(row.namespace, row.key);
        }
    });
    writer.commit();
    expires
}
