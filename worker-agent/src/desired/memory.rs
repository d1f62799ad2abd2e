//! What is to be done about the graphs of all tables, from one look at the server and what was seen before. Takes values and the
//! time, returns values.

use crate::desired::crowds::ServingGraph;
use crate::desired::loads::Loads;
use crate::desired::queue::{Doing, Work};
use crate::desired::tiers::{OwnGraph, TableFacts, Tiers, tiers};
use crate::pg::ddl::{build_graph, drop_index, graph, graph_name, graph_of};
use crate::pg::existing::{Existing, ExistingTable, ExistingVectorIndex};
use crate::pg::index::{aside, before_aside, set_aside};
use crate::status::{Graphs, TableKey};
use atoll_proto::ShardId;
use atoll_proto::agent::{DesiredCollection, DesiredState, NamespaceRows, REFERENCE_SCHEMA, TableStats, shard_schema};
use atoll_proto::build::{BuildState, GraphBuild, WHOLE_TABLE};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// How long a graph goes unnamed before it goes: coordinators ask every second.
const UNNAMED_FOR: Duration = Duration::from_secs(10);

/// What is remembered from look to look. None of it must survive a restart: it is learned again.
#[derive(Debug, Default)]
pub struct Memory {
    /// When the last count began, and the one before.
    counted_at: Option<Instant>,
    counted_before: Option<Instant>,
    /// Rows by the last count, and by the one before.
    last: HashMap<TableKey, BTreeMap<String, u64>>,
    before: HashMap<TableKey, BTreeMap<String, u64>>,
    /// Since when a graph has been named no more, by schema and index.
    unnamed: HashMap<(String, String), Instant>,
}

/// What a look found.
#[derive(Debug, Default)]
pub struct Look {
    /// Graphs that searches may walk.
    pub walkable: HashMap<TableKey, Graphs>,
    /// The same one by one, to be looked into.
    pub serving: Vec<ServingGraph>,
    /// Namespaces that have a graph, whole or not.
    pub there: HashMap<TableKey, BTreeSet<String>>,
    /// Namespaces that imports add many rows to.
    pub loading: HashMap<TableKey, BTreeSet<String>>,
    /// What is to be done, some of it later.
    pub works: Vec<Work>,
    /// Graphs that are to be built, and not now.
    pub held_back: Vec<GraphBuild>,
}

impl Memory {
    /// Rows were counted, in a count that began then.
    pub fn remember(&mut self, counted_at: Instant, tables: &[TableStats]) {
        if self.counted_at == Some(counted_at) {
            return;
        }
        self.counted_before = self.counted_at.replace(counted_at);
        let rows = |table: &TableStats| {
            let large = table.large_namespaces.iter().map(|large| (large.namespace.clone(), large.rows));
            let rows = large.chain([(WHOLE_TABLE.to_owned(), table.rows)]).collect();
            ((table.shard, table.collection.clone()), rows)
        };
        self.before = std::mem::replace(&mut self.last, tables.iter().map(rows).collect());
    }

    /// Looks at every table that was counted.
    pub fn look(
        &mut self,
        desired: &DesiredState,
        existing: &Existing,
        tables: &[TableStats],
        loads: &Loads,
        now: Instant,
    ) -> Look {
        let mut look = Look::default();
        self.unnamed.retain(|(schema, index), _| {
            let mut tables = existing.schemas.get(schema).into_iter().flat_map(BTreeMap::values);
            tables.any(|table| table.vector_indexes.contains_key(index))
        });
        for (shard, schema) in schemas(desired) {
            for collection in desired.collections.iter().filter(|collection| collection.settings.dimensions.is_some()) {
                let there = existing.schemas.get(&schema).and_then(|tables| tables.get(collection.name.as_str()));
                let Some(table) = there.filter(|table| table.collection == Some(collection.id)) else { continue };
                let key = (shard, collection.name.clone());
                let Some(stats) = tables.iter().find(|stats| (stats.shard, &stats.collection) == (key.0, &key.1))
                else {
                    continue;
                };
                let loading = loads.of(&key, now);
                let tiers = self.tiers(&key, collection, table, stats, loads, &loading);
                look.works.extend(self.works(&schema, &key, collection, table, &tiers, &loading, now));
                let held = |state| move |rows: &NamespaceRows| (state, rows.clone());
                let growing = tiers.growing.iter().map(held(BuildState::Growing));
                let held_back = tiers.loading.iter().map(held(BuildState::Loading)).chain(growing);
                look.held_back.extend(held_back.map(|(state, rows)| not_begun(&key, rows.namespace, rows.rows, state)));
                let there = table.graphs(collection).map(|(_, namespace, _)| namespace.to_owned());
                look.there.insert(key.clone(), there.collect());
                let mut namespaces = tiers.serving;
                let graphs = Graphs { shard: namespaces.remove(WHOLE_TABLE), namespaces, crowded: BTreeSet::new() };
                look.serving.extend(one_by_one(&graphs, &schema, collection, stats));
                look.walkable.insert(key.clone(), graphs);
                look.loading.insert(key, loading);
            }
        }
        look
    }

    fn tiers(
        &self,
        key: &TableKey,
        collection: &DesiredCollection,
        table: &ExistingTable,
        stats: &TableStats,
        loads: &Loads,
        loading: &BTreeSet<String>,
    ) -> Tiers {
        let graphs = own_graphs(collection, table);
        let nothing = BTreeMap::new();
        let ended = loads.ended(key).filter(|ended| Some(*ended) <= self.counted_at);
        tiers(TableFacts {
            scope: collection.settings.index.scope,
            rows: &stats.large_namespaces,
            table_rows: stats.rows,
            rows_before: self.before.get(key).unwrap_or(&nothing),
            graphs: &graphs,
            loading,
            load_ended: ended.is_some_and(|ended| self.counted_before.is_none_or(|before| before < ended)),
        })
    }

    /// What is to be done: a graph that is to go and was named lately stays a while.
    #[expect(clippy::too_many_arguments, reason = "they are the parts of one look, taken apart by its only caller")]
    fn works(
        &mut self,
        schema: &str,
        key: &TableKey,
        collection: &DesiredCollection,
        table: &ExistingTable,
        tiers: &Tiers,
        loading: &BTreeSet<String>,
        now: Instant,
    ) -> Vec<Work> {
        let work = |index: &str, namespace: &str, doing, statements| Work {
            table: key.clone(),
            schema: schema.to_owned(),
            index: index.to_owned(),
            namespace: namespace.to_owned(),
            doing,
            statements,
        };
        let mut works = Vec::new();
        for (name, namespace, index) in table.graphs(collection) {
            let unnamed = (schema.to_owned(), name.to_owned());
            let is_spare = is_spare(name, graph(collection.settings.index.profile), &table.vector_indexes);
            let going = going(namespace, index, is_spare, tiers, loading);
            if going == Going::No {
                self.unnamed.remove(&unnamed);
                continue;
            }
            // Kept until it is gone: of what is to be done only some is begun before the next look.
            let since = *self.unnamed.entry(unnamed).or_insert(now);
            if going == Going::AtOnce || now >= since + UNNAMED_FOR {
                works.push(work(name, namespace, Doing::Drop, vec![drop_index(schema, name)]));
            }
        }
        for NamespaceRows { namespace, rows } in &tiers.build {
            let Some(of) = graph_of(namespace) else { continue };
            let name = graph_name(collection, of.as_ref());
            let Some(build) = build_graph(schema, collection, of.as_ref()) else { continue };
            let statements = match table.vector_indexes.get(&name) {
                None => vec![build],
                Some(outdated) if outdated.valid && !table.vector_indexes.contains_key(&aside(&name)) => {
                    vec![set_aside(schema, &name), build]
                }
                // It is being built, or something has to go first.
                Some(_) => continue,
            };
            works.push(work(&name, namespace, Doing::Build { rows: *rows }, statements));
        }
        works
    }
}

/// Each of a table's graphs, with its rows.
fn one_by_one(graphs: &Graphs, schema: &str, collection: &DesiredCollection, stats: &TableStats) -> Vec<ServingGraph> {
    let own = stats.large_namespaces.iter().filter(|large| graphs.namespaces.contains(&large.namespace));
    let own = own.map(|large| (Some(large.namespace.clone()), large.rows));
    let (table, vector_type) = ((stats.shard, collection.name.clone()), collection.settings.vector_type);
    let all = own.chain(graphs.shard.then_some((None, stats.rows)));
    all.map(|(namespace, rows)| ServingGraph {
        table: table.clone(),
        schema: schema.to_owned(),
        namespace,
        rows,
        vector_type,
        metric: collection.settings.metric,
    })
    .collect()
}

/// A graph that nobody builds at the moment.
pub fn not_begun(table: &TableKey, namespace: String, rows: u64, state: BuildState) -> GraphBuild {
    let (shard, collection) = table.clone();
    GraphBuild {
        shard,
        collection,
        namespace,
        rows,
        state,
        phase: None,
        progress: None,
        seconds: None,
        waits_for: None,
    }
}

/// Whether an index goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Going {
    /// It stays.
    No,
    /// After it was named no more for a while.
    Unnamed,
    /// Searches never knew of it or have another, or its namespace is being loaded.
    AtOnce,
}

fn going(
    namespace: &str,
    index: &ExistingVectorIndex,
    is_spare: bool,
    tiers: &Tiers,
    loading: &BTreeSet<String>,
) -> Going {
    if index.building {
        return Going::No;
    }
    if !index.valid || loading.contains(namespace) || is_spare {
        return Going::AtOnce;
    }
    if tiers.retire.contains(namespace) { Going::Unnamed } else { Going::No }
}

/// Whether a namespace has two whole graphs, and this is the one that goes: the older one, unless it alone is as wanted, because a change of
/// the settings was taken back. Then it serves on under the name that it has, and its next successor is built beside it.
fn is_spare(name: &str, wanted: (u32, u32), indexes: &BTreeMap<String, ExistingVectorIndex>) -> bool {
    let newer = before_aside(name).unwrap_or(name);
    let is_right = |name: &str| indexes.get(name).filter(|index| index.valid).map(|index| index.graph == wanted);
    let (Some(newer_is_right), Some(older_is_right)) = (is_right(newer), is_right(&aside(newer))) else {
        return false;
    };
    let newer_goes = older_is_right && !newer_is_right;
    newer_goes == (name == newer)
}

/// Namespaces that have a graph of their own, and what it is worth.
fn own_graphs(collection: &DesiredCollection, table: &ExistingTable) -> BTreeMap<String, OwnGraph> {
    let wanted = graph(collection.settings.index.profile);
    let mut graphs = BTreeMap::new();
    for (_, namespace, index) in table.graphs(collection) {
        let graph = match (index.valid, index.graph == wanted) {
            (false, _) => OwnGraph::Unfinished,
            (true, false) => OwnGraph::Outdated,
            (true, true) => OwnGraph::Right,
        };
        let best = graphs.entry(namespace.to_owned()).or_insert(graph);
        *best = graph.max(*best);
    }
    graphs
}

fn schemas(desired: &DesiredState) -> Vec<(Option<ShardId>, String)> {
    let shards = desired.shards.iter().map(|shard| (Some(shard.shard), shard_schema(shard.shard, shard.generation)));
    shards.chain([(None, REFERENCE_SCHEMA.to_owned())]).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::agent::DesiredShard;
    use atoll_proto::load::{LoadReport, LoadedTable};
    use atoll_proto::{CatalogVersion, CollectionId, CollectionSettings, Generation, GroupId, IndexScope, Namespace};

    const SCHEMA: &str = "s0003_g1";

    /// One collection in one shard, whose namespace `a` has so many rows, and its graphs.
    struct Server {
        memory: Memory,
        loads: Loads,
        begun: Instant,
        scope: IndexScope,
        indexes: BTreeMap<String, ExistingVectorIndex>,
    }

    impl Server {
        fn new() -> Self {
            let (begun, scope) = (Instant::now(), IndexScope::Namespace);
            Self { memory: Memory::default(), loads: Loads::default(), begun, scope, indexes: BTreeMap::new() }
        }

        /// The namespace's graph, as it is wanted.
        fn graph(&mut self, valid: bool, building: bool) {
            let namespace = Some("a".to_owned());
            self.indexes.insert(own(), ExistingVectorIndex { valid, building, graph: (16, 64), namespace });
        }

        /// One of another density, that searches may walk.
        fn outdated(&mut self, name: &str, namespace: Option<&str>) {
            let namespace = namespace.map(str::to_owned);
            let index = ExistingVectorIndex { valid: true, building: false, graph: (12, 40), namespace };
            self.indexes.insert(name.to_owned(), index);
        }

        fn after(&self, seconds: u64) -> Instant {
            self.begun + Duration::from_secs(seconds)
        }

        fn tell(&mut self, ended: bool, seconds: u64) {
            let collection = "c".parse().unwrap();
            let table = LoadedTable { shard: Some(ShardId(3)), collection, namespaces: vec!["a".to_owned()] };
            let report = LoadReport { import: "one".to_owned(), ended, tables: vec![table] };
            self.loads.tell(report, self.after(seconds));
        }

        /// Counts, `counted` seconds after the beginning, and looks as late as `now`. Tells what is to be done, what is held back, and
        /// how many graphs searches may walk.
        fn look(&mut self, rows: u64, counted: u64, now: u64) -> (Vec<Doing>, Vec<BuildState>, usize) {
            let mut collection = collection();
            collection.settings.index.scope = self.scope;
            let vector_indexes = self.indexes.clone();
            let table = ExistingTable { collection: Some(collection.id), logged: true, vector_indexes };
            let tables = BTreeMap::from([("c".to_owned(), table)]);
            let existing = Existing { schemas: BTreeMap::from([(SCHEMA.to_owned(), tables)]) };
            let stats = TableStats {
                shard: Some(ShardId(3)),
                collection: collection.name.clone(),
                rows,
                bytes: 0,
                vector_index_bytes: 0,
                large_namespaces: vec![NamespaceRows { namespace: "a".to_owned(), rows }],
                graphs: Vec::new(),
                shard_graph: false,
                crowded: Vec::new(),
            };
            let desired = DesiredState {
                cluster_id: "c".to_owned(),
                catalog_version: CatalogVersion(1),
                group: GroupId(1),
                shards: vec![DesiredShard { shard: ShardId(3), generation: Generation(1) }],
                collections: vec![collection],
                dropping: Vec::new(),
                moves: Vec::new(),
            };
            self.memory.remember(self.after(counted), std::slice::from_ref(&stats));
            let now = self.after(now);
            let look = self.memory.look(&desired, &existing, &[stats], &self.loads, now);
            let walkable =
                look.walkable.values().map(|graphs| graphs.namespaces.len() + usize::from(graphs.shard)).sum();
            let doing = look.works.iter().map(|work| work.doing).collect();
            (doing, look.held_back.iter().map(|build| build.state).collect(), walkable)
        }
    }

    fn collection() -> DesiredCollection {
        let settings = CollectionSettings::memory_entries();
        DesiredCollection { id: CollectionId(7), name: "c".parse().unwrap(), settings }
    }

    /// Name of the namespace's graph.
    fn own() -> String {
        graph_name(&collection(), Some(&Namespace::parse("a").unwrap()))
    }

    #[test]
    fn a_graph_that_is_not_wanted_goes_unnamed_before_it_goes() {
        let mut server = Server::new();
        server.graph(true, false);
        assert_eq!(server.look(5_000, 0, 0), (vec![], vec![], 1));
        assert_eq!(server.look(10, 10, 10), (vec![], vec![], 0));
        assert_eq!(server.look(10, 15, 19), (vec![], vec![], 0));
        assert_eq!(server.look(10, 15, 20), (vec![Doing::Drop], vec![], 0));
        assert_eq!(server.look(10, 15, 21), (vec![Doing::Drop], vec![], 0), "another one went first");
        server.indexes.clear();
        server.look(10, 15, 22);
        server.graph(true, false);
        assert_eq!(server.look(10, 15, 23), (vec![], vec![], 0), "a new one of that name has its own while");
    }

    #[test]
    fn a_loaded_one_goes_at_once_and_is_built_after_the_first_count() {
        let mut server = Server::new();
        server.graph(true, false);
        server.look(5_000, 0, 0);
        server.tell(false, 1);
        assert_eq!(server.look(5_000, 0, 1), (vec![Doing::Drop], vec![BuildState::Loading], 0));
        server.indexes.clear();
        assert_eq!(server.look(9_000, 5, 5), (vec![], vec![BuildState::Loading], 0));
        server.tell(true, 6);
        assert_eq!(server.look(50_000, 7, 7), (vec![Doing::Build { rows: 50_000 }], vec![], 0));
        assert_eq!(server.look(90_000, 17, 17), (vec![], vec![BuildState::Growing], 0), "somebody else fills it");
    }

    #[test]
    fn a_load_that_runs_out_leaves_the_usual_rule() {
        let mut server = Server::new();
        server.look(5_000, 0, 0);
        server.tell(false, 1);
        assert_eq!(server.look(50_000, 5, 5), (vec![], vec![BuildState::Loading], 0));
        assert_eq!(server.look(50_000, 5, 8), (vec![], vec![BuildState::Growing], 0));
        assert_eq!(server.look(50_000, 15, 15), (vec![Doing::Build { rows: 50_000 }], vec![], 0));
    }

    #[test]
    fn what_somebody_builds_is_left_alone_and_what_nobody_does_goes() {
        let mut server = Server::new();
        server.graph(false, true);
        assert_eq!(server.look(5_000, 0, 0), (vec![], vec![], 0));
        server.graph(false, false);
        assert_eq!(server.look(5_000, 0, 1), (vec![Doing::Drop], vec![], 0));
    }

    #[test]
    fn an_outdated_graph_serves_until_its_successor_does() {
        let (mut server, build) = (Server::new(), Doing::Build { rows: 5_000 });
        server.outdated(&own(), Some("a"));
        server.look(5_000, 0, 0);
        assert_eq!(server.look(5_000, 10, 10), (vec![build], vec![], 1));
        server.indexes.clear();
        server.outdated(&aside(&own()), Some("a"));
        server.graph(false, true);
        assert_eq!(server.look(5_000, 20, 20), (vec![], vec![], 1));
        server.graph(false, false);
        assert_eq!(server.look(5_000, 30, 30), (vec![Doing::Drop], vec![], 1), "the build failed");
        server.indexes.remove(&own());
        assert_eq!(server.look(5_000, 40, 40), (vec![build], vec![], 1));
        server.graph(true, false);
        assert_eq!(server.look(5_000, 50, 50), (vec![Doing::Drop], vec![], 1), "there are two");
        server.indexes.remove(&aside(&own()));
        assert_eq!(server.look(5_000, 60, 60), (vec![], vec![], 1));
    }

    #[test]
    fn an_outdated_graph_over_the_table_is_replaced_as_any_other() {
        let mut server = Server { scope: IndexScope::Shard, ..Server::new() };
        server.outdated("_c_hnsw", None);
        server.look(5_000, 0, 0);
        assert_eq!(server.look(5_000, 10, 10), (vec![Doing::Build { rows: 5_000 }], vec![], 1));
        server.outdated("_c_hnsw_old", None);
        server.indexes.get_mut("_c_hnsw").unwrap().graph = (16, 64);
        assert_eq!(server.look(5_000, 20, 20), (vec![Doing::Drop], vec![], 1), "there are two");
    }

    #[test]
    fn of_two_whole_graphs_the_one_that_is_wanted_stays() {
        let (right, outdated) = ((16, 64), (12, 40));
        let going = |older, newer| {
            let index = |graph| ExistingVectorIndex { valid: true, building: false, graph, namespace: None };
            let both = BTreeMap::from([("n".to_owned(), index(newer)), (aside("n"), index(older))]);
            both.keys().filter(|name| is_spare(name, right, &both)).cloned().collect::<Vec<String>>()
        };
        assert_eq!(going(outdated, right), [aside("n")]);
        assert_eq!(going(right, outdated), ["n"], "the change was taken back");
        assert_eq!(going(outdated, outdated), [aside("n")]);
        assert_eq!(going(right, right), [aside("n")]);
    }

    #[test]
    fn a_graph_over_the_table_that_is_not_wanted_serves_until_the_namespaces_have_theirs() {
        let mut server = Server::new();
        server.outdated("_c_hnsw", None);
        server.outdated("made_by_hand", None);
        server.look(5_000, 0, 0);
        assert_eq!(server.look(5_000, 10, 10), (vec![Doing::Build { rows: 5_000 }], vec![], 1));
        server.graph(true, false);
        assert_eq!(server.look(5_000, 20, 20), (vec![], vec![], 1), "it is named no more");
        assert_eq!(server.look(5_000, 20, 30), (vec![Doing::Drop], vec![], 1));
    }
}
