//! Collection settings, status and aliases. A collection is a table that is distributed over the
//! groups, and an alias is a second name for one.

use crate::api::reembed::ReembedStatus;
use crate::api::text::TextIndexSettings;
use crate::types::limits;
use crate::types::quota::NamespaceQuota;
use crate::types::schedule::{CronSchedule, ScheduleError};
use crate::{CollectionName, Metric, VectorType};
use serde::{Deserialize, Serialize};

const MAX_MODEL_BYTES: usize = 512;

/// The way a collection's entries are distributed over the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// Entries are sharded by the hash of their namespace. All such collections are co-located: a
    /// namespace maps to the same shards in each of them.
    #[default]
    Hash,
    /// Every group stores a full copy. Intended for small tables that are joined with sharded ones.
    Reference,
}

/// The guarantee that a write has when it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// The write is flushed to disk on a majority of the group's workers, including the primary.
    #[default]
    Quorum,
    /// The write is flushed to disk on the primary only.
    Local,
    /// Entries are stored in an unlogged table, and are lost if PostgreSQL crashes. They are not
    /// replicated to standbys.
    Ephemeral,
}

/// The type of a collection's vector index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum IndexKind {
    /// Quantized vectors in the memory of each worker's agent.
    #[default]
    Quantized,
    /// One pgvector HNSW index per shard table. Searches run entirely inside PostgreSQL.
    Hnsw,
    /// One VectorChord `vchordrq` index per shard table. A group without that extension scans
    /// exactly.
    Vchordrq,
    /// No index. Every search is an exact scan.
    None,
}

impl IndexKind {
    /// Returns true if the index is a PostgreSQL index, which agents build and can rebuild.
    pub fn is_in_postgres(self) -> bool {
        match self {
            Self::Hnsw | Self::Vchordrq => true,
            Self::Quantized | Self::None => false,
        }
    }
}

/// The trade-off between an HNSW index's recall and its size and build time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum IndexProfile {
    /// `m` and `ef_construction` are 50 % higher than with `balanced`.
    Accuracy,
    /// `m` is 16 to 48 and `ef_construction` is 100 to 300, depending on the table's size.
    #[default]
    Balanced,
    /// `m` and `ef_construction` are 25 % lower than with `balanced`.
    Speed,
}

/// Settings of the vector index. All of them can change online.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields, default)]
pub struct IndexSettings {
    /// The type of index.
    pub kind: IndexKind,
    /// The density of an HNSW index.
    pub profile: IndexProfile,
    /// A five-field cron schedule, in UTC, for rebuilding `hnsw` and `vchordrq` indexes. Other
    /// index kinds ignore it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reindex_schedule: Option<String>,
}

crate::types::object::only_objects!(IndexSettings);

/// A collection's settings, and the body of `PUT /v1/collections/{c}`. `dimensions`, `metric`,
/// `vector_type` and `distribution` cannot change after creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CollectionSettings {
    /// The number of vector dimensions. Null for a collection without vectors.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 16000))]
    pub dimensions: Option<u32>,
    /// The distance metric that searches use. Defaults to `cosine`.
    #[serde(default = "CollectionSettings::default_metric")]
    pub metric: Metric,
    /// The storage type of vectors. Defaults to `float32`.
    #[serde(default = "CollectionSettings::default_vector_type")]
    pub vector_type: VectorType,
    /// The way entries are distributed over the cluster. Defaults to `hash`.
    #[serde(default)]
    pub distribution: Distribution,
    /// The guarantee that a write has when it is acknowledged. Defaults to `quorum`.
    #[serde(default)]
    pub durability: Durability,
    /// Settings of the vector index.
    #[serde(default)]
    pub index: IndexSettings,
    /// Settings of the index that keyword and hybrid searches need. Null disables those searches.
    #[serde(default)]
    pub text_index: Option<TextIndexSettings>,
    /// The name of an `[embedders.NAME]` section in the coordinators' configuration. The embedder
    /// computes the vectors of entries and searches that only have text. If `dimensions` is omitted, it
    /// is the size of the embedder's vectors.
    #[serde(default)]
    pub embedder: Option<String>,
    /// The model of the stored vectors. An embedder sets it, and it remains if it is omitted. A change
    /// requires `?force=true`, because it does not recompute the vectors.
    #[serde(default)]
    pub model: Option<String>,
    /// Entries expire this many seconds after their last write. Null disables expiry.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub ttl_seconds: Option<u32>,
    /// The limits that apply to each namespace. Null for no limits.
    #[serde(default)]
    pub namespace_quota: Option<NamespaceQuota>,
}

/// An error from validating [`CollectionSettings`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CollectionSettingsError {
    /// Zero dimensions, or more than pgvector can store.
    #[error("dimensions must be 1 to {}, {given} given", limits::MAX_DIMENSIONS)]
    Dimensions { given: u32 },
    /// More dimensions than an HNSW index supports as float32, but not as float16.
    #[error(
        "index kind hnsw supports up to {} float32 dimensions, {given} given; \
         use index kind quantized, or vector_type float16",
        limits::MAX_HNSW_DIMENSIONS_FLOAT32
    )]
    HnswNeedsFloat16 { given: u32 },
    /// More dimensions than an HNSW index supports with any vector type.
    #[error(
        "index kind hnsw supports up to {max} dimensions of this vector_type, {given} given; use index kind quantized"
    )]
    HnswDimensions {
        given: u32,
        /// The limit for the vector type.
        max: u32,
    },
    /// VectorChord cannot index an unlogged table.
    #[error("index kind vchordrq does not support durability ephemeral; use index kind quantized or hnsw")]
    EphemeralVchordrq,
    /// The reindex schedule is not a cron schedule.
    #[error(transparent)]
    ReindexSchedule(#[from] ScheduleError),
    /// With a TTL of 0, entries would expire as soon as they are written.
    #[error("ttl_seconds must be at least 1")]
    ZeroTtl,
    /// A collection without vectors has nothing to embed.
    #[error("an embedder requires dimensions; to give this collection vectors, run `atoll collection reembed`")]
    EmbedderWithoutDimensions,
    /// The model's name is empty, too long or not printable.
    #[error("model must have 1 to {MAX_MODEL_BYTES} bytes, and no control characters")]
    Model,
    /// The text index's list of fields is invalid.
    #[error("{0}")]
    TextFields(String),
}

impl CollectionSettingsError {
    /// Returns the JSON pointer of the invalid field.
    pub fn pointer(&self) -> &'static str {
        match self {
            Self::Dimensions { .. } | Self::HnswNeedsFloat16 { .. } | Self::HnswDimensions { .. } => "/dimensions",
            Self::EphemeralVchordrq => "/index/kind",
            Self::ReindexSchedule(_) => "/index/reindex_schedule",
            Self::ZeroTtl => "/ttl_seconds",
            Self::EmbedderWithoutDimensions => "/embedder",
            Self::Model => "/model",
            Self::TextFields(_) => "/text_index/fields",
        }
    }
}

impl CollectionSettings {
    /// Returns the name of the first immutable setting that differs in `requested`. Changing such a
    /// setting would require rewriting the tables.
    pub fn changed_immutable_field(&self, requested: &Self) -> Option<&'static str> {
        let Self {
            dimensions,
            metric,
            vector_type,
            distribution,
            durability: _,
            index: _,
            text_index: _,
            embedder: _,
            model: _,
            ttl_seconds: _,
            namespace_quota: _,
        } = self;

        if *dimensions != requested.dimensions {
            return Some("dimensions");
        }
        if *metric != requested.metric {
            return Some("metric");
        }
        if *vector_type != requested.vector_type {
            return Some("vector_type");
        }
        if *distribution != requested.distribution {
            return Some("distribution");
        }

        None
    }

    /// Returns the value of the setting `field` as JSON text, for a message.
    pub fn describe_value(&self, field: &str) -> String {
        serde_json::json!(self)[field].to_string()
    }

    /// Returns the settings of `memory_entries`, the collection that a new cluster starts with. Its
    /// text index lets clients without an embedding model store and find texts.
    pub fn initial_collection() -> Self {
        Self { text_index: Some(TextIndexSettings::default()), ..Self::memory_entries() }
    }

    /// Returns the API's defaults with the vectors of `memory_entries`: 384 dimensions and cosine
    /// distance.
    pub fn memory_entries() -> Self {
        Self {
            dimensions: Some(384),
            metric: Self::default_metric(),
            vector_type: Self::default_vector_type(),
            distribution: Distribution::Hash,
            durability: Durability::Quorum,
            index: IndexSettings::default(),
            text_index: None,
            embedder: None,
            model: None,
            ttl_seconds: None,
            namespace_quota: None,
        }
    }

    /// Returns the effective index kind, which is [`IndexKind::None`] for a collection without
    /// vectors.
    pub fn index_kind(&self) -> IndexKind {
        if self.dimensions.is_some() { self.index.kind } else { IndexKind::None }
    }

    /// Checks the constraints that deserialization does not enforce.
    ///
    /// # Errors
    ///
    /// Fails if the index kind does not support the dimensions or the durability, the reindex
    /// schedule is invalid, the TTL is 0, or an embedder is set without dimensions.
    pub fn validate(&self) -> Result<(), CollectionSettingsError> {
        if let Some(dimensions) = self.dimensions {
            self.validate_dimensions(dimensions)?;
        }
        if self.index_kind() == IndexKind::Vchordrq && self.durability == Durability::Ephemeral {
            return Err(CollectionSettingsError::EphemeralVchordrq);
        }

        if let Some(schedule) = &self.index.reindex_schedule {
            CronSchedule::parse(schedule)?;
        }
        if self.ttl_seconds == Some(0) {
            return Err(CollectionSettingsError::ZeroTtl);
        }
        if self.embedder.is_some() && self.dimensions.is_none() {
            return Err(CollectionSettingsError::EmbedderWithoutDimensions);
        }
        if let Some(model) = &self.model
            && (!(1..=MAX_MODEL_BYTES).contains(&model.len()) || model.contains(char::is_control))
        {
            return Err(CollectionSettingsError::Model);
        }

        if let Some(text_index) = &self.text_index {
            text_index.validate().map_err(CollectionSettingsError::TextFields)?;
        }

        Ok(())
    }

    fn validate_dimensions(&self, given: u32) -> Result<(), CollectionSettingsError> {
        if !(1..=limits::MAX_DIMENSIONS).contains(&given) {
            return Err(CollectionSettingsError::Dimensions { given });
        }

        let max = match self.vector_type {
            VectorType::Float32 => limits::MAX_HNSW_DIMENSIONS_FLOAT32,
            VectorType::Float16 => limits::MAX_HNSW_DIMENSIONS_FLOAT16,
        };
        if self.index.kind != IndexKind::Hnsw || given <= max {
            return Ok(());
        }

        if given <= limits::MAX_HNSW_DIMENSIONS_FLOAT16 {
            return Err(CollectionSettingsError::HnswNeedsFloat16 { given });
        }
        Err(CollectionSettingsError::HnswDimensions { given, max })
    }

    fn default_metric() -> Metric {
        Metric::Cosine
    }

    fn default_vector_type() -> VectorType {
        VectorType::Float32
    }
}

/// The lifecycle state of a collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CollectionState {
    /// The collection's tables are being created and do not exist on every shard yet.
    Creating,
    /// The collection's table exists on every shard.
    Active,
    /// The collection's tables are being dropped.
    Dropping,
}

/// A collection's settings and status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CollectionInfo {
    /// The collection's name.
    pub name: CollectionName,
    /// The collection's lifecycle state.
    pub state: CollectionState,
    /// The collection's settings.
    #[serde(flatten)]
    pub settings: CollectionSettings,
    /// The number of entries at the last count. Null if the API key is limited to some namespaces,
    /// and after resharding until the new shards have been counted.
    #[serde(default)]
    pub entries: Option<u64>,
    /// The size of the collection's tables and indexes on disk, in bytes. Null if `entries` is
    /// null.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// The status of the vector index.
    #[serde(default)]
    pub index_status: IndexStatus,
    /// The status of the text index. Null without the `text_index` setting.
    #[serde(default)]
    pub text_index_status: Option<IndexStatus>,
    /// The name of the collection's SQL tables, which re-embedding changes. Null if it is `name`.
    #[serde(default)]
    pub table: Option<CollectionName>,
    /// The re-embedding job in progress. Null if there is none, or if the API key is limited to some
    /// namespaces.
    #[serde(default)]
    pub reembed: Option<ReembedStatus>,
}

/// The state of a collection's vector index or text index on the primaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IndexStatus {
    /// The worst state of any shard's index.
    pub state: IndexState,
    /// The number of indexed entries. Null if the API key is limited to some namespaces.
    pub indexed_entries: Option<u64>,
    /// The index's size in bytes: disk for `hnsw` and `vchordrq`, and memory otherwise. Null if
    /// `indexed_entries` is null.
    pub bytes: Option<u64>,
}

/// The state of an index, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum IndexState {
    /// The index is up to date, or none is needed.
    #[default]
    Ready,
    /// The index is being built or rebuilt, or is catching up with writes.
    Building,
    /// A primary is down, or an index is over its memory budget or cannot be built.
    Unavailable,
}

/// Response of `GET /v1/collections`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CollectionList {
    /// All collections, sorted by name.
    pub collections: Vec<CollectionInfo>,
}

/// Response of `DELETE /v1/collections/{c}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DropCollectionResponse {
    /// Always true. A collection that does not exist yields `collection-not-found`.
    pub dropped: bool,
}

crate::types::object::only_objects!(PutAliasRequest);

/// Body of `PUT /v1/aliases/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct PutAliasRequest {
    /// The collection to point to. It cannot be another alias.
    pub collection: CollectionName,
}

/// An alias and its collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AliasInfo {
    /// The alias's name.
    pub name: CollectionName,
    /// The collection that the alias points to.
    pub collection: CollectionName,
}

/// Response of `GET /v1/aliases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AliasList {
    /// All aliases, sorted by name.
    pub aliases: Vec<AliasInfo>,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn validate(kind: IndexKind, vector_type: VectorType, dimensions: u32) -> Result<(), CollectionSettingsError> {
        let index = IndexSettings { kind, ..IndexSettings::default() };
        let dimensions = Some(dimensions);
        CollectionSettings { dimensions, vector_type, index, ..CollectionSettings::memory_entries() }.validate()
    }

    #[test]
    fn dimension_limit_depends_on_index_kind() {
        for (kind, vector_type, max) in [
            (IndexKind::Quantized, VectorType::Float32, 16_000),
            (IndexKind::None, VectorType::Float16, 16_000),
            (IndexKind::Vchordrq, VectorType::Float32, 16_000),
            (IndexKind::Hnsw, VectorType::Float32, 2_000),
            (IndexKind::Hnsw, VectorType::Float16, 4_000),
        ] {
            let accepted = [0, 1, max, max + 1].map(|dimensions| validate(kind, vector_type, dimensions).is_ok());
            assert_eq!(accepted, [false, true, true, false], "{kind:?} {vector_type:?}");
        }
    }

    #[test]
    fn hnsw_error_suggests_float16_only_if_it_fits() {
        let message = |dimensions| validate(IndexKind::Hnsw, VectorType::Float32, dimensions).unwrap_err().to_string();
        assert!(message(4_000).ends_with("use index kind quantized, or vector_type float16"));
        assert!(message(4_001).ends_with("use index kind quantized"));
    }

    #[test]
    fn invalid_reindex_schedule_is_rejected() {
        let settings: CollectionSettings = serde_json::from_str(r#"{"index":{"reindex_schedule":"weekly"}}"#).unwrap();
        assert_eq!(settings.validate().unwrap_err().pointer(), "/index/reindex_schedule");
    }

    #[test]
    fn empty_body_defines_collection_without_vectors() {
        let settings: CollectionSettings = serde_json::from_str("{}").unwrap();
        assert_eq!(settings.dimensions, None);
        assert!(serde_json::from_str::<CollectionSettings>("{\"colour\":1}").is_err());
    }
}
