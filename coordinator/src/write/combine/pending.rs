//! One attempt to write a request's rows to a shard, and the rules for combining it with others.

use crate::write::WriteOptions;
use crate::write::memory::entry_bytes;
use atoll_core::routing::outcome_record::Unit;
use atoll_postgres::pool::time_reserve;
use atoll_postgres::sql::idempotency::{IdempotentPart, IdempotentRequest};
use atoll_postgres::sql::write::{MAX_GENERIC_PLAN_ROWS, RowWrite, WriteRow, WriteRule};
use atoll_proto::{CollectionSettings, Distribution};
use std::sync::Arc;
use tokio::time::Instant;

/// A larger request gains little from sharing a commit, and would delay the others.
const MAX_COMBINABLE_ROWS: usize = 8;
/// Like [`MAX_COMBINABLE_ROWS`], for the memory that writing the rows takes.
const MAX_COMBINABLE_BYTES: usize = 256 * 1024;
/// A combined write stays small enough for a cached plan.
pub(super) const MAX_COMBINED_ROWS: usize = MAX_GENERIC_PLAN_ROWS;

/// A write that owns its data, so that another task can execute it.
#[derive(Debug)]
pub(in crate::write) struct PendingWrite {
    /// All rows of the request.
    request_rows: Arc<[WriteRow]>,
    /// The indexes of the rows for this shard.
    units: Arc<[Unit]>,
    rule: WriteRule,
    idempotency: Option<IdempotentRequest>,
    pub(super) deadline: Instant,
    /// A write that is sent later would probably time out, which leaves its outcome unknown.
    pub(super) send_by: Instant,
}

impl PendingWrite {
    pub(in crate::write) fn new(
        request_rows: &Arc<[WriteRow]>,
        units: Arc<[Unit]>,
        rule: WriteRule,
        WriteOptions { idempotency, deadline, .. }: &WriteOptions,
    ) -> Self {
        Self {
            request_rows: Arc::clone(request_rows),
            units,
            rule,
            idempotency: idempotency.clone(),
            deadline: *deadline,
            send_by: *deadline - time_reserve(*deadline),
        }
    }

    pub(super) fn row_write(&self) -> RowWrite<'_> {
        let part = |request| IdempotentPart { request, units: &self.units, is_disk_full: false };

        RowWrite { rows: self.rows().collect(), rule: self.rule, idempotency: self.idempotency.as_ref().map(part) }
    }

    fn row_count(&self) -> usize {
        self.units.len()
    }

    /// Returns true for a small request to a sharded collection. A write to a reference collection must end before
    /// its request releases the writer lock.
    pub(super) fn is_combinable(&self, settings: &CollectionSettings) -> bool {
        let bytes = |row: &WriteRow| entry_bytes(row.value.as_deref(), Some(&row.metadata), &row.tags, settings);

        settings.distribution == Distribution::Hash
            && self.request_rows.len() <= MAX_COMBINABLE_ROWS
            && self.request_rows.iter().map(bytes).sum::<usize>() <= MAX_COMBINABLE_BYTES
    }

    /// Returns true if this write may join a transaction that has the writes `others`. One statement has one
    /// rule, and cannot change an entry or an idempotency record twice.
    pub(super) fn can_join(&self, others: &[&Self], now: Instant) -> bool {
        let row_count: usize = others.iter().map(|other| other.row_count()).sum();
        let is_compatible = |other: &&Self| other.rule == self.rule && !self.overlaps(other);

        now <= self.send_by && row_count + self.row_count() <= MAX_COMBINED_ROWS && others.iter().all(is_compatible)
    }

    fn overlaps(&self, other: &Self) -> bool {
        let keys = self.idempotency.as_ref().zip(other.idempotency.as_ref());
        let has_entry = |row: &WriteRow| self.rows().any(|own| own.key == row.key && own.namespace == row.namespace);

        keys.is_some_and(|(own, other)| own.key == other.key) || other.rows().any(has_entry)
    }

    fn rows(&self) -> impl Iterator<Item = &WriteRow> {
        self.units.iter().map(|index| &self.request_rows[*index as usize])
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::write::batch::to_write_row;
    use serde_json::json;
    use std::time::Duration;

    /// Returns an upsert of the entries `keys`, with an idempotency key unless it is empty.
    fn upsert(keys: impl IntoIterator<Item = u32>, idempotency_key: &str) -> PendingWrite {
        let entry = |key: u32| serde_json::from_value(json!({"namespace": "n", "key": key.to_string()})).unwrap();
        let request_rows: Arc<[WriteRow]> = keys.into_iter().map(|key| to_write_row(entry(key))).collect();
        let request = IdempotentRequest { key: idempotency_key.to_owned(), fingerprint: Vec::new() };
        let deadline = Instant::now() + Duration::from_secs(60);

        PendingWrite {
            units: (0..).take(request_rows.len()).collect(),
            request_rows,
            rule: WriteRule::Upsert,
            idempotency: (!idempotency_key.is_empty()).then_some(request),
            deadline,
            send_by: deadline,
        }
    }

    #[test]
    fn write_joins_only_writes_of_other_entries_and_keys_with_its_rule() {
        let first = upsert([1, 2], "a");
        let second = upsert([3], "");
        let can_join = |write: PendingWrite| write.can_join(&[&first, &second], Instant::now());

        assert!(can_join(upsert([4], "b")));
        assert!(can_join(upsert([4], "")));
        assert!(!can_join(upsert([4, 3], "b")));
        assert!(!can_join(upsert([4], "a")));
        assert!(!can_join(PendingWrite { rule: WriteRule::InsertOnly, ..upsert([4], "b") }));
    }

    #[test]
    fn write_joins_neither_a_full_transaction_nor_shortly_before_its_deadline() {
        let others = upsert(0..30, "");
        let now = Instant::now();

        assert!(upsert(30..32, "").can_join(&[&others], now));
        assert!(!upsert(30..33, "").can_join(&[&others], now));
        assert!(!upsert(30..32, "").can_join(&[&others], now + Duration::from_secs(120)));
    }

    #[test]
    fn only_small_writes_to_sharded_collections_are_combinable() {
        let settings = CollectionSettings::memory_entries();
        let reference = CollectionSettings { distribution: Distribution::Reference, ..settings.clone() };
        let mut long = upsert([1], "");
        Arc::get_mut(&mut long.request_rows).unwrap()[0].value = Some("x".repeat(100_000));

        assert!(upsert(0..8, "").is_combinable(&settings));
        assert!(!upsert(0..9, "").is_combinable(&settings));
        assert!(!long.is_combinable(&settings));
        assert!(!upsert([1], "").is_combinable(&reference));
    }
}
