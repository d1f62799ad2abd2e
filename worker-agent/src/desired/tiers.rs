//! Decides which namespaces of a table have a graph (an HNSW index) of their own, and whether the table has one over all its rows: that is as
//! the graph of one more namespace, the [`WHOLE_TABLE`]. Takes values, returns values.
//!
//! A small namespace is scanned exactly and pays for no graph. A large one gets a partial index over just its rows, built and
//! dropped concurrently, so nobody waits and no row moves: whether a graph is there or not, the same statement gives the right
//! rows, only sooner or later. So a crash in the middle leaves nothing but an invalid index, which is dropped and built again.
//!
//! A graph that is no longer wanted is first named no more, so that coordinators stop planning with it, and goes some time after.
//! One whose namespace is being loaded ([`atoll_proto::load`]) is named no more too, and goes at once: each row would be inserted into it.
//!
//! After a change of the collection's settings, graphs as they were wanted before serve until those that are wanted now are there.

use atoll_proto::IndexScope;
use atoll_proto::agent::{GRAPH_FROM_ROWS, GRAPHS_MAX, NamespaceRows};
use atoll_proto::build::WHOLE_TABLE;
use std::collections::{BTreeMap, BTreeSet};

/// Below this many rows a namespace loses its graph. Far from the number where it gets one, so that none comes and goes.
const GRAPH_UNTIL_ROWS: u64 = GRAPH_FROM_ROWS / 2;
/// A namespace without a graph must be so many times as large as one with a graph to take its place.
const DISPLACE_FACTOR: u64 = 2;

/// A namespace's own graph. Of two the better one counts: beside one that is outdated its successor is built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnGraph {
    /// Its build did not finish, or goes on.
    Unfinished,
    /// Whole, and of another density than is wanted by now.
    Outdated,
    /// As it is wanted.
    Right,
}

/// What is known of one table.
#[derive(Debug, Clone, Copy)]
pub struct TableFacts<'a> {
    /// Where the collection wants graphs.
    pub scope: IndexScope,
    /// Its large namespaces now.
    pub rows: &'a [NamespaceRows],
    /// All its rows now.
    pub table_rows: u64,
    /// Both when it was counted before.
    pub rows_before: &'a BTreeMap<String, u64>,
    /// Namespaces that have an index.
    pub graphs: &'a BTreeMap<String, OwnGraph>,
    /// Namespaces that imports add many rows to.
    pub loading: &'a BTreeSet<String>,
    /// Whether an import ended before this count and after the one before: what grew has grown.
    pub load_ended: bool,
}

/// What should become of one table's graphs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tiers {
    /// Searches may walk these.
    pub serving: BTreeSet<String>,
    /// These are to be built, the largest namespace first. Some have an outdated one, which serves until then.
    pub build: Vec<NamespaceRows>,
    /// These will be when they no longer grow, the largest first.
    pub growing: Vec<NamespaceRows>,
    /// These will be when their load is over, by name. How many rows they will have then is not known.
    pub loading: Vec<NamespaceRows>,
    /// These are to go.
    pub retire: BTreeSet<String>,
}

/// Decides.
pub fn tiers(table: TableFacts<'_>) -> Tiers {
    let wanted = wanted(table);
    let mut tiers = Tiers::default();
    for namespace in table.graphs.keys() {
        let is_wanted = wanted.iter().any(|wanted| wanted.namespace == *namespace);
        match can_serve(table, namespace) && is_wanted {
            true => tiers.serving.insert(namespace.clone()),
            false => tiers.retire.insert(namespace.clone()),
        };
    }
    let loading = table.loading.iter().filter(|namespace| is_in_scope(table, namespace));
    tiers.loading = loading.map(|namespace| rows_of(table, namespace)).collect();
    for namespace in wanted.into_iter().filter(|wanted| is_in_scope(table, &wanted.namespace)) {
        let is_there = table.graphs.get(&namespace.namespace).is_some_and(|graph| *graph != OwnGraph::Outdated);
        if is_there || table.loading.contains(&namespace.namespace) {
            continue;
        }
        match is_settled(table, &namespace) {
            true => tiers.build.push(namespace),
            false => tiers.growing.push(namespace),
        }
    }
    tiers
}

/// Namespaces that should have a graph, the largest first. Graphs of a kind that the collection wants no more stay until those of the other
/// kind serve.
fn wanted(table: TableFacts<'_>) -> Vec<NamespaceRows> {
    let has_graph = |namespace: &NamespaceRows| is_whole(table, &namespace.namespace);
    let weight = |namespace: &NamespaceRows| match has_graph(namespace) {
        true => namespace.rows * DISPLACE_FACTOR,
        false => namespace.rows,
    };
    let enough = |namespace: &NamespaceRows| match has_graph(namespace) {
        true => namespace.rows >= GRAPH_UNTIL_ROWS,
        false => namespace.rows >= GRAPH_FROM_ROWS && is_in_scope(table, &namespace.namespace),
    };
    let mut own: Vec<NamespaceRows> = table.rows.iter().filter(|namespace| enough(namespace)).cloned().collect();
    own.sort_by(|a, b| weight(b).cmp(&weight(a)).then_with(|| a.namespace.cmp(&b.namespace)));
    own.truncate(GRAPHS_MAX);
    let mut whole = Some(rows_of(table, WHOLE_TABLE)).filter(enough);
    let serves = |namespace: &NamespaceRows| can_serve(table, &namespace.namespace);
    match table.scope {
        IndexScope::Namespace if own.iter().all(serves) => whole = None,
        IndexScope::Shard if whole.iter().all(serves) => own.clear(),
        IndexScope::Namespace | IndexScope::Shard | IndexScope::Both => {}
    }
    whole.into_iter().chain(own).collect()
}

/// Whether the collection wants graphs of this one's kind.
fn is_in_scope(table: TableFacts<'_>, namespace: &str) -> bool {
    match namespace {
        WHOLE_TABLE => table.scope.has_shard_graph(),
        _ => table.scope != IndexScope::Shard,
    }
}

fn can_serve(table: TableFacts<'_>, namespace: &str) -> bool {
    is_whole(table, namespace) && !table.loading.contains(namespace)
}

/// Whether a namespace has a graph that can be walked.
fn is_whole(table: TableFacts<'_>, namespace: &str) -> bool {
    table.graphs.get(namespace).is_some_and(|graph| *graph != OwnGraph::Unfinished)
}

fn rows_of(table: TableFacts<'_>, namespace: &str) -> NamespaceRows {
    let rows = match namespace {
        WHOLE_TABLE => table.table_rows,
        _ => table.rows.iter().find(|rows| rows.namespace == namespace).map_or(0, |rows| rows.rows),
    };
    NamespaceRows { namespace: namespace.to_owned(), rows }
}

/// Whether a namespace has stopped growing fast: rows that pour in go into a table without a graph many times as fast as into one
/// that has it, and a build over all of them costs less than adding each.
fn is_settled(table: TableFacts<'_>, namespace: &NamespaceRows) -> bool {
    let before = table.rows_before.get(&namespace.namespace);
    table.load_ended || before.is_some_and(|before| before * 5 >= namespace.rows * 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Table {
        scope: IndexScope,
        rows: Vec<NamespaceRows>,
        before: BTreeMap<String, u64>,
        graphs: BTreeMap<String, OwnGraph>,
        table_rows: u64,
        loading: BTreeSet<String>,
        load_ended: bool,
    }

    impl Table {
        /// A table whose namespaces have had these rows for a while.
        fn new(rows: &[(&str, u64)]) -> Self {
            let table_rows = rows.iter().map(|(_, rows)| rows).sum();
            let whole = [(WHOLE_TABLE, table_rows)];
            Self {
                scope: IndexScope::Namespace,
                rows: self::rows(rows),
                before: rows.iter().chain(&whole).map(|(namespace, rows)| ((*namespace).to_owned(), *rows)).collect(),
                graphs: BTreeMap::new(),
                table_rows,
                loading: BTreeSet::new(),
                load_ended: false,
            }
        }

        fn with_graphs(mut self, graphs: &[(&str, OwnGraph)]) -> Self {
            self.graphs = graphs.iter().map(|(namespace, graph)| ((*namespace).to_owned(), *graph)).collect();
            self
        }

        fn tiers(&self) -> Tiers {
            let Self { scope, rows, before, graphs, table_rows, loading, load_ended } = self;
            let (scope, table_rows, load_ended) = (*scope, *table_rows, *load_ended);
            tiers(TableFacts { scope, rows, table_rows, rows_before: before, graphs, loading, load_ended })
        }
    }

    fn rows(named: &[(&str, u64)]) -> Vec<NamespaceRows> {
        named.iter().map(|(name, rows)| NamespaceRows { namespace: (*name).to_owned(), rows: *rows }).collect()
    }

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn the_large_get_a_graph_and_the_small_do_not() {
        let tiers = Table::new(&[("b", 1_000), ("a", 5_000), ("c", 999)]).tiers();
        assert_eq!(tiers, Tiers { build: rows(&[("a", 5_000), ("b", 1_000)]), ..Tiers::default() });
    }

    #[test]
    fn a_graph_stays_until_its_namespace_is_half_as_large() {
        let kept = Table::new(&[("a", 500)]).with_graphs(&[("a", OwnGraph::Right)]).tiers();
        assert_eq!(kept, Tiers { serving: set(&["a"]), ..Tiers::default() });
        let goes = Table::new(&[("a", 499)]).with_graphs(&[("a", OwnGraph::Right)]).tiers();
        assert_eq!(goes, Tiers { retire: set(&["a"]), ..Tiers::default() });
        let gone = Table::new(&[]).with_graphs(&[("a", OwnGraph::Right)]).tiers();
        assert_eq!(gone.retire, set(&["a"]), "a namespace that is not named any more is small");
    }

    #[test]
    fn what_is_not_whole_goes_before_it_is_built_again() {
        let tiers = Table::new(&[("a", 5_000)]).with_graphs(&[("a", OwnGraph::Unfinished)]).tiers();
        assert_eq!(tiers, Tiers { retire: set(&["a"]), ..Tiers::default() });
    }

    #[test]
    fn a_namespace_that_is_being_filled_waits() {
        let mut table = Table::new(&[("a", 5_000)]);
        table.before.insert("a".to_owned(), 3_999);
        assert_eq!(table.tiers(), Tiers { growing: rows(&[("a", 5_000)]), ..Tiers::default() });
        table.before.clear();
        assert_eq!(table.tiers().growing, rows(&[("a", 5_000)]), "seen for the first time");
        table.load_ended = true;
        assert_eq!(table.tiers().build, rows(&[("a", 5_000)]), "what filled it is over");
        table.load_ended = false;
        table.before.insert("a".to_owned(), 4_000);
        assert_eq!(table.tiers().build, rows(&[("a", 5_000)]));
    }

    #[test]
    fn a_load_sends_the_graph_away_and_holds_the_next_one_back() {
        let mut table =
            Table::new(&[("a", 5_000), ("b", 4_000)]).with_graphs(&[("a", OwnGraph::Right), ("b", OwnGraph::Right)]);
        table.loading = set(&["a", "new"]);
        let loading = rows(&[("a", 5_000), ("new", 0)]);
        let during = Tiers { serving: set(&["b"]), retire: set(&["a"]), loading, ..Tiers::default() };
        assert_eq!(table.tiers(), during);
        table.graphs.remove("a");
        assert_eq!(table.tiers(), Tiers { retire: BTreeSet::new(), ..during });
        table.loading.clear();
        assert_eq!(table.tiers().build, rows(&[("a", 5_000)]));
    }

    #[test]
    fn there_are_so_many_graphs_at_most_and_none_is_displaced_lightly() {
        let names: Vec<String> = (0..GRAPHS_MAX + 2).map(|n| format!("n{n:02}")).collect();
        let mut sizes: Vec<(&str, u64)> = names.iter().map(|name| (name.as_str(), 2_000)).collect();
        sizes[GRAPHS_MAX].1 = 3_999;
        sizes[GRAPHS_MAX + 1].1 = 4_001;
        let graphs: Vec<(&str, OwnGraph)> =
            names[..GRAPHS_MAX].iter().map(|name| (name.as_str(), OwnGraph::Right)).collect();
        let tiers = Table::new(&sizes).with_graphs(&graphs).tiers();
        assert_eq!(tiers.build, rows(&[(&format!("n{:02}", GRAPHS_MAX + 1), 4_001)]));
        assert_eq!(tiers.retire, set(&[&format!("n{:02}", GRAPHS_MAX - 1)]));
        assert_eq!(tiers.serving.len(), GRAPHS_MAX - 1);
    }

    #[test]
    fn a_collection_that_wants_a_graph_over_each_shard_alone_has_no_other() {
        let mut table = Table::new(&[("a", 5_000), ("b", 5_000)]).with_graphs(&[("a", OwnGraph::Right)]);
        table.scope = IndexScope::Shard;
        let before = Tiers { serving: set(&["a"]), build: rows(&[(WHOLE_TABLE, 10_000)]), ..Tiers::default() };
        assert_eq!(table.tiers(), before, "until the other is there");
        table.graphs.insert(WHOLE_TABLE.to_owned(), OwnGraph::Right);
        assert_eq!(table.tiers(), Tiers { serving: set(&[WHOLE_TABLE]), retire: set(&["a"]), ..Tiers::default() });
    }

    #[test]
    fn a_graph_over_the_table_comes_with_its_rows_and_makes_way_for_a_load() {
        let table = |rows: &[(&str, u64)]| Table { scope: IndexScope::Both, ..Table::new(rows) };
        assert_eq!(table(&[("a", 500), ("b", 499)]).tiers(), Tiers::default(), "a scan does as well");
        let mut table = table(&[("a", 500), ("b", 500)]);
        let whole = rows(&[(WHOLE_TABLE, 1_000)]);
        assert_eq!(table.tiers(), Tiers { build: whole.clone(), ..Tiers::default() });
        table.before.clear();
        assert_eq!(table.tiers(), Tiers { growing: whole.clone(), ..Tiers::default() });
        table = table.with_graphs(&[(WHOLE_TABLE, OwnGraph::Right)]);
        assert_eq!(table.tiers(), Tiers { serving: set(&[WHOLE_TABLE]), ..Tiers::default() });
        table.loading = set(&[WHOLE_TABLE]);
        assert_eq!(table.tiers(), Tiers { retire: set(&[WHOLE_TABLE]), loading: whole, ..Tiers::default() });
    }

    #[test]
    fn an_outdated_graph_serves_while_its_successor_is_to_be_built() {
        let mut table = Table::new(&[("a", 5_000), ("b", 700)]);
        table = table.with_graphs(&[("a", OwnGraph::Outdated), ("b", OwnGraph::Outdated)]);
        let build = rows(&[("a", 5_000), ("b", 700)]);
        assert_eq!(table.tiers(), Tiers { serving: set(&["a", "b"]), build, ..Tiers::default() });
        table.loading = set(&["a"]);
        assert_eq!(table.tiers().retire, set(&["a"]), "it is built anew anyway");
    }

    #[test]
    fn a_graph_over_the_table_goes_when_every_large_namespace_has_its_own() {
        let mut table = Table::new(&[("a", 5_000), ("b", 4_000), ("small", 900)]);
        for (b, goes) in [(OwnGraph::Unfinished, false), (OwnGraph::Outdated, true), (OwnGraph::Right, true)] {
            table = table.with_graphs(&[(WHOLE_TABLE, OwnGraph::Outdated), ("a", OwnGraph::Right), ("b", b)]);
            let Tiers { retire, build, .. } = table.tiers();
            assert_eq!(retire.contains(WHOLE_TABLE), goes, "{b:?}");
            assert!(build.iter().all(|build| build.namespace != WHOLE_TABLE), "it is not built anew meanwhile");
        }
        table.scope = IndexScope::Both;
        assert!(table.tiers().serving.contains(WHOLE_TABLE));
    }
}
