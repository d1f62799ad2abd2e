//! Estimates the bytes that one entry takes on disk and in the indexes, directly after a load.
//!
//! The formulas follow the table in the agent's `schema/sql/table_spec.rs`, the segments in
//! `atoll-index`, and the chapter "Database Physical Storage" of the PostgreSQL manual. The
//! integration test `capacity_plan` compares them with a loaded cluster.

use atoll_proto::VectorType;
use serde::Serialize;

const PAGE_BYTES: u64 = 8_192;
const PAGE_HEADER_BYTES: u64 = 24;
const LINE_POINTER_BYTES: u64 = 4;
/// The tuple header, with the null bitmap of 12 columns.
const ROW_HEADER_BYTES: u64 = 32;
/// The columns `version`, `created_at`, `updated_at` and `written`.
const FIXED_COLUMN_BYTES: u64 = 32;
const EMPTY_TAGS_BYTES: u64 = 13;
/// The agent gives a larger embedding the storage `external` instead of `plain`.
const MAX_INLINE_EMBEDDING_BYTES: u64 = 6_000;

/// PostgreSQL moves the largest columns of a longer row to the TOAST table (`TOAST_TUPLE_TARGET`).
/// The agent raises a table's `toast_tuple_target` by the size of an inline embedding.
const TOAST_TARGET_BYTES: u64 = 2_032;
/// A column of at most this size stays in its row.
const MAX_UNTOASTED_BYTES: u64 = 24;
const TOAST_POINTER_BYTES: u64 = 18;
/// `TOAST_MAX_CHUNK_SIZE`.
const TOAST_CHUNK_BYTES: u64 = 1_996;
/// The tuple header, `chunk_id`, `chunk_seq` and the length of `chunk_data`.
const TOAST_CHUNK_HEADER_BYTES: u64 = 36;

/// The leaf density of a B-tree under random inserts is ln 2 (Yao, 1978).
const RANDOM_BTREE_FILL: f64 = 0.69;
/// The leaf density of a B-tree under ascending inserts is the default `fillfactor`.
const ASCENDING_BTREE_FILL: f64 = 0.9;
/// Appending to many key ranges leaves every split page half full.
const APPENDED_BTREE_FILL: f64 = 0.5;
/// The assumed JSON size of one metadata field.
const METADATA_FIELD_BYTES: f64 = 25.0;
/// One GIN item takes about 2 bytes for a common value, and 30 for a unique one.
const GIN_ITEM_BYTES: f64 = 16.0;

/// The rotation pads a vector to a multiple of this many dimensions.
const DIMENSION_ALIGNMENT: u64 = 64;
/// A row's share of its block's `BlockFactors`.
const BLOCK_FACTOR_BYTES: u64 = 16;
/// The `RowFactors` that precede a 4-bit code.
const ROW_FACTOR_BYTES: u64 = 24;
/// The row number in an entry of the inverted lists.
const LIST_ROW_NUMBER_BYTES: f64 = 4.0;
const LISTS_PER_ROW: f64 = 2.0;
/// The length of a row's text.
const TEXT_LENGTH_BYTES: f64 = 4.0;

// Tantivy compresses its part of a segment, so the following sizes are approximations.
/// A row's namespace and key are in a term dictionary and in a column.
const BYTES_PER_ID_BYTE: f64 = 2.0;
/// The attributes that every row has: its key, the start and hash of its value, and 2 timestamps.
const FIXED_ATTRIBUTE_BYTES: f64 = 88.0;
/// The attributes from metadata and tags, per byte of their JSON.
const ATTRIBUTE_BYTES_PER_METADATA_BYTE: f64 = 0.75;
/// English has about 6 bytes per word. Stop words are indexed too, for phrases.
const VALUE_BYTES_PER_WORD: f64 = 6.0;
/// A word's posting, frequency and position.
const TEXT_BYTES_PER_WORD: f64 = 2.5;
/// A term's entry in a segment's dictionary.
const DICTIONARY_TERM_BYTES: f64 = 12.0;
/// The rows of a typical segment of 128 MiB, the size at which merges stop.
const LARGE_SEGMENT_ROWS: u64 = 100_000;

/// An upper bound for the idempotency record of a write of one entry, including its index entries.
pub(super) const IDEMPOTENCY_RECORD_BYTES: u64 = 250;

/// The average entry of a collection.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct EntryShape {
    pub(super) dimensions: u64,
    pub(super) vector_type: VectorType,
    pub(super) namespace_bytes: u64,
    pub(super) key_bytes: u64,
    pub(super) value_bytes: u64,
    /// The size as compact JSON.
    pub(super) metadata_bytes: u64,
}

impl EntryShape {
    /// Returns the bytes in the heap, the TOAST table, and the B-tree and GIN indexes. Compression is
    /// ignored.
    pub(super) fn table_bytes(&self) -> f64 {
        let (row, chunks) = self.stored_row();
        let toast_index = chunks.len() as f64 * btree_item_bytes(8) / ASCENDING_BTREE_FILL;
        paged_bytes(&[row]) + paged_bytes(&chunks) + toast_index + self.secondary_index_bytes()
    }

    /// Returns the bytes that a search of the quantized index scans: the 1-bit code and its factors.
    pub(super) fn scanned_bytes(&self) -> f64 {
        (self.padded_dimensions() / 8 + BLOCK_FACTOR_BYTES) as f64
    }

    /// Returns the bytes in the inverted lists, without their centroids.
    pub(super) fn list_bytes(&self) -> f64 {
        LISTS_PER_ROW * (self.scanned_bytes() + LIST_ROW_NUMBER_BYTES)
    }

    /// Returns the bytes that the quantized index adds to a segment: the 1-bit and the 4-bit code.
    pub(super) fn quantized_bytes(&self) -> f64 {
        self.scanned_bytes() + (self.padded_dimensions() / 2 + ROW_FACTOR_BYTES) as f64
    }

    /// Returns the bytes in a segment that the quantized and the text index share: the ID, the
    /// attributes and the value.
    pub(super) fn shared_index_bytes(&self) -> f64 {
        let id = BYTES_PER_ID_BYTE * (self.namespace_bytes + self.key_bytes) as f64;
        let attributes = FIXED_ATTRIBUTE_BYTES + ATTRIBUTE_BYTES_PER_METADATA_BYTE * self.metadata_bytes as f64;

        TEXT_LENGTH_BYTES + id + attributes + self.value_bytes as f64
    }

    /// Returns the bytes that the text index adds to a segment of a shard with `shard_rows` rows.
    pub(super) fn text_index_bytes(&self, shard_rows: u64) -> f64 {
        let words = self.value_bytes as f64 / VALUE_BYTES_PER_WORD;

        // Each segment has its own dictionary. Heaps' law gives its size, with the constants of
        // Manning et al., Introduction to Information Retrieval, section 5.1.1.
        let segment_rows = shard_rows.clamp(1, LARGE_SEGMENT_ROWS) as f64;
        let new_terms = (44.0 * (words * segment_rows).powf(0.49) / segment_rows).min(words);

        TEXT_BYTES_PER_WORD * words + DICTIONARY_TERM_BYTES * new_terms
    }

    /// Returns the bytes in the HNSW index of a shard with `shard_rows` rows, for the profile
    /// `balanced`. pgvector stores a copy of the vector in the index (`hnsw.h`).
    pub(super) fn hnsw_bytes(&self, shard_rows: u64) -> f64 {
        let m = match shard_rows {
            0..1_000_000 => 16,
            1_000_000..5_000_000 => 24,
            5_000_000..10_000_000 => 32,
            10_000_000.. => 48,
        };
        let element = align(72 + self.embedding_bytes());
        // The bottom layer has 2m links of 6 bytes. The upper layers add about 1 link on average.
        let neighbours = align(4 + (2 * m + 1) * 6);

        // pgvector keeps both tuples on one page if they fit.
        let both = element + LINE_POINTER_BYTES + neighbours;
        let fits = PAGE_HEADER_BYTES + LINE_POINTER_BYTES + both <= PAGE_BYTES;
        if fits { paged_bytes(&[both]) } else { paged_bytes(&[element, neighbours]) }
    }

    fn padded_dimensions(&self) -> u64 {
        self.dimensions.next_multiple_of(DIMENSION_ALIGNMENT)
    }

    /// Returns the size of a `vector` or `halfvec`, which has a header of 8 bytes.
    fn embedding_bytes(&self) -> u64 {
        8 + match self.vector_type {
            VectorType::Float32 => 4 * self.dimensions,
            VectorType::Float16 => 2 * self.dimensions,
        }
    }

    /// Returns the sizes of the heap tuple and of its TOAST tuples.
    fn stored_row(&self) -> (u64, Vec<u64>) {
        // The offsets of `jsonb` take about as much space as the punctuation of JSON.
        let mut toastable = vec![self.namespace_bytes, self.key_bytes, self.value_bytes, self.metadata_bytes + 4];
        let mut row = ROW_HEADER_BYTES + FIXED_COLUMN_BYTES + EMPTY_TAGS_BYTES;
        let mut target = TOAST_TARGET_BYTES;

        let embedding = self.embedding_bytes();
        if embedding - 8 <= MAX_INLINE_EMBEDDING_BYTES {
            row += embedding;
            target += embedding - 8;
        } else {
            toastable.push(embedding - 4);
        }
        row += toastable.iter().copied().map(varlena_bytes).sum::<u64>();
        toastable.sort_unstable();

        let mut chunks = Vec::new();
        for data in toastable.into_iter().rev() {
            if row <= target || varlena_bytes(data) <= MAX_UNTOASTED_BYTES {
                break;
            }
            row = row + TOAST_POINTER_BYTES - varlena_bytes(data);
            let starts = (0..data).step_by(TOAST_CHUNK_BYTES as usize);
            chunks.extend(starts.map(|start| align(TOAST_CHUNK_HEADER_BYTES + TOAST_CHUNK_BYTES.min(data - start))));
        }

        (align(row), chunks)
    }

    fn secondary_index_bytes(&self) -> f64 {
        let namespace = varlena_bytes(self.namespace_bytes);
        let key = varlena_bytes(self.key_bytes);
        let primary_key = btree_item_bytes(namespace + key) / RANDOM_BTREE_FILL;
        // `(namespace, created_at, key)` and `(namespace, updated_at, key)`.
        let by_time = 2.0 * btree_item_bytes(align(namespace) + 8 + key) / APPENDED_BTREE_FILL;
        let written = btree_item_bytes(8) / ASCENDING_BTREE_FILL;
        // The index on `tags` has 1 item even for an empty array.
        let gin_items = 1.0 + (self.metadata_bytes as f64 / METADATA_FIELD_BYTES).max(1.0);

        primary_key + by_time + written + gin_items * GIN_ITEM_BYTES
    }
}

/// Returns the page space per entry if every entry appends these tuples. A tuple never spans pages,
/// so the result includes the space that remains free on each page.
fn paged_bytes(tuples: &[u64]) -> f64 {
    const SAMPLE_PAGES: u64 = 256;
    if tuples.is_empty() {
        return 0.0;
    }

    let mut entries = 0_u32;
    let mut pages = 0;
    let mut free = 0;
    while pages < SAMPLE_PAGES {
        for bytes in tuples.iter().map(|tuple| tuple + LINE_POINTER_BYTES) {
            if bytes > free {
                pages += 1;
                free = PAGE_BYTES - PAGE_HEADER_BYTES;
            }
            free = free.saturating_sub(bytes);
        }
        entries += 1;
    }

    (pages * PAGE_BYTES) as f64 / f64::from(entries)
}

fn btree_item_bytes(key_bytes: u64) -> f64 {
    (LINE_POINTER_BYTES + align(8 + key_bytes)) as f64
}

/// Adds the header of a variable-length value.
fn varlena_bytes(data_bytes: u64) -> u64 {
    data_bytes + if data_bytes < 127 { 1 } else { 4 }
}

fn align(bytes: u64) -> u64 {
    bytes.next_multiple_of(8)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::commands::plan) fn shape(dimensions: u64) -> EntryShape {
        let vector_type = VectorType::Float32;
        EntryShape { dimensions, vector_type, namespace_bytes: 16, key_bytes: 11, value_bytes: 200, metadata_bytes: 0 }
    }

    #[test]
    fn columns_are_toasted_from_the_largest_until_the_row_is_short() {
        assert!(shape(384).stored_row().1.is_empty());
        // An inline embedding does not count toward the row's length.
        assert!(shape(768).stored_row().1.is_empty());
        assert_eq!(EntryShape { value_bytes: 3_000, ..shape(768) }.stored_row().1, [2_032, 1_040]);
        assert_eq!(shape(1_536).stored_row().1, [2_032, 2_032, 2_032, 200]);
    }

    #[test]
    fn codes_take_5_bits_per_padded_dimension() {
        assert_eq!(shape(384).scanned_bytes(), 64.0);
        assert_eq!(shape(384).quantized_bytes(), 280.0);
        assert_eq!(shape(321).quantized_bytes(), 280.0);
    }

    #[test]
    fn hnsw_size_counts_whole_pages() {
        assert_eq!(shape(1_536).hnsw_bytes(1_000), 8_192.0);
        assert!((4_096.0..4_128.0).contains(&shape(768).hnsw_bytes(1_000)));
    }
}
