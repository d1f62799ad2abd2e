//! An inverted index that ranks rows by BM25. The caller splits the text into terms.

mod index;
mod postings;
mod search;

pub use index::{TextIndex, TextWriter};
pub use search::{TextHit, TextSearch};
