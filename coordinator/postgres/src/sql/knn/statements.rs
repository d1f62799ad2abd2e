//! Builds the SQL of a k-NN batch.
//!
//! Most statements use cached generic plans, so they are written to leave PostgreSQL one access
//! path. No index supports `(condition) is true`, and no vector index supports
//! `order by distance + 0`.
//!
//! A *cursor* is the set of transactions that the agent's index has seen. The *tail* is
//! the rows whose writer, recorded in the `written` column, is not in that set.

use super::{KnnAccess, KnnBatch, KnnQuery, Ranking, SearchScope, TableRead, keyword};
use crate::pool::session::ReadSettings;
use crate::pool::statement::{EncodedVector, SqlBuilder, Xid8};
use crate::sql::ShardTable;
use crate::sql::filter::push_condition_for_path;
use crate::sql::read::{NOT_EXPIRED, by_id_sql};
use atoll_core::search::grouping::GroupBy;
use atoll_core::search::plan::RowPath;
use atoll_proto::api::entry::IncludeField;
use atoll_proto::internal::index::{Candidate, Cursor, tail_sql};
use atoll_proto::types::name::namespace_prefix_end;
use atoll_proto::{Namespace, Vector};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Before version 17, a B-tree scan with two `= any` conditions is not ordered, so `order by` cannot
/// force it onto the primary key.
const MIN_VERSION_FOR_ARRAY_SCAN: u32 = 17;
/// If the oldest in-progress transaction is within this many IDs of the cursor's `xmax`, the tail
/// is read as one range from that transaction. This reads a few extra rows, but saves a bitmap
/// scan.
const MAX_TAIL_RANGE_SLACK: u64 = 32;

/// A statement with the planner settings that it needs.
pub(super) struct PlannedStatement {
    pub(super) sql: SqlBuilder,
    pub(super) settings: ReadSettings,
    /// The position in the batch of the table that the statement numbers 0.
    pub(super) first_table: usize,
}

/// Returns the statements of a batch.
///
/// A search of a prefix or of all namespaces always covers the same tables, so one `UNION ALL`
/// serves it if every table is read by candidates. Other batches get one statement per table, which
/// avoids preparing a text for each subset.
pub(super) fn for_batch(batch: &KnnBatch<'_>, major_version: u32, deadline: Instant) -> Vec<PlannedStatement> {
    let is_index_scan = |read: &TableRead<'_>| matches!(read.access, KnnAccess::Hnsw(_) | KnnAccess::Vchordrq(_));
    debug_assert!(
        batch.tables.len() == 1 || !batch.tables.iter().any(is_index_scan),
        "an HNSW or VectorChord scan is alone in its batch"
    );

    let custom_plan = ReadSettings::with_deadline(deadline);
    let is_union = batch.tables.iter().all(|read| read.candidates().is_some() && read.scope.is_range());
    let tables_per_statement = if is_union { batch.tables.len().max(1) } else { 1 };

    let mut statements = Vec::new();
    for (first_table, reads) in batch.tables.chunks(tables_per_statement).enumerate() {
        let sql = search_statement(batch, reads, major_version);
        let settings = read_settings(&batch.query, &reads[0], custom_plan);
        statements.push(PlannedStatement { sql, settings, first_table });
    }

    if batch.count_tails
        && let Some(sql) = tail_sizes(batch)
    {
        statements.push(PlannedStatement { sql, settings: custom_plan.force_index_scan(), first_table: 0 });
    }

    statements
}

/// Returns the statement for tables that share a scope and a kind of access.
fn search_statement(batch: &KnnBatch<'_>, reads: &[TableRead<'_>], major_version: u32) -> SqlBuilder {
    let query = &batch.query;
    let TableRead { table, scope, access } = &reads[0];

    match (query.ranking, access) {
        (Ranking::Keyword(analyzer, _), _) => keyword::statement(batch, analyzer, reads),
        (Ranking::Vector(vector), KnnAccess::Candidates(..)) => {
            candidates_and_tail(batch, vector, reads, major_version)
        }
        (Ranking::Vector(vector), KnnAccess::Hnsw(_) | KnnAccess::Vchordrq(_)) => {
            index_scan(query, vector, table, scope)
        }
        (Ranking::Vector(vector), KnnAccess::Exact(path)) => exact_scan(query, vector, table, scope, *path),
    }
}

/// Returns the planner settings for `read`. `custom_plan` holds the settings that force nothing.
fn read_settings(query: &KnnQuery<'_>, read: &TableRead<'_>, custom_plan: ReadSettings) -> ReadSettings {
    let forced_index = custom_plan.force_index_scan();

    match (&read.access, read.scope) {
        (KnnAccess::Candidates(..), _) => forced_index,
        (KnnAccess::Hnsw(ef), _) => forced_index.with_ef(*ef),
        (KnnAccess::Vchordrq(epsilon), _) => forced_index.with_epsilon(*epsilon),
        (KnnAccess::Exact(RowPath::Filter | RowPath::Both), _) => forced_index.allow_sort(),
        (KnnAccess::Exact(RowPath::Namespaces), SearchScope::Namespaces(_)) => forced_index,
        (KnnAccess::Exact(RowPath::Namespaces), SearchScope::Prefix(_)) if query.filter.is_some() => forced_index,
        // The planner may choose a sequential scan if the scope covers most of the table.
        (KnnAccess::Exact(RowPath::Namespaces | RowPath::Any), _) => custom_plan,
    }
}

/// Fetches the candidates by primary key, and the nearest rows that the cursors do not cover. Both
/// come from one snapshot, so every row is either a candidate, known to the index, or in the tail.
///
/// Starting the executor costs more than the lookups, so the common case uses the fewest plan
/// nodes.
fn candidates_and_tail(
    batch: &KnnBatch<'_>,
    vector: &Vector,
    reads: &[TableRead<'_>],
    major_version: u32,
) -> SqlBuilder {
    let query = &batch.query;
    let first = &reads[0];
    let tables: Vec<_> = reads.iter().filter_map(|read| Some((read.table, read.candidates()?))).collect();
    let is_array_scan =
        major_version >= MIN_VERSION_FOR_ARRAY_SCAN && tables.iter().all(|(_, (rows, _))| has_small_product(rows));
    let is_range = tables.iter().all(|(_, (_, cursor))| is_tail_a_range(cursor));

    let mut sql = with_query_vector(vector, first.table);
    let columns = columns(&mut sql, query, first.table);
    let distance = first.table.distance_sql();
    let matches = sql.fragment(|sql| {
        push_conditions(sql.push("("), query, first.scope, RowPath::Namespaces);
        sql.push(") is true");
    });
    let cutoff = sql.parameter(batch.tail_cutoff);

    let mut tails = Vec::with_capacity(reads.len());
    for (number, (table, (candidates, cursor))) in tables.into_iter().enumerate() {
        let namespaces =
            sql.parameter(candidates.iter().map(|candidate| candidate.namespace.clone()).collect::<Vec<_>>());
        let keys = sql.parameter(candidates.iter().map(|candidate| candidate.key.clone()).collect::<Vec<_>>());
        let name = table.quoted();

        let lookup = if is_array_scan {
            format!(
                "(select {number}, false, {columns} from {name} where namespace = any({namespaces}) \
                 and key = any({keys}) \
                 and {matches} order by namespace, key) union all "
            )
        } else {
            format!(
                "select {number}, false, {columns} from (select unnest({namespaces}::text[]), \
                 unnest({keys}::text[])) as id (n, k), \
                 lateral (select * {}) as found where {matches} union all ",
                by_id_sql(table, "id.n", "id.k")
            )
        };
        sql.push(&lookup);

        let in_tail =
            if is_range { written_since(&mut sql, oldest_uncovered(cursor)) } else { tail_condition(&mut sql, cursor) };
        tails.push(format!(
            "select {number}, true, {columns} from {name} where {in_tail} and {matches} and {distance} <= {cutoff}"
        ));
    }

    sql.push("(select * from (").push(&tails.join(" union all ")).push(") as tail order by (").push(&distance);
    sql.push(") + 0, namespace, key limit ").bind(i64::from(query.limit)).push(")");
    sql
}

/// Returns a statement that counts each table's tail rows, or `None` if no table uses candidates.
fn tail_sizes(batch: &KnnBatch<'_>) -> Option<SqlBuilder> {
    let mut sql = SqlBuilder::new("");
    let mut counts = Vec::new();

    for (number, TableRead { table, access, .. }) in batch.tables.iter().enumerate() {
        if let KnnAccess::Candidates(_, cursor) = access {
            let in_tail = tail_condition(&mut sql, cursor);
            counts.push(format!("select {number}, count(*) from {} where {in_tail}", table.quoted()));
        }
    }

    sql.push(&counts.join(" union all "));
    (!counts.is_empty()).then_some(sql)
}

/// Returns true if looking up every namespace with every key costs little more than looking up the
/// pairs.
fn has_small_product(candidates: &[&Candidate]) -> bool {
    let namespaces: BTreeSet<&str> = candidates.iter().map(|candidate| candidate.namespace.as_str()).collect();
    namespaces.len() * candidates.len() <= 2 * candidates.len() + 16
}

fn oldest_uncovered(cursor: &Cursor) -> u64 {
    cursor.in_progress.iter().copied().fold(cursor.xmax, u64::min)
}

fn is_tail_a_range(cursor: &Cursor) -> bool {
    cursor.xmax - oldest_uncovered(cursor) <= MAX_TAIL_RANGE_SLACK
}

/// Returns a condition that is equivalent to `tail_condition`, but needs only one index range if
/// the cursor allows it.
pub(super) fn exact_tail_condition(sql: &mut SqlBuilder, cursor: &Cursor) -> String {
    let in_tail = tail_condition(sql, cursor);
    if is_tail_a_range(cursor) {
        format!("{} and {in_tail} is true", written_since(sql, oldest_uncovered(cursor)))
    } else {
        in_tail
    }
}

/// Returns the condition for rows whose writing transaction `cursor` does not cover.
fn tail_condition(sql: &mut SqlBuilder, cursor: &Cursor) -> String {
    let in_progress = sql.parameter(cursor.in_progress.iter().copied().map(Xid8).collect::<Vec<_>>());
    let xmax = sql.parameter(Xid8(cursor.xmax));

    format!("({})", tail_sql::uncovered(&xmax, &in_progress))
}

/// Returns the condition for rows written by transaction `first` or later.
fn written_since(sql: &mut SqlBuilder, first: u64) -> String {
    tail_sql::written_since(&sql.parameter(Xid8(first)))
}

/// Returns an exact scan. A sort copies each of its input rows, so the scan sorts only row
/// addresses and then reads the nearest rows again (ADR 0004).
fn exact_scan(
    query: &KnnQuery<'_>,
    vector: &Vector,
    table: &ShardTable,
    scope: &SearchScope,
    path: RowPath,
) -> SqlBuilder {
    let mut sql = with_query_vector(vector, table);
    let name = table.quoted();
    let distance = format!("({}) + 0", table.distance_sql());
    let matches = sql.fragment(|sql| push_conditions(sql, query, scope, path));

    let nearest = match query.group_by.zip(query.limit_per_group) {
        None => format!("{name} where {matches} order by {distance}"),
        Some((group_by, limit)) => {
            let group = group_value(&mut sql, group_by);
            let limit = sql.parameter(i64::from(limit));
            format!(
                "(select ctid, namespace, key, {distance} as distance, {group} as group_value, \
                 row_number() over (partition by {group} order by {distance}, namespace, key) as rank \
                 from {name} where {matches}) as ranked \
                 where rank <= {limit} or group_value is null order by distance"
            )
        }
    };

    let columns = columns(&mut sql, query, table);
    sql.push("select 0, false, ").push(&columns).push(" from ").push(&name);
    sql.push(" where ctid = any(array(select ctid from ").push(&nearest);
    sql.push(", namespace, key limit ").bind(i64::from(query.limit)).push("))");
    sql
}

/// Returns an ordered scan of the table's `hnsw` or `vchordrq` index.
fn index_scan(query: &KnnQuery<'_>, vector: &Vector, table: &ShardTable, scope: &SearchScope) -> SqlBuilder {
    let mut sql = with_query_vector(vector, table);
    let columns = columns(&mut sql, query, table);

    sql.push("select 0, false, ").push(&columns).push(" from ").push(&table.quoted()).push(" where ");
    push_conditions(&mut sql, query, scope, RowPath::Namespaces);
    sql.push(" order by ").push(&table.distance_sql()).push(" limit ").bind(i64::from(query.limit));
    sql
}

/// Starts a statement whose `$1` is the query vector.
fn with_query_vector(vector: &Vector, table: &ShardTable) -> SqlBuilder {
    let mut sql = SqlBuilder::new("");
    sql.parameter(EncodedVector::new(vector.as_slice(), table.settings.vector_type));
    sql
}

/// Returns the select list that follows the table number and the tail flag.
pub(super) fn columns(sql: &mut SqlBuilder, query: &KnnQuery<'_>, table: &ShardTable) -> String {
    let optional = |include, column, null| if query.include.contains(&include) { column } else { null };
    let payload = [
        if query.returns_embedding(table) { "embedding" } else { "null::text as embedding" },
        optional(IncludeField::Value, "value", "null::text as value"),
        optional(IncludeField::Metadata, "metadata", "null::jsonb as metadata"),
        optional(IncludeField::Tags, "tags", "null::text[] as tags"),
    ];

    let group = query.group_by.map(|group_by| format!(", to_jsonb({})::text", group_value(sql, group_by)));
    format!(
        "namespace, key, version, created_at, updated_at, expires_at, {}{}",
        payload.join(", "),
        group.unwrap_or_default()
    )
}

/// Returns an expression for the value that a row shares with its group. It is null if the row is
/// its own group.
fn group_value(sql: &mut SqlBuilder, group_by: &GroupBy) -> String {
    match group_by {
        GroupBy::Namespace => "namespace".to_owned(),
        GroupBy::Metadata(path) => {
            let steps: Vec<String> = path.iter().map(|name| sql.parameter(name.clone()) + "::text").collect();
            format!("nullif(metadata -> {}, 'null')", steps.join(" -> "))
        }
    }
}

/// Appends the conditions on expiry, the ranked column, scope and filter, in a form that only the
/// indexes of `path` support.
pub(super) fn push_conditions(sql: &mut SqlBuilder, query: &KnnQuery<'_>, scope: &SearchScope, path: RowPath) {
    sql.push(NOT_EXPIRED).push(match query.ranking {
        Ranking::Vector(_) => " and embedding is not null",
        Ranking::Keyword(analyzer, _) if analyzer.reads_metadata() => "",
        Ranking::Keyword(..) => " and value is not null",
    });

    push_exclusion(sql, query.exclude);
    if let Some(id) = query.exclude_entry {
        sql.push(" and (namespace, key) <> (").bind(id.namespace.to_string());
        sql.push(", ").bind(id.key.to_string()).push(")");
    }

    match (scope, path) {
        (SearchScope::All, _) => {}
        (_, RowPath::Filter) => {
            push_scope(sql.push(" and ("), scope);
            sql.push(") is true");
        }
        // A generic plan expects a range to be selective, so it intersects the two indexes (ADR 0010).
        (SearchScope::Namespaces(only), RowPath::Both) if only.len() == 1 => {
            sql.push(" and namespace between ").bind(only[0].to_string()).push(" and ").bind(only[0].to_string());
        }
        _ => push_scope(sql.push(" and "), scope),
    }

    if let Some(filter) = query.filter {
        push_condition_for_path(sql.push(" and "), filter, path);
    }
}

/// Appends `and` with the condition that a row is in none of the namespaces, if there are any.
pub(super) fn push_exclusion(sql: &mut SqlBuilder, exclude: &[Namespace]) {
    if !exclude.is_empty() {
        let names: Vec<String> = exclude.iter().map(ToString::to_string).collect();
        sql.push(" and namespace <> all(").bind(names).push(")");
    }
}

/// Appends the condition that a row's namespace is in `scope`.
pub(crate) fn push_scope(sql: &mut SqlBuilder, scope: &SearchScope) {
    match scope {
        SearchScope::Namespaces(names) if names.len() == 1 => sql.push("namespace = ").bind(names[0].to_string()),
        SearchScope::Namespaces(names) => {
            sql.push("namespace = any(").bind(names.iter().map(ToString::to_string).collect::<Vec<_>>()).push(")")
        }
        SearchScope::Prefix(prefix) => {
            sql.push("namespace >= ").bind(prefix.clone()).push(" and namespace < ").bind(namespace_prefix_end(prefix))
        }
        SearchScope::All => sql.push("true"),
    };
}

#[cfg(test)]
#[path = "statements_tests.rs"]
mod tests;
