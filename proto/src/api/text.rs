//! Settings and request options of keyword and hybrid search.

use crate::types::limits;
use serde::{Deserialize, Serialize};

crate::types::object::only_objects!(TextIndexSettings, Fusion);

/// Settings of the index that keyword search uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields, default)]
pub struct TextIndexSettings {
    /// The language of the entries' values. Defaults to `english`.
    pub language: TextLanguage,
}

/// One of PostgreSQL's built-in text search configurations, which selects the stemmer and the stop
/// words. `simple` only converts words to lowercase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum TextLanguage {
    Simple,
    Arabic,
    Armenian,
    Basque,
    Catalan,
    Danish,
    Dutch,
    #[default]
    English,
    Finnish,
    French,
    German,
    Greek,
    Hindi,
    Hungarian,
    Indonesian,
    Irish,
    Italian,
    Lithuanian,
    Nepali,
    Norwegian,
    Portuguese,
    Romanian,
    Russian,
    Serbian,
    Spanish,
    Swedish,
    Tamil,
    Turkish,
    Yiddish,
}

impl TextLanguage {
    /// Returns the name in JSON, which is also the name of PostgreSQL's configuration.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the SQL that splits the text expression `text` into terms. Agents and coordinators
    /// must use the same expression, so that an entry scores the same before and after indexing.
    pub fn tsvector_sql(self, text: &str) -> String {
        format!("to_tsvector('pg_catalog.{}', left({text}, {}))", self.name(), limits::MAX_INDEXED_TEXT_CHARS)
    }
}

/// The way a search ranks entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SearchMode {
    /// By the distance between the entry's vector and the query vector.
    #[default]
    Vector,
    /// By the BM25 score of the entry's value for `text`.
    Keyword,
    /// By both, combined according to `fusion`.
    Hybrid,
}

/// The way a hybrid search combines its vector ranking and its keyword ranking.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields, default)]
pub struct Fusion {
    /// The formula. Defaults to `rrf`.
    pub method: FusionMethod,
    /// The weight of the vector ranking, 0 to 1. The keyword ranking has the rest. Defaults to 0.5.
    #[cfg_attr(feature = "openapi", schema(minimum = 0, maximum = 1))]
    pub vector_weight: f64,
}

impl Default for Fusion {
    fn default() -> Self {
        Self { method: FusionMethod::default(), vector_weight: 0.5 }
    }
}

/// The formula for a hit's score in a hybrid search. The score is the weighted sum over both
/// rankings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum FusionMethod {
    /// Reciprocal rank fusion: a ranking contributes 1 / (60 + rank).
    #[default]
    Rrf,
    /// A ranking contributes its score, scaled so that its hits span 0 to 1.
    Score,
}

/// The statistics that a keyword search scored with. They cover only the searched namespaces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeywordExplain {
    /// The number of entries whose value has at least one term.
    pub documents: u64,
    /// The average number of terms in those values.
    pub average_length: f64,
    /// The query's terms after stemming and the removal of stop words, sorted.
    pub terms: Vec<TermExplain>,
}

/// One term of a keyword query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TermExplain {
    /// The term.
    pub term: String,
    /// The number of entries that contain the term.
    pub documents: u64,
    /// The term's inverse document frequency, which is its weight in the score.
    pub idf: f64,
}
