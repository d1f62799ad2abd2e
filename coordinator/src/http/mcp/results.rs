//! The tools' results. The doc comments become the descriptions in the output schemas.
//!
//! Most results are deserialized from the API's responses. This drops the fields that would only
//! fill a language model's context, such as versions, plans and timings.

use atoll_proto::types::json::PlainJson;
use rmcp::model::JsonObject;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

#[derive(Serialize, JsonSchema)]
pub(super) struct Collections {
    pub(super) collections: Vec<CollectionSummary>,
    /// The namespaces that you may use in every collection. A final `*` matches any text.
    pub(super) allowed_namespaces: Vec<String>,
    /// The `cursor` of the next page, or null on the last page.
    pub(super) next_cursor: Option<String>,
    /// Says what was left out of this result, and how to get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct CollectionSummary {
    pub(super) name: String,
    /// Whether the server computes vectors, so that a text can be searched by meaning.
    pub(super) embeds_text: bool,
    /// Whether a text can be searched by its words.
    pub(super) keyword_search: bool,
    /// The length of the vectors, or null if the collection has none.
    pub(super) dimensions: Option<u32>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct NamespacePage {
    pub(super) namespaces: Vec<String>,
    /// The `cursor` of the next page, or null on the last page.
    pub(super) next_cursor: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct StoreResult {
    namespace: String,
    key: String,
    /// `created`, `updated` or `unchanged`.
    status: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct SearchResult {
    /// The best match comes first.
    #[serde(alias = "hits")]
    pub(super) memories: Vec<Memory>,
    /// False if the search ran out of time, so that better matches may be missing.
    complete: bool,
    /// If present, the memories were matched only by their words and not by meaning, for this reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) embedder_error: Option<String>,
    /// Says what was left out of this result, and how to get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct MemoryPage {
    #[serde(alias = "entries")]
    pub(super) memories: Vec<Memory>,
    /// The `cursor` of the next page, or null on the last page.
    pub(super) next_cursor: Option<String>,
    /// Says what was left out of this result, and how to get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct MemoryList {
    #[serde(alias = "entries")]
    pub(super) memories: Vec<Memory>,
    /// Says what was left out of this result, and how to get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct MemoryPart {
    pub(super) text: String,
    /// The length of the complete field.
    pub(super) total_chars: usize,
    /// The `offset` of the next part, or null after the last part.
    pub(super) next_offset: Option<usize>,
    /// The time of the memory's last change. If it differs between parts, read them again.
    pub(super) updated_at: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct DeleteResult {
    /// The number of memories that existed and were deleted.
    deleted: u64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Memory {
    namespace: String,
    key: String,
    /// The memory's text.
    pub(super) value: Option<String>,
    #[serde(default, deserialize_with = "plain_metadata")]
    pub(super) metadata: Option<JsonObject>,
    pub(super) tags: Option<Vec<String>>,
    /// The fields of which only a part is shown. read_memory returns them completely.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) shortened: Vec<MemoryField>,
    /// The passage that matches the search, if the value is shortened.
    #[serde(default, alias = "highlight", deserialize_with = "matching_text", skip_serializing_if = "Option::is_none")]
    pub(super) excerpt: Option<String>,
    /// The relevance in a search. Higher is better. Scores of different searches are not comparable.
    #[serde(skip_serializing_if = "Option::is_none")]
    score: Option<f64>,
    /// The time at which the memory was first stored.
    created_at: String,
    /// The time of the last change.
    pub(super) updated_at: String,
    /// The time at which the memory expires, if any. Searches omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub(super) enum MemoryField {
    Value,
    Metadata,
    Tags,
}

/// Deserializes a hit's highlight as its text, or as `None` if no word matches.
fn matching_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    struct Highlight {
        text: String,
        matches: Vec<IgnoredAny>,
    }

    let highlight = Option::<Highlight>::deserialize(deserializer)?;
    Ok(highlight.filter(|highlight| !highlight.matches.is_empty()).map(|highlight| highlight.text))
}

/// Deserializes stored metadata without giving any key a special meaning.
fn plain_metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<JsonObject>, D::Error> {
    let metadata = Option::<PlainJson<JsonObject>>::deserialize(deserializer)?;
    Ok(metadata.map(|PlainJson(metadata)| metadata))
}
