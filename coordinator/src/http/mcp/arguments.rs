//! The tools' arguments. The doc comments become the descriptions in the input schemas.
//!
//! Arguments have the names of the API's fields, so that the API's error messages apply to them.
//! `normalize` first converts other names and types to these.

use super::results::MemoryField;
use atoll_proto::CollectionName;
use rmcp::model::JsonObject;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A collection from list_collections, or an alias.
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct CollectionArgument(#[schemars(with = "String")] pub(super) CollectionName);

impl Default for CollectionArgument {
    /// Returns the collection that every new cluster has.
    fn default() -> Self {
        Self(CollectionName::parse("memory_entries").expect("the name is valid"))
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListCollectionsArguments {
    /// The `next_cursor` of the previous page.
    pub(super) cursor: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListNamespacesArguments {
    #[serde(default)]
    pub(super) collection: CollectionArgument,
    /// List only the namespaces that start with this text.
    #[serde(default)]
    pub(super) prefix: String,
    /// The `next_cursor` of the previous page.
    pub(super) cursor: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct StoreArguments {
    /// The text to remember. It should make sense without the conversation.
    pub(super) value: String,
    #[serde(default)]
    pub(super) collection: CollectionArgument,
    /// The memory's owner or topic. Defaults to the only allowed namespace, or to `default` if all are allowed.
    pub(super) namespace: Option<String>,
    /// The memory's ID in its namespace. A memory with this key is replaced. Defaults to a new key.
    pub(super) key: Option<String>,
    /// Any JSON object. Filters can match its members.
    pub(super) metadata: Option<JsonObject>,
    /// Labels that filters can match.
    pub(super) tags: Option<Vec<String>>,
    /// The memory expires after this many seconds. Defaults to the collection's setting.
    #[schemars(range(min = 1))]
    pub(super) ttl_seconds: Option<u32>,
    /// The text's embedding. Omit it unless you have computed it with the collection's model.
    pub(super) vector: Option<Vec<f64>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SearchArguments {
    /// A question or keywords. Required unless you pass `vector`. In a keyword search, words in
    /// double quotes are a required phrase.
    pub(super) text: Option<String>,
    #[serde(default)]
    pub(super) collection: CollectionArgument,
    /// The namespace to search. Defaults to all allowed namespaces.
    pub(super) namespace: Option<String>,
    /// Search the namespaces that start with this text, instead of one namespace.
    pub(super) prefix: Option<String>,
    /// The maximum number of memories to return. Defaults to 10.
    #[schemars(range(min = 1, max = 1000))]
    pub(super) k: Option<u32>,
    /// The number of best matches to skip. Defaults to 0.
    pub(super) offset: Option<u32>,
    /// Pass `{}` to rank recent memories higher, for a question about the present state of things.
    pub(super) recency: Option<RecencyArgument>,
    /// Conditions on `tags`, `key`, `value`, `metadata.<path>`, `created_at` or `updated_at`, in the
    /// lists `must`, `should` and `must_not`. The operators are `eq`, `ne`, `in`, `not_in`, `range`,
    /// `exists`, `any`, `all`, `prefix` and `contains`. Example:
    /// `{"must":[{"field":"tags","eq":"work"},{"field":"metadata.year","range":{"gte":2020}}]}`
    pub(super) filter: Option<JsonObject>,
    /// Rank by meaning (`vector`), by words (`keyword`) or by both (`hybrid`). Defaults to the best
    /// mode that the collection supports.
    pub(super) mode: Option<SearchMode>,
    /// The query's embedding. Omit it unless you have computed it with the collection's model.
    pub(super) vector: Option<Vec<f64>>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub(super) struct RecencyArgument {
    /// The memory's time: `updated_at` (default), `created_at` or `metadata.<path>`.
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    /// The age at which a memory has half of the full penalty. Defaults to 604800, which is a week.
    #[serde(skip_serializing_if = "Option::is_none")]
    half_life_seconds: Option<f64>,
    /// The fraction of its score that a very old memory loses, from 0 to 1. Defaults to 0.3.
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub(super) enum SearchMode {
    #[serde(alias = "semantic")]
    Vector,
    #[serde(alias = "keywords", alias = "bm25")]
    Keyword,
    Hybrid,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListArguments {
    #[serde(default)]
    pub(super) collection: CollectionArgument,
    /// The namespace to list. Defaults to all allowed namespaces.
    pub(super) namespace: Option<String>,
    /// List the namespaces that start with this text, instead of one namespace.
    pub(super) prefix: Option<String>,
    /// A filter as in search_memories. Example: `{"must":[{"field":"tags","eq":"work"}]}`
    pub(super) filter: Option<JsonObject>,
    /// `key`, `created_at`, `updated_at` or `metadata.<path>`, followed by `:asc` or `:desc`.
    /// Defaults to `updated_at:desc`.
    pub(super) order: Option<String>,
    /// The maximum number of memories per page. Defaults to 20.
    #[schemars(range(min = 1, max = 1000))]
    pub(super) limit: Option<u32>,
    /// The `next_cursor` of the previous page. Keep the other arguments unchanged.
    pub(super) cursor: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct KeysArguments {
    /// The keys of the memories, at most 1,000.
    pub(super) keys: Vec<String>,
    #[serde(default)]
    pub(super) collection: CollectionArgument,
    /// The namespace of the memories. Optional if only one namespace is allowed.
    pub(super) namespace: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReadArguments {
    /// The key of the memory.
    pub(super) key: String,
    #[serde(default)]
    pub(super) collection: CollectionArgument,
    /// The namespace of the memory. Optional if only one namespace is allowed.
    pub(super) namespace: Option<String>,
    /// The field to read. Defaults to `value`. Metadata and tags are returned as JSON text.
    pub(super) field: Option<MemoryField>,
    /// The number of characters to skip: the `next_offset` of the previous part. Defaults to 0.
    pub(super) offset: Option<u32>,
}
