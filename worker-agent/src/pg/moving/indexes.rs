//! The indexes of a copy: which are missing, their builds, and how far these are.
//!
//! Table by table, one session builds the graphs with all helpers that there are. Where these take long enough, another builds the trees (B-trees
//! and GIN) meanwhile: builds hold a table in SHARE mode, and do not keep each other out. A build whose session ends leaves no index. It may
//! leave the table's call for helpers, which the next try takes back even if nothing is missing any more.

use super::copy::owned;
use super::fence::clear_way;
use super::unsigned;
use crate::pauses;
use crate::pg::connect::PgError;
use crate::pg::ddl;
use crate::pg::existing::{Existing, ExistingTable};
use crate::pg::index;
use crate::pg::session::Session;
use atoll_proto::agent::DesiredCollection;
use atoll_proto::moves::{IndexProgress, MoveSubject};
use atoll_proto::{CollectionName, Namespace};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// One process puts about so many rows into all trees while eight put one into a graph.
const TREE_ROWS_FOR_A_GRAPH_ROW: u64 = 4;
/// Beside a graph, trees take neither its helpers nor its memory.
const MODESTLY: &str = "set local max_parallel_maintenance_workers = 0; set local maintenance_work_mem = '32MB';";

/// An index that the copy is to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    name: String,
    table: CollectionName,
    statement: String,
    /// If it is one: trees take far less time.
    graph: Option<Graph>,
}

/// What a graph holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Graph {
    /// The one namespace whose rows it holds; none for all.
    pub namespace: Option<Namespace>,
    /// Rows that go into it.
    pub rows: u64,
}

impl Wanted {
    fn graph_rows(&self) -> u64 {
        self.graph.as_ref().map_or(0, |graph| graph.rows)
    }
}

/// All indexes of the copy; graphs in the order in which they are built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Indexes {
    schema: String,
    wanted: Vec<Wanted>,
    /// Each table with its rows; 0 for one without graphs, which is not counted.
    tables: BTreeMap<CollectionName, u64>,
}

impl Indexes {
    /// Those that the source has, the graphs of namespaces included; none if there is no copy. `session` must have no statement limit:
    /// it counts rows.
    pub async fn as_on(source: &Existing, session: &Session, subject: &MoveSubject) -> Result<Option<Self>, PgError> {
        let Some(schema) = owned(session, subject).await? else { return Ok(None) };
        let (mut wanted, mut counted) = (Vec::new(), BTreeMap::new());
        for collection in subject.copied() {
            let tables = source.schemas.get(&subject.source_schema());
            let table = tables.and_then(|tables| tables.get(collection.name.as_str()));
            let graphs = table.map(|table| whole_graphs(collection, table)).unwrap_or_default();
            let (rows, mut graphs_by_name) = count(session, &schema, collection, &graphs).await?;
            counted.insert(collection.name.clone(), rows);
            wanted.extend(ddl::indexes(&schema, collection, &graphs).into_iter().map(|(name, statement)| {
                let graph = graphs_by_name.remove(&name);
                Wanted { name, table: collection.name.clone(), statement, graph }
            }));
        }
        // The largest first: the next would stand in line behind the subscription, which waits for the trees.
        wanted.sort_by_key(|wanted| (wanted.table.clone(), Reverse(wanted.graph_rows())));
        Ok(Some(Self { schema, wanted, tables: counted }))
    }

    /// Builds every one that is missing. The subscription waits meanwhile. The sessions must have no limits of statements and locks.
    pub async fn build(&self, for_graphs: &Session, for_trees: &Session) -> Result<(), PgError> {
        // Tables that were just filled draw autovacuum, which gives way by itself only after a second.
        let (there, ()) = tokio::try_join!(self.there(for_graphs), clear_way(for_trees, &self.schema))?;
        for (name, rows) in &self.tables {
            let table = ddl::qualified(&self.schema, name.as_str());
            let missing = self.wanted.iter().filter(|wanted| wanted.table == *name && !there.contains(&wanted.name));
            let (graphs, trees): (Vec<_>, Vec<_>) = missing.partition(|wanted| wanted.graph.is_some());
            let (before, beside) = if outlast_trees(&graphs, *rows) { (vec![], trees) } else { (trees, vec![]) };
            for tree in before {
                for_trees.run("build an index of a copy", &tree.statement).await?;
                pauses::let_through("index").await;
            }
            if !graphs.is_empty() {
                index::call_all_helpers(for_graphs, &table).await?;
                tokio::try_join!(self.build_graphs(for_graphs, &graphs), build_beside(for_trees, &beside))?;
            }
            pauses::let_through("indexed").await;
            index::dismiss_helpers(for_graphs, &table).await?;
        }
        Ok(())
    }

    async fn build_graphs(&self, session: &Session, graphs: &[&Wanted]) -> Result<(), PgError> {
        let what = "build a graph of a copy";
        for graph in graphs {
            index::fit_memory(session, &self.schema, graph.table.as_str(), graph.graph_rows(), index::LEAST_KB).await?;
            match session.run(what, &graph.statement).await {
                Err(error) if error.lacks_shared_memory() => {
                    // Helpers share a graph in /dev/shm, which other builds may have filled. Alone this one and those after it need none of it.
                    session.run("build without helpers", "set max_parallel_maintenance_workers = 0").await?;
                    session.run(what, &graph.statement).await?;
                }
                built => built?,
            }
            pauses::let_through("index").await;
        }
        Ok(())
    }

    /// The schema of the copy, and the graphs of one of its tables.
    pub fn graphs(&self, table: &CollectionName) -> (&str, impl Iterator<Item = &Graph>) {
        let of_table = self.wanted.iter().filter(move |wanted| wanted.table == *table);
        (&self.schema, of_table.filter_map(|wanted| wanted.graph.as_ref()))
    }

    /// How far the builds are; `builder` is the process of the session for graphs.
    pub async fn progress(&self, session: &Session, builder: i32) -> Result<IndexProgress, PgError> {
        let there = self.there(session).await?;
        let building = "select coalesce(sum(tuples_done), 0)::bigint from pg_stat_progress_create_index where pid = $1";
        let row = session.query_one("tell how far a build is", building, &[&builder]).await?;
        Ok(self.progress_with(&there, unsigned(row.get(0))))
    }

    async fn there(&self, session: &Session) -> Result<BTreeSet<String>, PgError> {
        let named = "select c.relname::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
                      where n.nspname = $1 and c.relkind = 'i'";
        let rows = session.query("list a copy's indexes", named, &[&self.schema]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Graphs are built in order: what is added just now goes into the first that is not there.
    fn progress_with(&self, there: &BTreeSet<String>, added: u64) -> IndexProgress {
        let (done, missing): (Vec<_>, Vec<_>) = self.wanted.iter().partition(|wanted| there.contains(&wanted.name));
        let rows = |of: &[&Wanted]| of.iter().map(|wanted| wanted.graph_rows()).sum::<u64>();
        let building = missing.iter().find_map(|wanted| wanted.graph.as_ref());
        let added = building.map_or(0, |graph| added.min(graph.rows));
        let (in_them, all) = (rows(&done) + added, rows(&done) + rows(&missing));
        let percent = match all {
            0 => 100 * done.len() as u64 / (self.wanted.len() as u64).max(1),
            all => 100 * in_them / all,
        };
        IndexProgress {
            done: u32::try_from(done.len()).unwrap_or(u32::MAX),
            total: u32::try_from(self.wanted.len()).unwrap_or(u32::MAX),
            percent: u8::try_from(percent).unwrap_or(100),
        }
    }
}

/// Whether these graphs take longer than the trees of their table, which has so many rows.
fn outlast_trees(graphs: &[&Wanted], rows: u64) -> bool {
    graphs.iter().map(|graph| graph.graph_rows()).sum::<u64>() * TREE_ROWS_FOR_A_GRAPH_ROW > rows
}

/// In one transaction: a second one would stand in line behind the subscription, which waits for the graph.
async fn build_beside(session: &Session, trees: &[&Wanted]) -> Result<(), PgError> {
    let statements: String = trees.iter().map(|tree| tree.statement.as_str()).collect();
    session.run("build indexes of a copy", &format!("{MODESTLY}\n{statements}")).await
}

/// Namespaces that have a graph which can be walked; none for the table's. One that is wanted no more serves until others take its place,
/// and so it has to in the copy.
fn whole_graphs(collection: &DesiredCollection, table: &ExistingTable) -> Vec<Option<Namespace>> {
    let whole = table.graphs(collection).filter(|(_, _, index)| index.valid);
    // A namespace has two while one is replaced.
    let namespaces: BTreeSet<&str> = whole.map(|(_, namespace, _)| namespace).collect();
    namespaces.into_iter().filter_map(ddl::graph_of).collect()
}

/// The rows of a table that has graphs, and what each of these holds, by the name of its index.
async fn count(
    session: &Session,
    schema: &str,
    collection: &DesiredCollection,
    graphs: &[Option<Namespace>],
) -> Result<(u64, BTreeMap<String, Graph>), PgError> {
    if graphs.is_empty() {
        return Ok((0, BTreeMap::new()));
    }
    let table = ddl::qualified(schema, collection.name.as_str());
    // Those without a graph are counted together: they may be millions.
    let statement = format!(
        "select coalesce(case when namespace = any ($1) then namespace end, ''), count(*) from {table} group by 1"
    );
    let names: Vec<&str> = graphs.iter().flatten().map(Namespace::as_str).collect();
    let counted: BTreeMap<String, u64> = session
        .query("count a copy's rows", &statement, &[&names])
        .await?
        .iter()
        .map(|row| (row.get(0), unsigned(row.get(1))))
        .collect();
    let all = counted.values().sum();
    let graphs = graphs.iter().map(|namespace| {
        let rows = match namespace {
            Some(namespace) => counted.get(namespace.as_str()).copied().unwrap_or(0),
            None => all,
        };
        (ddl::graph_name(collection, namespace.as_ref()), Graph { namespace: namespace.clone(), rows })
    });
    Ok((all, graphs.collect()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::pg::existing::ExistingVectorIndex;
    use atoll_proto::{CollectionId, CollectionSettings};

    #[test]
    fn a_graph_over_the_table_that_still_serves_is_built_in_the_copy() {
        let (id, settings) = (CollectionId(7), CollectionSettings::memory_entries());
        let collection = DesiredCollection { id, name: "c".parse().unwrap(), settings };
        let graphs = |name: &str, valid| {
            let index = ExistingVectorIndex { valid, building: false, graph: (16, 64), namespace: None };
            let vector_indexes = BTreeMap::from([(name.to_owned(), index)]);
            whole_graphs(&collection, &ExistingTable { collection: Some(id), logged: true, vector_indexes })
        };
        assert_eq!((graphs("_c_hnsw", true), graphs("_c_hnsw_old", true)), (vec![None], vec![None]));
        assert_eq!((graphs("_c_hnsw", false), graphs("made_by_hand", true)), (vec![], vec![]));
    }

    fn wanted((name, rows): (&str, Option<u64>)) -> Wanted {
        let table = CollectionName::parse("c").unwrap();
        let graph = rows.map(|rows| Graph { namespace: None, rows });
        Wanted { name: name.to_owned(), table, statement: String::new(), graph }
    }

    #[test]
    fn trees_give_up_their_helpers_only_beside_graphs_that_take_longer() {
        let graph = wanted(("graph", Some(2_000)));
        assert!(outlast_trees(&[&graph], 2_500));
        assert!(outlast_trees(&[&graph, &graph], 10_000));
        assert!(!outlast_trees(&[&graph], 1_000_000), "one large namespace among many small ones");
        assert!(!outlast_trees(&[], 0), "beside nothing they would never be built");
    }

    #[test]
    fn rows_in_graphs_are_what_takes_time() {
        let wanted = [("created", None), ("tags", None), ("large", Some(900)), ("small", Some(100))].map(wanted);
        let indexes = Indexes { schema: "s0001_g1".to_owned(), wanted: wanted.to_vec(), tables: BTreeMap::new() };
        let progress = |there: &[&str], added| {
            let there = there.iter().map(|name| (*name).to_owned()).collect();
            let IndexProgress { done, total, percent } = indexes.progress_with(&there, added);
            (done, total, percent)
        };
        assert_eq!(progress(&[], 0), (0, 4, 0));
        assert_eq!(progress(&[], 500), (0, 4, 50), "the trees are built beside it");
        assert_eq!(progress(&["created", "tags"], 450), (2, 4, 45));
        assert_eq!(progress(&["created", "tags"], 5_000), (2, 4, 90), "it grew since it was counted");
        assert_eq!(progress(&["created", "tags", "large"], 50), (3, 4, 95));
        assert_eq!(progress(&["created", "tags", "large", "small", "a stranger's"], 0), (4, 4, 100));
        let trees = Indexes { wanted: wanted[..2].to_vec(), ..indexes };
        assert_eq!(trees.progress_with(&BTreeSet::from(["created".to_owned()]), 7).percent, 50);
    }
}
