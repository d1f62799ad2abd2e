//! Settings and request options of keyword and hybrid search.

use crate::types::metadata_path::parse_member_path;
use serde::{Deserialize, Serialize};

crate::types::object::only_objects!(TextIndexSettings, Fusion);

const MAX_TEXT_FIELDS: usize = 16;
const MAX_TEXT_FIELD_BYTES: usize = 256;

/// Settings of the index that keyword search uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields, default)]
pub struct TextIndexSettings {
    /// The language of the entries' text. Defaults to `english`.
    pub language: TextLanguage,
    /// The 1 to 16 fields that are searched together: `value`, and paths such as `metadata.title`.
    /// Defaults to `["value"]`.
    pub fields: Vec<String>,
    /// Whether `cafe` and `café` are the same word. Defaults to true.
    pub fold_accents: bool,
}

impl Default for TextIndexSettings {
    fn default() -> Self {
        Self { language: TextLanguage::default(), fields: vec!["value".to_owned()], fold_accents: true }
    }
}

impl TextIndexSettings {
    /// Checks the list of fields.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if a field is invalid or repeated, or if there are too few
    /// or too many.
    pub fn validate(&self) -> Result<(), String> {
        if !(1..=MAX_TEXT_FIELDS).contains(&self.fields.len()) {
            return Err(format!("the list must have 1 to {MAX_TEXT_FIELDS} fields"));
        }

        let mut parsed = Vec::new();
        for (number, field) in (1..).zip(&self.fields) {
            let field = TextField::parse(field).map_err(|detail| format!("field {number} is invalid: {detail}"))?;
            if parsed.contains(&field) {
                return Err(format!("field {number} repeats an earlier field"));
            }
            parsed.push(field);
        }

        Ok(())
    }
}

/// A field of a text index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TextField {
    /// The entry's value.
    Value,
    /// All strings and numbers below this path of member names.
    Metadata(Vec<String>),
}

impl TextField {
    /// Parses `value` or a metadata path.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if `field` is neither.
    pub fn parse(field: &str) -> Result<Self, String> {
        match field {
            "value" => Ok(Self::Value),
            _ if field.len() > MAX_TEXT_FIELD_BYTES => Err(format!("it is longer than {MAX_TEXT_FIELD_BYTES} bytes")),
            _ if field.starts_with("metadata.") => parse_member_path(field).map(Self::Metadata),
            _ => Err("it must be `value` or a path such as `metadata.title`".to_owned()),
        }
    }
}

/// The language that selects the Snowball stemmer and the stop words. `simple` has neither.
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
    /// Returns the name in JSON, which is also the name of the Snowball stemmer.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The words of a keyword query that a hit must have. Phrases in double quotes are always required.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum MatchMode {
    /// At least one word.
    #[default]
    Any,
    /// Every word but the stop words.
    All,
}

/// The way a search ranks entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SearchMode {
    /// By the distance between the entry's vector and the query vector.
    #[default]
    Vector,
    /// By the BM25 score of the entry's text for `text`.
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
/// rankings, from 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum FusionMethod {
    /// Reciprocal rank fusion: a ranking contributes 61 / (60 + rank).
    #[default]
    Rrf,
    /// A ranking contributes its score, scaled so that its hits span 0 to 1.
    Score,
}

/// An excerpt of an entry's text, with the positions of the query's words.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Highlight {
    /// The field of the excerpt: `value`, or an indexed path such as `metadata.title`.
    pub field: String,
    /// At most 240 characters of the field, without any markup.
    pub text: String,
    /// The matching words in `text`, in ascending order and without overlaps.
    pub matches: Vec<TextRange>,
    /// True if the field has text before the excerpt.
    pub truncated_start: bool,
    /// True if the field has text after the excerpt.
    pub truncated_end: bool,
}

/// A range of a text, in Unicode code points.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TextRange {
    /// The offset of the first character.
    pub start: usize,
    /// The offset after the last character.
    pub end: usize,
}

/// The statistics that a keyword search scored with. They cover only the searched namespaces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeywordExplain {
    /// The number of entries whose text has at least one term.
    pub documents: u64,
    /// The average number of words in those entries, without stop words.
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
