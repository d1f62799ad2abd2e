//! The tools' results. The doc comments become the descriptions in the output schemas.
//!
//! Most results are deserialized from the API's responses. This drops the fields that would only
//! fill a language model's context, such as versions, plans and timings.

use atoll_proto::types::json::PlainJson;
use rmcp::model::JsonObject;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

#[derive(Serialize, JsonSchema)]
pub(super) struct Collections {
    pub(super) collections: Vec<CollectionSummary>,
    /// The namespaces that you may use in every collection. A final `*` matches any text.
    pub(super) allowed_namespaces: Vec<String>,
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
    namespaces: Vec<String>,
    /// The `cursor` of the next page, or null on the last page.
    next_cursor: Option<String>,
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
    memories: Vec<Memory>,
    /// False if the search ran out of time, so that better matches may be missing.
    complete: bool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct MemoryPage {
    #[serde(alias = "entries")]
    memories: Vec<Memory>,
    /// The `cursor` of the next page, or null on the last page.
    next_cursor: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct MemoryList {
    #[serde(alias = "entries")]
    memories: Vec<Memory>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct DeleteResult {
    /// The number of memories that existed and were deleted.
    deleted: u64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
struct Memory {
    namespace: String,
    key: String,
    /// The memory's text.
    value: Option<String>,
    #[serde(default, deserialize_with = "plain_metadata")]
    metadata: Option<JsonObject>,
    tags: Option<Vec<String>>,
    /// The relevance in a search. Higher is better. Scores of different searches are not comparable.
    #[serde(skip_serializing_if = "Option::is_none")]
    score: Option<f64>,
    /// The time of the last change. Searches omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    updated_at: Option<String>,
    /// The time at which the memory expires, if any. Searches omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

/// Deserializes stored metadata without giving any key a special meaning.
fn plain_metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<JsonObject>, D::Error> {
    let metadata = Option::<PlainJson<JsonObject>>::deserialize(deserializer)?;
    Ok(metadata.map(|PlainJson(metadata)| metadata))
}
