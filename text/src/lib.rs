//! Splits entries and keyword queries into terms. Agents index with this crate, and coordinators
//! use it for queries and for the rows that an index does not cover yet.
//!
//! 1. The text is split into runs of letters and digits.
//! 2. Each word is normalized (NFKC), case-folded, optionally stripped of accents, and stemmed with
//!    Snowball.
//! 3. Identifiers also yield their parts, and words that punctuation joins also yield their pairs.
//! 4. Scripts without spaces yield single characters and bigrams.
//!
//! Each term covers a range of positions, so texts and queries are token graphs, as in Lucene. A phrase
//! thus matches whether its words are joined or split.
//!
//! The cost is linear in the length of the text. `docs/explanation/keyword-search.md` has examples.
//!
//! # Example
//!
//! ```
//! use atoll_proto::api::text::{MatchMode, TextIndexSettings};
//! use atoll_text::Analyzer;
//!
//! let analyzer = Analyzer::new(&TextIndexSettings::default());
//! let document = analyzer.analyze_entry(Some("See the Café's reports.pdf"), None);
//! let query = analyzer.parse_query("cafe report", MatchMode::Any);
//!
//! assert_eq!(document.frequencies(&query.terms), [1, 1]);
//! ```

mod analyzer;
mod document;
mod escapes;
mod highlight;
mod normalize;
mod phrase;
mod query;
mod runs;
mod tokenizer;

pub use analyzer::Analyzer;
pub use document::{Document, Tokens};
pub use phrase::{Occurrences, PhraseMatcher};
pub use query::ParsedQuery;

/// Identifies the mapping from text to terms. An index with another version is rebuilt.
pub const ANALYZER_VERSION: u32 = 2;
