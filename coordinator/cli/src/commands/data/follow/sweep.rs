//! Finds the source's entries that no longer have a row, in short steps.

use super::error::FollowError;
use super::progress::describe_id;
use super::row::SourceRow;
use super::source::{Connection, Pager, SourceTable};
use super::target::Target;
use atoll_proto::api::entry::EntryId;
use std::collections::HashSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// One pass over the collection.
pub(super) struct Sweep {
    /// The hashes of the IDs that have a row. A collision can only keep an entry.
    row_ids: HashSet<u64>,
    /// Reads the table's IDs. `None` once `row_ids` is complete.
    pager: Option<Pager>,
    /// Set when the listing reaches one of the source's entries. A first import has none.
    needs_row_ids: bool,
    cursor: Option<String>,
    pub(super) is_done: bool,
    /// The number of listed entries that neither belong to the source nor have a known row.
    pub(super) foreign_entries: u64,
}

impl Sweep {
    /// Starts a sweep that reads the table's IDs itself.
    pub(super) fn reading_table() -> Self {
        Self { pager: Some(Pager::new(None)), ..Self::for_known_rows() }
    }

    /// Starts a sweep whose caller passes every row to [`Self::keep_distinct`] before the first step.
    pub(super) fn for_known_rows() -> Self {
        Self {
            row_ids: HashSet::new(),
            pager: None,
            needs_row_ids: false,
            cursor: None,
            is_done: false,
            foreign_entries: 0,
        }
    }

    /// Records that `ids` have a row. Entries that are written during the sweep must be passed too.
    pub(super) fn keep<'a>(&mut self, ids: impl IntoIterator<Item = &'a EntryId>) {
        self.row_ids.extend(ids.into_iter().map(hash));
    }

    /// Like [`Self::keep`], for the next rows of a complete pass. Rejects a row that repeats an earlier
    /// row's ID, which is possible only without a row key.
    pub(super) fn keep_distinct(&mut self, rows: &mut [SourceRow]) {
        for row in rows {
            let is_repeated = |id: &mut EntryId| !self.row_ids.insert(hash(id)) && row.name.key.is_empty();

            // The rejected row has no ID, so that the first row keeps its entry.
            if let Some(id) = row.name.id.take_if(is_repeated) {
                row.rejection = Some(format!("an earlier row has the same namespace and key, {}", describe_id(&id)));
            }
        }
    }

    /// Reads one page of the table or of the collection, and returns the entries without a row.
    pub(super) async fn step(
        &mut self,
        connection: &Connection,
        table: &SourceTable,
        target: &Target,
    ) -> Result<Vec<EntryId>, FollowError> {
        debug_assert!(!self.is_done, "a finished sweep has no further step");

        if let Some(pager) = self.pager.as_mut().filter(|_| self.needs_row_ids) {
            let names = pager.next_names(connection, table).await?;
            self.pager.take_if(|pager| pager.is_done);
            self.keep(names.iter().filter_map(|name| name.id.as_ref()));
            return Ok(Vec::new());
        }

        let mut page = target.list_ids(self.cursor.as_deref()).await?;
        if self.pager.is_some() && !page.owned.is_empty() {
            self.needs_row_ids = true;
            return Ok(Vec::new());
        }

        self.is_done = page.next_cursor.is_none();
        self.cursor = page.next_cursor;

        let has_no_row = |id: &EntryId| !self.row_ids.contains(&hash(id));
        page.owned.retain(has_no_row);
        page.foreign.retain(has_no_row);
        self.foreign_entries += page.foreign.len() as u64;

        Ok(page.owned)
    }
}

fn hash(id: &EntryId) -> u64 {
    xxh3_64_with_seed(id.key.as_str().as_bytes(), xxh3_64(id.namespace.as_str().as_bytes()))
}
