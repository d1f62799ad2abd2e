//! Samples a table's filterable columns, from which the search planner estimates filter
//! selectivity.

pub mod entries;
mod random_rows;

use crate::pool::pipeline;
use crate::pool::pipeline::BoundStatement;
use crate::pool::session::ReadSettings;
use crate::pool::statement::SqlBuilder;
use crate::pool::{ShardError, WorkerPool};
use crate::sql::ShardTable;
use atoll_core::search::sample::{SampledRow, TableSample};
use atoll_proto::types::json::PlainJson;
use random_rows::random_rows;
use std::time::SystemTime;
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::Json;

const SAMPLE_ROWS: u32 = 600;
/// The limit on a sample's metadata and tags as text, because samples stay in memory. Rows beyond
/// the limit omit both. The rows are in random order, so the cut does not favor small ones.
const MAX_SAMPLE_BYTES: i64 = 600 * 1_024;

/// Samples up to 600 rows. `table_rows` is the table's estimated row count.
pub async fn sample_table(
    pool: &WorkerPool,
    table: &ShardTable,
    table_rows: u64,
    deadline: Instant,
) -> Result<TableSample, ShardError> {
    let statement = statement(table, table_rows);
    let bound = BoundStatement { text: &statement.text, params: statement.params() };
    let settings = ReadSettings::with_deadline(deadline);
    let result_rows = pipeline::read(pool, table.read_access(), &settings, bound, deadline).await?;

    let classify = |error| ShardError::from_postgres(pool.worker(), error);
    let mut rows = Vec::new();
    let mut omitted_namespaces = Vec::new();
    for row in &result_rows {
        match decode_row(row).map_err(classify)? {
            Some(complete) => rows.push(complete),
            None => omitted_namespaces.push(row.try_get(0).map_err(classify)?),
        }
    }

    Ok(TableSample::new(rows, omitted_namespaces))
}

fn statement(table: &ShardTable, table_rows: u64) -> SqlBuilder {
    let columns = "namespace, key, metadata, tags, created_at, updated_at, left(value, 200) as value";
    let random = random_rows(columns, table, table_rows, SAMPLE_ROWS, |_| {});

    // Measure the text, because the stored values may be compressed.
    let mut sql = SqlBuilder::new(
        "select namespace, key, case when fits then metadata end, case when fits then tags end, created_at, updated_at, \
         value from (select *, sum(octet_length(metadata::text) + octet_length(tags::text)) \
         over (rows unbounded preceding) <= ",
    );
    sql.values = random.values;
    sql.bind(MAX_SAMPLE_BYTES).push(" as fits from (").push(&random.text).push(") as drawn) as summed");
    sql
}

/// Returns `None` if the row's metadata and tags were omitted.
fn decode_row(row: &Row) -> Result<Option<SampledRow>, tokio_postgres::Error> {
    let Some(Json(PlainJson(metadata))) = row.try_get(2)? else { return Ok(None) };

    Ok(Some(SampledRow {
        namespace: row.try_get(0)?,
        key: row.try_get(1)?,
        value: row.try_get(6)?,
        metadata,
        tags: row.try_get(3)?,
        created_micros: to_unix_micros(row.try_get(4)?),
        updated_micros: to_unix_micros(row.try_get(5)?),
    }))
}

fn to_unix_micros(time: SystemTime) -> i64 {
    let to_micros = |duration: std::time::Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
    match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => to_micros(after),
        Err(before) => -to_micros(before.duration()),
    }
}
