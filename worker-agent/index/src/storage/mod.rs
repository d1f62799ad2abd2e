//! Stores the rows of one table in immutable segments that are sorted by namespace and key.
//!
//! Sorting makes a namespace or a prefix one contiguous range per segment, so a namespace of 10 rows
//! needs no block of its own. A write adds a segment and marks the old rows as deleted. Segments of
//! similar size are merged, as in a log-structured merge tree. The quantized index and the text
//! index differ only in the contents of a segment.

mod center_drift;
mod encoded_rows;
mod ids;
mod index;
mod segment;
mod segment_list;
mod writer;

pub(crate) use encoded_rows::VectorSegment;
pub use ids::Scope;
pub(crate) use ids::{RowId, SortedIds, Strings};
pub use index::Index;
pub(crate) use segment::{Segment, SegmentRows, SourceRow, live_rows_in_order};
pub(crate) use segment_list::{Batch, MAX_SEGMENT_ROWS, SegmentList};
pub use writer::Writer;
