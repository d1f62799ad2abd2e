//! Re-embedding: a job that recomputes a collection's vectors with another model while the collection
//! serves requests.

use crate::api::entry::EntryId;
use serde::{Deserialize, Serialize};

crate::types::object::only_objects!(ReembedRequest);

/// Body of `POST /v1/collections/{c}/reembed`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ReembedRequest {
    /// The name of the new embedder.
    pub embedder: String,
    /// Finish even if some entries get no vector, because they have no text or the embedder rejects it.
    #[serde(default)]
    pub allow_missing_vectors: bool,
    /// Start even if the collection already has this embedder and its model.
    #[serde(default)]
    pub force: bool,
}

/// A re-embedding job that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReembedStatus {
    /// The name of the new embedder.
    pub embedder: String,
    /// Whether the job finishes even if some entries get no vector.
    pub allow_missing_vectors: bool,
    /// The job's progress, which is a few seconds old.
    pub progress: ReembedProgress,
}

/// The progress of a re-embedding job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReembedProgress {
    /// The job's current step.
    pub phase: ReembedPhase,
    /// The number of entries that the phase `copying` has covered.
    pub copied_entries: u64,
    /// The number of texts that are not embedded yet. It is 0 until they are copied.
    pub pending_texts: u64,
    /// The number of entries that would lose their vector, or whose text the embedder has rejected.
    pub missing_vectors: u64,
    /// One of those entries.
    pub missing_vector_example: Option<EntryId>,
    /// The failure that the job is retrying, if any.
    pub problem: Option<String>,
}

/// The steps of a re-embedding job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum ReembedPhase {
    /// The entries are copied into new tables.
    #[default]
    Copying,
    /// The new embedder computes the vectors.
    Embedding,
    /// Some entries would have no vector, and the request did not allow that.
    Blocked,
    /// The new tables' indexes are built.
    Indexing,
    /// Requests use the new model. The old tables are dropped, and the last texts are embedded.
    Switching,
    /// The new tables are dropped.
    Cancelling,
}
