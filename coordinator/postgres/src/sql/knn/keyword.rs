//! Reads the rows of a keyword search, and scores those that no agent has scored. A row's distance is
//! its negated BM25 score.

use super::statements::{columns, exact_tail_condition, push_conditions};
use super::{KnnAccess, KnnBatch, KnnQuery, TableRead};
use crate::pool::statement::SqlBuilder;
use crate::sql::read::by_id_sql;
use atoll_core::search::plan::RowPath;
use atoll_core::search::shortlist::Shortlist;
use atoll_fairness::memory::outside_worker_thread;
use atoll_proto::internal::index::{Candidate, INDEXED_METADATA_SQL, KeywordQuery};
use atoll_proto::types::limits::MAX_INDEXED_TEXT_CHARS;
use atoll_text::{Analyzer, Document};
use tokio_postgres::Row;

/// The number of columns that follow those of a vector search: the agent's distance, and the two
/// [`text_columns`].
pub(super) const EXTRA_COLUMNS: usize = 3;
/// A larger row takes long enough to analyze that it could delay other tasks, such as Raft's heartbeats.
const MAX_INLINE_ROW_BYTES: usize = 16 << 10;
/// Stands for the [`text_columns`] of a row that has no text to analyze.
pub(super) const NO_TEXT: &str = "null::text, null::text";

/// Computes the distances of one statement's rows.
pub(super) struct KeywordScorer<'a> {
    analyzer: &'a Analyzer,
    query: &'a KeywordQuery,
    cutoff: f64,
    shortlist: Shortlist,
}

impl<'a> KeywordScorer<'a> {
    pub(super) fn new(batch: &KnnBatch<'_>, analyzer: &'a Analyzer, query: &'a KeywordQuery) -> Self {
        let KnnQuery { limit, limit_per_group, .. } = batch.query;
        let shortlist = Shortlist::new(limit as usize, limit_per_group.map(|limit| limit as usize));

        Self { analyzer, query, cutoff: batch.tail_cutoff, shortlist }
    }

    /// Returns a row's distance, or `None` if the row cannot be a hit. `id` is its namespace and key.
    pub(super) fn distance(
        &mut self,
        row: &Row,
        id: (&str, &str),
        group: Option<&str>,
    ) -> Result<Option<f64>, tokio_postgres::Error> {
        if let Some(distance) = row.try_get(row.len() - EXTRA_COLUMNS)? {
            return Ok(Some(distance));
        }

        let score = analyze_row(self.analyzer, row, |document| document.score(self.query))?;
        let score = score.filter(|score| -score <= self.cutoff && self.shortlist.admit(*score, id.0, id.1, group));
        Ok(score.map(|score| -score))
    }
}

/// Returns the statement for tables that share a scope and a kind of access.
///
/// A candidate keeps the agent's score unless it is in the tail, because analyzing a value costs far
/// more than fetching it. The tail, or every matching row of an exact scan, is returned with its text.
pub(super) fn statement(batch: &KnnBatch<'_>, analyzer: &Analyzer, reads: &[TableRead<'_>]) -> SqlBuilder {
    let query = &batch.query;
    let first = &reads[0];
    let text = text_columns(analyzer);

    let mut sql = SqlBuilder::new("");
    let columns = columns(&mut sql, query, first.table);
    if let KnnAccess::Exact(path) = first.access {
        sql.push(&format!("select 0, false, {columns}, null::float8, {text} from {} where ", first.table.quoted()));
        push_conditions(&mut sql, query, first.scope, path);
        return sql;
    }

    let matches = sql.fragment(|sql| push_conditions(sql, query, first.scope, RowPath::Namespaces));
    let mut selects = Vec::with_capacity(reads.len());
    for (number, read) in reads.iter().enumerate() {
        let (candidates, cursor) = read.candidates().expect("the tables share their kind of access");
        let in_tail = exact_tail_condition(&mut sql, cursor);
        let ids = candidate_rows(&mut sql, candidates);

        selects.push(format!(
            "select {number}, false, {columns}, id.distance, {NO_TEXT} from ({ids}) as id (n, k, distance), \
             lateral (select * {}) as found where ({matches}) is true and ({in_tail}) is false \
             union all select {number}, true, {columns}, null, {text} from {} where ({matches}) is true and {in_tail}",
            by_id_sql(read.table, "id.n", "id.k"),
            read.table.quoted(),
        ));
    }

    sql.push(&selects.join(" union all "));
    sql
}

/// Returns the two columns that [`analyze_row`] reads.
pub(super) fn text_columns(analyzer: &Analyzer) -> String {
    let metadata = if analyzer.reads_metadata() { INDEXED_METADATA_SQL } else { "null::text" };

    format!("left(value, {MAX_INDEXED_TEXT_CHARS}), {metadata}")
}

/// Analyzes a row that ends with the [`text_columns`], and passes the result to `use_document`.
pub(super) fn analyze_row<T>(
    analyzer: &Analyzer,
    row: &Row,
    use_document: impl FnOnce(Document) -> T,
) -> Result<T, tokio_postgres::Error> {
    let value = row.try_get(row.len() - 2)?;
    let metadata = row.try_get(row.len() - 1)?;
    let analyze = || use_document(analyzer.analyze_entry(value, metadata));

    Ok(if row.raw_size_bytes() <= MAX_INLINE_ROW_BYTES { analyze() } else { outside_worker_thread(analyze) })
}

/// Returns a query for the candidates' namespaces, keys and distances.
fn candidate_rows(sql: &mut SqlBuilder, candidates: &[&Candidate]) -> String {
    let namespaces = sql.parameter(candidates.iter().map(|row| row.namespace.clone()).collect::<Vec<_>>());
    let keys = sql.parameter(candidates.iter().map(|row| row.key.clone()).collect::<Vec<_>>());
    let distances = sql.parameter(candidates.iter().map(|row| row.lower_bound).collect::<Vec<_>>());

    format!("select unnest({namespaces}::text[]), unnest({keys}::text[]), unnest({distances}::float8[])")
}
