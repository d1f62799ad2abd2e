//! The coordinator-agent protocol of the quantized index, in which an agent keeps compressed
//! vectors to select a search's candidates. `docs/explanation/search.md` describes it.

mod candidates;
mod signature;
mod status;

pub use candidates::{
    CANDIDATES_PATH, Candidate, CandidateRequest, CandidateResponse, Cursor, Epoch, NamespaceScope, ScannedTable,
    TableScope, decode, encode,
};
pub use signature::{RowFilter, Signature};
pub use status::{QuantizedIndexState, QuantizedIndexStatus};
