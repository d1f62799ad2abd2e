//! Decides, while rows arrive in any order, which of them can still be among the best. A search that
//! scores a whole namespace then holds few rows.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

/// A row's score, namespace and key. A better row is less. Positive numbers have the same order as
/// their bits.
type Rank = (Reverse<u64>, String, String);

/// The ranks of the best rows so far.
#[derive(Debug)]
pub struct Shortlist {
    limit: usize,
    limit_per_group: Option<usize>,
    /// Up to `limit` rows that respect the limit per group, with the worst on top.
    best: BinaryHeap<Rank>,
    /// The best rows of each group.
    groups: HashMap<String, BinaryHeap<Rank>>,
}

impl Shortlist {
    /// Creates the list for the best `limit` rows, of which at most `limit_per_group` share a group.
    pub fn new(limit: usize, limit_per_group: Option<usize>) -> Self {
        Self { limit, limit_per_group, best: BinaryHeap::new(), groups: HashMap::new() }
    }

    /// Returns false if the earlier rows prove that this row is not among the best. `score` is
    /// positive, and higher is better.
    pub fn admit(&mut self, score: f64, namespace: &str, key: &str, group: Option<&str>) -> bool {
        debug_assert!(score > 0.0, "only positive scores have the same order as their bits");

        let rank = (Reverse(score.to_bits()), namespace.to_owned(), key.to_owned());
        if is_beyond(&self.best, self.limit, &rank) {
            return false;
        }

        if let Some((group, limit)) = group.zip(self.limit_per_group) {
            let members = self.groups.entry(group.to_owned()).or_default();
            if is_beyond(members, limit, &rank) {
                return false;
            }

            // The row replaces a worse one of its group, which `best` has already counted.
            if push_within(members, limit, rank.clone()) {
                return true;
            }
        }

        push_within(&mut self.best, self.limit, rank);
        true
    }
}

fn is_beyond(heap: &BinaryHeap<Rank>, limit: usize, rank: &Rank) -> bool {
    heap.len() >= limit && heap.peek().is_some_and(|worst| rank > worst)
}

/// Adds a rank. Returns true if the worst one was dropped to make room.
fn push_within(heap: &mut BinaryHeap<Rank>, limit: usize, rank: Rank) -> bool {
    heap.push(rank);

    heap.len() > limit && heap.pop().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A row's score, key and group.
    type Row = (u8, String, Option<String>);

    fn best(mut rows: Vec<Row>, limit: usize, per_group: Option<usize>) -> Vec<Row> {
        rows.sort_by_key(|(score, key, _)| (Reverse(*score), key.clone()));

        let mut counts = HashMap::<String, usize>::new();
        rows.retain(|(_, _, group)| {
            let Some((group, limit)) = group.clone().zip(per_group) else { return true };
            *counts.entry(group).and_modify(|count| *count += 1).or_insert(1) <= limit
        });

        rows.into_iter().take(limit).collect()
    }

    proptest! {
        #[test]
        fn admitted_rows_include_the_best(
            rows in prop::collection::vec((1_u8..20, prop::option::of("[a-e]")), 0..100),
            limit in 1_usize..8,
            per_group in prop::option::of(1_usize..3),
        ) {
            let rows: Vec<Row> = (0..).zip(rows).map(|(key, (score, group))| (score, format!("{key}"), group)).collect();
            let mut shortlist = Shortlist::new(limit, per_group);

            let mut admitted = rows.clone();
            admitted.retain(|(score, key, group)| shortlist.admit(f64::from(*score), "n", key, group.as_deref()));

            prop_assert_eq!(best(admitted, limit, per_group), best(rows, limit, per_group));
        }
    }

    #[test]
    fn tied_rows_are_not_all_admitted() {
        let mut shortlist = Shortlist::new(10, None);

        assert_eq!((1_000..2_000).filter(|key| shortlist.admit(1.0, "n", &key.to_string(), None)).count(), 10);
    }
}
