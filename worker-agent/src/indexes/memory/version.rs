//! A mutable index that follows one table, and its incremental build.

use crate::indexes::memory::change_feed::{ChangeFeed, RowBatch, RowStream, TableFile, TableInfo};
use crate::postgres::connect::PgError;
use crate::state::memory_index::{IndexDefinition, MemoryIndex};
use atoll_index::{Index, Quantizer, TextIndex};
use atoll_proto::internal::index::IndexPosition;
use std::time::{Duration, Instant};

/// The vector bytes that one build step reads. Other tables are polled between steps.
const BUILD_STEP_BYTES: u64 = 16 << 20;
const PAGE_BYTES: u64 = 8_192;
/// The assumed number of rows on a page whose vectors are stored out of line (TOAST).
const MAX_ROWS_PER_PAGE: u64 = 64;
/// The target duration of a text index's build step. A page's cost is unknown in advance, because
/// PostgreSQL tokenizes about 3 MB per second and values may be stored out of line.
const TEXT_STEP_DURATION: Duration = Duration::from_millis(100);
/// The pages of a text index's first build step, and the fewest of any step.
const MIN_TEXT_STEP_PAGES: u32 = 4;
/// The most pages of a text index's build step. Later pages may cost much more than earlier ones.
const MAX_TEXT_STEP_PAGES: u32 = 256;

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
    pub(super) index: MemoryIndex,
    definition: IndexDefinition,
    pub(super) position: IndexPosition,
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
    pub(super) started: Instant,
    next_page: u32,
    pages_per_step: u32,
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
        position: &IndexPosition,
        max_bytes: u64,
    ) -> Result<usize, UpdateError> {
        let rows = self.apply(feed.changes(table, self.definition, &self.position).await?, max_bytes).await?;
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
    /// Creates an empty index, for which it may train a quantizer on a sample of the table. The
    /// caller took `position` beforehand.
    pub(super) async fn start(
        feed: &mut ChangeFeed,
        table: &TableInfo,
        definition: IndexDefinition,
        position: &IndexPosition,
    ) -> Result<Self, PgError> {
        let file = feed.file(table).await?;
        let (index, pages_per_step) = match definition {
            IndexDefinition::Quantized { metric, dimensions } => {
                let mut sample: Vec<Vec<f32>> = Vec::new();
                if file.pages > 0
                    && let Some(batch) = feed.sample(table, definition, file).await?.next_batch().await?
                {
                    batch.for_each(|row| sample.extend(row.vector.map(<[f32]>::to_vec)));
                }
                let train =
                    |sample: &[Vec<f32>]| Quantizer::train(metric, dimensions, sample.iter().map(Vec::as_slice));
                // Hand-written SQL can store an invalid vector. An index without a centre is still
                // correct.
                let quantizer = train(&sample).or_else(|_| train(&[])).expect("the catalog validates the dimensions");
                (MemoryIndex::Quantized(Index::new(quantizer)), vector_step_pages(dimensions))
            }
            IndexDefinition::Text(_) => (MemoryIndex::Text(TextIndex::default()), MIN_TEXT_STEP_PAGES),
        };
        let partial = TrackedIndex {
            index,
            definition,
            position: position.clone(),
            file,
            changed_rows: 0,
            has_expiring_rows: false,
        };
        Ok(Self { partial, started: Instant::now(), next_page: 0, pages_per_step })
    }

    /// Reads the next pages. Returns true when the index is complete and has caught up to `position`.
    pub(super) async fn step(
        &mut self,
        feed: &mut ChangeFeed,
        table: &TableInfo,
        position: &IndexPosition,
        max_bytes: u64,
    ) -> Result<bool, UpdateError> {
        let (file, definition, started) = (self.partial.file, self.partial.definition, Instant::now());
        if self.next_page < file.pages {
            let pages = self.next_page..self.next_page.saturating_add(self.pages_per_step);
            self.partial.apply(feed.pages(table, definition, pages.clone()).await?, max_bytes).await?;
            // `VACUUM FULL` moves rows without changing them.
            if feed.file(table).await?.filenode != file.filenode {
                return Err(UpdateError::Rewritten);
            }
            self.next_page = pages.end;
            if matches!(definition, IndexDefinition::Text(_)) {
                self.pages_per_step = text_step_pages(self.pages_per_step, started.elapsed());
            }
        }
        if self.next_page < file.pages {
            return Ok(false);
        }
        self.partial.catch_up(feed, table, position, max_bytes).await?;
        Ok(true)
    }
}

/// Returns the number of pages that hold about `BUILD_STEP_BYTES` of vectors. Vectors above 6,000
/// bytes are assumed to be out of line.
fn vector_step_pages(dimensions: usize) -> u32 {
    let vector_bytes = 4 * dimensions as u64;
    let page_bytes = if vector_bytes > 6_000 { vector_bytes * MAX_ROWS_PER_PAGE } else { PAGE_BYTES };
    (BUILD_STEP_BYTES / page_bytes) as u32
}

/// Returns the pages of a text index's next build step, after `pages` took `elapsed`. The number
/// grows by a factor of at most 4.
fn text_step_pages(pages: u32, elapsed: Duration) -> u32 {
    let factor = TEXT_STEP_DURATION.div_duration_f64(elapsed).min(4.0);
    ((f64::from(pages) * factor) as u32).clamp(MIN_TEXT_STEP_PAGES, MAX_TEXT_STEP_PAGES)
}

/// Applies and commits the batch. Returns true if any of its rows has an expiry time.
fn apply_batch(index: &mut MemoryIndex, batch: &RowBatch) -> bool {
    let mut expires = false;
    match index {
        MemoryIndex::Quantized(index) => {
            let mut writer = index.writer();
            batch.for_each(|row| {
                expires |= row.expires;
                // A vector that the API would reject, such as a zero vector under cosine, is not
                // indexed.
                let upserted = row.vector.map(|vector| writer.upsert(row.namespace, row.key, vector, row.signature));
                if !matches!(upserted, Some(Ok(()))) {
                    writer.delete(row.namespace, row.key);
                }
            });
            writer.commit();
        }
        MemoryIndex::Text(index) => {
            let mut writer = index.writer();
            batch.for_each(|row| {
                expires |= row.expires;
                writer.upsert(row.namespace, row.key, row.terms, row.signature);
            });
            writer.commit();
        }
    }
    expires
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_step_adapts_to_its_duration_within_limits() {
        let next = |pages, elapsed_ms| text_step_pages(pages, Duration::from_millis(elapsed_ms));
        assert_eq!([next(40, 50), next(40, 200), next(40, 0)], [80, 20, 160]);
        assert_eq!([next(40, 60_000), next(200, 1)], [MIN_TEXT_STEP_PAGES, MAX_TEXT_STEP_PAGES]);
    }
}
