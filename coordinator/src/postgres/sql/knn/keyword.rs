//! Builds the SQL of a keyword search. A row's distance is its negated BM25 score.

use super::statements::{columns, exact_tail_condition, group_value, push_conditions};
use super::{KnnAccess, KnnBatch, TableRead};
use crate::postgres::pool::statement::SqlBuilder;
use crate::postgres::sql::read::by_id_sql;
use atoll_core::search::plan::RowPath;
use atoll_proto::internal::index::{BM25_B, BM25_K1, Candidate, KeywordQuery};

/// Returns the statement for tables that share a scope and a kind of access. Its rows end with their
/// distance.
///
/// A candidate keeps the agent's score unless it is in the tail, because tokenizing a value costs far
/// more than fetching it. PostgreSQL scores the tail, or all matching rows in an exact scan.
pub(super) fn statement(batch: &KnnBatch<'_>, keyword: &KeywordQuery, reads: &[TableRead<'_>]) -> SqlBuilder {
    let (query, first, mut sql) = (&batch.query, &reads[0], SqlBuilder::new(""));
    let columns = columns(&mut sql, query, first.table);
    let (matches, is_tail) = match first.access {
        KnnAccess::Exact(path) => (sql.fragment(|sql| push_conditions(sql, query, first.scope, path)), false),
        KnnAccess::Candidates(..) | KnnAccess::Hnsw(_) | KnnAccess::Vchordrq(_) => {
            let conditions = sql.fragment(|sql| push_conditions(sql, query, first.scope, RowPath::Namespaces));
            (format!("({conditions}) is true"), true)
        }
    };
    let embedding = if query.returns_embedding(first.table) { ", embedding" } else { "" };
    let mut sources = Vec::with_capacity(reads.len());
    for (number, read) in reads.iter().enumerate() {
        let mut source = format!(
            "select {number} as number, namespace, key, version, expires_at, value, metadata, tags{embedding} \
             from {} where {matches}",
            read.table.quoted()
        );
        if let Some((candidates, cursor)) = read.candidates() {
            let (in_tail, ids) = (exact_tail_condition(&mut sql, cursor), candidate_rows(&mut sql, candidates));
            sql.push(&format!(
                "select {number}, false, {columns}, id.distance from ({ids}) as id (n, k, distance), \
                 lateral (select * {}) as found where {matches} and ({in_tail}) is false union all ",
                by_id_sql(read.table, "id.n", "id.k")
            ));
            source.push_str(&format!(" and {in_tail}"));
        }
        sources.push(source);
    }

    // `offset 0` makes PostgreSQL compute each distance once. It is null if no term matches.
    let (distance, cutoff) = (distance_sql(&mut sql, keyword), sql.parameter(batch.tail_cutoff));
    let mut scored = format!(
        "(select *, {distance} as distance from ({}) as source offset 0) as scored where distance <= {cutoff}",
        sources.join(" union all ")
    );
    if let Some((group_by, limit)) = query.group_by.zip(query.limit_per_group) {
        let (group, limit) = (group_value(&mut sql, group_by), sql.parameter(i64::from(limit)));
        scored = format!(
            "(select *, row_number() over (partition by {group} order by distance, namespace, key) as rank \
             from {scored}) as ranked where rank <= {limit} or {group} is null"
        );
    }
    sql.push(&format!("(select number, {is_tail}, {columns}, distance from {scored} "));
    sql.push("order by distance, namespace, key limit ").bind(i64::from(query.limit)).push(")");
    sql
}

/// Returns a query for the candidates' namespaces, keys and distances.
fn candidate_rows(sql: &mut SqlBuilder, candidates: &[&Candidate]) -> String {
    let namespaces = sql.parameter(candidates.iter().map(|row| row.namespace.clone()).collect::<Vec<_>>());
    let keys = sql.parameter(candidates.iter().map(|row| row.key.clone()).collect::<Vec<_>>());
    let distances = sql.parameter(candidates.iter().map(|row| row.lower_bound).collect::<Vec<_>>());
    format!("select unnest({namespaces}::text[]), unnest({keys}::text[]), unnest({distances}::float8[])")
}

/// Returns the expression for a row's distance. It performs the operations of
/// [`KeywordQuery::term_score`] in the same order, so that it equals the agent's result to the last
/// bit and ties stay ties.
fn distance_sql(sql: &mut SqlBuilder, keyword: &KeywordQuery) -> String {
    let terms = sql.parameter(keyword.terms.iter().map(|term| term.term.clone()).collect::<Vec<_>>());
    let idfs = sql.parameter(keyword.terms.iter().map(|term| term.idf).collect::<Vec<_>>());
    let average_length = sql.parameter(keyword.average_length);
    format!(
        "(select -sum(({idfs}::float8[])[term] * (frequency * {k1_plus_1}::float8) / (frequency + {BM25_K1}::float8 * \
         ({one_minus_b}::float8 + {BM25_B}::float8 * length / {average_length}::float8)) order by term) \
         from (select array_position({terms}::text[], lexeme) as term, cardinality(positions)::float8 as frequency, \
         (sum(cardinality(positions)) over ())::float8 as length from unnest({tsvector})) as terms \
         where term is not null)",
        k1_plus_1 = BM25_K1 + 1.0,
        one_minus_b = 1.0 - BM25_B,
        tsvector = keyword.language.tsvector_sql("value"),
    )
}
