//! Which namespaces one import adds so many rows to that their graphs should go until it is over: see [`atoll_proto::load`].
//!
//! A row inserted into a graph costs about a millisecond, a row of a build about a third. What an import still brings is not known, so it pays
//! row by row until it has paid about half of what building the namespace's graph anew costs, and then has the graph dropped.
//! That is never much worse than the best choice would have been, and small imports leave graphs alone.

use atoll_proto::build::WHOLE_TABLE;
use atoll_proto::load::{LoadedTable, TOLD_FROM_ROWS};
use atoll_proto::{CollectionName, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// An import of fewer rows inserts them row by row in any case. And a namespace without a graph is loaded only by so many of its own.
const LOAD_FROM_ROWS: u64 = 2_000;
/// A load adds at least the namespace's rows divided by this.
const LOAD_DIVISOR: u64 = 4;
/// Fewer rows are no load of anything: a quarter of the least that gets a graph.
const LOADED_ROWS_MIN: u64 = 250;
/// Most namespaces that are counted; beyond, those with few rows are forgotten.
const COUNTED_MAX: usize = 10_000;
/// Most namespaces that are told as loaded, of one shard: far more than may have graphs.
const LOADED_MAX: usize = 100;

/// A table of the collection: that of a shard, or none for that of a reference collection, which is the same in all its copies.
pub type Table = Option<ShardId>;

/// What is known of a namespace, or of the [`WHOLE_TABLE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored {
    /// Its rows.
    pub rows: u64,
    /// Whether it has a graph.
    pub has_graph: bool,
}

/// What one import has changed so far.
#[derive(Debug, Clone, Default)]
pub struct Loads {
    /// Rows changed in each namespace.
    changed: BTreeMap<(Table, String), u64>,
    tables: BTreeMap<Table, OfTable>,
}

#[derive(Debug, Clone, Default)]
struct OfTable {
    changed: u64,
    loaded: BTreeSet<String>,
}

impl Loads {
    /// A batch was committed: so many of its rows changed what was stored, and `namespaces` says to which namespace each row of the
    /// batch belongs. `stored` tells of a namespace, or the [`WHOLE_TABLE`]; as long as nothing is known of it, it is no load. True if
    /// one of them has become one.
    pub fn committed<'a>(
        &mut self,
        table: Table,
        namespaces: impl Iterator<Item = &'a str>,
        changed: u64,
        stored: impl Fn(&str) -> Option<Stored>,
    ) -> bool {
        let mut of_batch: BTreeMap<&str, u64> = BTreeMap::new();
        for namespace in namespaces {
            *of_batch.entry(namespace).or_default() += 1;
        }
        let batch_rows: u64 = of_batch.values().sum();
        let is_large = self.tables.values().map(|table| table.changed).sum::<u64>() + changed >= LOAD_FROM_ROWS;
        let of_table = self.tables.entry(table).or_default();
        of_table.changed += changed;
        let is_load = |namespace: &str, changed: u64| {
            let is_much =
                |Stored { rows, has_graph }| changed >= rows / LOAD_DIVISOR && (has_graph || changed >= LOAD_FROM_ROWS);
            is_large && changed >= LOADED_ROWS_MIN && stored(namespace).is_some_and(is_much)
        };
        let mut is_news = is_load(WHOLE_TABLE, of_table.changed) && of_table.loaded.insert(WHOLE_TABLE.to_owned());
        for (namespace, count) in of_batch {
            // Which rows changed is not known: they are taken to lie evenly.
            let share = (changed * count).div_ceil(batch_rows.max(1));
            let total = self.changed.entry((table, namespace.to_owned())).or_default();
            *total += share;
            if is_load(namespace, *total) && of_table.loaded.len() < LOADED_MAX {
                is_news |= of_table.loaded.insert(namespace.to_owned());
            }
        }
        self.forget_small();
        is_news
    }

    /// Those of `tables` that the import loads, each with its namespaces.
    pub fn loading(&self, collection: &CollectionName, tables: &BTreeSet<Table>) -> Vec<LoadedTable> {
        self.told(collection, tables, |table| !table.loaded.is_empty())
    }

    /// Those of `tables` that have to be counted when the import is over.
    pub fn ended(&self, collection: &CollectionName, tables: &BTreeSet<Table>) -> Vec<LoadedTable> {
        self.told(collection, tables, |table| table.changed >= TOLD_FROM_ROWS)
    }

    /// Tables that it has written to.
    pub fn tables(&self) -> impl Iterator<Item = Table> {
        self.tables.keys().copied()
    }

    fn told(
        &self,
        collection: &CollectionName,
        tables: &BTreeSet<Table>,
        is_wanted: impl Fn(&OfTable) -> bool,
    ) -> Vec<LoadedTable> {
        let wanted = self.tables.iter().filter(|(shard, table)| tables.contains(shard) && is_wanted(table));
        let table = |(shard, table): (&Table, &OfTable)| LoadedTable {
            shard: *shard,
            collection: collection.clone(),
            namespaces: table.loaded.iter().cloned().collect(),
        };
        wanted.map(table).collect()
    }

    /// An import may have millions of namespaces: all are halved until few enough are left, so those with many rows stay.
    fn forget_small(&mut self) {
        while self.changed.len() > COUNTED_MAX {
            self.changed.retain(|_, rows| {
                *rows /= 2;
                *rows > 0
            });
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    const SHARD: Table = Some(ShardId(3));

    fn add(loads: &mut Loads, namespaces: &[&str], changed: u64, rows: u64) -> bool {
        loads.committed(SHARD, namespaces.iter().copied(), changed, |name| {
            (name != WHOLE_TABLE).then(|| without_graph(rows))
        })
    }

    fn without_graph(rows: u64) -> Stored {
        Stored { rows, has_graph: false }
    }

    fn loaded(loads: &Loads) -> Vec<String> {
        let shards = loads.tables().collect();
        loads.loading(&"c".parse().unwrap(), &shards).into_iter().flat_map(|table| table.namespaces).collect()
    }

    #[test]
    fn a_load_adds_much_and_much_of_what_is_there() {
        let mut loads = Loads::default();
        let batch = ["a"; 1_000];
        assert!(!add(&mut loads, &batch, 1_000, 0));
        assert!(add(&mut loads, &batch, 1_000, 0), "2,000 rows into a namespace that had none");
        assert!(!add(&mut loads, &batch, 1_000, 0), "told once");
        assert_eq!(loaded(&loads), ["a"]);

        let mut loads = Loads::default();
        let told = (1..=4).map(|_| add(&mut loads, &batch, 1_000, 16_000));
        assert_eq!(told.collect::<Vec<_>>(), [false, false, false, true], "a quarter of 16,000");
    }

    #[test]
    fn a_namespace_that_was_not_counted_yet_may_be_a_large_one() {
        let mut loads = Loads::default();
        let mut add = |rows| loads.committed(SHARD, ["a"; 2_000].into_iter(), 2_000, |_| rows);
        assert!(!add(None));
        assert!(add(Some(without_graph(16_000))), "what came before counts");
    }

    #[test]
    fn many_small_namespaces_are_a_load_of_their_table() {
        let mut loads = Loads::default();
        let names: Vec<String> = (0..1_000).map(|n| format!("n{n}")).collect();
        let rows = |name: &str| Some(without_graph(if name == WHOLE_TABLE { 12_000 } else { 10 }));
        let told = (1..=4).map(|_| loads.committed(SHARD, names.iter().map(String::as_str), 1_000, rows));
        assert_eq!(told.collect::<Vec<_>>(), [false, false, true, false], "a quarter of 12,000, and told once");
        assert_eq!(loaded(&loads), [WHOLE_TABLE]);
    }

    #[test]
    fn a_large_import_does_not_go_through_many_small_graphs_row_by_row() {
        let mut loads = Loads::default();
        let batch: Vec<&str> = ["a", "b", "no graph", "vast"].into_iter().cycle().take(1_200).collect();
        let stored = |name: &str| match name {
            "a" | "b" => Some(Stored { rows: 1_200, has_graph: true }),
            "vast" => Some(Stored { rows: 100_000, has_graph: true }),
            "no graph" => Some(without_graph(600)),
            _ => None,
        };
        let told = (1..=2).map(|_| loads.committed(SHARD, batch.iter().copied(), 1_200, stored));
        assert_eq!(told.collect::<Vec<_>>(), [false, true], "the first batch might have been all");
        assert_eq!(loaded(&loads), ["a", "b"]);
    }

    #[test]
    fn what_was_there_already_loads_nothing() {
        let mut loads = Loads::default();
        for _ in 0..100 {
            assert!(!add(&mut loads, &["a"; 1_000], 0, 0));
        }
        assert!(loads.ended(&"c".parse().unwrap(), &BTreeSet::from([SHARD])).is_empty(), "nothing to count anew");
    }

    #[test]
    fn what_changed_is_shared_out_over_the_batch() {
        let mut loads = Loads::default();
        let batch: Vec<&str> = (0..1_000).map(|n| if n % 4 == 0 { "few" } else { "many" }).collect();
        for _ in 0..3 {
            add(&mut loads, &batch, 1_000, 0);
        }
        assert_eq!(loaded(&loads), ["many"]);
        let elsewhere = loads.loading(&"c".parse().unwrap(), &BTreeSet::from([Some(ShardId(9)), None]));
        assert!(elsewhere.is_empty());
        assert_eq!(loads.ended(&"c".parse().unwrap(), &BTreeSet::from([SHARD])).len(), 1);
    }

    proptest! {
        // Each takes a while: they must have more namespaces than are counted.
        #![proptest_config(ProptestConfig::with_cases(4))]

        #[test]
        fn memory_is_bounded_and_the_large_are_found(small in 10_000_usize..21_000, every in 2_usize..20) {
            let mut loads = Loads::default();
            let names: Vec<String> = (0..small).map(|n| format!("n{n}")).collect();
            for names in names.chunks(500) {
                let mut batch: Vec<&str> = names.iter().map(String::as_str).collect();
                batch.extend(["large"; 500].iter().take(10_000 / every));
                add(&mut loads, &batch, batch.len() as u64, 0);
                prop_assert!(loads.changed.len() <= COUNTED_MAX);
            }
            for _ in 0..4 {
                add(&mut loads, &["large"; 500], 500, 0);
            }
            prop_assert_eq!(loaded(&loads), ["large"]);
        }
    }
}
