//! In-memory indexes that propose a search's candidates: a quantized vector index with error
//! bounds, and an inverted index that ranks text by BM25.
//!
//! The quantized index stores about 5 bits per dimension and never the vectors themselves. A search
//! returns the rows that could be among the `k` nearest, up to a limit, and the caller re-ranks them
//! exactly. The bounds are statistical, so a true neighbour is occasionally missed. The crate does
//! no I/O.
//!
//! - [`Quantizer`] centres, rotates and encodes vectors with RaBitQ (Gao and Long, SIGMOD 2024,
//!   arXiv 2405.12497; the multi-bit form is arXiv 2409.09913).
//! - [`Index`] holds one table's rows in immutable sorted segments. A clone is a cheap snapshot.
//! - [`Search`] scans 1-bit codes with FastScan (André et al., VLDB 2015), and refines the rows
//!   that pass with 4-bit codes.
//! - [`TextIndex`] holds one table's terms in the same kind of segments, and [`TextSearch`] returns
//!   the exact top `k`.
//!
//! # Example
//!
//! ```
//! use atoll_index::{Index, Quantizer, Scope, Search, SearchParams};
//! use atoll_proto::Metric;
//! use atoll_proto::internal::index::Signature;
//!
//! let (tea, milk) = ([1.0_f32, 0.1, 0.0], [0.0_f32, 1.0, 0.2]);
//! let mut index = Index::new(Quantizer::train(Metric::Cosine, 3, [&tea[..], &milk[..]])?);
//! let mut writer = index.writer();
//! writer.upsert("ada", "tea", &tea, Signature::FULL)?;
//! writer.upsert("ada", "milk", &milk, Signature::FULL)?;
//! writer.commit();
//!
//! let mut search = Search::new(Metric::Cosine, &[1.0, 0.0, 0.0], SearchParams::new(1))?;
//! search.scan(&index, Scope::Namespaces(&["ada"]))?;
//! assert_eq!(search.finish().candidates[0].key, "tea");
//! # Ok::<(), atoll_index::VectorError>(())
//! ```

mod codes;
mod search;
mod storage;
mod text;

pub use codes::{MAX_DIMENSIONS, Quantizer, VectorError};
pub use search::{Candidate, ScanStats, Search, SearchParams, SearchResult};
pub use storage::{Index, Scope, Writer};
pub use text::{TextHit, TextIndex, TextSearch, TextWriter};
