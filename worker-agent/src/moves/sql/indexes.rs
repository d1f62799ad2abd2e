//! Builds the indexes of a move's copy, one table at a time, and reports the progress.
//!
//! A table of index kind `hnsw` gets its HNSW index on one session, with all parallel workers, while
//! a second session builds the B-tree and GIN indexes. Both hold a SHARE lock, so they do not block
//! each other. An interrupted build leaves no index. It may leave the table's `parallel_workers`
//! setting, which the next attempt resets.

use super::fence::cancel_maintenance;
use super::subscription::find_copy_schema;
use crate::indexes::hnsw::{HnswParams, IndexDefinition, IndexName};
use crate::indexes::sql::hnsw_ddl;
use crate::postgres::bigint::from_bigint;
use crate::postgres::connect::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::{build_session, ddl};
use atoll_common::failpoint;
use atoll_proto::IndexKind;
use atoll_proto::api::moves::MoveIndexProgress;
use atoll_proto::internal::agent::{DesiredCollection, HNSW_MIN_ROWS};
use atoll_proto::internal::moves::MoveSpec;
use std::collections::BTreeSet;

/// Settings for the B-tree and GIN builds that leave the parallel workers and the memory to a
/// concurrent HNSW build.
const LOW_PRIORITY: &str = "set local max_parallel_maintenance_workers = 0; set local maintenance_work_mem = '32MB';";

/// All indexes that the copy needs.
#[derive(Debug)]
pub struct CopyIndexPlan {
    schema: String,
    tables: Vec<TableIndexes>,
}

#[derive(Debug)]
struct TableIndexes {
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

impl CopyIndexPlan {
    /// Plans the copy's indexes. Returns `None` if there is no copy. `session` must have no statement
    /// timeout, because it counts rows.
    pub async fn plan(session: &PgSession, spec: &MoveSpec) -> Result<Option<Self>, PgError> {
        let Some(schema) = find_copy_schema(session, spec).await? else { return Ok(None) };
        let existing = existing_indexes(session, &schema).await?;
        let mut tables = Vec::new();
        for collection in spec.copied_collections() {
            let hnsw = plan_hnsw(session, &schema, collection, &existing).await?;
            tables.push(TableIndexes {
                collection: collection.clone(),
                secondary: ddl::secondary_indexes(&schema, collection),
                hnsw,
            });
        }
        Ok(Some(Self { schema, tables }))
    }

    /// Builds the missing indexes, which blocks the subscription. The sessions must have no statement
    /// or lock timeouts.
    pub async fn build(&self, for_hnsw: &PgSession, for_secondary: &PgSession) -> Result<(), PgError> {
        // Autovacuum starts on the new tables, and yields its lock only after `deadlock_timeout`.
        let (existing, ()) = tokio::try_join!(
            existing_indexes(for_hnsw, &self.schema),
            cancel_maintenance(for_secondary, &self.schema)
        )?;
        for TableIndexes { collection, secondary, hnsw } in &self.tables {
            let table = qualified(&self.schema, collection.name.as_str());
            let missing = secondary.iter().filter(|(name, _)| !existing.contains(name));
            let missing: Vec<&str> = missing.map(|(_, statement)| statement.as_str()).collect();
            if let Some(hnsw) = hnsw.as_ref().filter(|hnsw| !hnsw.is_in(&existing)) {
                build_session::maximize_parallel_workers(for_hnsw, &table).await?;
                // One transaction, because a second would queue behind the blocked subscription.
                let statements = format!("{LOW_PRIORITY}\n{}", missing.concat());
                let secondary = for_secondary.run("build indexes of a copy", &statements);
                tokio::try_join!(self.build_hnsw(for_hnsw, collection, hnsw), secondary)?;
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
        &self,
        session: &PgSession,
        collection: &DesiredCollection,
        hnsw: &PlannedHnswIndex,
    ) -> Result<(), PgError> {
        let operation = "build the HNSW index of a copy";
        let statement = hnsw_ddl::create(&self.schema, collection, &hnsw.definition);
        build_session::set_build_memory(
            session,
            &self.schema,
            collection.name.as_str(),
            hnsw.rows,
            build_session::MIN_BUILD_MEMORY_KB,
        )
        .await?;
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

    /// Returns the copy's schema.
    pub fn schema(&self) -> &str {
        &self.schema
    }

    /// Returns the collection and row count of each table with an HNSW index.
    pub fn hnsw_tables(&self) -> impl Iterator<Item = (&DesiredCollection, u64)> {
        self.tables.iter().filter_map(|table| Some((&table.collection, table.hnsw.as_ref()?.rows)))
    }

    /// Reads the progress. `hnsw_pid` is the backend that builds the HNSW indexes.
    pub async fn progress(&self, session: &PgSession, hnsw_pid: i32) -> Result<MoveIndexProgress, PgError> {
        let existing = existing_indexes(session, &self.schema).await?;
        let building = "select coalesce(sum(tuples_done), 0)::bigint from pg_stat_progress_create_index where pid = $1";
        let row = session.query_one("read the progress of an index build", building, &[&hnsw_pid]).await?;
        Ok(self.progress_with(&existing, from_bigint(row.get(0))))
    }

    /// HNSW builds dominate the time, so the percentage counts their rows if there are any.
    /// `tuples_done` belongs to the first missing HNSW index.
    fn progress_with(&self, existing: &BTreeSet<String>, tuples_done: u64) -> MoveIndexProgress {
        let secondary = || self.tables.iter().flat_map(|table| &table.secondary);
        let hnsw = self.tables.iter().filter_map(|table| table.hnsw.as_ref());
        let (built, missing): (Vec<_>, Vec<_>) = hnsw.partition(|hnsw| hnsw.is_in(existing));
        let done = secondary().filter(|(name, _)| existing.contains(name)).count() + built.len();
        let total = secondary().count() + built.len() + missing.len();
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
    fn is_in(&self, existing: &BTreeSet<String>) -> bool {
        existing.contains(&self.definition.name.to_string())
    }
}

/// Returns the HNSW index that a table needs, if any. An index from an earlier attempt is reused.
async fn plan_hnsw(
    session: &PgSession,
    schema: &str,
    collection: &DesiredCollection,
    existing: &BTreeSet<String>,
) -> Result<Option<PlannedHnswIndex>, PgError> {
    if collection.settings.index_kind() != IndexKind::Hnsw {
        return Ok(None);
    }
    let count = format!("select count(*) from {}", qualified(schema, collection.name.as_str()));
    let rows = from_bigint(session.query_one("count a copy's rows", &count, &[]).await?.get(0));
    let built = existing.iter().find_map(|name| IndexName::parse(name, collection.id));
    let name = built.unwrap_or_else(|| IndexName::starting_now(collection));
    let params = HnswParams::for_table(rows, collection.settings.index.profile);
    Ok((rows >= HNSW_MIN_ROWS).then_some(PlannedHnswIndex { definition: IndexDefinition { name, params }, rows }))
}

async fn existing_indexes(session: &PgSession, schema: &str) -> Result<BTreeSet<String>, PgError> {
    let statement = "select c.relname::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
                      where n.nspname = $1 and c.relkind = 'i'";
    let rows = session.query("list a copy's indexes", statement, &[&schema]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::{CollectionId, CollectionSettings, IndexProfile};

    fn table(id: u64, hnsw_rows: Option<u64>) -> TableIndexes {
        let (id, settings) = (CollectionId(id), CollectionSettings::memory_entries());
        let name = IndexName { collection: id, epoch: 0, started_s: 0 };
        let definition = IndexDefinition { name, params: HnswParams::for_table(0, IndexProfile::Balanced) };
        TableIndexes {
            collection: DesiredCollection { id, name: "c".parse().unwrap(), settings, reindex_epoch: 0 },
            secondary: vec![(format!("tags{id}"), String::new())],
            hnsw: hnsw_rows.map(|rows| PlannedHnswIndex { definition, rows }),
        }
    }

    fn progress(hnsw_rows: [Option<u64>; 2], existing: &[&str], tuples_done: u64) -> (u32, u32, u8) {
        let indexes =
            CopyIndexPlan { schema: String::new(), tables: vec![table(1, hnsw_rows[0]), table(2, hnsw_rows[1])] };
        let existing = existing.iter().map(|name| (*name).to_owned()).collect();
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
