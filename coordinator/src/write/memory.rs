//! Estimates the memory that a write needs in addition to its body.

use atoll_core::search::sample::map_bytes;
use atoll_fairness::MemorySize;
use atoll_proto::CollectionSettings;
use atoll_proto::api::entry::Metadata;

/// A write holds an entry in its parsed form, in the statement's parameters and in their encoding.
const ENTRY_COPIES: usize = 3;

/// Returns the memory that writing one entry takes.
pub(super) fn entry_bytes(
    value: Option<&str>,
    metadata: Option<&Metadata>,
    tags: &[String],
    settings: &CollectionSettings,
) -> usize {
    let payload_bytes = value.map_or(0, str::len) + metadata.map_or(0, map_bytes) + tags.memory_bytes();
    ENTRY_COPIES * (payload_bytes + vector_bytes(settings))
}

/// Returns the size of one vector, which a body does not contain if an embedder computes it.
pub(super) fn vector_bytes(settings: &CollectionSettings) -> usize {
    settings.dimensions.unwrap_or(0) as usize * size_of::<f32>()
}
