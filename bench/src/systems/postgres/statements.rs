//! The SQL of the pgvector and Citus peers. It follows the sections on performance, filtering and hybrid
//! search in pgvector's README.

use crate::corpus::attributes::{group_name, start_of_day, team_directory};
use crate::systems::{HYBRID_DEPTH, Setting};
use crate::workload::{Filter, Ranking, Scope, Search, SearchKind};
use atoll_proto::types::name::namespace_prefix_end;
use postgres_protocol::escape::escape_literal;
use tokio_postgres::types::ToSql;

/// The columns of a hit. A stored row also has `embedding`.
pub(super) const HIT_COLUMNS: &str =
    "namespace, key, value, doc, tier, topic, price, published, path, readers, archived";
/// The columns that can have an index for one scenario.
pub(super) const INDEXABLE_COLUMNS: [&str; 8] =
    ["tier", "topic", "price", "published", "path", "readers", "archived", "words"];

/// Vectors up to this size are stored inline instead of in TOAST, as in Atoll's tables.
const MAX_INLINE_VECTOR_BYTES: usize = 6_000;
/// A grouped search picks its hits from this many times `k` nearest rows.
const GROUP_OVERFETCH: usize = 4;

pub(super) type Parameters = Vec<Box<dyn ToSql + Sync>>;

/// Creates the table without indexes. Each attribute has a typed column, which gives the planner statistics.
pub(super) fn create_table(table: &str, dimensions: usize, has_text_index: bool) -> String {
    let storage = if dimensions * size_of::<f32>() <= MAX_INLINE_VECTOR_BYTES { "plain" } else { "external" };
    let words =
        if has_text_index { ", words tsvector generated always as (to_tsvector('english', value)) stored" } else { "" };

    format!(
        "create table {table} (
             namespace text collate \"C\" not null, key text collate \"C\" not null, value text not null,
             doc int, tier int, topic int, price int, published timestamptz, path text collate \"C\",
             readers text[], archived bool, embedding vector({dimensions}){words}
         ) with (toast_tuple_target = 8160);
         alter table {table} alter column embedding set storage {storage}"
    )
}

/// Builds the indexes after a bulk load, with pgvector's default parameters. The vectors have unit length, so
/// the inner product ranks them like the cosine, and is faster.
pub(super) fn create_indexes(table: &str) -> [String; 2] {
    [
        format!("alter table {table} add primary key (namespace, key)"),
        format!("create index {table}_hnsw on {table} using hnsw (embedding vector_ip_ops)"),
    ]
}

pub(super) fn create_column_index(table: &str, column: &str) -> String {
    let method = if ["readers", "words"].contains(&column) { "gin" } else { "btree" };

    format!("create index if not exists {table}_{column} on {table} using {method} ({column})")
}

pub(super) fn upsert(table: &str) -> String {
    let changed = HIT_COLUMNS.split(", ").skip(2).chain(["embedding"]);
    let assignments: Vec<String> = changed.map(|column| format!("{column} = excluded.{column}")).collect();

    format!(
        "insert into {table} ({HIT_COLUMNS}, embedding) values ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)
         on conflict (namespace, key) do update set {}",
        assignments.join(", ")
    )
}

/// Returns a search's statement and parameters. The text depends only on the scope's variant.
pub(super) fn search(table: &str, search: &Search<'_>, kind: SearchKind, setting: Setting) -> (String, Parameters) {
    let mut parameters = Parameters::new();
    let mut condition = scope_condition(&search.scope, &mut parameters);
    if let Some(filter) = kind.filter {
        condition = format!("{condition} and {}", filter_condition(filter));
    }

    let nearest = |parameters: &mut Parameters, limit: usize| {
        let vector = bind(parameters, pgvector::Vector::from(search.query.vector.to_vec()));
        // The addition hides the HNSW index from the planner, and leaves it the other indexes.
        let addition = if setting == Setting::Exact { " + 0" } else { "" };
        format!(
            "select {HIT_COLUMNS}, (embedding <#> {vector}::vector){addition} as distance
             from {table} where {condition} order by distance limit {limit}"
        )
    };
    let best_matches = |parameters: &mut Parameters, limit: usize| {
        let query = format!("to_tsquery('english', {})", bind(parameters, search.query.words.join(" | ")));
        format!(
            "select {HIT_COLUMNS}, -ts_rank(words, {query}) as distance
             from {table} where {condition} and words @@ {query} order by distance limit {limit}"
        )
    };

    let k = kind.k;
    let text = match kind.ranking {
        Ranking::Vector => nearest(&mut parameters, k),
        Ranking::Keyword => best_matches(&mut parameters, k),
        Ranking::BestPerDocument => format!(
            "select * from (select distinct on (doc) * from ({}) as nearest order by doc, distance) as best
             order by distance limit {k}",
            nearest(&mut parameters, GROUP_OVERFETCH * k)
        ),
        Ranking::Hybrid => format!(
            "select {HIT_COLUMNS}, sum(1 / (60 + rank)::float8) as score from (
                 select {HIT_COLUMNS}, rank() over (order by distance) from ({}) as nearest union all
                 select {HIT_COLUMNS}, rank() over (order by distance) from ({}) as best_matches
             ) as ranked group by {HIT_COLUMNS} order by score desc limit {k}",
            nearest(&mut parameters, HYBRID_DEPTH),
            best_matches(&mut parameters, HYBRID_DEPTH)
        ),
    };

    (text, parameters)
}

fn scope_condition(scope: &Scope<'_>, parameters: &mut Parameters) -> String {
    match scope {
        // Equality lets Citus use its fast-path router planner.
        Scope::One(namespace) => format!("namespace = {}", bind(parameters, namespace.to_string())),
        Scope::List(namespaces) => {
            let namespaces: Vec<String> = namespaces.iter().map(ToString::to_string).collect();
            format!("namespace = any({})", bind(parameters, namespaces))
        }
        // Unlike LIKE, a range can use the primary key in a generic plan.
        Scope::Prefix(prefix) => {
            let start = bind(parameters, prefix.to_string());
            let end = bind(parameters, namespace_prefix_end(prefix));
            format!("namespace >= {start} and namespace < {end}")
        }
        Scope::All => "true".to_owned(),
    }
}

fn filter_condition(filter: Filter) -> String {
    let column = filter.field();

    match filter {
        Filter::Equals(_, value) => format!("{column} = {value}"),
        Filter::Between(_, min, max) => format!("{column} between {min} and {max}"),
        Filter::PublishedSince { day } => format!("{column} >= '{}'", start_of_day(day)),
        Filter::NotArchived => format!("not {column}"),
        Filter::InTeam(team) => format!("{column} like {}", escape_literal(&format!("{}%", team_directory(team)))),
        Filter::ReadableBy { groups } => {
            let names: Vec<String> = (0..groups).map(group_name).collect();
            format!("{column} && {}", escape_literal(&format!("{{{}}}", names.join(","))))
        }
    }
}

/// Appends a parameter, and returns its placeholder.
fn bind(parameters: &mut Parameters, value: impl ToSql + Sync + 'static) -> String {
    parameters.push(Box::new(value));

    format!("${}", parameters.len())
}
