//! Reads entries of one shard: lookups by ID, counts and namespace names.

use super::filter::{push_condition, push_condition_for_path};
use super::knn::{SearchScope, push_scope};
use super::namespace_directory::NameRange;
use super::table_query::TableQuery;
use super::wal_position::{LsnTracking, ReadOutput};
use super::{row, wal_position};
use crate::pool::pipeline;
use crate::pool::pipeline::BoundStatement;
use crate::pool::session::ReadSettings;
use crate::pool::statement::SqlBuilder;
use crate::pool::{ReservedRows, ShardError, WorkerPool};
use crate::sql::ShardTable;
use atoll_core::filter::Expr;
use atoll_core::search::grouping::counts::{CountField, LabelCount};
use atoll_core::search::plan::RowPath;
use atoll_fairness::MemorySize;
use atoll_proto::api::entry::{Entry, EntryId, IncludeField};
use atoll_proto::{EntryKey, Namespace};
use std::collections::BTreeSet;
use tokio::time::Instant;
use tokio_postgres::Row;

pub(super) const NOT_EXPIRED: &str = "(expires_at is null or expires_at > now())";
/// Counts the rows of `field_values` for each scalar that is their `field_value`, or an element of it.
/// Returns the columns of a [`LabelCount`]. The label of any other JSON value is null.
const COUNT_GROUPS: &str = include_str!("count_groups.sql");

/// Returns the entries in `ids` that exist and match `filter`, in no particular order, and the WAL
/// positions that `tracking` requests.
pub async fn get(
    pool: &WorkerPool,
    table: &ShardTable,
    ids: &[EntryId],
    filter: Option<&Expr>,
    include: &[IncludeField],
    tracking: LsnTracking,
    deadline: Instant,
) -> Result<ReadOutput<Vec<Entry>>, ShardError> {
    let sql = get_statement(table, ids, filter, include);
    let statement = BoundStatement { text: &sql.text, params: sql.params() };
    let settings = get_settings(deadline);
    let decode = |row: &Row| row::entry(pool.worker(), table, include, row);

    let output =
        wal_position::read(pool, table.read_access(), &settings, statement, tracking, deadline, decode).await?;
    output.and_then(|entries| Ok(entries.hold_until_response()))
}

/// Returns settings that force a primary key lookup, whatever the table statistics are.
pub(super) fn get_settings(deadline: Instant) -> ReadSettings {
    ReadSettings::with_deadline(deadline).force_index_scan()
}

pub(super) fn get_statement(
    table: &ShardTable,
    ids: &[EntryId],
    filter: Option<&Expr>,
    include: &[IncludeField],
) -> SqlBuilder {
    let mut sql = SqlBuilder::new("select ");
    sql.push(&row::columns(table, include));

    match ids {
        [id] => {
            sql.values = vec![Box::new(id.namespace.to_string()), Box::new(id.key.to_string())];
            sql.push(" from (select * ").push(&by_id_sql(table, "$1", "$2"));
        }
        _ => {
            // Deduplicate the IDs, because a request could list a 1 MB entry a thousand times.
            let ids: BTreeSet<_> = ids.iter().map(|id| (id.namespace.to_string(), id.key.to_string())).collect();
            let (namespaces, keys): (Vec<String>, Vec<String>) = ids.into_iter().unzip();
            sql.push(" from unnest(").bind(namespaces).push("::text[], ").bind(keys).push("::text[]) as id (n, k)");
            sql.push(", lateral (select * ").push(&by_id_sql(table, "id.n", "id.k"));
        }
    }

    sql.push(") as found");
    if let Some(filter) = filter {
        sql.push(" where ");
        push_condition_for_path(&mut sql, filter, RowPath::Namespaces);
    }
    sql
}

/// Returns the clauses from `from` onward that look up one unexpired entry. `namespace` and `key`
/// are SQL expressions.
///
/// With sorts disabled, only the primary key can serve `between … order by key`. With `key =`, a
/// generic plan for a small table may use a timestamp index or join all rows, and it stays cached
/// as the table grows (ADR 0022).
pub(super) fn by_id_sql(table: &ShardTable, namespace: &str, key: &str) -> String {
    format!(
        "from {} where namespace = {namespace} and key between {key} and {key} and {NOT_EXPIRED} order by key limit 1",
        table.quoted()
    )
}

/// A number of entries.
#[derive(Debug, Clone, Copy)]
pub struct EntryCount(pub u64);

impl MemorySize for EntryCount {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

/// Counts the matching entries in `scope`, in one row.
pub fn count<'a>(scope: &'a SearchScope, filter: Option<&'a Expr>) -> TableQuery<'a, EntryCount> {
    let statement = move |table: &ShardTable| {
        let mut sql = SqlBuilder::new("select count(*)");
        push_matching_rows(&mut sql, table, scope, filter);
        sql
    };

    let decode = |worker: &str, _: &ShardTable, row: &Row| {
        let count: i64 = row.try_get(0).map_err(|error| ShardError::from_postgres(worker, error))?;
        Ok(EntryCount(count.unsigned_abs()))
    };

    TableQuery { statement: Box::new(statement), settings: ReadSettings::with_deadline, decode: Box::new(decode) }
}

/// The groups that a shard returns.
#[derive(Debug, Clone, Copy)]
pub enum GroupPage<'a> {
    /// This many of the largest groups, largest first.
    Largest(usize),
    /// The first `limit` groups whose labels follow `after`, in the order of their labels.
    ByLabel { after: &'a str, limit: usize },
}

/// One group of a shard.
#[derive(Debug)]
pub struct ShardGroup(pub LabelCount);

impl MemorySize for ShardGroup {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.0.label.len()
    }
}

/// Counts the matching entries in `scope` for each value of `field`.
pub fn count_groups<'a>(
    scope: &'a SearchScope,
    filter: Option<&'a Expr>,
    field: &'a CountField,
    page: GroupPage<'a>,
) -> TableQuery<'a, ShardGroup> {
    let (after, order, limit) = match page {
        GroupPage::Largest(limit) => ("", "entries desc, label", limit),
        GroupPage::ByLabel { after, limit } => (after, "label", limit),
    };

    let statement = move |table: &ShardTable| {
        let mut sql = SqlBuilder::new("with field_values(field_value) as (select ");
        match field {
            CountField::Namespace => sql.push("to_jsonb(namespace)"),
            CountField::Tags => sql.push("to_jsonb(tags)"),
            CountField::Metadata(path) => {
                path.iter().fold(sql.push("metadata"), |sql, name| sql.push(" -> ").bind(name.clone()).push("::text"))
            }
        };
        push_matching_rows(&mut sql, table, scope, filter);

        // `offset 0` makes PostgreSQL extract the field only once per row.
        sql.push(" offset 0) ").push(COUNT_GROUPS).push(" where label > ").bind(after.to_owned());
        sql.push(" order by ").push(order).push(" limit ").bind(limit as i64);
        sql
    };

    let decode = |worker: &str, _: &ShardTable, row: &Row| {
        let invalid = |error| ShardError::from_postgres(worker, error);
        let label = row.try_get(0).map_err(invalid)?;
        let entries: i64 = row.try_get(1).map_err(invalid)?;

        Ok(ShardGroup(LabelCount { label, entries: entries.unsigned_abs() }))
    };

    TableQuery { statement: Box::new(statement), settings: ReadSettings::with_deadline, decode: Box::new(decode) }
}

/// Appends the `from` and `where` clauses for the unexpired entries in `scope` that match `filter`.
fn push_matching_rows(sql: &mut SqlBuilder, table: &ShardTable, scope: &SearchScope, filter: Option<&Expr>) {
    sql.push(" from ").push(&table.quoted()).push(" where ").push(NOT_EXPIRED).push(" and ");
    push_scope(sql, scope);

    if let Some(filter) = filter {
        push_condition(sql.push(" and "), filter);
    }
}

/// Returns the IDs of at most `limit` matching entries of a namespace, in key order.
pub async fn list_ids(
    pool: &WorkerPool,
    table: &ShardTable,
    namespace: &Namespace,
    filter: Option<&Expr>,
    limit: u32,
    deadline: Instant,
) -> Result<Vec<EntryId>, ShardError> {
    let mut sql = SqlBuilder::new("select key from ");
    sql.push(&table.quoted()).push(" where ").push(NOT_EXPIRED).push(" and namespace = ").bind(namespace.to_string());
    if let Some(filter) = filter {
        sql.push(" and ");
        push_condition(&mut sql, filter);
    }
    sql.push(" order by key limit ").bind(i64::from(limit));

    let malformed = |source| ShardError::MalformedRow { worker: pool.worker().to_owned(), source };
    let id = |row: &Row| {
        let key: String = row.try_get(0).map_err(|error| ShardError::from_postgres(pool.worker(), error))?;
        let key = EntryKey::parse(&key).map_err(|error| malformed(Box::new(error)))?;
        Ok(EntryId { namespace: namespace.clone(), key })
    };

    Ok(query_decoded(pool, table, &sql, deadline, id).await?.hold_until_response())
}

/// Returns the first `limit` non-empty namespaces in `range`, in byte order.
///
/// This is a loose index scan of the primary key, so its cost depends on the number of namespaces
/// returned and not on the number of entries.
pub async fn list_namespaces(
    pool: &WorkerPool,
    table: &ShardTable,
    range: &NameRange,
    limit: u32,
    deadline: Instant,
) -> Result<Vec<String>, ShardError> {
    let quoted = table.quoted();

    let mut sql = SqlBuilder::new("with recursive names as ((select namespace from ");
    sql.push(&quoted).push(" where ").push(NOT_EXPIRED).push(" and namespace >= ").bind(range.from.clone());
    sql.push(" and namespace < ").bind(range.until.clone());
    sql.push(" order by namespace limit 1) union all select (select t.namespace from ").push(&quoted);
    sql.push(" as t where ").push(NOT_EXPIRED).push(" and t.namespace > names.namespace and t.namespace < $2");
    sql.push(" order by t.namespace limit 1) from names where names.namespace is not null)");
    sql.push(" select namespace from names where namespace is not null limit ").bind(i64::from(limit));

    let name = |row: &Row| row.try_get::<_, String>(0).map_err(|error| ShardError::from_postgres(pool.worker(), error));
    Ok(query_decoded(pool, table, &sql, deadline, name).await?.hold_until_response())
}

/// A namespace that has entries in a table.
#[derive(Debug, Clone)]
pub struct NamespaceCount {
    pub namespace: String,
    pub entries: u64,
}

impl MemorySize for NamespaceCount {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.namespace.len()
    }
}

/// Returns those of `namespaces` that have an entry, in no particular order. Each count is 0.
pub fn filter_non_empty(namespaces: &[String]) -> TableQuery<'_, NamespaceCount> {
    let statement = |table: &ShardTable| {
        let mut sql = SqlBuilder::new("select name, 0::int8 from unnest(");
        sql.bind(namespaces.to_vec()).push("::text[]) as name, lateral (select from ").push(&table.quoted());
        sql.push(" where namespace = name and ").push(NOT_EXPIRED).push(" limit 1) as found");
        sql
    };

    TableQuery { statement: Box::new(statement), settings: get_settings, decode: Box::new(decode_namespace_count) }
}

/// Counts the entries in each of `namespaces` that has any.
pub fn count_by_namespace(namespaces: &[String]) -> TableQuery<'_, NamespaceCount> {
    let statement = |table: &ShardTable| {
        let mut sql = SqlBuilder::new("select namespace, count(*) from ");
        sql.push(&table.quoted()).push(" where ").push(NOT_EXPIRED);
        sql.push(" and namespace = any(").bind(namespaces.to_vec()).push(") group by namespace");
        sql
    };

    let decode = Box::new(decode_namespace_count);
    TableQuery { statement: Box::new(statement), settings: ReadSettings::with_deadline, decode }
}

fn decode_namespace_count(worker: &str, _: &ShardTable, row: &Row) -> Result<NamespaceCount, ShardError> {
    let invalid = |error| ShardError::from_postgres(worker, error);
    let namespace = row.try_get(0).map_err(invalid)?;
    let entries: i64 = row.try_get(1).map_err(invalid)?;

    Ok(NamespaceCount { namespace, entries: entries.unsigned_abs() })
}

/// Runs a read whose size depends on stored data, and decodes its rows as they arrive.
async fn query_decoded<T: MemorySize>(
    pool: &WorkerPool,
    table: &ShardTable,
    sql: &SqlBuilder,
    deadline: Instant,
    decode: impl Fn(&Row) -> Result<T, ShardError> + Sync,
) -> Result<ReservedRows<T>, ShardError> {
    let statement = BoundStatement { text: &sql.text, params: sql.params() };
    let settings = ReadSettings::with_deadline(deadline);

    let read = wal_position::read(pool, table.read_access(), &settings, statement, LsnTracking::Off, deadline, decode);
    Ok(read.await?.value)
}

pub(super) async fn query(
    pool: &WorkerPool,
    table: &ShardTable,
    sql: &SqlBuilder,
    deadline: Instant,
) -> Result<Vec<Row>, ShardError> {
    let statement = BoundStatement { text: &sql.text, params: sql.params() };
    let settings = ReadSettings::with_deadline(deadline);

    pipeline::read(pool, table.read_access(), &settings, statement, deadline).await
}
