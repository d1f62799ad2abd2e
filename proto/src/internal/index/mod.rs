//! The coordinator-agent protocol of the index that an agent keeps for each table. The index holds
//! quantized vectors, text and attributes, and selects a search's candidates.
//! `docs/explanation/search.md` describes the protocol.

pub mod attribute;
mod candidates;
mod catch_up;
mod encoding;
mod keyword;
mod row_attributes;
mod scope;
mod status;
pub mod tail_sql;

pub use attribute::Condition;
pub use candidates::{CANDIDATES_PATH, Candidate, CandidateQuery, CandidateRequest, CandidateResponse, ScannedTable};
pub use catch_up::{CATCH_UP_PATH, CatchUpRequest};
pub use encoding::{decode, encode};
pub use keyword::{
    AnalyzerId, IndexPosition, KeywordQuery, Phrase, PhraseTerm, RowId, StatisticsRequest, StatisticsResponse,
    TERM_STATISTICS_PATH, TermStatistics, WeightedTerm,
};
pub use row_attributes::{Attributes, FilterableRow, INDEXED_METADATA_SQL};
pub use scope::{Cursor, Epoch, NamespaceScope, TableScope};
pub use status::{AgentIndexState, AgentIndexStatus};
