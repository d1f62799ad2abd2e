//! Ranks rows by BM25, with statistics that cover only the searched namespaces.

mod phrase;
mod search;
mod statistics;

pub use search::{TextHit, TextSearch};
pub use statistics::count_terms;
