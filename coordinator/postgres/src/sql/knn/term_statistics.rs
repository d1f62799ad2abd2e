//! Counts a keyword query's terms in the rows that an agent's text index does not reflect: the
//! rows that were written, deleted or have expired since the index's position.

use super::keyword::{NO_TEXT, analyze_row, text_columns};
use super::statements::{PlannedStatement, exact_tail_condition, push_exclusion, push_scope};
use super::{SearchScope, run_pipeline};
use crate::pool::lock_wait::TableAccess;
use crate::pool::session::{ReadSettings, WorkerSession};
use crate::pool::statement::{SqlBuilder, Xid8};
use crate::pool::{ShardError, WorkerPool};
use crate::sql::read::NOT_EXPIRED;
use crate::sql::{LsnTracking, ReadOutput, ShardTable};
use atoll_core::search::bm25::KeywordSearch;
use atoll_fairness::memory::Reservation;
use atoll_proto::Namespace;
use atoll_proto::internal::index::{Epoch, IndexPosition, RowId, TermStatistics};
use parking_lot::Mutex;
use postgres_protocol::escape::escape_literal;
use tokio::time::Instant;
use tokio_postgres::Row;

/// The ID of a changed row is in a growing list, and then in the request to the agent.
const CHANGED_ROW_COPIES: usize = 3;

/// The tables to count on one worker.
#[derive(Debug)]
pub struct CountBatch<'a> {
    pub keyword: &'a KeywordSearch,
    /// Namespaces to leave out.
    pub exclude: &'a [Namespace],
    pub tables: Vec<TableCount<'a>>,
    /// The PostgreSQL run to which the positions refer.
    pub epoch: Epoch,
}

/// The rows to count in one table.
#[derive(Debug)]
pub struct TableCount<'a> {
    pub table: &'a ShardTable,
    pub scope: &'a SearchScope,
    /// The position of the table's text index. `None` counts every row in the scope.
    pub since: Option<&'a IndexPosition>,
}

/// The result of [`count_terms`].
#[derive(Debug, Default)]
pub struct CountedRows {
    /// The statistics of the counted rows.
    pub totals: TermStatistics,
    /// The rows that changed since a position. Each table is given by its index in the batch.
    pub changed_rows: Vec<RowId>,
    /// The tables whose indexes may have rows that were deleted without a tombstone. The indexes' counts
    /// include such rows.
    pub stale_tables: Vec<usize>,
    /// The reservation for `changed_rows`, and for the request that sends them to the agent.
    memory: Reservation,
}

/// Runs a batch. Returns `None` if its positions come from another run of the server.
///
/// Cancel safe: dropping the future cancels the running statement.
///
/// # Errors
///
/// Fails if any statement fails, or if a row cannot be decoded.
pub async fn count_terms(
    pool: &WorkerPool,
    batch: &CountBatch<'_>,
    tracking: LsnTracking,
    deadline: Instant,
) -> Result<Option<ReadOutput<CountedRows>>, ShardError> {
    let statements = statements(batch, deadline);
    let run = async |session: &WorkerSession| {
        let has_positions = batch.tables.iter().any(|table| table.since.is_some());
        if has_positions && !session.is_in_epoch(batch.epoch, &statements[0].settings).await? {
            return Ok(None);
        }

        // Rows are counted as they arrive, because a table without an index returns all of its rows.
        let counted = Mutex::new(CountedRows { totals: batch.keyword.empty_statistics(), ..CountedRows::default() });
        let decoder = |first_table| {
            let counted = &counted;
            move |row| {
                let mut counted = counted.lock();
                let added_bytes = counted
                    .add(batch.keyword, first_table, &row)
                    .map_err(|error| ShardError::from_postgres(pool.worker(), error))?;
                counted.memory.grow(CHANGED_ROW_COPIES * added_bytes).map_err(ShardError::Memory)
            }
        };
        let output = run_pipeline(session, &statements, tracking, decoder).await?;

        let counted = counted.into_inner();
        Ok(Some(output.and_then(|results| results.into_iter().try_for_each(|rows| rows.map(drop)).map(|()| counted))))
    };

    let tables = batch.tables.iter().map(|count| count.table.quoted()).collect();
    let access = TableAccess { tables, is_write: false };
    pool.run_on(access, deadline, run).await?.transpose()
}

/// Returns one statement for a range of namespaces if all tables have an index, and otherwise one
/// per table, which avoids preparing a text for each subset.
fn statements(batch: &CountBatch<'_>, deadline: Instant) -> Vec<PlannedStatement> {
    let is_union = batch.tables.iter().all(|table| table.since.is_some() && table.scope.is_range());
    let chunks = batch.tables.chunks(if is_union { batch.tables.len().max(1) } else { 1 });
    let custom_plan = ReadSettings::with_deadline(deadline);

    let planned = chunks.enumerate().map(|(first_table, tables)| PlannedStatement {
        sql: statement(batch, tables),
        settings: if tables[0].since.is_some() { custom_plan.force_index_scan() } else { custom_plan },
        first_table,
    });
    planned.collect()
}

/// Returns a statement whose rows have a table number, the ID of a changed row, whether the row is live,
/// and its text. A row that has only its number marks a stale table.
fn statement(batch: &CountBatch<'_>, tables: &[TableCount<'_>]) -> SqlBuilder {
    let text = text_columns(&batch.keyword.analyzer);
    let mut sql = SqlBuilder::new("");
    let in_scope = sql.fragment(|sql| {
        push_scope(sql, tables[0].scope);
        push_exclusion(sql, batch.exclude);
    });

    let mut selects = Vec::new();
    for (number, TableCount { table, since, .. }) in tables.iter().enumerate() {
        let name = table.quoted();
        let Some(position) = since else {
            selects.push(format!(
                "select {number}, null::text, null::text, true, {text} from {name} where {in_scope} and {NOT_EXPIRED}"
            ));
            continue;
        };

        let in_tail = exact_tail_condition(&mut sql, &position.cursor);
        let time = sql.parameter(position.time);
        let xmax = sql.parameter(Xid8(position.cursor.xmax));
        let in_progress = sql.parameter(position.cursor.in_progress.iter().copied().map(Xid8).collect::<Vec<_>>());
        let oid = format!("{}::regclass", escape_literal(&name));

        selects.push(format!(
            "select {number}, namespace, key, {NOT_EXPIRED}, {text} from {name} \
             where {in_tail} and ({in_scope}) is true \
             union all select {number}, namespace, key, false, {NO_TEXT} from {name} \
             where expires_at > {time} and expires_at <= now() and ({in_scope}) is true \
             union all select {number}, namespace, key, false, {NO_TEXT} from atoll.deleted_rows \
             where table_oid = {oid} and {in_tail} and ({in_scope}) is true \
             union all select {number}, null, null, null, {NO_TEXT} \
             where atoll.has_unrecorded_deletes({oid}, {xmax}, {in_progress})"
        ));
    }

    sql.push(&selects.join(" union all "));
    sql
}

impl CountedRows {
    /// Counts a row, and returns the bytes that it adds to `changed_rows`.
    fn add(&mut self, keyword: &KeywordSearch, first_table: usize, row: &Row) -> Result<usize, tokio_postgres::Error> {
        let table = first_table + row.try_get::<_, i32>(0)?.unsigned_abs() as usize;
        let Some(is_live) = row.try_get(3)? else {
            self.stale_tables.push(table);
            return Ok(0);
        };

        if is_live {
            analyze_row(&keyword.analyzer, row, |document| document.count(&keyword.query.terms, &mut self.totals))?;
        }

        let (Some(namespace), Some(key)) = (row.try_get(1)?, row.try_get(2)?) else { return Ok(0) };
        let id = RowId { table: table as u32, namespace, key };
        let bytes = size_of::<RowId>() + id.namespace.len() + id.key.len();

        self.changed_rows.push(id);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::testing::{assert_sql_snapshot, table_with_vectors};
    use atoll_proto::api::text::{MatchMode, TextIndexSettings};
    use atoll_proto::internal::index::Cursor;
    use std::time::SystemTime;

    #[test]
    fn count_of_changed_rows_matches_its_snapshot() {
        let keyword = KeywordSearch::new(&TextIndexSettings::default(), "tea", MatchMode::Any);
        let table = table_with_vectors();
        let scope = SearchScope::Prefix("n".to_owned());
        let cursor = Cursor { xmax: 1_000, in_progress: vec![999] };
        let position = IndexPosition { cursor, time: SystemTime::UNIX_EPOCH };

        let tables = vec![TableCount { table: &table, scope: &scope, since: Some(&position) }];
        let batch = CountBatch { keyword: &keyword, exclude: &[], tables, epoch: Epoch::default() };
        assert_sql_snapshot("keyword_term_statistics", &statement(&batch, &batch.tables).text);
    }
}
