//! The coordinator-agent protocol of the index that an agent keeps for each table. The index holds
//! quantized vectors, text and attributes, and selects a search's candidates.
//! `docs/explanation/search.md` describes the protocol.

pub mod attribute;
mod candidates;
mod catch_up;
mod keyword;
mod row_attributes;
mod status;
pub mod tail_sql;

pub use attribute::Condition;
pub use candidates::{
    CANDIDATES_PATH, Candidate, CandidateQuery, CandidateRequest, CandidateResponse, Cursor, Epoch, NamespaceScope,
    ScannedTable, TableScope, decode, encode,
};
pub use catch_up::{CATCH_UP_PATH, CatchUpRequest};
pub use keyword::{
    AnalyzerId, IndexPosition, KeywordQuery, Phrase, PhraseTerm, RowId, StatisticsRequest, StatisticsResponse,
    TERM_STATISTICS_PATH, TermStatistics, WeightedTerm,
};
pub use row_attributes::{Attributes, FilterableRow, INDEXED_METADATA_SQL};
pub use status::{AgentIndexState, AgentIndexStatus};
