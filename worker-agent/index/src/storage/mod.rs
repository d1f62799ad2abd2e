//! Stores the rows of one table in immutable segments that are sorted by namespace and key.
//!
//! Sorting makes a namespace or a prefix one contiguous range per segment, so a namespace of 10 rows
//! needs no block of its own. A write adds a segment and marks the old rows as deleted. Segments of
//! similar size are merged, as in a log-structured merge tree.

mod center_drift;
mod ids;
mod index;
mod segment;
mod writer;

pub use ids::Scope;
pub use index::Index;
pub(crate) use segment::Segment;
pub use writer::Writer;
