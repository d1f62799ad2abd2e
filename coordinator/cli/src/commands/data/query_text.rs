//! The query text of `atoll search`, and the options that rank by it.

use crate::commands::one_of;
use atoll_proto::api::text::{Fusion, FusionMethod, MatchMode, SearchMode};

const MODES: &[&str] = &["vector", "keyword", "hybrid"];
const MATCH_MODES: &[&str] = &["any", "all"];
const FUSION_METHODS: &[&str] = &["rrf", "score"];

/// The text of a search, and the options that rank by it.
#[derive(Debug, clap::Args)]
pub(super) struct QueryText {
    /// Text to search for. Quote it if it has several words. In a keyword search, words in double
    /// quotes are a required phrase: '"new york" cafe'.
    pub(super) text: Option<String>,
    /// Rank by vector distance, by the BM25 score of the entries' values (keyword), or by both
    /// (hybrid).
    ///
    /// By default, the search uses every ranking that the query and the collection allow.
    #[arg(long, value_parser = one_of::<SearchMode>(MODES))]
    pub(super) mode: Option<SearchMode>,
    /// The words of TEXT that a keyword hit must have (default: any).
    #[arg(long = "match", value_name = "WORDS", requires = "text", value_parser = one_of::<MatchMode>(MATCH_MODES))]
    pub(super) match_mode: Option<MatchMode>,
    /// Combine the rankings of a hybrid search by reciprocal rank, or by scaled score (default:
    /// rrf).
    #[arg(long, value_name = "METHOD", requires = "text", value_parser = one_of::<FusionMethod>(FUSION_METHODS))]
    fusion: Option<FusionMethod>,
    /// Weight of the vector ranking in a hybrid search, 0 to 1 (default: 0.5).
    #[arg(long, value_name = "WEIGHT", requires = "text", value_parser = parse_weight)]
    vector_weight: Option<f64>,
}

impl QueryText {
    /// Returns the request's `fusion`, or `None` if neither of its options was given.
    pub(super) fn fusion(&self) -> Option<Fusion> {
        if self.fusion.is_none() && self.vector_weight.is_none() {
            return None;
        }

        let default = Fusion::default();
        Some(Fusion {
            method: self.fusion.unwrap_or(default.method),
            vector_weight: self.vector_weight.unwrap_or(default.vector_weight),
        })
    }
}

pub(super) fn parse_weight(text: &str) -> Result<f64, String> {
    let weight = text.parse().ok().filter(|weight| (0.0..=1.0).contains(weight));
    weight.ok_or_else(|| "expected a number from 0 to 1".to_owned())
}
