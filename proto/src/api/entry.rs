//! Request and response types of the endpoints that write, read, list and import entries.

use crate::api::filter::Filter;
use crate::api::problem::Problem;
use crate::api::search::Consistency;
use crate::{ETag, EntryKey, Namespace, ShardId, StoredMetadata, Vector};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::num::NonZeroU32;

crate::types::object::only_objects!(
    EntryId,
    NewEntry,
    EntryBody,
    EntryPatch,
    WriteBatchRequest,
    AppendEntriesRequest,
    GetEntriesRequest,
    DeleteEntriesRequest,
    ListEntriesRequest,
    CountEntriesRequest,
);

/// An entry's metadata: any JSON object. Deserialize client input through
/// [`PlainJson`](crate::types::json::PlainJson).
pub type Metadata = Map<String, Value>;

/// The identifier of an entry within a collection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct EntryId {
    /// The entry's namespace.
    pub namespace: Namespace,
    /// The entry's key, unique within its namespace.
    pub key: EntryKey,
}

/// An entry to write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct NewEntry {
    /// The entry's namespace.
    pub namespace: Namespace,
    /// The entry's key, unique within its namespace.
    pub key: EntryKey,
    /// The entry's text, if any.
    #[serde(default)]
    pub value: Option<String>,
    /// The embedding, or null for an entry without one. If omitted, the collection's embedder
    /// computes it from `value`. Without an embedder, an existing entry keeps its vector, and a new
    /// entry in a collection with vectors is rejected.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vector>))]
    pub vector: Option<Option<Vector>>,
    /// Any JSON object. Filters can match its fields.
    #[serde(default, deserialize_with = "crate::types::json::object")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub metadata: Metadata,
    /// Labels that filters can match.
    #[serde(default, deserialize_with = "crate::types::json::strings")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    pub tags: Vec<String>,
    /// The entry expires this many seconds after its last write. Overrides the collection's TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub ttl_seconds: Option<NonZeroU32>,
    /// The entry's creation time (RFC 3339). Only an import accepts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<String>,
    /// The model that computed `vector`, as an export states it. If the collection has another
    /// model, the entry's text is embedded again. Only an import accepts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vector_model: Option<String>,
}

/// An entry without its ID: the body of `PUT …/entries/{key}`, or an entry to append.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct EntryBody {
    /// The entry's text, if any.
    #[serde(default)]
    pub value: Option<String>,
    /// The embedding, or null for an entry without one. If omitted, the collection's embedder
    /// computes it from `value`. Without an embedder, an existing entry keeps its vector, and a new
    /// entry in a collection with vectors is rejected.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vector>))]
    pub vector: Option<Option<Vector>>,
    /// Any JSON object. Filters can match its fields.
    #[serde(default, deserialize_with = "crate::types::json::object")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub metadata: Metadata,
    /// Labels that filters can match.
    #[serde(default, deserialize_with = "crate::types::json::strings")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    pub tags: Vec<String>,
    /// The entry expires this many seconds after its last write. Overrides the collection's TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub ttl_seconds: Option<NonZeroU32>,
}

/// Body of `PATCH …/entries/{key}`. Omitted fields are left unchanged.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct EntryPatch {
    /// Replaces the text. Null removes it.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub value: Option<Option<String>>,
    /// Replaces the vector. Null removes it. If omitted while `value` is present, the collection's
    /// embedder, if any, computes it.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vector>))]
    pub vector: Option<Option<Vector>>,
    /// Replaces the entry's own TTL. Null removes it, so that the collection's TTL applies.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub ttl_seconds: Option<Option<NonZeroU32>>,
    /// A JSON merge patch (RFC 7396) for the metadata. A null value removes that field.
    #[serde(default, deserialize_with = "crate::types::json::present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub metadata: Option<Metadata>,
    /// Replaces the tags.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub tags: Option<Vec<String>>,
}

/// Distinguishes an explicit `null` (`Some(None)`) from an absent field (`None`).
fn nullable<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<T>>, D::Error> {
    Option::<T>::deserialize(deserializer).map(Some)
}

/// Rejects `null`. Serde would treat it as an absent field, silently ignoring the client's attempt
/// to remove the value.
pub(super) fn non_null<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Controls whether a batch may insert new entries, update existing ones, or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WriteMode {
    /// Insert new entries and update existing ones.
    #[default]
    Upsert,
    /// Insert only. An existing entry fails with `already-exists`.
    InsertOnly,
    /// Update only. A missing entry fails with `entry-not-found`.
    UpdateOnly,
}

/// Body of `POST …/entries`, which writes a batch of entries.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct WriteBatchRequest {
    /// Up to 1,000 entries. Each combination of namespace and key may appear only once.
    pub entries: Vec<NewEntry>,
    /// Whether to insert, update or both. Defaults to `upsert`.
    #[serde(default)]
    pub mode: WriteMode,
}

/// Body of `POST …/entries/append`, which creates entries with generated keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct AppendEntriesRequest {
    /// The entries' namespace.
    pub namespace: Namespace,
    /// Up to 1,000 entries. Their keys ascend in this order.
    pub entries: Vec<EntryBody>,
}

/// The outcome of writing one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum WriteStatus {
    /// The entry was inserted.
    Created,
    /// The entry was updated.
    Updated,
    /// The stored entry already had this content.
    Unchanged,
    /// The entry was not written, or the outcome is unknown. See `problem`.
    Failed,
}

/// The result of writing one entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WriteResult {
    /// The entry's namespace.
    pub namespace: Namespace,
    /// The entry's key.
    pub key: EntryKey,
    /// The outcome of the write.
    pub status: WriteStatus,
    /// The entry's current version. Null if the write failed.
    pub version: Option<i64>,
    /// The entry's current ETag, for `If-Match`. Null if the write failed.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub etag: Option<ETag>,
    /// The error, if the write failed.
    pub problem: Option<Problem>,
}

/// Response of `POST …/entries`, and of `PUT` and `PATCH` on a single entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WriteResponse {
    /// The number of entries that were created, updated or unchanged.
    pub written: u64,
    /// The number of entries that failed.
    pub failed: u64,
    /// One result per entry, in request order.
    pub results: Vec<WriteResult>,
    /// A session token for read-your-writes consistency. A request that sends it in
    /// `X-Session-Token` sees this write, on any coordinator.
    pub session: Option<String>,
    /// The processing time in milliseconds.
    pub took_ms: f64,
}

/// An optional entry field to return. If not requested, `vector` is omitted and the others are null.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum IncludeField {
    /// The entry's text.
    Value,
    /// The entry's metadata.
    Metadata,
    /// The entry's tags.
    Tags,
    /// The entry's vector.
    Vector,
    /// The time of the first write, which is always returned.
    CreatedAt,
    /// The time of the latest change, which is always returned.
    UpdatedAt,
    /// An excerpt with the positions of the query's words. Only a search accepts it.
    Highlight,
}

impl IncludeField {
    /// Returns the fields that are included by default: everything except the vector.
    pub fn defaults() -> Vec<Self> {
        vec![Self::Value, Self::Metadata, Self::Tags]
    }
}

/// Body of `POST …/entries/get`, which fetches entries by ID.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct GetEntriesRequest {
    /// Up to 1,000 entry IDs.
    pub ids: Vec<EntryId>,
    /// The fields to return. Defaults to `value`, `metadata` and `tags`.
    #[serde(default = "IncludeField::defaults")]
    pub include: Vec<IncludeField>,
    /// Controls whether standbys may serve the request. Defaults to `primary`.
    #[serde(default)]
    pub consistency: Consistency,
    /// With `eventual` consistency, the maximum staleness in milliseconds. Defaults to 10,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u32>,
}

/// A stored entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Entry {
    /// The entry's namespace.
    pub namespace: String,
    /// The entry's key.
    pub key: String,
    /// The entry's text. Null if it has none, or if not requested.
    pub value: Option<String>,
    /// The entry's metadata. Null if not requested.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub metadata: Option<StoredMetadata>,
    /// The entry's tags. Null if not requested.
    pub tags: Option<Vec<String>>,
    /// The entry's vector, or null if it has none. Omitted if not requested, because writing a null
    /// back would remove the vector.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vector>))]
    pub vector: Option<Option<Vector>>,
    /// The entry's version, which starts at 1 and increases by 1 with each change.
    pub version: i64,
    /// Identifies this revision of the entry, for `If-Match`. No later revision has the same ETag.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub etag: ETag,
    /// The time of the first write (RFC 3339, UTC).
    pub created_at: String,
    /// The time of the last change (RFC 3339, UTC).
    pub updated_at: String,
    /// The expiry time (RFC 3339, UTC). Null if the entry never expires.
    pub expires_at: Option<String>,
    /// The entry's own TTL. Null if the collection's TTL applies.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub ttl_seconds: Option<NonZeroU32>,
}

/// Response of `POST …/entries/get`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EntryList {
    /// The entries that exist, in request order.
    pub entries: Vec<Entry>,
}

/// Body of `POST …/entries/delete`. Set either `ids`, or `namespace` and `filter`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct DeleteEntriesRequest {
    /// Up to 1,000 entry IDs.
    #[serde(default)]
    pub ids: Option<Vec<EntryId>>,
    /// The namespace to delete from.
    #[serde(default)]
    pub namespace: Option<Namespace>,
    /// Selects the entries to delete. Required with `namespace`, and must state a condition.
    #[serde(default)]
    pub filter: Option<Filter>,
    /// The maximum number of entries to delete by filter, in one transaction per shard. Without it,
    /// all matching entries are deleted in batches.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 100_000))]
    pub limit: Option<u32>,
}

/// Response of the endpoints that delete entries.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeleteResponse {
    /// The number of entries that were deleted.
    pub deleted: u64,
}

/// Body of `POST …/entries/list`, which pages through entries. Set exactly one of `namespace`,
/// `namespaces`, `prefix` and `all`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ListEntriesRequest {
    /// The namespace to list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Namespace>,
    /// The namespaces to list. An empty list matches nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<Namespace>>,
    /// List all namespaces that start with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// List all namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all: Option<bool>,
    /// Selects the entries to list. Null for all entries.
    #[serde(default)]
    pub filter: Option<Filter>,
    /// The sort order: `key`, `created_at`, `updated_at` or a path such as `metadata.at`, followed
    /// by `:asc` or `:desc`. Defaults to `key:asc`, which sorts by namespace and then by key.
    #[serde(default = "ListEntriesRequest::default_order")]
    #[cfg_attr(feature = "openapi", schema(example = "metadata.at:desc"))]
    pub order: String,
    /// The maximum number of entries per page. Defaults to 100. A page of large values may have
    /// fewer.
    #[serde(default = "ListEntriesRequest::default_limit")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub limit: u32,
    /// The fields to return. Defaults to `value`, `metadata` and `tags`.
    #[serde(default = "IncludeField::defaults")]
    pub include: Vec<IncludeField>,
    /// The `next_cursor` of the previous page. Omit it for the first page.
    #[serde(default)]
    pub cursor: Option<String>,
    /// Controls whether standbys may serve the request. Defaults to `primary`.
    #[serde(default)]
    pub consistency: Consistency,
    /// With `eventual` consistency, the maximum staleness in milliseconds. Defaults to 10,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u32>,
}

impl ListEntriesRequest {
    fn default_order() -> String {
        "key:asc".to_owned()
    }

    fn default_limit() -> u32 {
        100
    }
}

/// Response of `POST …/entries/list`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EntryPage {
    /// The entries on this page.
    pub entries: Vec<Entry>,
    /// Pass this as `cursor` to get the next page. Null on the last page.
    pub next_cursor: Option<String>,
}

/// Body of `POST …/entries/count`. Set at most one of `namespace`, `namespaces`, `prefix` and
/// `all`. The default is all namespaces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct CountEntriesRequest {
    /// The namespace to count in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Namespace>,
    /// The namespaces to count in. An empty list matches nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<Namespace>>,
    /// Count in all namespaces that start with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Count in all namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all: Option<bool>,
    /// Selects the entries to count. Null for all entries.
    #[serde(default)]
    pub filter: Option<Filter>,
    /// Also count the entries for each value of `namespace`, `tags` or a path such as `metadata.lang`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_by: Option<String>,
    /// The number of largest groups to return. Requires `group_by`. Defaults to 20.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub limit: Option<u32>,
    /// Controls whether standbys may serve the request. Defaults to `primary`.
    #[serde(default)]
    pub consistency: Consistency,
    /// With `eventual` consistency, the maximum staleness in milliseconds. Defaults to 10,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u32>,
}

/// Response of `POST …/entries/count`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CountResponse {
    /// The number of matching entries.
    pub count: u64,
    /// The largest groups, largest first. Omitted without `group_by`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<GroupCount>>,
}

/// The number of entries that have one value. An entry with an array counts for each distinct element.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupCount {
    /// A string, a number or a boolean.
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub value: Value,
    /// The number of matching entries that have the value.
    pub count: u64,
}

/// Response of `GET …/namespaces`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamespacePage {
    /// The namespaces that contain entries, in byte order.
    pub namespaces: Vec<String>,
    /// The number of entries in each namespace of this page. Null without `counts=true`.
    pub counts: Option<BTreeMap<String, u64>>,
    /// Pass this as `cursor` to get the next page. Null on the last page.
    pub next_cursor: Option<String>,
}

/// Response of `GET …/namespaces/{ns}`: a namespace's location and size.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamespaceInfo {
    /// The namespace's name.
    pub namespace: Namespace,
    /// The first of `shards`. Null for a reference collection, of which every group has a full copy.
    pub shard: Option<ShardId>,
    /// The shards that store the namespace, in ascending order: several if it is spread, and none
    /// for a reference collection.
    pub shards: Vec<ShardId>,
    /// The group that owns `shard`. For a reference collection, the group whose copy serves
    /// reads.
    pub group: String,
    /// The PostgreSQL schema that contains the table of `shard`.
    pub schema: String,
    /// The number of entries in the namespace. Null if counting failed or timed out.
    pub count: Option<u64>,
}

/// One line of the streamed response of `POST …/import`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImportProgress {
    /// True on the last line. A response without such a line was truncated.
    pub done: bool,
    /// The number of entries committed so far.
    pub written: u64,
    /// The number of input lines rejected so far.
    pub failed: u64,
    /// The seconds until the import retries an embedder that is rate-limited or unavailable. Null if
    /// it is not waiting.
    pub waiting_seconds: Option<u64>,
    /// The first 20 rejected lines at most. Null except on the last line.
    pub first_failures: Option<Vec<ImportFailure>>,
    /// A session token for read-your-writes consistency. A request that sends it in
    /// `X-Session-Token` sees the imported entries, on any coordinator. Null except on the last
    /// line.
    pub session: Option<String>,
    /// The error that stopped the import before the end of its input, if any.
    pub problem: Option<Problem>,
}

/// An input line that an import rejected.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImportFailure {
    /// The line number, starting at 1.
    pub line: u64,
    /// The reason for the rejection.
    pub problem: Problem,
}
