//! The indexes of a copy: which are missing, their builds, and how far these are.

use super::copy::owned;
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
use std::collections::{BTreeMap, BTreeSet};

/// An index that the copy is to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    name: String,
    table: CollectionName,
    statement: String,
    /// If it is one: the other kinds take hardly any time.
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

/// All indexes of the copy, in the order in which they are built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Indexes {
    schema: String,
    wanted: Vec<Wanted>,
}

impl Indexes {
    /// Those that the source has, the graphs of namespaces included; none if there is no copy. `session` must have no statement limit:
    /// it counts rows.
    pub async fn as_on(source: &Existing, session: &Session, subject: &MoveSubject) -> Result<Option<Self>, PgError> {
        let Some(schema) = owned(session, subject).await? else { return Ok(None) };
        let mut wanted = Vec::new();
        for collection in subject.copied() {
            let tables = source.schemas.get(&subject.source_schema());
            let table = tables.and_then(|tables| tables.get(collection.name.as_str()));
            let graphs = table.map(|table| whole_graphs(collection, table)).unwrap_or_default();
            let mut graphs_by_name = count(session, &schema, collection, &graphs).await?;
            wanted.extend(ddl::indexes(&schema, collection, &graphs).into_iter().map(|(name, statement)| {
                let graph = graphs_by_name.remove(&name);
                Wanted { name, table: collection.name.clone(), statement, graph }
            }));
        }
        // Those of other kinds first, for they take what memory there is, and each graph its own.
        wanted.sort_by_key(|wanted| wanted.graph.is_some());
        Ok(Some(Self { schema, wanted }))
    }

    /// Builds every one that is missing. The subscription waits meanwhile. `session` must have no limits of statements and locks. A build
    /// whose session ends leaves no index.
    pub async fn build(&self, session: &Session) -> Result<(), PgError> {
        let there = self.there(session).await?;
        for missing in self.wanted.iter().filter(|wanted| !there.contains(&wanted.name)) {
            let mut statement = missing.statement.clone();
            if let Some(graph) = missing.graph.as_ref().filter(|graph| graph.rows > 0) {
                let table = missing.table.as_str();
                index::fit_memory(session, &self.schema, table, graph.rows, index::LEAST_KB).await?;
                statement = index::by_all_helpers(&ddl::qualified(&self.schema, table), &statement);
            }
            let what = "build an index of a copy";
            let built = session.run(what, &statement).await;
            if missing.graph.is_some() && built.as_ref().is_err_and(PgError::lacks_shared_memory) {
                // Helpers share a graph in /dev/shm, which other builds may have filled. Alone this one and those after it need none of it.
                session.run("build without helpers", "set max_parallel_maintenance_workers = 0").await?;
                session.run(what, &statement).await?;
            } else {
                built?;
            }
            pauses::let_through("index").await;
        }
        Ok(())
    }

    /// Has the server take the statistics that it plans by. `session` must have no limits of statements and locks.
    pub async fn analyze(&self, session: &Session, subject: &MoveSubject) -> Result<(), PgError> {
        for collection in subject.copied() {
            let table = ddl::qualified(&self.schema, collection.name.as_str());
            session.run("take statistics of a copy", &format!("analyze {table}")).await?;
        }
        Ok(())
    }

    /// The schema of the copy, and the graphs of one of its tables.
    pub fn graphs(&self, table: &CollectionName) -> (&str, impl Iterator<Item = &Graph>) {
        let of_table = self.wanted.iter().filter(move |wanted| wanted.table == *table);
        (&self.schema, of_table.filter_map(|wanted| wanted.graph.as_ref()))
    }

    /// How far the builds are.
    pub async fn progress(&self, session: &Session) -> Result<IndexProgress, PgError> {
        let there = self.there(session).await?;
        let building = "select coalesce(sum(p.tuples_done), 0)::bigint
                          from pg_stat_progress_create_index p
                          join pg_class c on c.oid = p.relid
                          join pg_namespace n on n.oid = c.relnamespace
                         where n.nspname = $1
                           and p.datid = (select oid from pg_database where datname = current_database())";
        let row = session.query_one("tell how far a build is", building, &[&self.schema]).await?;
        Ok(self.progress_with(&there, unsigned(row.get(0))))
    }

    async fn there(&self, session: &Session) -> Result<BTreeSet<String>, PgError> {
        let named = "select c.relname::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
                      where n.nspname = $1 and c.relkind = 'i'";
        let rows = session.query("list a copy's indexes", named, &[&self.schema]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// They are built in order: what is added just now goes into the first that is not there.
    fn progress_with(&self, there: &BTreeSet<String>, added: u64) -> IndexProgress {
        let (done, missing): (Vec<_>, Vec<_>) = self.wanted.iter().partition(|wanted| there.contains(&wanted.name));
        let rows = |of: &[&Wanted]| of.iter().map(|wanted| wanted.graph_rows()).sum::<u64>();
        let added = missing.first().map_or(0, |building| added.min(building.graph_rows()));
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

/// Namespaces that have a graph which can be walked; none for the table's. One that is wanted no more serves until others take its place,
/// and so it has to in the copy.
fn whole_graphs(collection: &DesiredCollection, table: &ExistingTable) -> Vec<Option<Namespace>> {
    let whole = table.graphs(collection).filter(|(_, _, index)| index.valid);
    // A namespace has two while one is replaced.
    let namespaces: BTreeSet<&str> = whole.map(|(_, namespace, _)| namespace).collect();
    namespaces.into_iter().filter_map(ddl::graph_of).collect()
}

/// What each graph of a table holds, by the name of its index.
async fn count(
    session: &Session,
    schema: &str,
    collection: &DesiredCollection,
    graphs: &[Option<Namespace>],
) -> Result<BTreeMap<String, Graph>, PgError> {
    if graphs.is_empty() {
        return Ok(BTreeMap::new());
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
    let graphs = graphs.iter().map(|namespace| {
        let rows = match namespace {
            Some(namespace) => counted.get(namespace.as_str()).copied().unwrap_or(0),
            None => counted.values().sum(),
        };
        (ddl::graph_name(collection, namespace.as_ref()), Graph { namespace: namespace.clone(), rows })
    });
    Ok(graphs.collect())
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

    #[test]
    fn rows_in_graphs_are_what_takes_time() {
        let wanted = [("created", None), ("tags", None), ("large", Some(900)), ("small", Some(100))];
        let wanted = wanted.map(|(name, rows)| {
            let table = CollectionName::parse("c").unwrap();
            let graph = rows.map(|rows| Graph { namespace: None, rows });
            Wanted { name: name.to_owned(), table, statement: String::new(), graph }
        });
        let indexes = Indexes { schema: "s0001_g1".to_owned(), wanted: wanted.to_vec() };
        let progress = |there: &[&str], added| {
            let there = there.iter().map(|name| (*name).to_owned()).collect();
            let IndexProgress { done, total, percent } = indexes.progress_with(&there, added);
            (done, total, percent)
        };
        assert_eq!(progress(&[], 0), (0, 4, 0));
        assert_eq!(progress(&[], 500), (0, 4, 0), "a tree is built, whose rows do not count");
        assert_eq!(progress(&["created", "tags"], 450), (2, 4, 45));
        assert_eq!(progress(&["created", "tags"], 5_000), (2, 4, 90), "it grew since it was counted");
        assert_eq!(progress(&["created", "tags", "large"], 50), (3, 4, 95));
        assert_eq!(progress(&["created", "tags", "large", "small", "a stranger's"], 0), (4, 4, 100));
        let trees = Indexes { schema: String::new(), wanted: indexes.wanted[..2].to_vec() };
        assert_eq!(trees.progress_with(&BTreeSet::from(["created".to_owned()]), 7).percent, 50);
    }
}
