//! The coordinator-agent protocol of the indexes that an agent keeps in memory: the quantized index
//! of vectors, and the text index. Both select a search's candidates. `docs/explanation/search.md`
//! describes the protocol.

mod candidates;
mod keyword;
mod signature;
mod status;

pub use candidates::{
    CANDIDATES_PATH, Candidate, CandidateQuery, CandidateRequest, CandidateResponse, Cursor, Epoch, NamespaceScope,
    ScannedTable, TableScope, decode, encode,
};
pub use keyword::{
    BM25_B, BM25_K1, IndexPosition, KeywordQuery, RowId, StatisticsRequest, StatisticsResponse, TERM_STATISTICS_PATH,
    TermStatistics, WeightedTerm,
};
pub use signature::{RowFilter, Signature};
pub use status::{AgentIndexState, AgentIndexStatus};
