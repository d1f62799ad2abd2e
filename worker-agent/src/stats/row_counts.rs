//! Counts each table's rows and bytes, and finds its large namespaces.
//!
//! A table is measured and recounted only after it changes.
//!
//! An exact count scans an index, so a table that is very large, or whose count timed out, is estimated
//! from `pg_stats` instead. ANALYZE's sample can miss a large namespace or inflate a small one, so
//! namespaces that were large before, and those with few sampled rows, are counted individually.

use super::bloat::{self, BloatEstimate, TableState};
use crate::postgres::Row;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::parameter::TypedParameter;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::COMMENT_PREFIX;
use crate::schema::sql::table_versions::{self, TableVersion, TableVersions};
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::error_chain;
use atoll_proto::internal::agent::{IDEMPOTENCY_TABLE, LARGE_NAMESPACE_ROWS, NamespaceRows};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

/// Tables whose `reltuples` exceeds this are estimated instead of counted.
const MAX_EXACT_COUNT_ROWS: f64 = 1_000_000.0;
/// Tables up to this size are recounted after any change. Larger ones are recounted when 1 % of
/// their rows have changed or 0.1 % were deleted.
const MAX_SMALL_TABLE_ROWS: u64 = 50_000;
/// After this delay, any change triggers a recount. Less than 1 % of a table can be an entire large
/// namespace, and no further writes may follow.
const MAX_RECOUNT_DELAY: Duration = Duration::from_mins(5);
/// A namespace below this fraction of its table has so few rows in ANALYZE's sample of 30,000 that
/// its estimate is unreliable.
const MIN_RELIABLE_FRACTION: f64 = 0.001;
/// In an estimated table, counting a namespace stops at this many rows.
const MAX_NAMESPACE_COUNT_ROWS: i64 = 100_000;
/// The maximum number of large namespaces that are reported per table.
const MAX_LARGE_NAMESPACES: usize = 1_000;
/// The `lock_timeout` of a count. Short, so that an exclusively locked table does not delay the
/// others.
const LOCK_TIMEOUT_MS: u32 = 200;
/// After a count times out, the table is estimated for this many times the count's duration.
const SLOW_COUNT_BACKOFF_FACTOR: u32 = 20;

/// Counts tables and caches the results. All maps are keyed by table OID.
#[derive(Debug, Default)]
pub struct RowCounter {
    /// The last listing of the tables, and their versions just before it.
    tables: Vec<TableActivity>,
    versions: TableVersions,
    cache: HashMap<i64, CachedCount>,
    /// The failures of tables that have never been counted.
    uncounted: HashMap<i64, FailureStreak>,
    /// Collection tables whose last count failed, with the time of the first consecutive failure.
    failing: HashMap<i64, Instant>,
}

/// The tables whose rows are counted again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecountPolicy {
    /// Small tables after any change, and large tables after enough changes or time.
    Outdated,
    /// Every table that changed.
    Changed,
}

/// The size of one table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableSize {
    pub schema: String,
    pub name: String,
    /// Exact or estimated. 0 for an idempotency table, which has no entries.
    pub rows: u64,
    /// The total size of the heap, TOAST and indexes.
    pub bytes: u64,
    /// The size of the table's vector indexes.
    pub vector_index_bytes: u64,
    /// The estimated part of `bytes` that a rewrite would free.
    pub reclaimable_bytes: u64,
    /// Namespaces of at least [`LARGE_NAMESPACE_ROWS`] rows, largest first.
    pub large_namespaces: Vec<NamespaceRows>,
}

#[derive(Debug, Clone)]
struct CachedCount {
    /// The table's version when its bytes were measured.
    version: Option<TableVersion>,
    /// The table's cumulative number of inserted, updated and deleted rows at the time of the
    /// count.
    changes: i64,
    /// The deletes among `changes`.
    deletes: i64,
    /// The table's ANALYZE count at the time of the estimate. `None` for an exact count.
    estimated_at_analyze: Option<i64>,
    rows: u64,
    large_namespaces: Vec<NamespaceRows>,
    bytes: u64,
    vector_index_bytes: u64,
    bloat: BloatEstimate,
    /// Set after an exact count timed out. The table is estimated until this time.
    estimated_until: Option<Instant>,
    /// From this time on, any change triggers a recount.
    due_at: Instant,
}

/// A table's row count and its large namespaces.
type RowCounts = (u64, Vec<NamespaceRows>);

/// A table's catalog entry and cumulative statistics, from `tables.sql`.
#[derive(Debug, Clone)]
struct TableActivity {
    oid: i64,
    /// `None` if the table was created after the versions were read.
    version: Option<TableVersion>,
    is_collection_table: bool,
    schema: String,
    name: String,
    estimated_rows: f64,
    changes: i64,
    deletes: i64,
    /// The number of manual and automatic ANALYZE runs.
    analyze_count: i64,
}

impl RowCounter {
    /// Returns the size of the current database.
    pub async fn database_bytes(session: &PgSession) -> Result<u64, PgError> {
        let statement = "select pg_database_size(current_database())";
        Ok(from_bigint(session.query_one("measure the database", statement, &[]).await?.get(0)))
    }

    /// Returns the size of each table in `schemas`. A table that cannot be counted, for example
    /// because it is locked, keeps its previous figures or is omitted if it has none.
    ///
    /// # Errors
    ///
    /// Fails if the tables cannot be listed or the connection becomes unusable.
    pub async fn count(
        &mut self,
        session: &PgSession,
        schemas: &[String],
        recount: RecountPolicy,
    ) -> Result<Vec<TableSize>, PgError> {
        let set_lock_timeout = format!("set lock_timeout = {LOCK_TIMEOUT_MS}");
        session.run("set lock_timeout", &set_lock_timeout).await?;

        self.refresh_tables(session, schemas).await?;

        let mut sizes = Vec::new();
        let mut failing = HashMap::new();
        for table in self.tables.clone() {
            match count_table(session, &table, self.cache.get(&table.oid), recount).await {
                Ok(count) => {
                    self.cache.insert(table.oid, count);
                    self.uncounted.remove(&table.oid);
                }
                Err(error) if error.is_connection_unusable() => return Err(error),
                Err(error) => {
                    // Ignore manually created tables: they may never be countable, and search
                    // planning does not use them.
                    if table.is_collection_table {
                        let since = self.failing.get(&table.oid).copied().unwrap_or_else(Instant::now);
                        failing.insert(table.oid, since);
                    }
                    self.log_failure(&table, &error);
                }
            }

            if let Some(cached) = self.cache.get(&table.oid).cloned() {
                sizes.push((table, cached));
            }
        }

        self.failing = failing;
        let existing: HashSet<i64> = sizes.iter().map(|(table, _)| table.oid).collect();
        self.cache.retain(|oid, _| existing.contains(oid));

        Ok(sizes.into_iter().map(|(table, cached)| cached.into_table_size(table)).collect())
    }

    /// Returns the start of the longest ongoing failure to count a collection table, or `None` if
    /// the last count covered all of them.
    pub fn failing_since(&self) -> Option<Instant> {
        self.failing.values().min().copied()
    }

    /// Lists the tables again if any has changed.
    async fn refresh_tables(&mut self, session: &PgSession, schemas: &[String]) -> Result<(), PgError> {
        let versions = table_versions::read(session, schemas).await?;
        if versions == self.versions {
            return Ok(());
        }

        let rows = session.query("list the tables", include_str!("tables.sql"), &[&schemas, &COMMENT_PREFIX]).await?;
        self.tables = rows.iter().map(|row| TableActivity::from_row(row, &versions)).collect();
        self.versions = versions;
        Ok(())
    }

    /// Warns if the table has never been counted and keeps failing. Other failures are logged at
    /// debug level, because older figures exist.
    fn log_failure(&mut self, table: &TableActivity, error: &PgError) {
        let schema = &table.schema;
        let name = &table.name;
        let error_text = error_chain(error);

        let never_counted = !self.cache.contains_key(&table.oid) && !error.is_undefined_object();
        if never_counted {
            let failures = self.uncounted.entry(table.oid).or_default();
            log_failure!(failures, error_text, schema, table = name, "failed to count a table, will retry");
        } else {
            tracing::debug!(schema, table = name, error = error_text, "failed to count a table");
        }
    }
}

impl TableActivity {
    fn from_row(row: &Row, versions: &TableVersions) -> Self {
        let oid = row.get("oid");

        Self {
            oid,
            version: versions.get(&oid).copied(),
            is_collection_table: row.get("is_collection_table"),
            schema: row.get("schema"),
            name: row.get("table_name"),
            estimated_rows: row.get("estimate"),
            changes: row.get("changes"),
            deletes: row.get("deletes"),
            analyze_count: row.get("samples"),
        }
    }
}

impl CachedCount {
    fn into_table_size(self, table: TableActivity) -> TableSize {
        let Self { rows, large_namespaces, bytes, vector_index_bytes, bloat, .. } = self;
        let TableActivity { schema, name, .. } = table;
        let reclaimable_bytes = bloat.reclaimable_bytes.min(bytes);

        TableSize { schema, name, rows, bytes, vector_index_bytes, reclaimable_bytes, large_namespaces }
    }

    fn is_outdated(&self, changes: i64, deletes: i64, analyze_count: i64) -> bool {
        // After a timeout, always estimate again: an estimate can be worse than the earlier count,
        // and the next can be better. A new ANALYZE also invalidates an estimate, because writes
        // appear in `pg_stats` only then.
        let was_analyzed = self.estimated_at_analyze.is_some_and(|previous| previous != analyze_count);
        if self.estimated_until.is_some() || was_analyzed {
            return true;
        }

        // A lower change count means that the statistics were reset.
        if changes < self.changes || self.rows <= MAX_SMALL_TABLE_ROWS || self.due_at <= Instant::now() {
            return changes != self.changes;
        }

        // Deletes have a lower threshold, because they may have removed an entire namespace.
        from_bigint(changes - self.changes) > self.rows / 100
            || from_bigint(deletes - self.deletes) >= self.rows / 1_000
    }
}

/// Measures the table's bytes if it has changed, and recounts its rows if the cached count is outdated.
async fn count_table(
    session: &PgSession,
    table: &TableActivity,
    cached: Option<&CachedCount>,
    recount: RecountPolicy,
) -> Result<CachedCount, PgError> {
    let version = table.version;
    let (bytes, vector_index_bytes) = match cached.filter(|cached| version.is_some() && cached.version == version) {
        Some(cached) => (cached.bytes, cached.vector_index_bytes),
        None => {
            // Measure one table at a time, because the size functions wait for the table's lock.
            let row = session.query_one("measure a table", include_str!("table_bytes.sql"), &[&table.oid]).await?;
            (from_bigint(row.get("bytes")), from_bigint(row.get("vector_index_bytes")))
        }
    };

    let mut bloat = cached.map(|cached| cached.bloat).unwrap_or_default();
    let state = TableState { bytes, changes: table.changes };
    if table.is_collection_table && bloat.is_outdated(state, Instant::now()) {
        bloat = bloat::estimate(session, table.oid, state).await?;
    }

    let is_current = |cached: &&CachedCount| {
        let is_forced = recount == RecountPolicy::Changed && cached.changes != table.changes;
        !is_forced && !cached.is_outdated(table.changes, table.deletes, table.analyze_count)
    };
    if let Some(cached) = cached.filter(is_current) {
        return Ok(CachedCount { version, bytes, vector_index_bytes, bloat, ..cached.clone() });
    }

    let now = Instant::now();
    let mut estimated_until = cached.and_then(|cached| cached.estimated_until).filter(|until| *until > now);
    let exact_counts = if table.name == IDEMPOTENCY_TABLE {
        Some(RowCounts::default())
    } else if table.estimated_rows > MAX_EXACT_COUNT_ROWS || estimated_until.is_some() {
        None
    } else {
        match count_exactly(session, table).await {
            // A negative `reltuples` means that there are no statistics to fall back on.
            Err(error) if error.is_cancelled() && table.estimated_rows >= 0.0 => {
                estimated_until = Some(Instant::now() + now.elapsed() * SLOW_COUNT_BACKOFF_FACTOR);
                None
            }
            result => Some(result?),
        }
    };

    let estimated_at_analyze = exact_counts.is_none().then_some(table.analyze_count);
    let (rows, large_namespaces) = match exact_counts {
        Some(counts) => counts,
        None => estimate_from_statistics(session, table, cached).await?,
    };

    let TableActivity { changes, deletes, .. } = *table;
    let due_at = now + MAX_RECOUNT_DELAY;
    Ok(CachedCount {
        version,
        changes,
        deletes,
        estimated_at_analyze,
        rows,
        large_namespaces,
        bytes,
        vector_index_bytes,
        bloat,
        estimated_until,
        due_at,
    })
}

async fn count_exactly(session: &PgSession, table: &TableActivity) -> Result<RowCounts, PgError> {
    let statement = count_statement(&table.schema, &table.name);
    let min_rows = to_bigint(LARGE_NAMESPACE_ROWS);

    let mut total = 0;
    let mut large = Vec::new();
    for row in session.query("count a table", &statement, &[&min_rows]).await? {
        let rows = from_bigint(row.get(1));
        match row.get::<_, Option<String>>(0) {
            None => total = rows,
            Some(namespace) => large.push(NamespaceRows { namespace, rows }),
        }
    }
    Ok((total, large))
}

/// Takes the row count and the large namespaces from planner statistics. Namespaces with an
/// unreliable estimate, or that are large only in `cached`, are counted individually.
async fn estimate_from_statistics(
    session: &PgSession,
    table: &TableActivity,
    cached: Option<&CachedCount>,
) -> Result<RowCounts, PgError> {
    let min_rows = LARGE_NAMESPACE_ROWS as f64;
    let statement = include_str!("common_namespaces.sql");
    let parameters: [&dyn TypedParameter; 4] = [&table.schema, &table.name, &table.estimated_rows, &min_rows];
    let parse_row = |row: &Row| NamespaceRows { namespace: row.get(0), rows: from_bigint(row.get(1)) };

    let rows = session.query("read the planner statistics", statement, &parameters).await?;
    let (mut large, unreliable): (Vec<NamespaceRows>, Vec<NamespaceRows>) =
        rows.iter().map(parse_row).partition(|large| is_reliable(large.rows, table.estimated_rows));

    let was_large = cached.iter().flat_map(|cached| &cached.large_namespaces);
    let mut previous: BTreeMap<String, u64> = was_large.map(|large| (large.namespace.clone(), large.rows)).collect();
    for NamespaceRows { namespace, .. } in &large {
        previous.remove(namespace);
    }
    let to_count: BTreeSet<String> =
        previous.keys().cloned().chain(unreliable.into_iter().map(|entry| entry.namespace)).collect();

    let statement = count_namespaces_statement(&table.schema, &table.name);
    let min_rows_param = to_bigint(LARGE_NAMESPACE_ROWS);
    // Statistics can list namespaces that were deleted since the last ANALYZE.
    let reliable: Vec<String> = large.iter().map(|large| large.namespace.clone()).collect();
    let parameters: [&dyn TypedParameter; 3] = [&reliable, &min_rows_param, &min_rows_param];
    let verified = session.query("verify the large namespaces", &statement, &parameters).await;
    if let Some(existing) = none_on_timeout(verified)? {
        let existing: HashSet<&str> = existing.iter().map(|row| row.get(0)).collect();
        large.retain(|large| existing.contains(large.namespace.as_str()));
    }

    let to_count: Vec<String> = to_count.into_iter().collect();
    let parameters: [&dyn TypedParameter; 3] = [&to_count, &MAX_NAMESPACE_COUNT_ROWS, &min_rows_param];
    let counted = session.query("count individual namespaces", &statement, &parameters).await;
    match none_on_timeout(counted)? {
        Some(count_rows) => large.extend(count_rows.iter().map(parse_row)),
        None => large.extend(previous.into_iter().map(|(namespace, rows)| NamespaceRows { namespace, rows })),
    }

    large.sort_by(|a, b| b.rows.cmp(&a.rows).then_with(|| a.namespace.cmp(&b.namespace)));
    large.truncate(MAX_LARGE_NAMESPACES);
    Ok((table.estimated_rows as u64, large))
}

/// Maps a statement timeout to `None`. The caller then relies on statistics and earlier counts.
fn none_on_timeout<T>(result: Result<T, PgError>) -> Result<Option<T>, PgError> {
    match result {
        Err(error) if error.is_cancelled() => Ok(None),
        result => result.map(Some),
    }
}

/// Returns true if an estimate of `rows` is a large enough fraction of the table to be trusted.
fn is_reliable(rows: u64, table_rows: f64) -> bool {
    rows as f64 >= table_rows * MIN_RELIABLE_FRACTION
}

/// Builds a query that returns the total with a null namespace, followed by the namespaces with at
/// least `$1` rows.
fn count_statement(schema: &str, table: &str) -> String {
    format!(
        "with counted as materialized (select namespace, count(*) as rows from {} group by namespace)\n\
         (select null::text, coalesce(sum(rows), 0)::bigint from counted)\n\
         union all\n\
         (select namespace, rows from counted where rows >= $1 \
         order by rows desc, namespace limit {MAX_LARGE_NAMESPACES})",
        qualified(schema, table)
    )
}

/// Builds a query that counts each namespace in `$1` up to `$2` rows, and returns those with at
/// least `$3` rows.
fn count_namespaces_statement(schema: &str, table: &str) -> String {
    format!(
        "select requested.namespace, counted.rows from unnest($1::text[]) as requested (namespace)\n\
         cross join lateral (select count(*) as rows from (select from {} as t\n\
         where t.namespace = requested.namespace limit $2) as found) as counted where counted.rows >= $3",
        qualified(schema, table)
    )
}

fn to_bigint(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cached_count(rows: u64) -> CachedCount {
        let large_namespaces = Vec::new();
        let bytes = 0;
        let vector_index_bytes = 0;
        let estimated_until = None;
        let estimated_at_analyze = None;
        CachedCount {
            version: None,
            changes: 1_000,
            deletes: 0,
            estimated_at_analyze,
            rows,
            large_namespaces,
            bytes,
            vector_index_bytes,
            bloat: BloatEstimate::default(),
            estimated_until,
            due_at: Instant::now() + MAX_RECOUNT_DELAY,
        }
    }

    #[test]
    fn recount_needs_any_change_if_small_and_one_percent_if_large() {
        let is_outdated = |rows, changes| cached_count(rows).is_outdated(changes, 0, 7);
        assert!(!is_outdated(10, 1_000));
        assert!(is_outdated(10, 1_001));
        assert!(!is_outdated(100_000, 2_000));
        assert!(is_outdated(100_000, 2_001));
        assert!(is_outdated(100_000, 3), "statistics were reset");
    }

    #[test]
    fn table_whose_count_timed_out_is_always_outdated() {
        let slow = CachedCount { estimated_until: Some(Instant::now()), ..cached_count(10) };
        assert!(slow.is_outdated(1_000, 0, 0));
    }

    #[test]
    fn deletes_or_elapsed_time_trigger_a_recount() {
        let table = cached_count(1_000_000);
        assert!(!table.is_outdated(6_000, 999, 0), "too few changes and deletes");
        assert!(table.is_outdated(6_000, 5_000, 0));
        let old = CachedCount { due_at: Instant::now(), ..table };
        assert!(
            old.is_outdated(6_000, 0, 0) && !old.is_outdated(1_000, 0, 0),
            "any change counts after the maximum delay"
        );
    }

    #[test]
    fn estimate_from_few_sampled_rows_is_unreliable() {
        let table = 20_000_000.0;
        assert!(!is_reliable(13_333, table), "20 rows in a sample of 30,000");
        assert!(is_reliable(200_000, table));
    }

    #[test]
    fn count_statement_quotes_the_table_name() {
        assert!(count_statement("s0001_g1", "a").contains("from \"s0001_g1\".\"a\" group by namespace"));
    }
}
