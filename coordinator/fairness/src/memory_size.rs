//! Estimates the memory that stored data occupies in the coordinator.

use atoll_proto::api::entry::{Entry, EntryId};
use atoll_proto::api::search::Hit;
use atoll_proto::internal::index::Candidate;
use atoll_proto::{StoredMetadata, Vector};
use std::ops::Range;

/// A value whose size depends on stored data.
pub trait MemorySize {
    /// Returns the approximate size of the value and of its allocations.
    fn memory_bytes(&self) -> usize;
}

/// Splits items with these sizes into consecutive chunks of at most `max_bytes`. A larger item is a
/// chunk of its own.
pub fn chunk_ranges(sizes: &[usize], max_bytes: usize) -> Vec<Range<usize>> {
    let mut chunks = Vec::new();
    let mut start = 0;
    let mut chunk_bytes = 0;

    for (index, size) in sizes.iter().enumerate() {
        if index > start && chunk_bytes + size > max_bytes {
            chunks.push(start..index);
            start = index;
            chunk_bytes = 0;
        }
        chunk_bytes += size;
    }

    if start < sizes.len() {
        chunks.push(start..sizes.len());
    }
    chunks
}

impl MemorySize for Hit {
    fn memory_bytes(&self) -> usize {
        let Self { namespace, key, created_at, updated_at, value, metadata, tags, vector, highlight, .. } = self;
        let text_bytes = namespace.len() + key.len() + created_at.len() + updated_at.len();
        let highlight_bytes = highlight.as_ref().map_or(0, |highlight| {
            highlight.field.len() + highlight.text.len() + size_of_val(highlight.matches.as_slice())
        });

        size_of::<Self>() + text_bytes + highlight_bytes + payload_bytes(value, metadata, tags, vector.as_ref())
    }
}

impl MemorySize for Entry {
    fn memory_bytes(&self) -> usize {
        let Self { namespace, key, created_at, updated_at, value, metadata, tags, vector, .. } = self;
        let text_bytes = namespace.len() + key.len() + created_at.len() + updated_at.len();
        let vector = vector.as_ref().and_then(Option::as_ref);
        size_of::<Self>() + text_bytes + payload_bytes(value, metadata, tags, vector)
    }
}

impl MemorySize for EntryId {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.namespace.as_str().len() + self.key.as_str().len()
    }
}

impl MemorySize for Candidate {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.namespace.len() + self.key.len()
    }
}

impl MemorySize for String {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.len()
    }
}

impl MemorySize for () {
    fn memory_bytes(&self) -> usize {
        0
    }
}

impl<T: MemorySize> MemorySize for [T] {
    fn memory_bytes(&self) -> usize {
        self.iter().map(T::memory_bytes).sum()
    }
}

fn payload_bytes(
    value: &Option<String>,
    metadata: &Option<StoredMetadata>,
    tags: &Option<Vec<String>>,
    vector: Option<&Vector>,
) -> usize {
    value.as_ref().map_or(0, String::len)
        + metadata.as_ref().map_or(0, |metadata| metadata.as_str().len())
        + tags.as_ref().map_or(0, |tags| tags.memory_bytes())
        + vector.map_or(0, |vector| size_of_val(vector.as_slice()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_cover_all_items_within_the_limit() {
        assert_eq!(chunk_ranges(&[11, 4, 6, 1, 20, 0, 10], 10), [0..1, 1..3, 3..4, 4..5, 5..7]);
        assert!(chunk_ranges(&[], 10).is_empty());
    }
}
