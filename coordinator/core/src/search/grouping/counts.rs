//! Finds the values of a field that the most entries have, exactly and in bounded memory.
//!
//! The shards' own largest groups do not suffice, because a value can be the most frequent overall
//! without being so on any shard. The shards therefore return their groups in the order of the values,
//! one page per *pass*. A pass has the total of every value up to the first end of a full page, and the
//! next pass continues from there. Nearly all fields need only one pass.

use crate::filter::parse_member_path;
use atoll_proto::api::entry::GroupCount;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The number of groups that a pass holds in memory.
const MAX_PASS_GROUPS: usize = 50_000;
/// Smaller pages would need many passes if all shards have the same values.
const MIN_PAGE_GROUPS: usize = 5_000;

/// The field whose values are counted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CountField {
    Namespace,
    Tags,
    /// The metadata member at this path of names.
    Metadata(Vec<String>),
}

/// The number of entries that have one value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelCount {
    /// `s` followed by a string, or `j` followed by the JSON of a number or a boolean. Equal values have
    /// equal labels.
    pub label: String,
    pub entries: u64,
}

/// Adds up the shards' pages, and keeps the largest groups.
#[derive(Debug)]
pub struct GroupCounter {
    limit: usize,
    page_groups: usize,
    max_pass_groups: usize,
    /// The largest groups of the finished passes.
    largest: Vec<LabelCount>,
    totals: BTreeMap<String, u64>,
    /// The last label for which this pass gets the counts of all shards. `None` if it gets all labels.
    pass_end: Option<String>,
}

impl CountField {
    /// Parses a count's `group_by`.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if `field` cannot be counted.
    pub fn parse(field: &str) -> Result<Self, String> {
        match field {
            "namespace" => Ok(Self::Namespace),
            "tags" => Ok(Self::Tags),
            _ if field.starts_with("metadata.") => parse_member_path(field).map(Self::Metadata),
            _ => Err("group_by must be namespace, tags or a metadata path such as metadata.lang".to_owned()),
        }
    }
}

impl From<LabelCount> for GroupCount {
    fn from(group: LabelCount) -> Self {
        let (kind, text) = group.label.split_at_checked(1).unwrap_or_default();
        // Manual SQL can store a number beyond the range of a float, which then remains text.
        let parsed = if kind == "j" { serde_json::from_str(text).ok() } else { None };

        Self { value: parsed.unwrap_or_else(|| Value::from(text)), count: group.entries }
    }
}

impl GroupCounter {
    /// Creates a counter that keeps the `limit` largest groups of `shard_count` shards.
    pub fn new(limit: usize, shard_count: usize) -> Self {
        let page_groups = (MAX_PASS_GROUPS / shard_count.max(1)).max(MIN_PAGE_GROUPS);
        Self::with_sizes(limit, page_groups, MAX_PASS_GROUPS)
    }

    fn with_sizes(limit: usize, page_groups: usize, max_pass_groups: usize) -> Self {
        Self { limit, page_groups, max_pass_groups, largest: Vec::new(), totals: BTreeMap::new(), pass_end: None }
    }

    /// Returns the number of groups to request from each shard.
    pub fn page_groups(&self) -> usize {
        self.page_groups
    }

    /// Adds one shard's page: its first groups after the previous pass, in the byte order of their labels.
    pub fn add_page(&mut self, page: Vec<LabelCount>) {
        debug_assert!(page.is_sorted_by(|a, b| a.label < b.label), "a page is ordered by label");

        if let Some(last) = page.last().filter(|_| page.len() == self.page_groups) {
            self.end_pass_at(last.label.clone());
        }

        for LabelCount { label, entries } in page {
            if self.pass_end.as_ref().is_none_or(|end| label <= *end) {
                *self.totals.entry(label).or_default() += entries;
            }
        }

        if self.totals.len() > self.max_pass_groups
            && let Some(last) = self.totals.keys().nth(self.max_pass_groups - 1).cloned()
        {
            self.end_pass_at(last);
        }
    }

    /// Ends a pass, to which every shard has added a page. Returns the label after which the next pass
    /// starts, or `None` if all groups are counted.
    pub fn finish_pass(&mut self) -> Option<String> {
        let totals = std::mem::take(&mut self.totals);
        self.largest.extend(totals.into_iter().map(|(label, entries)| LabelCount { label, entries }));

        // The sort is stable, so groups of equal size remain in the order of their labels.
        self.largest.sort_by_key(|group| Reverse(group.entries));
        self.largest.truncate(self.limit);
        self.largest.shrink_to_fit();

        self.pass_end.take()
    }

    /// Returns the approximate size of the groups in memory.
    pub fn memory_bytes(&self) -> usize {
        let labels = self.totals.keys().chain(self.largest.iter().map(|group| &group.label));
        labels.map(|label| 2 * size_of::<LabelCount>() + label.len()).sum()
    }

    /// Returns the largest groups, largest first.
    pub fn into_largest(self) -> Vec<LabelCount> {
        debug_assert!(self.totals.is_empty(), "the last pass is finished");

        self.largest
    }

    fn end_pass_at(&mut self, label: String) {
        if self.pass_end.as_ref().is_some_and(|end| *end <= label) {
            return;
        }

        while self.totals.last_key_value().is_some_and(|(last, _)| *last > label) {
            self.totals.pop_last();
        }
        self.pass_end = Some(label);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use serde_json::json;

    fn group((label, entries): (&String, &u64)) -> LabelCount {
        LabelCount { label: label.clone(), entries: *entries }
    }

    #[test]
    fn labels_keep_the_json_type() {
        let value = |label: &str| GroupCount::from(LabelCount { label: label.to_owned(), entries: 1 }).value;

        assert_eq!(["s1", "j1", "jtrue", "s"].map(value), [json!("1"), json!(1), json!(true), json!("")]);
    }

    proptest! {
        #[test]
        fn passes_find_the_largest_groups_within_the_memory_bound(
            shards in vec(btree_map("s[a-e]{0,2}", 1..5_u64, 0..20), 0..5),
            limit in 1..8_usize,
            page_groups in 1..6_usize,
            max_pass_groups in 1..8_usize,
        ) {
            let mut counter = GroupCounter::with_sizes(limit, page_groups, max_pass_groups);
            let mut next = Some(String::new());
            while let Some(after) = next {
                for shard in &shards {
                    let rest = shard.iter().filter(|(label, _)| **label > after);
                    counter.add_page(rest.take(page_groups).map(group).collect());
                    prop_assert!(counter.totals.len() <= max_pass_groups);
                }
                next = counter.finish_pass();
            }

            let mut totals = BTreeMap::<String, u64>::new();
            for (label, entries) in shards.iter().flatten() {
                *totals.entry(label.clone()).or_default() += entries;
            }
            let mut expected: Vec<LabelCount> = totals.iter().map(group).collect();
            expected.sort_by_key(|group| Reverse(group.entries));
            expected.truncate(limit);

            prop_assert_eq!(counter.into_largest(), expected);
        }
    }
}
