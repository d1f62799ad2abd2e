//! Reduces decoded messages to the rows that must be read again, and decides when they are visible.

use super::layout::Column;
use super::pgoutput::{Datum, Message, RelationColumn};
use super::state::Repair;
use atoll_proto::Lsn;
use std::collections::{BTreeSet, HashMap};

/// The values of the columns that determine an entry's namespace and key, as text.
pub(super) type IdValues = Vec<Option<String>>;

/// The changes of one peek at the slot.
pub(super) struct ChangeBatch {
    id_columns: Vec<Column>,
    /// The positions of the ID columns in each table. A table is absent while its changes lack one.
    positions: HashMap<u32, Vec<usize>>,
    chunk: Chunk,
    /// The work that replaces the changes that name no row.
    pub(super) repair: Option<Repair>,
    /// The end of the last complete transaction.
    pub(super) end: Option<Lsn>,
    /// The commit time of the first transaction, in microseconds since 2000.
    pub(super) first_commit_us: Option<i64>,
    pub(super) messages: usize,
}

/// The changes since the previous chunk.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Chunk {
    /// The transactions that must be visible before the rows are read.
    pub(super) xids: Vec<u32>,
    /// The old and the new values of each changed row.
    pub(super) rows: BTreeSet<IdValues>,
}

impl ChangeBatch {
    pub(super) fn new(id_columns: Vec<Column>) -> Self {
        Self {
            id_columns,
            positions: HashMap::new(),
            chunk: Chunk::default(),
            repair: None,
            end: None,
            first_commit_us: None,
            messages: 0,
        }
    }

    pub(super) fn push(&mut self, message: Message<'_>) {
        self.messages += 1;

        match message {
            Message::Begin { xid, committed_at_us } => {
                self.chunk.xids.push(xid);
                self.first_commit_us.get_or_insert(committed_at_us);
            }
            Message::Commit { end } => self.end = Some(end),
            Message::Relation { oid, columns } => {
                self.positions.remove(&oid);
                let positions = self.find_id_columns(&columns);
                self.positions.extend(positions.map(|positions| (oid, positions)));
            }
            Message::Row { relation, old, new } => {
                for tuple in old.iter().chain(&new) {
                    match self.read_id_values(relation, tuple, old.as_deref()) {
                        Some(values) => self.chunk.rows.extend([values]),
                        None => self.require(Repair::SweepAndCopy),
                    }
                }
            }
            Message::Truncate => self.require(Repair::Sweep),
            Message::Other => {}
        }
    }

    /// Adds to the work that must be saved before the slot advances.
    pub(super) fn require(&mut self, repair: Repair) {
        self.repair = self.repair.max(Some(repair));
    }

    pub(super) fn pending_rows(&self) -> usize {
        self.chunk.rows.len()
    }

    pub(super) fn take_chunk(&mut self) -> Chunk {
        std::mem::take(&mut self.chunk)
    }

    /// Returns the LSN to which the slot may advance once all chunks are applied. The peek was
    /// limited to `upto` and to `max_messages`, which PostgreSQL checks only after each commit.
    pub(super) fn confirmable_lsn(&self, upto: Lsn, max_messages: usize) -> Lsn {
        match self.end {
            Some(end) if self.messages >= max_messages => end,
            Some(end) => end.max(upto),
            None => upto,
        }
    }

    /// Returns `None` if the table had another schema or replica identity at the time of a change.
    fn find_id_columns(&self, columns: &[RelationColumn<'_>]) -> Option<Vec<usize>> {
        let find = |wanted: &Column| {
            columns.iter().position(|column| {
                column.name == wanted.name.as_bytes() && column.type_oid == wanted.type_oid && column.is_in_identity
            })
        };
        self.id_columns.iter().map(find).collect()
    }

    /// Returns `None` if a value is unknown. An unchanged TOASTed value is only in the `old` tuple.
    fn read_id_values(&self, relation: u32, tuple: &[Datum<'_>], old: Option<&[Datum<'_>]>) -> Option<IdValues> {
        let mut values = Vec::new();
        for position in self.positions.get(&relation)? {
            let mut datum = *tuple.get(*position)?;
            if datum == Datum::Unchanged {
                datum = *old?.get(*position)?;
            }

            match datum {
                Datum::Null => values.push(None),
                Datum::Text(text) => values.push(Some(str::from_utf8(text).ok()?.to_owned())),
                Datum::Unchanged => return None,
            }
        }

        Some(values)
    }
}

/// The transactions that a new statement would not see, from `pg_current_snapshot()`.
pub(super) struct Snapshot {
    /// The lower 32 bits of the first ID that had not finished, as in the WAL.
    pub(super) xmax: u32,
    pub(super) in_progress: Vec<u32>,
}

impl Snapshot {
    /// Returns whether a committed transaction is visible. IDs are compared modulo 2^32.
    pub(super) fn sees(&self, xid: u32) -> bool {
        let precedes_xmax = xid.wrapping_sub(self.xmax).cast_signed() < 0;
        precedes_xmax && !self.in_progress.contains(&xid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT_OID: u32 = 25;

    /// Returns a batch whose table has the columns `body` and `tenant`. The latter is the ID.
    fn batch_after_relation(type_oid: u32, is_in_identity: bool) -> ChangeBatch {
        let mut batch =
            ChangeBatch::new(vec![Column { name: "tenant".to_owned(), type_oid: TEXT_OID, ..Column::default() }]);
        let columns = vec![
            RelationColumn { name: b"body", type_oid: TEXT_OID, is_in_identity: false },
            RelationColumn { name: b"tenant", type_oid, is_in_identity },
        ];
        batch.push(Message::Relation { oid: 1, columns });
        batch
    }

    fn update(old: Datum<'static>, new: Datum<'static>) -> Message<'static> {
        Message::Row { relation: 1, old: Some(vec![Datum::Null, old]), new: Some(vec![Datum::Unchanged, new]) }
    }

    #[test]
    fn update_names_the_old_and_the_new_row_once() {
        let mut batch = batch_after_relation(TEXT_OID, true);
        batch.push(Message::Begin { xid: 9, committed_at_us: 0 });
        batch.push(update(Datum::Text(b"a"), Datum::Text(b"b")));
        batch.push(update(Datum::Text(b"b"), Datum::Unchanged));

        let rows = BTreeSet::from([vec![Some("a".to_owned())], vec![Some("b".to_owned())]]);
        assert_eq!(batch.take_chunk(), Chunk { xids: vec![9], rows });
        assert_eq!(batch.repair, None);
    }

    #[test]
    fn change_with_another_type_or_identity_requires_a_copy() {
        for mut batch in [batch_after_relation(23, true), batch_after_relation(TEXT_OID, false)] {
            batch.push(update(Datum::Null, Datum::Text(b"b")));
            batch.push(Message::Truncate);
            assert_eq!(batch.pending_rows(), 0);
            assert_eq!(batch.repair, Some(Repair::SweepAndCopy));
        }
    }

    #[test]
    fn slot_passes_the_last_commit_only_if_the_peek_was_complete() {
        let mut batch = ChangeBatch::new(Vec::new());
        assert_eq!(batch.confirmable_lsn(Lsn(100), 2), Lsn(100));

        batch.push(Message::Begin { xid: 9, committed_at_us: 0 });
        batch.push(Message::Commit { end: Lsn(50) });
        assert_eq!(batch.confirmable_lsn(Lsn(100), 2), Lsn(50));
        assert_eq!(batch.confirmable_lsn(Lsn(100), 3), Lsn(100));
        assert_eq!(batch.confirmable_lsn(Lsn(40), 3), Lsn(50));
    }

    #[test]
    fn running_and_later_transactions_are_invisible_across_wraparound() {
        let snapshot = Snapshot { xmax: 5, in_progress: vec![u32::MAX] };
        assert_eq!([u32::MAX - 1, u32::MAX, 4, 5, 6].map(|xid| snapshot.sees(xid)), [true, false, true, false, false]);
    }
}
