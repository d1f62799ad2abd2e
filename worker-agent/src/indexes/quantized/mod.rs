//! The in-memory quantized indexes of the server's tables. `docs/explanation/search.md` describes
//! the protocol.
//!
//! One task, [`maintain`], builds the indexes and applies changes. It publishes immutable versions
//! in the [`IndexRegistry`](crate::state::index_registry::IndexRegistry), which the [`Scanner`]
//! reads for searches.

pub mod change_feed;
mod maintainer;
mod metrics;
mod scanner;
mod table;
mod version;

pub use maintainer::maintain;
pub use metrics::update_gauges;
pub use scanner::{ScanError, Scanner};
