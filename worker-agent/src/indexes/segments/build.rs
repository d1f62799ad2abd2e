//! Builds a table's index in steps, so that it holds no snapshot, lock or connection for long.
//!
//! A row that an update moves to a page already read is newer than the build's position, so the
//! next catch-up finds it. Each step catches up, because tombstones are purged during a long build.

use super::change_feed::{TableFile, TableReader};
use super::context::{EpochContext, IndexedTable};
use super::update::{self, UpdateError};
use crate::state::index_version::{IndexVersion, Tracking, VectorDefinition};
use atoll_index::{Activity, Quantizer, TableIndex};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size of the rows that one step should read.
const STEP_BYTES: f64 = 16e6;
/// The pages of the first step, and the fewest of any step. A page's cost is unknown in advance,
/// because values and vectors may be stored out of line.
const MIN_STEP_PAGES: u32 = 16;
const MAX_STEP_PAGES: u32 = 4_096;
/// Later pages may cost much more than earlier ones.
const MAX_STEP_GROWTH: f64 = 8.0;

/// The progress of a build.
#[derive(Debug, Clone)]
pub(super) struct Build {
    pub(super) partial: IndexVersion,
    /// `None` until the build has been admitted.
    pub(super) slot: Option<Arc<OwnedSemaphorePermit>>,
    file: TableFile,
    next_page: u32,
    step_pages: u32,
}

/// Starts a build or continues it. The first step does not wait for other builds, so a small table
/// never does. Later steps need one of the `slots`.
pub(super) async fn step(
    context: &EpochContext,
    table: &IndexedTable,
    mut build: Option<Build>,
    slots: Arc<Semaphore>,
) -> Result<Build, UpdateError> {
    if let Some(build) = build.as_mut().filter(|build| build.slot.is_none()) {
        build.slot = slots.acquire_owned().await.ok().map(Arc::new);
    }
    let turn = match &build {
        Some(_) => context.build_turn.acquire().await.ok(),
        None => None,
    };

    let mut pooled = context.readers.check_out().await?;
    let result = async {
        let build = match build {
            Some(build) => build,
            None => Build::start(context, &pooled.reader, table).await?,
        };
        build.read_pages(context, &mut pooled.reader, table).await
    };

    let result = result.await;
    if result.as_ref().err().is_none_or(UpdateError::keeps_connection) {
        pooled.release();
    }
    drop(turn);

    let mut build = result?;
    while let Some(merge) = build.partial.index.plan_merge(Activity::Busy, SystemTime::now()) {
        let merged = update::run_merge(context, merge).await?;
        build.partial = update::finish_merge(build.partial, merged).await?;
    }
    Ok(build)
}

impl Build {
    /// Returns true if the index has all rows.
    pub(super) fn is_complete(&self) -> bool {
        self.next_page >= self.file.pages
    }

    /// Creates an empty index, with a quantizer that is trained on a sample of the table.
    async fn start(context: &EpochContext, reader: &TableReader, table: &IndexedTable) -> Result<Self, UpdateError> {
        let position = context.position();
        let file = reader.file(&table.info).await?;

        let mut quantizer = None;
        if let Some(VectorDefinition { metric, dimensions }) = table.definition.vectors {
            let sample = if file.pages > 0 { reader.sample(&table.info, file).await? } else { Vec::new() };
            let trained = Quantizer::train(metric, dimensions, sample.iter().map(Vec::as_slice));
            quantizer = Some(trained.expect("the catalog validates the dimensions"));
        }

        let tracking = Tracking {
            build_id: rand::random(),
            definition: table.definition,
            position,
            filenode: file.filenode,
            trigger_version: table.info.trigger_version.clone().expect("only a tracked table is built"),
            changed_rows: 0,
            next_expiry: None,
            is_outdated: false,
        };
        let partial = IndexVersion { index: TableIndex::new(quantizer), tracking };
        Ok(Self { partial, slot: None, file, next_page: 0, step_pages: MIN_STEP_PAGES })
    }

    /// Reads the next pages, and then the changes since the previous step.
    async fn read_pages(
        mut self,
        context: &EpochContext,
        reader: &mut TableReader,
        table: &IndexedTable,
    ) -> Result<Self, UpdateError> {
        if !self.is_complete() {
            let pages = self.next_page..self.next_page.saturating_add(self.step_pages);
            let rows = reader.pages(&table.info, table.definition, pages.clone()).await?;
            let applied = update::apply(context, table, self.partial, rows).await?;

            // `VACUUM FULL` moves rows without changing them.
            if reader.file(&table.info).await?.filenode != self.file.filenode {
                return Err(UpdateError::Rewritten);
            }

            self.partial = applied.version;
            self.partial.tracking.changed_rows = 0;
            self.next_page = pages.end;
            self.step_pages = next_step_pages(self.step_pages, applied.bytes);
        }

        self.partial = update::catch_up(context, reader, table, self.partial, context.position()).await?.version;
        Ok(self)
    }
}

/// Returns the pages of the next step, after a step of `pages` has read `bytes`.
fn next_step_pages(pages: u32, bytes: usize) -> u32 {
    let factor = (STEP_BYTES / bytes as f64).min(MAX_STEP_GROWTH);

    ((f64::from(pages) * factor) as u32).clamp(MIN_STEP_PAGES, MAX_STEP_PAGES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_adapts_to_its_bytes_within_limits() {
        let next = |pages, megabytes: usize| next_step_pages(pages, megabytes * 1_000_000);

        assert_eq!([next(40, 8), next(40, 32), next(40, 0)], [80, 20, 320]);
        assert_eq!([next(40, 1_000), next(2_000, 1)], [MIN_STEP_PAGES, MAX_STEP_PAGES]);
    }
}
