//! Merges the shards' entries into one page of a list.

use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_postgres::pool::ReservedRows;
use atoll_postgres::sql::list::{ListedEntry, PageCursor};
use atoll_proto::types::limits;
use std::cmp::Ordering;
use std::collections::HashSet;

/// The first entries of all that were added, in list order.
pub(super) struct PageMerger {
    /// The page, followed by at most one entry that shows that there is a next page.
    entries: Vec<ListedEntry>,
    page_len: usize,
    max_page_len: usize,
    is_descending: bool,
    memory: Reservation,
}

/// One page of entries from all shards, in list order.
pub(super) struct MergedPage {
    pub(super) entries: Vec<ListedEntry>,
    pub(super) has_more: bool,
}

impl PageMerger {
    pub(super) fn new(max_page_len: usize, is_descending: bool) -> Self {
        Self { entries: Vec::new(), page_len: 0, max_page_len, is_descending, memory: Reservation::default() }
    }

    /// Adds the entries of one read.
    pub(super) fn add(&mut self, read: ReservedRows<ListedEntry>) {
        let mut entries = std::mem::take(&mut self.entries);
        entries.extend(read.rows);
        entries.sort_by(|a, b| self.compare(&a.position, &b.position));

        let lengths = entries.iter().map(|listed| listed.entry.value.as_ref().map_or(0, String::len));
        self.page_len = page_len(lengths.take(self.max_page_len));
        entries.truncate(self.page_len + 1);

        self.memory.absorb(read.memory);
        self.memory.resize(entries.memory_bytes());
        self.entries = entries;
    }

    /// Removes the entries from `read` that were added before. An update between two reads of a shard
    /// can move an entry to a later position.
    pub(super) fn remove_repeated(&self, read: &mut Vec<ListedEntry>) {
        let added: HashSet<_> =
            self.entries.iter().map(|listed| (&listed.entry.namespace, &listed.entry.key)).collect();

        read.retain(|listed| !added.contains(&(&listed.entry.namespace, &listed.entry.key)));
    }

    /// Returns true if an entry that follows `position` could still change the result.
    pub(super) fn has_room_after(&self, position: &PageCursor) -> bool {
        self.entries.get(self.page_len).is_none_or(|extra| self.compare(position, &extra.position).is_lt())
    }

    /// Compares two positions in list order.
    pub(super) fn compare(&self, a: &PageCursor, b: &PageCursor) -> Ordering {
        if self.is_descending { b.cmp(a) } else { a.cmp(b) }
    }

    /// Returns the page, whose memory stays reserved until the request's handler returns.
    pub(super) fn finish(mut self) -> MergedPage {
        self.memory.hold_until_response();

        let has_more = self.entries.len() > self.page_len;
        self.entries.truncate(self.page_len);
        MergedPage { entries: self.entries, has_more }
    }
}

/// Returns how many entries with these value lengths fit on a page. The page ends with the entry
/// that reaches [`limits::MAX_PAGE_VALUE_BYTES`]. The SQL query also returns the entry after that
/// one, which shows that there is a next page.
fn page_len(lengths: impl Iterator<Item = usize>) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for length in lengths {
        if bytes >= limits::MAX_PAGE_VALUE_BYTES {
            break;
        }
        count += 1;
        bytes += length;
    }

    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_ends_at_the_value_byte_limit() {
        let limit = limits::MAX_PAGE_VALUE_BYTES;
        assert_eq!(page_len([0; 1_000].into_iter()), 1_000);
        assert_eq!(page_len([limit, 0].into_iter()), 1);
        assert_eq!(page_len([limit - 1, 1, 0].into_iter()), 2);
        assert_eq!(page_len(std::iter::empty()), 0);
    }
}
