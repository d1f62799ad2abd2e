//! Stores the rows of one table in immutable segments that are sorted by namespace and key.
//!
//! Sorting makes a namespace or a prefix one contiguous range of rows per segment. A write marks the
//! old row as deleted, and adds the new one to a buffer. A full buffer becomes a segment, and
//! segments are merged, as in a log-structured merge tree.
//!
//! A segment is one file of named *sections*: the IDs, the codes, the stored strings, and the files of a
//! Tantivy index with one segment. All are in ID order, so Tantivy's document number is the row number.

mod cache;
mod column;
pub(crate) mod dictionary;
mod directory;
mod error;
mod id_set;
mod index;
mod inverted;
mod list_file;
mod merge;
mod row;
mod saved;
mod sections;
mod segment;
mod segment_file;
mod store;

pub(crate) use column::ColumnReader;
pub use error::StorageError;
pub use id_set::IdSet;
pub use index::TableIndex;
pub(crate) use inverted::{InvertedIndex, OrdinalReader};
pub(crate) use list_file::{ListFile, ListReader, ListWriter};
pub use merge::{Activity, Merge, MergedSegment};
pub use row::NewRow;
pub(crate) use row::{Row, RowId};
pub use saved::SavedIndex;
pub use segment::IndexSize;
pub(crate) use segment::Segment;
pub(crate) use segment_file::{CodeReader, SegmentFile};
pub use store::{FileId, Store};
