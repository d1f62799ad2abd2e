//! Bulk import of rows with binary `COPY`.

use super::row::encode_ttl;
use super::write::{self, ReplacePolicy, WriteRow};
use crate::pool::pipeline;
use crate::pool::pipeline::WriteOutput;
use crate::pool::{ShardError, WorkerPool, WorkerSession};
use crate::sql::ShardTable;
use std::pin::pin;
use tokio::time::Instant;
use tokio_postgres::Error;
use tokio_postgres::binary_copy::BinaryCopyInWriter;
use tokio_postgres::types::{Json, ToSql, Type};

/// Atomically writes rows of one shard, by copying them into a temporary table and merging that.
///
/// If several rows have the same ID, the last one wins. No row keeps its stored vector.
/// `WriteRow::restored` must be set on all rows or on none.
///
/// `batch_id` must be 32 random hexadecimal digits. A retry with the same ID changes nothing if the first
/// attempt committed within the last 24 hours, so it cannot overwrite later writes.
pub async fn import(
    pool: &WorkerPool,
    table: &ShardTable,
    rows: &[&WriteRow],
    batch_id: &str,
    deadline: Instant,
) -> Result<WriteOutput<()>, ShardError> {
    pool.run_on(table.write_access(), deadline, async |session| {
        let transaction = pipeline::write_transaction(table.settings.durability, deadline);

        // The agent recounts a table when its statistics change. Without the flush, an idle backend
        // holds them back for up to 10 s.
        let opening = transaction.opening_sql(session);
        let begin = format!("{opening}; {}; select pg_stat_force_next_flush()", create_staging_sql(table));
        session.batch_execute(&begin).await?;

        copy_in(session, table, rows).await?;
        merge_staged_rows(session, table, rows, batch_id).await?;

        let lsn = transaction.commit(session).await?;
        Ok(WriteOutput { value: (), lsn })
    })
    .await
}

fn create_staging_sql(table: &ShardTable) -> String {
    let embedding = if table.has_vectors() { format!(", embedding {}", table.vector_type()) } else { String::new() };

    // The collation matches the entry table's, so that IDs are sorted only once. The table is named
    // after its vector type, so that a cached statement is valid for every table of that name.
    format!(
        "create temp table {} (place int8, namespace text collate \"C\", key text collate \"C\", value text, \
         metadata jsonb, tags text[], ttl_seconds int8, \
         version int8, created_at timestamptz, updated_at timestamptz, expires_at timestamptz, \
         embedding_digest int8{embedding}) \
         on commit drop",
        staging_table(table)
    )
}

fn staging_table(table: &ShardTable) -> &'static str {
    match (table.has_vectors(), table.vector_type()) {
        (false, _) => "incoming_plain",
        (true, "halfvec") => "incoming_halfvec",
        (true, _) => "incoming_vector",
    }
}

async fn copy_in(session: &WorkerSession, table: &ShardTable, rows: &[&WriteRow]) -> Result<(), Error> {
    let embedding = if table.has_vectors() { ", embedding" } else { "" };
    let copy = format!(
        "copy {} (place, namespace, key, value, metadata, tags, ttl_seconds, \
         version, created_at, updated_at, expires_at, embedding_digest{embedding}) from stdin (format binary)",
        staging_table(table)
    );

    let mut types = vec![Type::INT8, Type::TEXT, Type::TEXT, Type::TEXT, Type::JSONB, Type::TEXT_ARRAY];
    types.extend([Type::INT8, Type::INT8, Type::TIMESTAMPTZ, Type::TIMESTAMPTZ, Type::TIMESTAMPTZ, Type::INT8]);
    if table.has_vectors() {
        let probe = session.prepare_cached(&format!("select null::{}", table.vector_type())).await?;
        types.push(probe.columns()[0].type_().clone());
    }

    let sink = session.copy_in(&copy).await?;
    let mut writer = pin!(BinaryCopyInWriter::new(sink, &types));
    for (ordinal, row) in rows.iter().enumerate() {
        let ordinal = ordinal as i64;
        let metadata = Json(&row.metadata);
        let embedding = row.embedding(table);
        let ttl_seconds = encode_ttl(row.ttl_seconds);

        let restored = row.restored.as_ref();
        let version = restored.map(|restored| restored.version);
        let expires_at = restored.and_then(|restored| restored.expires_at);
        let created_at = restored.map(|restored| restored.created_at).or(row.created_at);
        let updated_at = restored.map(|restored| restored.updated_at);

        let mut values: Vec<&(dyn ToSql + Sync)> =
            vec![&ordinal, &row.namespace, &row.key, &row.value, &metadata, &row.tags, &ttl_seconds];
        values.extend([&version as &(dyn ToSql + Sync), &created_at, &updated_at, &expires_at, &row.embedding_digest]);
        if table.has_vectors() {
            values.push(&embedding);
        }

        writer.as_mut().write(&values).await?;
    }

    writer.finish().await.map(|_| ())
}

/// Merges the staged `rows` into the entry table, unless `batch_id` is already recorded.
async fn merge_staged_rows(
    session: &WorkerSession,
    table: &ShardTable,
    rows: &[&WriteRow],
    batch_id: &str,
) -> Result<(), Error> {
    let ttl = table.settings.ttl_seconds.map(f64::from);
    let is_restore = rows.iter().any(|row| row.restored.is_some());
    debug_assert!(rows.iter().all(|row| row.restored.is_some() == is_restore), "a batch restores all rows or none");

    let mut params: Vec<&(dyn ToSql + Sync)> = vec![&batch_id];
    let merge = if is_restore {
        restore_statement(table)
    } else {
        params.push(&ttl);
        import_statement(table)
    };

    let statement = session.prepare_cached(&merge).await?;
    session.query_one(&statement, &params).await?;
    Ok(())
}

fn import_statement(table: &ShardTable) -> String {
    merge_statement(table, TIME_COLUMNS, |table, rows| write::merge(table, rows, ReplacePolicy::Any))
}

fn restore_statement(table: &ShardTable) -> String {
    merge_statement(table, "version, created_at, updated_at, expires_at", write::restore)
}

/// The creation and expiry times of a newly written row. `$2` is the collection's TTL in seconds.
const TIME_COLUMNS: &str = "coalesce(created_at, now()) as created_at, \
    now() + make_interval(secs => coalesce(ttl_seconds, $2::float8)) as expires_at";

/// Returns a statement that records the batch ID `$1` and merges the staged rows, or does nothing
/// if the ID is already recorded. It waits for an earlier attempt that is still in progress.
/// `extra_columns` are the version and time columns that `merge` needs.
///
/// PostgreSQL locks the tables in the order of the CTEs, and every writer must lock the idempotency
/// table first. The merge is a CTE because the main statement's table would be locked before it.
fn merge_statement(table: &ShardTable, extra_columns: &str, merge: impl Fn(&ShardTable, &str) -> String) -> String {
    let embedding = if table.has_vectors() { ", embedding" } else { "" };
    let digest = write::if_digests(table, ", embedding_digest");
    let rows = format!(
        "(select distinct on (namespace, key) namespace, key, value, metadata, tags{embedding}{digest}, ttl_seconds, \
         {extra_columns} from {} where exists (select from noted) \
         order by namespace, key, place desc) as last",
        staging_table(table)
    );

    format!(
        "with noted as (insert into {} (key, request_hash) values ($1::text::uuid, '') \
         on conflict (key) do nothing \
         returning key), merged as ({} returning key) select count(*) from merged",
        table.idempotency_table(),
        merge(table, &rows)
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::sql::testing::{assert_sql_snapshot, one_line, table_with_vectors};
    use atoll_proto::{CollectionName, CollectionSettings};

    #[test]
    fn merge_records_the_batch_before_it_touches_entries() {
        let name = CollectionName::parse("c").unwrap();
        let settings = CollectionSettings::memory_entries();
        let table = ShardTable::in_schema("s0003_g2", &name, &settings);
        let text = one_line(&merge_statement(&table, TIME_COLUMNS, write::restore));
        assert!(text.starts_with("with noted as (insert into \"s0003_g2\".\"_idempotency\" "), "{text}");
        assert!(text.contains(" merged as (insert into \"s0003_g2\".\"c\" as e "), "{text}");
        assert!(text.contains(" from incoming_vector where exists (select from noted) order by "), "{text}");
        assert!(text.ends_with(" returning key) select count(*) from merged"), "{text}");
    }

    #[test]
    fn merges_match_their_snapshots() {
        let table = table_with_vectors();

        assert_sql_snapshot("import_merge", &import_statement(&table));
        assert_sql_snapshot("import_restore", &restore_statement(&table));
    }
}
