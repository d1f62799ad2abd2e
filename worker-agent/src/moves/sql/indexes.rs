//! Builds the indexes of a move's copies, one table at a time, and reports the progress.
//!
//! A table of index kind `hnsw` gets its HNSW index on one session, with all parallel workers, while
//! a second session builds the B-tree and GIN indexes. Both hold a SHARE lock, so they do not block
//! each other. An interrupted build leaves no index. It may leave the table's `parallel_workers`
//! setting, which the next attempt resets. A `vchordrq` index is built like an HNSW index.

use super::copies;
use super::sessions::cancel_maintenance;
use crate::indexes::hnsw::sql::hnsw_ddl;
use crate::indexes::hnsw::{HnswParams, IndexDefinition, IndexMethod, IndexName};
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::{build_session, ddl};
use atoll_common::failpoint;
use atoll_proto::api::moves::MoveIndexProgress;
use atoll_proto::internal::agent::{DesiredCollection, HNSW_MIN_ROWS};
use atoll_proto::internal::moves::MoveSpec;
use std::collections::{BTreeMap, BTreeSet};

/// Settings for the B-tree and GIN builds that leave the parallel workers and the memory to a
/// concurrent HNSW build.
const LOW_PRIORITY: &str = "set local max_parallel_maintenance_workers = 0; set local maintenance_work_mem = '32MB';";

/// All indexes that this group's copies need.
#[derive(Debug)]
pub struct CopyIndexPlan {
    schemas: Vec<String>,
    tables: Vec<TableIndexes>,
}

#[derive(Debug)]
struct TableIndexes {
    schema: String,
    collection: DesiredCollection,
    /// The name and statement of each B-tree and GIN index.
    secondary: Vec<(String, String)>,
    hnsw: Option<PlannedHnswIndex>,
}

#[derive(Debug)]
struct PlannedHnswIndex {
    definition: IndexDefinition,
    rows: u64,
}

/// The names of the indexes that exist, by schema.
#[derive(Debug, Default)]
struct ExistingIndexes(BTreeMap<String, BTreeSet<String>>);

impl CopyIndexPlan {
    /// Plans the copies' indexes. `session` must have no statement timeout, because it counts rows.
    pub async fn plan(session: &PgSession, spec: &MoveSpec) -> Result<Self, PgError> {
        let schemas = copies::find_all(session, spec).await?;
        let existing = ExistingIndexes::read(session, &schemas).await?;

        let mut tables = Vec::new();
        for schema in &schemas {
            for collection in &spec.collections {
                let hnsw = plan_hnsw(session, schema, collection, &existing).await?;
                tables.push(TableIndexes {
                    schema: schema.clone(),
                    collection: collection.clone(),
                    secondary: ddl::secondary_indexes(schema, collection),
                    hnsw,
                });
            }
        }

        Ok(Self { schemas, tables })
    }

    /// Builds the missing indexes. The sessions must have no statement or lock timeouts.
    pub async fn build(&self, for_hnsw: &PgSession, for_secondary: &PgSession) -> Result<(), PgError> {
        // Autovacuum starts on the new tables, and yields its lock only after `deadlock_timeout`.
        let (existing, ()) = tokio::try_join!(
            ExistingIndexes::read(for_hnsw, &self.schemas),
            cancel_maintenance(for_secondary, &self.schemas)
        )?;

        for TableIndexes { schema, collection, secondary, hnsw } in &self.tables {
            let table = qualified(schema, collection.name.as_str());
            let missing = secondary.iter().filter(|(name, _)| !existing.contains(schema, name));
            let missing: Vec<&str> = missing.map(|(_, statement)| statement.as_str()).collect();

            if let Some(hnsw) = hnsw.as_ref().filter(|hnsw| !hnsw.is_in(schema, &existing)) {
                build_session::maximize_parallel_workers(for_hnsw, &table).await?;
                let statements = format!("{LOW_PRIORITY}\n{}", missing.concat());
                let secondary = for_secondary.run("build indexes of a copy", &statements);
                tokio::try_join!(Self::build_hnsw(for_hnsw, schema, collection, hnsw), secondary)?;
            } else {
                for statement in missing {
                    for_secondary.run("build an index of a copy", statement).await?;
                    failpoint::pause_at(|| "index".to_owned()).await;
                }
            }

            failpoint::pause_at(|| "indexed".to_owned()).await;
            build_session::reset_parallel_workers(for_hnsw, &table).await?;
        }
        Ok(())
    }

    async fn build_hnsw(
        session: &PgSession,
        schema: &str,
        collection: &DesiredCollection,
        hnsw: &PlannedHnswIndex,
    ) -> Result<(), PgError> {
        let operation = "build the vector index of a copy";
        hnsw_ddl::ensure_extension(session, hnsw.definition.name.method).await?;

        let table = collection.name.as_str();
        build_session::set_build_memory(session, schema, table, hnsw.rows, build_session::MIN_BUILD_MEMORY_KB).await?;

        let statement = hnsw_ddl::create(schema, collection, &hnsw.definition);

        match session.run(operation, &statement).await {
            Err(error) if error.is_out_of_shared_memory() => {
                // Only a parallel build needs space in /dev/shm.
                session.run("disable parallel builds", "set max_parallel_maintenance_workers = 0").await?;
                session.run(operation, &statement).await?;
            }
            built => built?,
        }

        failpoint::pause_at(|| "index".to_owned()).await;
        Ok(())
    }

    /// Returns the schema, collection and row count of each table with an HNSW index. A `vchordrq`
    /// index is omitted, because its first scan reads all its codes anyway.
    pub fn hnsw_tables(&self) -> impl Iterator<Item = (&str, &DesiredCollection, u64)> {
        self.tables
            .iter()
            .filter(|table| IndexMethod::of(&table.collection) == Some(IndexMethod::Hnsw))
            .filter_map(|table| Some((table.schema.as_str(), &table.collection, table.hnsw.as_ref()?.rows)))
    }

    /// Reads the progress. `hnsw_pid` is the backend that builds the HNSW indexes.
    pub async fn progress(&self, session: &PgSession, hnsw_pid: i32) -> Result<MoveIndexProgress, PgError> {
        let existing = ExistingIndexes::read(session, &self.schemas).await?;
        let building = "select coalesce(sum(tuples_done), 0)::bigint from pg_stat_progress_create_index where pid = $1";
        let row = session.query_one("read the progress of an index build", building, &[&hnsw_pid]).await?;
        Ok(self.progress_with(&existing, from_bigint(row.get(0))))
    }

    /// HNSW builds dominate the time, so the percentage counts their rows if there are any.
    /// `tuples_done` belongs to the first missing HNSW index.
    fn progress_with(&self, existing: &ExistingIndexes, tuples_done: u64) -> MoveIndexProgress {
        let mut built = Vec::new();
        let mut missing = Vec::new();
        let mut secondary_done = 0;
        let mut secondary_total = 0;

        for TableIndexes { schema, secondary, hnsw, .. } in &self.tables {
            secondary_done += secondary.iter().filter(|(name, _)| existing.contains(schema, name)).count();
            secondary_total += secondary.len();
            match hnsw {
                Some(hnsw) if hnsw.is_in(schema, existing) => built.push(hnsw),
                Some(hnsw) => missing.push(hnsw),
                None => {}
            }
        }

        let done: usize = secondary_done + built.len();
        let total: usize = secondary_total + built.len() + missing.len();
        let rows = |indexes: &[&PlannedHnswIndex]| indexes.iter().map(|hnsw| hnsw.rows).sum::<u64>();
        let indexed_rows = rows(&built) + missing.first().map_or(0, |hnsw| tuples_done.min(hnsw.rows));
        let percent = match rows(&built) + rows(&missing) {
            0 => (100 * done / total.max(1)) as u64,
            all_rows => 100 * indexed_rows / all_rows,
        };

        MoveIndexProgress {
            done: u32::try_from(done).unwrap_or(u32::MAX),
            total: u32::try_from(total).unwrap_or(u32::MAX),
            percent: u8::try_from(percent).unwrap_or(100),
        }
    }
}

impl PlannedHnswIndex {
    fn is_in(&self, schema: &str, existing: &ExistingIndexes) -> bool {
        existing.contains(schema, &self.definition.name.to_string())
    }
}

impl ExistingIndexes {
    async fn read(session: &PgSession, schemas: &[String]) -> Result<Self, PgError> {
        let statement = "select n.nspname::text, c.relname::text
                           from pg_class c join pg_namespace n on n.oid = c.relnamespace
                          where n.nspname = any ($1) and c.relkind = 'i'";

        let mut existing = Self::default();
        for row in session.query("list a copy's indexes", statement, &[&schemas]).await? {
            existing.0.entry(row.get(0)).or_default().insert(row.get(1));
        }
        Ok(existing)
    }

    fn contains(&self, schema: &str, name: &str) -> bool {
        self.0.get(schema).is_some_and(|names| names.contains(name))
    }
}

/// Returns the HNSW index that a table needs, if any. An index from an earlier attempt is reused.
async fn plan_hnsw(
    session: &PgSession,
    schema: &str,
    collection: &DesiredCollection,
    existing: &ExistingIndexes,
) -> Result<Option<PlannedHnswIndex>, PgError> {
    let Some(method) = IndexMethod::of(collection) else { return Ok(None) };
    let count = format!("select count(*) from {}", qualified(schema, collection.name.as_str()));
    let row = session.query_one("count a copy's rows", &count, &[]).await?;
    let rows = from_bigint(row.get(0));
    if rows < HNSW_MIN_ROWS {
        return Ok(None);
    }

    let names = existing.0.get(schema).into_iter().flatten();
    let built = names.filter_map(|name| IndexName::parse(name, collection.id)).find(|name| name.method == method);
    let name = built.unwrap_or_else(|| IndexName::starting_now(collection, method));

    let params = HnswParams::for_table(rows, collection.settings.index.profile);
    Ok(Some(PlannedHnswIndex { definition: IndexDefinition { name, params }, rows }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::{CollectionId, CollectionSettings, IndexProfile};

    fn table(id: u64, hnsw_rows: Option<u64>) -> TableIndexes {
        let id = CollectionId(id);
        let settings = CollectionSettings::memory_entries();
        let name = IndexName { collection: id, epoch: 0, started_s: 0, method: IndexMethod::Hnsw };
        let definition = IndexDefinition { name, params: HnswParams::for_table(0, IndexProfile::Balanced) };
        TableIndexes {
            schema: "copy".to_owned(),
            collection: DesiredCollection { id, name: "c".parse().unwrap(), settings, reindex_epoch: 0 },
            secondary: vec![(format!("tags{id}"), String::new())],
            hnsw: hnsw_rows.map(|rows| PlannedHnswIndex { definition, rows }),
        }
    }

    fn progress(hnsw_rows: [Option<u64>; 2], existing: &[&str], tuples_done: u64) -> (u32, u32, u8) {
        let indexes =
            CopyIndexPlan { schemas: Vec::new(), tables: vec![table(1, hnsw_rows[0]), table(2, hnsw_rows[1])] };
        let names = existing.iter().map(|name| (*name).to_owned()).collect();
        // Another copy has an index with the same name, which must not count.
        let other = ("other".to_owned(), BTreeSet::from(["tags2".to_owned()]));
        let existing = ExistingIndexes(BTreeMap::from([("copy".to_owned(), names), other]));
        let MoveIndexProgress { done, total, percent } = indexes.progress_with(&existing, tuples_done);
        (done, total, percent)
    }

    #[test]
    fn percentage_counts_hnsw_rows() {
        let rows = [Some(9_000), Some(1_000)];
        assert_eq!(progress(rows, &["tags1"], 4_500), (1, 4, 45));
        assert_eq!(progress(rows, &["tags1"], 50_000), (1, 4, 90), "the table grew after the count");
        assert_eq!(progress(rows, &["tags1", "_hnsw_1_0_0", "manual"], 500), (2, 4, 95));
    }

    #[test]
    fn percentage_counts_indexes_without_hnsw() {
        assert_eq!(progress([None, None], &["tags1"], 7), (1, 2, 50));
    }
}
