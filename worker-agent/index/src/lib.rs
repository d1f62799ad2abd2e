//! The index of one table, which proposes a search's candidates.
//!
//! A row has up to 3 parts: the codes of its vector, the terms of its text, and the attribute terms
//! that filters test. A vector search returns the rows that could be among the `k` nearest, and the
//! caller re-ranks them exactly. Its bounds are statistical, so a true neighbour is occasionally
//! missed. A keyword search returns the exact top `k`.
//!
//! - [`TableIndex`] holds a table's rows in immutable segment files, and its newest rows in a buffer.
//!   A clone is a cheap snapshot. [`Store`] is the directory of the files.
//! - [`Quantizer`] rotates and encodes vectors with RaBitQ (Gao and Long, SIGMOD 2024,
//!   arXiv 2405.12497; the multi-bit form is arXiv 2409.09913).
//! - [`Search`] scans 1-bit codes with FastScan (André et al., VLDB 2015), and refines the rows
//!   that pass with 4-bit codes.
//! - [`InvertedLists`] let a search of many rows skip most of them. They cover the segments of several
//!   tables, and a [`ListBuilder`] trains and updates them.
//! - [`TextSearch`] ranks by BM25. Tantivy stores the text and the attributes.
//!
//! Segments are read through the page cache, so nearly every function can block on the disk.
//!
//! # Example
//!
//! ```
//! use atoll_index::{NewRow, Quantizer, Scope, Search, SearchParams, Selection, TableIndex};
//! use atoll_proto::Metric;
//!
//! let (tea, milk) = ([1.0_f32, 0.1, 0.0], [0.0_f32, 1.0, 0.2]);
//! let mut index = TableIndex::new(Some(Quantizer::train(Metric::Cosine, 3, [&tea[..], &milk[..]])?));
//! index.upsert(NewRow { namespace: "ada", key: "tea", vector: Some(&tea), ..NewRow::default() })?;
//! index.upsert(NewRow { namespace: "ada", key: "milk", vector: Some(&milk), ..NewRow::default() })?;
//!
//! let mut search = Search::new(Metric::Cosine, &[1.0, 0.0, 0.0], SearchParams::new(1))?;
//! search.scan(&index, &Selection::of(Scope::Namespaces(&["ada"])))?;
//! assert_eq!(search.finish()?.candidates[0].key, "tea");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod codes;
mod filter;
mod list_builder;
mod lists;
mod search;
mod selection;
mod storage;
mod substrings;
mod text;

pub use codes::{MAX_DIMENSIONS, Quantizer, VectorError};
pub use list_builder::{BuildError, ListBuilder};
pub use lists::{InvertedLists, ListBacklog, SavedLists};
pub use search::{Candidate, ScanStats, Search, SearchError, SearchParams, SearchResult};
pub use selection::{Scope, Selection};
pub use storage::{
    Activity, FileId, IdSet, IndexSize, Merge, MergedSegment, NewRow, SavedIndex, StorageError, Store, TableIndex,
};
pub use text::{TextHit, TextSearch, count_terms};
