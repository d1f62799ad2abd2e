//! Buffers an import's rows per shard, and decides when a batch is full.

use super::commit_pipeline::IdHashes;
use super::parse::ParsedLine;
use crate::write::batch::to_write_row;
use crate::write::memory::vector_bytes;
use atoll_fairness::memory::Reservation;
use atoll_postgres::sql::write::WriteRow;
use atoll_proto::api::entry::{EntryId, NewEntry};
use atoll_proto::{CollectionSettings, ShardId};
use std::collections::BTreeMap;

/// A batch is full at this many rows, or at this size of NDJSON.
const MAX_BATCH_ROWS: usize = 1_000;
const MAX_BATCH_BYTES: usize = 8 * 1024 * 1024;
/// A batch is also full once its parsed size reaches this multiple of `MAX_BATCH_BYTES`, however short
/// its text is.
const TYPICAL_PARSE_EXPANSION: usize = 4;
/// A batch is also full at this size of text for the text index. Keyword searches analyze the text of
/// all batches in flight.
const MAX_BATCH_INDEXED_TEXT_BYTES: usize = 32 * 1024;
/// The limit on the parsed size of all open batches, of which there is one per shard. Above it, the
/// largest batch is flushed early. A single line that exceeds it is rejected.
pub(super) const MAX_BUFFERED_BYTES: usize = 64 * 1024 * 1024;

/// The buffered rows of one shard, in the layout with which the import started. All lines with the
/// same ID therefore stay in order. The rows are routed by the current layout when they commit.
#[derive(Default)]
pub(super) struct ImportBatch {
    pub(super) rows: Vec<WriteRow>,
    /// The ID of each row.
    pub(super) entry_ids: Vec<EntryId>,
    /// The input line of each row.
    pub(super) line_numbers: Vec<u64>,
    /// The hashes of the rows' entry IDs. Batches that share an ID never commit concurrently.
    pub(super) ids: IdHashes,
    /// The size of the batch's NDJSON lines.
    text_bytes: usize,
    /// The estimated size of the text that the text index reads.
    indexed_text_bytes: usize,
    /// The estimated size of the parsed rows.
    pub(super) memory: Reservation,
}

/// The batches that are still being filled, of which there is one per shard.
#[derive(Default)]
pub(super) struct OpenBatches {
    pub(super) by_shard: BTreeMap<ShardId, ImportBatch>,
    /// The total size of the batches' parsed rows.
    pub(super) memory_bytes: usize,
}

impl ImportBatch {
    /// Adds the row that was parsed from `line`, and takes over its memory.
    pub(super) fn push(&mut self, settings: &CollectionSettings, parsed: ParsedLine, line: &[u8], memory: Reservation) {
        let ParsedLine { entry, created_at, restored } = parsed;

        self.text_bytes += line.len();
        self.indexed_text_bytes += indexed_text_bytes(settings, &entry, line);
        self.memory.absorb(memory);

        self.entry_ids.push(EntryId { namespace: entry.namespace.clone(), key: entry.key.clone() });
        self.rows.push(WriteRow { created_at, restored, ..to_write_row(entry) });
    }

    fn is_full(&self) -> bool {
        let bytes = self.text_bytes.max(self.memory.bytes() / TYPICAL_PARSE_EXPANSION);

        self.rows.len() >= MAX_BATCH_ROWS
            || self.indexed_text_bytes >= MAX_BATCH_INDEXED_TEXT_BYTES
            || bytes >= MAX_BATCH_BYTES
    }
}

impl OpenBatches {
    /// Takes the batch to submit, if any, after a row was added to the batch of `shard`.
    pub(super) fn take_due(&mut self, shard: ShardId) -> Option<ImportBatch> {
        if self.memory_bytes > MAX_BUFFERED_BYTES {
            return self.take_largest();
        }

        let is_full = self.by_shard.get(&shard)?.is_full();
        if is_full { self.take(shard) } else { None }
    }

    fn take(&mut self, shard: ShardId) -> Option<ImportBatch> {
        let batch = self.by_shard.remove(&shard)?;
        self.memory_bytes -= batch.memory.bytes();

        debug_assert_eq!(
            self.memory_bytes,
            self.by_shard.values().map(|open| open.memory.bytes()).sum::<usize>(),
            "the total is that of the open batches"
        );
        Some(batch)
    }

    pub(super) fn take_largest(&mut self) -> Option<ImportBatch> {
        let (largest, _) = self.by_shard.iter().max_by_key(|(_, batch)| batch.memory.bytes())?;
        self.take(*largest)
    }
}

/// Estimates the bytes that the text index reads of an entry.
fn indexed_text_bytes(settings: &CollectionSettings, entry: &NewEntry, line: &[u8]) -> usize {
    match &settings.text_index {
        None => 0,
        Some(text_index) if text_index.fields == ["value"] => entry.value.as_ref().map_or(0, String::len),
        // The line includes the metadata, and also the vector, which takes about 4 bytes or more per dimension.
        Some(_) => {
            let has_vector = matches!(entry.vector, Some(Some(_)));
            line.len().saturating_sub(if has_vector { vector_bytes(settings) } else { 0 })
        }
    }
}
