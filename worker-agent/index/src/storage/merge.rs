//! Chooses and merges segments. A merge runs on a snapshot, while the index takes further writes.

use super::inverted::InvertedIndex;
use super::segment_file::{SegmentFile, SourceRow};
use super::{RowId, Segment, StorageError, Store, TableIndex};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The most bytes that one merge reads, which bounds its time and its temporary memory.
const MAX_MERGE_BYTES: u64 = 128 << 20;
/// While a table is being written, a merge must make its largest segment this many times larger.
const BUSY_GROWTH: f64 = 6.0;
/// Like `BUSY_GROWTH`, for a quiet table and for a merge that reaches half of `MAX_MERGE_BYTES`.
const QUIET_GROWTH: f64 = 1.3;
/// A segment is rewritten when it has more than one deleted row per this many live rows.
const LIVE_ROWS_PER_DELETED: u64 = 4;
/// A segment with any deleted row is rewritten at this age, so that deleted data leaves the disk.
const MAX_AGE_WITH_DELETES: Duration = Duration::from_hours(24);

/// Whether a table is being written. Fewer segments make searches faster, and fewer merges make
/// writes cheaper.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    Busy,
    Quiet,
}

/// A merge that has not run yet.
#[derive(Debug)]
pub struct Merge {
    sources: Vec<Segment>,
}

/// The result of a merge.
#[derive(Debug)]
pub struct MergedSegment {
    sources: Vec<Segment>,
    /// `None` if the sources had no live row.
    merged: Option<Segment>,
}

impl TableIndex {
    /// Returns the next merge, or `None` if none is worth its cost. This function does not read the
    /// files.
    pub fn plan_merge(&self, activity: Activity, now: SystemTime) -> Option<Merge> {
        let mut sources = self.segments.clone();
        sources.sort_by_key(live_bytes);

        let sizes: Vec<u64> = sources.iter().map(live_bytes).collect();
        match smallest_to_merge(&sizes, activity) {
            Some(count) => sources.truncate(count),
            None => sources = vec![sources.into_iter().find(|segment| needs_purge(segment, now))?],
        }

        Some(Merge { sources })
    }

    /// Replaces a merge's sources with its result, and deletes the rows that were deleted from them
    /// meanwhile. Does nothing if the merge belongs to another index.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged. The index is then unchanged.
    pub fn finish_merge(&mut self, result: MergedSegment) -> Result<(), StorageError> {
        let MergedSegment { sources, mut merged } = result;
        let is_same = |a: &Segment, b: &Segment| Arc::ptr_eq(&a.contents, &b.contents);

        for source in &sources {
            let Some(current) = self.segments.iter().find(|segment| is_same(segment, source)) else { return Ok(()) };
            current.check_readable()?;

            for row in current.deleted_rows(current.all_rows()).filter(|row| source.is_live(*row)) {
                let merged = merged.as_mut().expect("a merge of live rows has a result");
                merged.delete(&source.contents.id(row)?)?;
            }
        }

        self.segments.retain(|segment| !sources.iter().any(|source| is_same(segment, source)));
        self.segments.extend(merged);
        // Searches scan the largest segment first, because it tightens their threshold the most.
        self.segments.sort_by_key(|segment| std::cmp::Reverse(segment.size.rows));
        self.saved_as = Arc::default();
        Ok(())
    }
}

impl Merge {
    /// Writes the live rows of the sources as one segment. Vectors are not encoded again.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written, or if a source is damaged.
    pub fn run(self, store: &Store) -> Result<MergedSegment, StorageError> {
        let parts: Vec<&Segment> = self.sources.iter().filter(|source| source.size.rows > 0).collect();
        let Some(first) = parts.first() else { return Ok(MergedSegment { sources: self.sources, merged: None }) };

        // This also reads a cold file sequentially, which is much faster than the random reads below.
        for part in &parts {
            part.check_readable()?;
            part.contents.file.verify()?;
        }

        let live_rows = |part: &&'_ Segment| part.all_rows().filter(|row| part.is_live(*row)).collect::<Vec<_>>();
        let inverted =
            InvertedIndex::merge(parts.iter().map(|part| (&part.contents.inverted, live_rows(part).into_iter())))?;

        let rows = rows_in_id_order(&parts)?;
        let contents = SegmentFile::create(store, first.contents.code_bytes(), &rows, &inverted)?;

        Ok(MergedSegment { sources: self.sources, merged: Some(Segment::new(contents)) })
    }
}

/// Returns how many of the smallest segments to merge. `sizes` are in ascending order.
fn smallest_to_merge(sizes: &[u64], activity: Activity) -> Option<usize> {
    debug_assert!(sizes.is_sorted(), "the segments are ordered by size");

    let mut total = 0;
    let mut best = None;
    for (position, largest) in sizes.iter().enumerate() {
        total += largest;
        if total > MAX_MERGE_BYTES {
            break;
        }

        let is_eager = activity == Activity::Quiet || total >= MAX_MERGE_BYTES / 2;
        let growth = if is_eager { QUIET_GROWTH } else { BUSY_GROWTH };
        if position > 0 && total as f64 >= *largest as f64 * growth {
            best = Some(position + 1);
        }
    }

    best
}

fn needs_purge(segment: &Segment, now: SystemTime) -> bool {
    let deleted_rows = segment.all_rows().len() as u64 - segment.size.rows;
    let is_old = now.duration_since(segment.contents.file.created_at()).is_ok_and(|age| age >= MAX_AGE_WITH_DELETES);

    deleted_rows * LIVE_ROWS_PER_DELETED > segment.size.rows || (deleted_rows > 0 && is_old)
}

/// Estimates the size of a segment without its deleted rows.
fn live_bytes(segment: &Segment) -> u64 {
    segment.size.bytes * segment.size.rows / segment.all_rows().len() as u64
}

fn rows_in_id_order<'a>(parts: &[&'a Segment]) -> Result<Vec<SourceRow<'a>>, StorageError> {
    let mut rows = Vec::new();
    for part in parts {
        let segment = &*part.contents;
        let mut ids = segment.id_reader();

        for row in part.all_rows().filter(|row| part.is_live(*row)) {
            let id = RowId(ids.first_of(row..segment.rows())?.to_vec());
            rows.push(SourceRow::Stored { segment, row, id });
        }
    }

    debug_assert_eq!(
        rows.len() as u64,
        parts.iter().map(|part| part.size.rows).sum::<u64>(),
        "the size of a segment counts exactly its live rows"
    );

    // The stable sort merges the sorted runs.
    rows.sort_by(|a, b| a.id().cmp(b.id()));
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds segments of 256 KiB. Returns the bytes that merges wrote per added byte, and the largest
    /// number of segments.
    fn simulate(segments: u64, activity: Activity) -> (u64, usize) {
        const FLUSH_BYTES: u64 = 256 << 10;

        let mut sizes = Vec::new();
        let mut merged_bytes = 0;
        let mut most_segments = 0;
        for _ in 0..segments {
            sizes.insert(0, FLUSH_BYTES);
            most_segments = most_segments.max(sizes.len());

            while let Some(count) = smallest_to_merge(&sizes, activity) {
                let merged: u64 = sizes.drain(..count).sum();
                merged_bytes += merged;
                sizes.push(merged);
                sizes.sort_unstable();
            }
        }

        (merged_bytes / (segments * FLUSH_BYTES), most_segments)
    }

    #[test]
    fn busy_table_of_1_gib_rewrites_a_row_few_times() {
        let (rewrites, most_segments) = simulate(4_096, Activity::Busy);

        assert!(rewrites <= 4 && most_segments <= 32, "{rewrites} rewrites, {most_segments} segments");
    }

    #[test]
    fn quiet_table_has_few_segments() {
        let (_, most_segments) = simulate(400, Activity::Quiet);

        assert!(most_segments <= 6, "{most_segments}");
    }
}
