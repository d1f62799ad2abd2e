//! One shard's nearest candidates.
//!
//! An exact scan orders by `distance + 0`, an expression that no vector index answers, so the server reads the rows that match
//! by the primary key and sorts. A walk of the graph orders by the bare operator.

use super::filter_sql::push_on_path;
use super::flight::Bound;
use super::knn_row::{KnnRow, Reader};
use super::logged::{self, Logged, Watch};
use super::read::ALIVE;
use super::session::ReadSettings;
use super::statement::{Embedding, Statement};
use super::{ShardError, ShardTable, WorkerPool, own_graphs};
use atoll_core::filter::Expr;
use atoll_core::search::alike::surely_nearest;
use atoll_core::search::filtered::RowPath;
use atoll_core::search::plan::{ShardPlan, Strategy};
use atoll_proto::entry::{EntryId, Include};
use atoll_proto::{Namespace, Vector};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_postgres::Row;

/// Which rows may be candidates.
#[derive(Debug, Clone)]
pub enum Scope {
    /// Those of these namespaces, which are in their order.
    Namespaces(Vec<Namespace>),
    /// Those of namespaces that begin so.
    Prefix(String),
    /// All.
    All,
}

/// What one shard is asked.
#[derive(Debug, Clone)]
pub struct KnnQuery {
    /// What to look for.
    pub vector: Vector,
    /// Which rows may be candidates.
    pub scope: Scope,
    /// Namespaces to leave out.
    pub exclude: Arc<[Namespace]>,
    /// Which of them match.
    pub filter: Option<Arc<Expr>>,
    /// An entry to leave out.
    pub without: Option<EntryId>,
    /// What candidates bring along.
    pub bring: Bring,
    /// So many of the first candidates are likely to be hits, and to be shown without their vectors: they are read whole as they arrive.
    pub likely_hits: usize,
    /// Strategy, number of candidates, ef.
    pub plan: ShardPlan,
    /// Namespaces among those asked for whose own graph is to be walked.
    pub graphs: Vec<Namespace>,
    /// Whether its text is hardly ever wanted again: it names graphs by what was found, or by what a filter lets through.
    pub is_rare: bool,
}

/// What a candidate brings along.
#[derive(Debug, Clone)]
pub enum Bring {
    /// Its distance as the worker computes it, with 32-bit numbers, and nothing else: most candidates of a fan-out don't win.
    Distance,
    /// Its vector and these wide columns.
    Columns(Arc<[Include]>),
}

/// Up to this many candidates of a single shard bring all columns along.
const WHOLE_CANDIDATES_MAX: u32 = 64;
/// Those of several shards together do up to this many, if they take no more than so many bytes, about. Most of them don't win.
const WHOLE_CANDIDATES_OF_SEVERAL_MAX: u32 = 128;
const WHOLE_BYTES_OF_SEVERAL_MAX: u64 = 512 * 1024;

impl Bring {
    /// What candidates bring, each of so many shards these `candidates`, where hits show `wide` columns. `bytes` tells what all
    /// candidates would take with all their columns, about; none if that is not known.
    pub fn of_fan_out(candidates: &[u32], bytes: impl FnOnce() -> Option<u64>, wide: Vec<Include>) -> Self {
        let all = candidates.iter().sum::<u32>();
        let come_whole = match candidates {
            [] | [_] => all <= WHOLE_CANDIDATES_MAX,
            _ => {
                all <= WHOLE_CANDIDATES_OF_SEVERAL_MAX
                    && bytes().is_some_and(|bytes| bytes <= WHOLE_BYTES_OF_SEVERAL_MAX)
            }
        };
        match come_whole {
            // A second round trip would cost more.
            true => Self::Columns(wide.into()),
            // The winners are fetched anyhow, so the vectors of the others need not travel.
            false if !wide.is_empty() => Self::Distance,
            false => Self::Columns(Arc::default()),
        }
    }

    /// Wide columns that it brings along.
    pub fn wide(&self) -> &[Include] {
        match self {
            Self::Distance => &[],
            Self::Columns(wide) => wide,
        }
    }
}

impl Scope {
    /// Whether it speaks of a namespace.
    pub fn holds(&self, namespace: &str) -> bool {
        match self {
            Self::Namespaces(namespaces) => namespaces.binary_search_by(|one| one.as_str().cmp(namespace)).is_ok(),
            Self::Prefix(prefix) => namespace.starts_with(prefix.as_str()),
            Self::All => true,
        }
    }
}

/// What a shard gave.
#[derive(Debug)]
pub struct Nearest {
    /// Candidates, in the order of the statement.
    pub rows: Vec<KnnRow>,
    /// How many rows that are [surely](surely_nearest) the nearest each graph gave, in the order of the query; one number where all rows
    /// are of one graph, or there are none.
    pub given: Vec<usize>,
    /// How long a connection was waited for.
    pub queued: Duration,
}

/// Asks a shard. What is asked `in_background` says nothing of how long searches take that somebody waits for.
pub async fn nearest(
    pool: &WorkerPool,
    table: &ShardTable,
    query: &KnnQuery,
    watch: Watch,
    in_background: bool,
    deadline: Instant,
) -> Result<Logged<Nearest>, ShardError> {
    let settings = settings(query, deadline);
    let statement = statement(table, query);
    let statement = Bound { text: &statement.text, params: statement.params() };
    let (asked, mut queued) = (Instant::now(), Duration::ZERO);
    let (worker, tells_given) = (pool.worker(), own_graphs::tells_given(query));
    let (mut reader, mut told) = (Reader::new(worker, table, query), None);
    let read = |row: Row| {
        if tells_given && told.is_none() {
            told = Some(row.try_get::<_, Vec<i64>>(own_graphs::GIVEN).map_err(|error| ShardError::of(worker, error))?);
        }
        reader.read(row)
    };
    let Logged { value: rows, log } = pool
        .run(deadline, async |session| {
            queued = asked.elapsed();
            let rows = logged::ask(session, &settings, &statement, watch, read).await;
            // Each text takes megabytes of the server's memory, as long as it is kept.
            if query.is_rare {
                session.is_rare(statement.text);
            }
            rows
        })
        .await?;
    if !in_background {
        pool.note_search(asked.elapsed().saturating_sub(queued));
    }
    let rows = rows?;
    let given = match told {
        Some(told) => told.into_iter().map(|rows| usize::try_from(rows).unwrap_or_default()).collect(),
        None if query.plan.strategy.walks() => vec![surely_nearest(table.settings.metric, &rows, |row| row.distance)],
        None => Vec::new(),
    };
    Ok(Logged { value: Nearest { rows, given, queued }, log })
}

/// What the statement wants set.
pub(super) fn settings(query: &KnnQuery, deadline: Instant) -> ReadSettings {
    let settings = ReadSettings::until(deadline);
    let ef = query.plan.ef;
    match (query.plan.strategy, &query.scope) {
        // By the indexes on what the filter asks for.
        (Strategy::Exact(RowPath::Filter | RowPath::Both), _) => settings.fixed_way().sorting(),
        // By the primary key.
        (Strategy::Exact(RowPath::Namespaces), Scope::Namespaces(_)) => settings.fixed_way(),
        (Strategy::Exact(RowPath::Namespaces), Scope::Prefix(_)) if query.filter.is_some() => settings.fixed_way(),
        // All rows, or most, are read best as they lie, which the server sees by itself.
        (Strategy::Exact(RowPath::Namespaces | RowPath::Any), _) => settings,
        // The text names the namespaces that have graphs, or asks in the order of the graph over all rows: one plan serves every
        // execution. The server might rather sort the rows that it thinks match.
        (Strategy::OwnGraphs | Strategy::Hnsw, _) => settings.fixed_way().walk(ef),
    }
}

/// The statement that asks.
pub(super) fn statement(table: &ShardTable, query: &KnnQuery) -> Statement {
    let columns = columns(query);
    let mut sql = Statement::new("");
    sql.values.push(Box::new(Embedding::new(query.vector.as_slice(), table.settings.vector_type)));
    if query.plan.strategy == Strategy::OwnGraphs {
        own_graphs::push(&mut sql, table, query, &columns);
        return sql;
    }
    let distance = table.distance();
    sql.push("select ").push(&columns);
    // The very expression that rows are ordered by, so that it is computed once a row.
    match (&query.bring, query.plan.strategy) {
        (Bring::Columns(_), _) => sql.push(" from "),
        // Computed within.
        (Bring::Distance, _) if query.plan.per_namespace.is_some() => sql.push(", distance from "),
        (Bring::Distance, Strategy::Exact(_)) => sql.push(&format!(", ({distance}) + 0 as distance from ")),
        (Bring::Distance, _) => sql.push(&format!(", {distance} as distance from ")),
    };
    if let Some(most) = query.plan.per_namespace {
        sql.push("(select ").push(&columns).push(", (").push(&distance);
        // Of one namespace alone the partition is no part of the order, and an index in the order of the bare operator would do.
        sql.push(") + 0 as distance, row_number() over (partition by namespace order by (");
        sql.push(&distance).push(") + 0, key) as place from ");
        sql.push(&table.quoted());
        push_where(&mut sql, query);
        sql.push(") as ranked where place <= ").bind(i64::from(most));
        sql.push(" order by distance, namespace, key limit ").bind(i64::from(query.plan.candidates));
        return sql;
    }
    sql.push(&table.quoted());
    if query.plan.strategy.walks() {
        push_where(&mut sql, query);
        sql.push(" order by ").push(&distance).push(" limit ").bind(i64::from(query.plan.candidates));
    } else {
        push_scan(&mut sql, table, query, |sql| push_where(sql, query));
    }
    sql
}

/// What follows `from` and the table's name where each row that `push_where` lets through is looked at: the nearest, in their order.
///
/// A sort copies every row that it is given, also one that it drops at once. So where vectors are wanted it is given the rows' places, and the
/// few that stay are read again, by the same snapshot (adr/0004).
pub(super) fn push_scan(
    sql: &mut Statement,
    table: &ShardTable,
    query: &KnnQuery,
    push_where: impl FnOnce(&mut Statement),
) {
    let order = [" order by (", &table.distance(), ") + 0, namespace, key"].concat();
    let push_nearest = |sql: &mut Statement| {
        push_where(sql);
        sql.push(&order).push(" limit ").bind(i64::from(query.plan.candidates));
    };
    match query.bring {
        Bring::Distance => push_nearest(sql),
        Bring::Columns(_) => {
            sql.push(" where ctid = any(array(select ctid from ").push(&table.quoted());
            push_nearest(sql);
            sql.push("))").push(&order);
        }
    }
}

/// What to select, but for the distance.
fn columns(query: &KnnQuery) -> String {
    let mut columns = String::with_capacity(80);
    columns.push_str(match query.bring {
        Bring::Distance => "namespace, key, version, expires_at",
        Bring::Columns(_) => "namespace, key, version, expires_at, embedding",
    });
    for include in query.bring.wide() {
        columns.push_str(match include {
            Include::Value => ", value",
            Include::Metadata => ", metadata",
            Include::Tags => ", tags",
            Include::Vector => continue,
        });
    }
    columns
}

/// Rows that have not expired and are not left out by name.
pub(super) fn push_liveness(sql: &mut Statement, query: &KnnQuery) {
    sql.push(ALIVE);
    if !query.exclude.is_empty() {
        let names: Vec<String> = query.exclude.iter().map(ToString::to_string).collect();
        sql.push(" and namespace <> all(").bind(names).push(")");
    }
    if let Some(id) = &query.without {
        sql.push(" and (namespace, key) <> (").bind(id.namespace.to_string()).push(", ");
        sql.bind(id.key.to_string()).push(")");
    }
}

fn push_where(sql: &mut Statement, query: &KnnQuery) {
    sql.push(" where ");
    push_liveness(sql, query);
    match &query.scope {
        Scope::Namespaces(_) | Scope::Prefix(_) if query.plan.strategy == Strategy::Exact(RowPath::Filter) => {
            // No index answers this form, so none is left but the filter's.
            sql.push(" and (");
            push_scope(sql, &query.scope);
            sql.push(") is true");
        }
        Scope::Namespaces(only) if only.len() == 1 && query.plan.strategy == Strategy::Exact(RowPath::Both) => {
            // Of a range a plan for any values expects a small share, whatever the statistics of namespaces say. So does it of the
            // filter, and joins the two indexes (adr/0010).
            sql.push(" and namespace between ").bind(only[0].to_string()).push(" and ").bind(only[0].to_string());
        }
        Scope::Namespaces(_) | Scope::Prefix(_) => {
            sql.push(" and ");
            push_scope(sql, &query.scope);
        }
        Scope::All => {}
    }
    if let Some(filter) = &query.filter {
        let path = match query.plan.strategy {
            Strategy::Exact(path) => path,
            // Only the graph is to be left.
            Strategy::OwnGraphs | Strategy::Hnsw => RowPath::Namespaces,
        };
        sql.push(" and ");
        push_on_path(sql, filter, path);
    }
}

pub(super) fn push_scope(sql: &mut Statement, scope: &Scope) {
    match scope {
        Scope::Namespaces(namespaces) => match namespaces.as_slice() {
            [namespace] => {
                sql.push("namespace = ").bind(namespace.to_string());
            }
            _ => {
                let names: Vec<String> = namespaces.iter().map(ToString::to_string).collect();
                sql.push("namespace = any(").bind(names).push(")");
            }
        },
        Scope::Prefix(prefix) => {
            // Bytes of a namespace are below 0x7f, so this bounds every namespace that begins so, and the primary key answers it.
            sql.push("namespace >= ").bind(prefix.clone());
            sql.push(" and namespace < ").bind(format!("{prefix}\u{7f}"));
        }
        Scope::All => {
            sql.push("true");
        }
    }
}

#[cfg(test)]
#[path = "knn_tests.rs"]
mod tests;
