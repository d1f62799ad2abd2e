//! The in-memory indexes of the server's tables: the quantized index of vectors, and the text
//! index. `docs/explanation/search.md` describes the protocol.
//!
//! For each kind, one task, [`maintain`], builds the indexes and applies changes. The tasks have
//! separate connections, so slow tokenizing never delays a quantized index. They publish immutable
//! versions in the [`IndexRegistry`](crate::state::index_registry::IndexRegistry), which the
//! [`Scanner`] reads for searches.

pub mod change_feed;
mod maintainer;
mod metrics;
mod scanner;
mod snapshot;
mod table;
mod version;

pub use maintainer::maintain;
pub use metrics::update_gauges;
pub use scanner::{ScanError, Scanner};
