//! The segments of one index, the batches that change them, and the merge policy.

use super::ids::{RowId, Scope, Strings};
use super::segment::{Segment, SegmentRows};

/// The most rows in one segment, which bounds the time and the temporary memory of one merge.
pub(crate) const MAX_SEGMENT_ROWS: usize = 1 << 18;
/// A segment is rewritten when it has more than one deleted row per this many live rows.
const LIVE_ROWS_PER_DELETED: usize = 4;

/// Segments in which each ID has at most 1 live row. A clone is a snapshot that copies no rows.
#[derive(Debug)]
pub(crate) struct SegmentList<R>(Vec<Segment<R>>);

/// Upserts of rows of type `T`, and deletes, in the order of their arrival.
#[derive(Debug)]
pub(crate) struct Batch<T> {
    /// `None` stands for a delete.
    changes: Vec<Option<T>>,
    /// The namespace and the key of each change, alternating.
    ids: Strings,
}

impl<R: SegmentRows> SegmentList<R> {
    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Segment<R>> {
        self.0.iter()
    }

    pub(crate) fn live_rows(&self) -> usize {
        self.iter().map(Segment::live_rows).sum()
    }

    /// Returns the number of rows in `scope`, including deleted rows that await a merge.
    pub(crate) fn rows_in(&self, scope: Scope<'_>) -> usize {
        self.iter().flat_map(|segment| segment.ranges(scope, &[])).map(|rows| rows.len()).sum()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.iter().map(Segment::memory_bytes).sum()
    }

    /// Applies the last change of each ID, and merges segments. `build` stores new rows, which it
    /// receives in ID order.
    pub(crate) fn apply<T>(&mut self, batch: &Batch<T>, build: impl Fn(&[(RowId<'_>, &T)]) -> R) {
        let Batch { changes, ids } = batch;
        let id = |number: usize| RowId { namespace: ids.get(2 * number), key: ids.get(2 * number + 1) };
        let mut sorted: Vec<_> = changes.iter().enumerate().map(|(number, change)| (id(number), change)).collect();
        // The sort is stable, so the changes of one ID stay in their order.
        sorted.sort_by_key(|(id, _)| *id);

        let mut rows = Vec::with_capacity(sorted.len());
        for history in sorted.chunk_by(|(a, _), (b, _)| a == b) {
            let (id, last) = history[history.len() - 1];
            self.0.iter_mut().for_each(|segment| segment.delete(id));
            rows.extend(last.as_ref().map(|row| (id, row)));
        }
        self.0.extend(rows.chunks(MAX_SEGMENT_ROWS).map(|rows| Segment::new(build(rows))));
        self.compact();
    }

    /// Purges deleted rows, and merges segments until sizes differ by more than a factor of 2. Only
    /// segments that are too large to merge remain of similar size.
    fn compact(&mut self) {
        let segments = &mut self.0;
        segments.retain(|segment| segment.live_rows() > 0);
        loop {
            segments.sort_by_key(Segment::live_rows);
            let mergeable = |pair: &[Segment<R>]| {
                let (small, large) = (pair[0].live_rows(), pair[1].live_rows());
                large <= 2 * small && small + large <= MAX_SEGMENT_ROWS
            };
            let Some(first) = segments.windows(2).position(mergeable) else { break };
            let larger = segments.remove(first + 1);
            segments[first] = Segment::new(R::merge(&[&segments[first], &larger]));
        }
        for segment in segments {
            if segment.deleted_rows() * LIVE_ROWS_PER_DELETED > segment.live_rows() {
                *segment = Segment::new(R::merge(&[&*segment]));
            }
        }
    }
}

impl<R> Default for SegmentList<R> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<R> Clone for SegmentList<R> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Batch<T> {
    pub(crate) fn new() -> Self {
        Self { changes: Vec::new(), ids: Strings::default() }
    }

    /// Records an upsert, or a delete if `change` is `None`.
    pub(crate) fn record(&mut self, namespace: &str, key: &str, change: Option<T>) {
        self.ids.push(namespace);
        self.ids.push(key);
        self.changes.push(change);
    }
}
