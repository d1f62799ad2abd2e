//! Decides which graphs are too crowded with copies to be walked. Takes values and the time, returns values.
//!
//! pgvector keeps up to ten rows with one vector in one element of a graph, and links each element to 2m others, the nearest first. So from
//! 20m copies of a vector on, their elements link to nothing but each other. A row whose insertion comes upon them gets links to them alone
//! and none back, and no walk finds it, at any ef. The larger their part of the graph, the more rows that happens to (adr/0020).
//!
//! A crowded graph is named to no coordinator, so its rows are scanned: slower, and right. It stays, and is named again when the copies
//! have gone. A graph that was not looked into yet is walked.

use crate::status::{Graphs, TableKey};
use atoll_proto::{Metric, VectorType};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Rows of a graph that are looked at: a share of a tenth is then known to a hundredth.
pub const SAMPLE_ROWS: u64 = 1_000;
/// From so many copies on, a vector is a crowd: a little below 20m of the sparsest graphs, for they are counted in a sample.
const CROWD_FROM_COPIES: u64 = 200;
/// Fewer copies in the sample of a large graph may be chance.
const CROWD_FROM_SAMPLED: u64 = 5;
/// A graph is crowded from this share of rows in crowds on, and stays so down to the second, so that it does not come and go.
const CROWDED_FROM_SHARE: f64 = 0.1;
const CROWDED_UNTIL_SHARE: f64 = 0.05;
/// A graph is looked into again when its rows have become more or fewer by one in so many.
const CHANGE_ONE_IN: u64 = 20;
/// And after so long: rows may have got other vectors.
const AGAIN_AFTER: Duration = Duration::from_secs(3_600);

/// A graph that is whole and wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServingGraph {
    /// Its table.
    pub table: TableKey,
    /// The schema of that.
    pub schema: String,
    /// The namespace whose rows it holds; none for all.
    pub namespace: Option<String>,
    /// Its rows, as counted last.
    pub rows: u64,
    /// How their vectors are stored.
    pub vector_type: VectorType,
    /// How they are compared.
    pub metric: Metric,
}

/// What was found in graphs. None of it must survive a restart: it is learned again.
#[derive(Debug, Default)]
pub struct Crowds {
    verdicts: HashMap<(TableKey, Option<String>), Verdict>,
}

#[derive(Debug, Clone, Copy)]
struct Verdict {
    is_crowded: bool,
    /// Rows that the graph had then.
    rows: u64,
    at: Instant,
}

impl Crowds {
    /// Those of all graphs that are to be looked into, new ones first. Forgets graphs that are not among them.
    pub fn due<'a>(&mut self, graphs: &'a [ServingGraph], now: Instant) -> Vec<&'a ServingGraph> {
        let known = graphs.iter().filter_map(|graph| self.verdicts.remove_entry(&graph.name()));
        self.verdicts = known.collect();
        let verdict = |graph: &ServingGraph| self.verdicts.get(&graph.name());
        let holds = |graph: &ServingGraph| verdict(graph).is_some_and(|verdict| verdict.holds(graph.rows, now));
        let mut due: Vec<&ServingGraph> = graphs.iter().filter(|graph| !holds(graph)).collect();
        due.sort_by_key(|graph| verdict(graph).map(|verdict| verdict.at));
        due
    }

    /// Notes how often each vector is in a sample of a graph's rows, and says whether the graph is crowded if that is news. Where the
    /// sample is empty, as of one that took too long, the graph stays what it was.
    pub fn note(&mut self, graph: &ServingGraph, copies: &[u64], now: Instant) -> Option<bool> {
        let was_crowded = self.verdicts.get(&graph.name()).is_some_and(|verdict| verdict.is_crowded);
        let least = if was_crowded { CROWDED_UNTIL_SHARE } else { CROWDED_FROM_SHARE };
        let is_crowded = share_in_crowds(copies, graph.rows).map_or(was_crowded, |share| share >= least);
        self.verdicts.insert(graph.name(), Verdict { is_crowded, rows: graph.rows, at: now });
        (is_crowded != was_crowded).then_some(is_crowded)
    }

    /// Takes the crowded ones out of the graphs that searches may walk.
    pub fn withhold(&self, walkable: &mut HashMap<TableKey, Graphs>) {
        for ((table, namespace), _) in self.verdicts.iter().filter(|(_, verdict)| verdict.is_crowded) {
            let Some(graphs) = walkable.get_mut(table) else { continue };
            match namespace {
                Some(namespace) => _ = graphs.namespaces.remove(namespace),
                None => graphs.shard = false,
            }
            graphs.crowded.insert(namespace.clone());
        }
    }
}

impl ServingGraph {
    fn name(&self) -> (TableKey, Option<String>) {
        (self.table.clone(), self.namespace.clone())
    }
}

impl Verdict {
    fn holds(&self, rows: u64, now: Instant) -> bool {
        rows.abs_diff(self.rows) * CHANGE_ONE_IN <= self.rows && now < self.at + AGAIN_AFTER
    }
}

/// The share of a graph's rows that are in crowds, by how often each vector is in a sample of them; none of an empty one.
fn share_in_crowds(copies: &[u64], rows: u64) -> Option<f64> {
    let sampled: u64 = copies.iter().sum();
    let is_crowd = |copies: &&u64| **copies >= CROWD_FROM_SAMPLED && **copies * rows >= CROWD_FROM_COPIES * sampled;
    (sampled > 0).then(|| copies.iter().filter(is_crowd).sum::<u64>() as f64 / sampled as f64)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeSet;

    fn graph(namespace: Option<&str>, rows: u64) -> ServingGraph {
        let (table, schema) = ((None, "c".parse().unwrap()), "s".to_owned());
        ServingGraph {
            table,
            schema,
            namespace: namespace.map(str::to_owned),
            rows,
            vector_type: VectorType::Float32,
            metric: Metric::Cosine,
        }
    }

    /// A whole sample, with some vectors that come so often, and others once each.
    fn sample(often: &[u64]) -> Vec<u64> {
        let once = SAMPLE_ROWS - often.iter().sum::<u64>();
        often.iter().copied().chain((0..once).map(|_| 1)).collect()
    }

    #[test]
    fn only_hundreds_of_copies_are_a_crowd() {
        assert_eq!(share_in_crowds(&sample(&[100, 99]), 2_000), Some(0.1));
        assert_eq!(share_in_crowds(&sample(&[50; 20]), 2_000), Some(0.0), "a hundred of each");
        assert_eq!(share_in_crowds(&sample(&[50; 20]), 4_000), Some(1.0));
        assert_eq!(share_in_crowds(&sample(&[4; 100]), 1_000_000), Some(0.0), "so few may be chance");
        assert_eq!(share_in_crowds(&[], 2_000), None);
    }

    #[test]
    fn a_graph_is_crowded_until_half_of_its_crowd_has_gone() {
        let (mut crowds, graph, now) = (Crowds::default(), graph(Some("a"), 10_000), Instant::now());
        let news = [99, 100, 50].map(|copies| crowds.note(&graph, &sample(&[copies]), now));
        assert_eq!(news, [None, Some(true), None]);
        assert_eq!(crowds.note(&graph, &[], now), None, "nothing was learned");
        assert_eq!(crowds.note(&graph, &sample(&[49]), now), Some(false));
    }

    #[test]
    fn graphs_are_looked_into_when_they_are_new_have_changed_or_were_not_for_long() {
        let (mut crowds, now) = (Crowds::default(), Instant::now());
        crowds.note(&graph(Some("a"), 2_000), &sample(&[]), now);
        let mut due = |graphs: &[ServingGraph], at| crowds.due(graphs, at).into_iter().cloned().collect::<Vec<_>>();
        let (same, grown, shrunk) = (graph(Some("a"), 2_100), graph(Some("a"), 2_101), graph(Some("a"), 1_899));
        let (same, new) = ([same], graph(None, 9_000));
        assert_eq!(due(&same, now), []);
        assert_eq!(due(&same, now + AGAIN_AFTER), same);
        assert_eq!(due(&[grown.clone(), new.clone()], now), [new, grown]);
        assert_eq!(due(&[shrunk], now).len(), 1);
        assert_eq!(due(&[], now), []);
        assert_eq!(due(&same, now), same, "it was gone in between");
    }

    #[test]
    fn crowded_graphs_are_not_walked() {
        let (mut crowds, now) = (Crowds::default(), Instant::now());
        for (namespace, copies) in [(Some("a"), 500), (Some("b"), 1), (None, 250)] {
            crowds.note(&graph(namespace, 4_000), &sample(&[copies]), now);
        }
        let table = graph(None, 0).table;
        let namespaces = BTreeSet::from(["a", "b", "new"].map(str::to_owned));
        let mut walkable = HashMap::from([(table.clone(), Graphs { namespaces, shard: true, ..Graphs::default() })]);
        crowds.withhold(&mut walkable);
        let Graphs { namespaces, shard, crowded } = &walkable[&table];
        assert_eq!((Vec::from_iter(namespaces), *shard), (vec![&"b".to_owned(), &"new".to_owned()], false));
        assert_eq!(*crowded, BTreeSet::from([None, Some("a".to_owned())]));
    }
}
