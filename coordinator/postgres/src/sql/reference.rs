//! Statements that keep the copies of a reference collection identical. A reference collection is
//! not sharded: every group has a full copy.
//!
//! A write goes to the authoritative copy, which serves reads, under an advisory lock on its server
//! (the writer lock), so that all copies apply changes in the same order. The affected rows are
//! then copied to the others. This is idempotent: a retry completes an interrupted write, and a
//! stale copy is repaired by copying the rows whose digests differ.
//!
//! A partitioned writer loses the writer lock without noticing. A write to a secondary copy therefore takes
//! that server's *copy lock*, and then confirms that it still holds the writer lock. Any later writer gets
//! the copy lock after it, so a late statement cannot overwrite newer rows.

use super::row;
use super::write::set_excluded_content;
use crate::pool::pipeline;
use crate::pool::pipeline::BoundStatement;
use crate::pool::session::ReadSettings;
use crate::pool::statement::{EncodedVector, SqlBuilder};
use crate::pool::unless_superseded;
use crate::pool::{PROBE_SQL, PooledConnection, ShardError, WorkerPool};
use crate::sql::ShardTable;
use atoll_fairness::MemorySize;
use atoll_proto::api::entry::EntryId;
use atoll_proto::types::metadata::StoredMetadata;
use atoll_proto::{EntryKey, Namespace};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_postgres::Row;
use tokio_postgres::types::Json;
use tokio_util::task::AbortOnDropHandle;

/// The first key of the advisory lock. The second is the collection ID.
const LOCK_CLASS: i32 = 0x6174_6f6c;
/// The first key of the copy lock.
const COPY_LOCK_CLASS: i32 = LOCK_CLASS + 1;

/// The SQL for a row's digest. Every change to a row alters its version or a timestamp. Timestamps
/// are hashed as numbers, because their text depends on the server's settings.
const ROW_DIGEST: &str = "hashtextextended(row(namespace, key, version, extract(epoch from created_at), \
    extract(epoch from updated_at), extract(epoch from expires_at))::text, 0)";

/// The server revokes the lock from a holder that has sent no heartbeat for this long.
const LOCK_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The time that a writer may renew the lock beyond its deadline.
const LOCK_GRACE_WINDOW: Duration = Duration::from_secs(10);
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The exclusive right to write a reference collection, held as an advisory lock in an open
/// transaction, which also works through a pooler. The transaction holds no snapshot while it is idle.
/// The lock is released by [`WriterLock::release`] or when the connection closes.
pub struct WriterLock {
    connection: Arc<PooledConnection>,
    heartbeats: AbortOnDropHandle<()>,
    /// The second key of the advisory locks.
    lock_id: i32,
}

impl WriterLock {
    /// Waits for the collection's lock.
    ///
    /// An idle timeout revokes the lock from a holder that is partitioned, frozen or far past its deadline.
    /// TCP keepalives would not, because a pooler or a frozen coordinator's kernel responds to them.
    ///
    /// # Errors
    ///
    /// Fails if the deadline passes, the connection fails, or the server is superseded.
    pub async fn acquire(pool: &WorkerPool, collection: u64, deadline: Instant) -> Result<Self, ShardError> {
        unless_superseded(pool, Self::lock(pool, collection, deadline)).await
    }

    async fn lock(pool: &WorkerPool, collection: u64, deadline: Instant) -> Result<Self, ShardError> {
        let mut connection = pool.connection(deadline).await?;

        let lock_id = collection as i32;
        let idle_timeout_ms = LOCK_IDLE_TIMEOUT.as_millis();
        let begin = format!(
            "begin; {}; set local lock_timeout = 0; set local idle_in_transaction_session_timeout = {idle_timeout_ms}; \
             select pg_advisory_xact_lock({LOCK_CLASS}, {lock_id})",
            pipeline::statement_timeout_sql(deadline)
        );

        let locked = timeout_at(deadline, async {
            let session = connection.start();
            session.batch_execute(&session.opening_sql(&begin)).await
        });
        match locked.await {
            Ok(Ok(())) => {
                let connection = Arc::new(connection);
                let heartbeats = tokio::spawn(send_heartbeats(connection.clone(), deadline + LOCK_GRACE_WINDOW));
                Ok(Self { connection, heartbeats: AbortOnDropHandle::new(heartbeats), lock_id })
            }
            Ok(Err(error)) => {
                connection.discard();
                Err(pool.handle_error(error))
            }
            Err(_) => Err(ShardError::DeadlineExceeded { worker: pool.worker().to_owned() }),
        }
    }

    /// Returns true if the connection has closed, so that another writer may hold the lock.
    pub fn is_lost(&self) -> bool {
        self.connection.session().is_closed()
    }

    /// Commits `statement` on a secondary copy, before any write of a later holder of this lock.
    async fn write_copy(
        &self,
        pool: &WorkerPool,
        table: &ShardTable,
        statement: &BoundStatement<'_>,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let lock_copy = BoundStatement {
            text: "select pg_advisory_xact_lock($1, $2)",
            params: vec![&COPY_LOCK_CLASS, &self.lock_id],
        };

        let write = pool.run_on(table.write_access(), deadline, async |session| {
            // Build the transaction after checkout, so that its timeout excludes the time spent queued.
            let transaction = pipeline::write_transaction(table.settings.durability, deadline);
            transaction.begin_with(session, &lock_copy).await?;

            // The writer lock lasts as long as its session.
            self.connection.session().batch_execute("").await?;
            transaction.commit_after(session, statement).await
        });

        write.await.map(drop)
    }

    /// Releases the lock.
    pub async fn release(self) {
        self.heartbeats.abort();
        drop(self.heartbeats.await);

        let mut connection = Arc::into_inner(self.connection).expect("the heartbeat task has ended");
        let unlocked = connection.start().batch_execute("commit");
        match timeout(UNLOCK_TIMEOUT, unlocked).await {
            Ok(Ok(())) => connection.finish(),
            // Closing the connection also releases the lock.
            Ok(Err(_)) | Err(_) => connection.discard(),
        }
    }
}

/// Restarts the session's idle timeout periodically, up to the time `until` or a connection failure.
async fn send_heartbeats(connection: Arc<PooledConnection>, until: Instant) {
    while Instant::now() < until {
        sleep(HEARTBEAT_INTERVAL).await;

        if connection.session().batch_execute(&PROBE_SQL).await.is_err() {
            return;
        }
    }
}

/// Returns the count and digest sum of the rows that expire after `cutoff` or never. Identical
/// copies have equal checksums. The aggregate always yields a row, so the result is never `None`.
pub async fn checksum(
    pool: &WorkerPool,
    table: &ShardTable,
    cutoff: SystemTime,
    deadline: Instant,
) -> Result<Option<(i64, String)>, ShardError> {
    let text = format!(
        "select count(*), coalesce(sum({ROW_DIGEST}), 0)::text from {} where expires_at is null or expires_at > $1",
        table.quoted()
    );
    let statement = BoundStatement { text: &text, params: vec![&cutoff] };
    let settings = ReadSettings::with_deadline(deadline);
    let rows = pipeline::read(pool, table.read_access(), &settings, statement, deadline).await?;

    let classify = |error| ShardError::from_postgres(pool.worker(), error);
    let decode = |row: &Row| Ok((row.try_get(0).map_err(classify)?, row.try_get(1).map_err(classify)?));
    rows.first().map(decode).transpose()
}

/// Returns the IDs and digests of at most `limit` rows after `after`, in ID order.
pub async fn digests(
    pool: &WorkerPool,
    table: &ShardTable,
    after: Option<&EntryId>,
    limit: usize,
    deadline: Instant,
) -> Result<Vec<(EntryId, i64)>, ShardError> {
    let text = format!(
        "select namespace, key, {ROW_DIGEST} from {} where (namespace, key) > ($1::text, $2::text) \
         order by namespace, key limit $3",
        table.quoted()
    );

    // Namespaces and keys are never empty, so every ID sorts after the empty pair.
    let (namespace, key) = after.map_or(("", ""), |id| (id.namespace.as_str(), id.key.as_str()));
    let limit = limit as i64;
    let statement = BoundStatement { text: &text, params: vec![&namespace, &key, &limit] };

    let settings = ReadSettings::with_deadline(deadline).force_index_scan();
    let rows = pipeline::read(pool, table.read_access(), &settings, statement, deadline).await?;

    let classify = |error| ShardError::from_postgres(pool.worker(), error);
    let malformed = |source| ShardError::MalformedRow { worker: pool.worker().to_owned(), source };
    let decode = |row: &Row| {
        let namespace: &str = row.try_get(0).map_err(classify)?;
        let key: &str = row.try_get(1).map_err(classify)?;

        let namespace = Namespace::parse(namespace).map_err(|error| malformed(Box::new(error)))?;
        let key = EntryKey::parse(key).map_err(|error| malformed(Box::new(error)))?;
        Ok((EntryId { namespace, key }, row.try_get(2).map_err(classify)?))
    };
    rows.iter().map(decode).collect()
}

/// A complete row, including its version and timestamps, for transfer to another copy.
#[derive(Debug)]
pub struct StoredRow {
    namespace: String,
    key: String,
    value: Option<String>,
    metadata: Json<StoredMetadata>,
    tags: Vec<String>,
    embedding: Option<EncodedVector>,
    version: i64,
    created_at: SystemTime,
    updated_at: SystemTime,
    expires_at: Option<SystemTime>,
    ttl_seconds: Option<i64>,
}

/// Returns the approximate size in memory of each ID's row, in the order of `ids`.
pub async fn row_sizes(
    pool: &WorkerPool,
    table: &ShardTable,
    ids: &[EntryId],
    deadline: Instant,
) -> Result<Vec<usize>, ShardError> {
    let (namespaces, keys) = id_columns(ids);
    let mut sql = SqlBuilder::new(
        "select coalesce(array_agg(coalesce(octet_length(value), 0) \
         + coalesce(octet_length(metadata::text) + octet_length(tags::text), 0) order by id.ordinal), '{}') from unnest(",
    );
    sql.bind(namespaces).push("::text[], ").bind(keys).push("::text[]) with ordinality as id (n, k, ordinal) ");
    sql.push("left join ").push(&table.quoted()).push(" on namespace = id.n and key = id.k");

    let rows = super::read::query(pool, table, &sql, deadline).await?;
    let row = rows.first().expect("an aggregate returns one row");
    let payload_sizes: Vec<i32> = row.try_get(0).map_err(|error| ShardError::from_postgres(pool.worker(), error))?;

    let fixed_bytes = size_of::<StoredRow>() + table.settings.dimensions.unwrap_or(0) as usize * size_of::<f32>();
    let sizes = ids.iter().zip(payload_sizes).map(|(id, bytes)| fixed_bytes + id.memory_bytes() + bytes as usize);
    Ok(sizes.collect())
}

/// Returns the stored rows for `ids`, including expired ones.
pub async fn read_rows(
    pool: &WorkerPool,
    table: &ShardTable,
    ids: &[EntryId],
    deadline: Instant,
) -> Result<Vec<StoredRow>, ShardError> {
    let embedding = if table.has_vectors() { ", embedding" } else { "" };
    let mut sql = SqlBuilder::new(format!(
        "select namespace, key, value, metadata, tags, version, created_at, updated_at, expires_at, \
         ttl_seconds{embedding} from {} where (namespace, key) in (select * from unnest(",
        table.quoted()
    ));
    let (namespaces, keys) = id_columns(ids);
    sql.bind(namespaces).push("::text[], ").bind(keys).push("::text[]))");

    let statement = BoundStatement { text: &sql.text, params: sql.params() };
    let settings = ReadSettings::with_deadline(deadline);
    let rows = pipeline::read(pool, table.read_access(), &settings, statement, deadline).await?;

    let mut stored = Vec::with_capacity(rows.len());
    for row in rows {
        let classify = |error| ShardError::from_postgres(pool.worker(), error);
        let vector_type = table.settings.vector_type;
        let vector = if table.has_vectors() { row::embedding(pool.worker(), vector_type, &row, 10)? } else { None };

        stored.push(StoredRow {
            namespace: row.try_get(0).map_err(classify)?,
            key: row.try_get(1).map_err(classify)?,
            value: row.try_get(2).map_err(classify)?,
            metadata: row.try_get(3).map_err(classify)?,
            tags: row.try_get(4).map_err(classify)?,
            version: row.try_get(5).map_err(classify)?,
            created_at: row.try_get(6).map_err(classify)?,
            updated_at: row.try_get(7).map_err(classify)?,
            expires_at: row.try_get(8).map_err(classify)?,
            ttl_seconds: row.try_get(9).map_err(classify)?,
            embedding: vector.map(|vector| EncodedVector::new(vector.as_slice(), vector_type)),
        });
    }

    Ok(stored)
}

/// Makes this copy match `rows` for the given `ids`. An ID without a row in `rows` is deleted.
pub async fn sync_rows(
    lock: &WriterLock,
    pool: &WorkerPool,
    table: &ShardTable,
    ids: &[EntryId],
    rows: &[StoredRow],
    deadline: Instant,
) -> Result<(), ShardError> {
    let text = sync_statement(table);
    let (ids_namespaces, ids_keys) = id_columns(ids);

    macro_rules! column {
        ($field:ident) => {
            rows.iter().map(|row| row.$field.clone()).collect::<Vec<_>>()
        };
    }
    let namespaces = column!(namespace);
    let keys = column!(key);
    let values = column!(value);
    let metadata: Vec<&Json<StoredMetadata>> = rows.iter().map(|row| &row.metadata).collect();
    let tags: Vec<Json<&Vec<String>>> = rows.iter().map(|row| Json(&row.tags)).collect();
    let versions = column!(version);
    let created = column!(created_at);
    let updated = column!(updated_at);
    let expires = column!(expires_at);
    let ttls = column!(ttl_seconds);
    let embeddings = column!(embedding);

    let mut params: Vec<&(dyn tokio_postgres::types::ToSql + Sync)> = vec![
        &ids_namespaces,
        &ids_keys,
        &namespaces,
        &keys,
        &values,
        &metadata,
        &tags,
        &versions,
        &created,
        &updated,
        &expires,
        &ttls,
    ];
    if table.has_vectors() {
        params.push(&embeddings);
    }

    lock.write_copy(pool, table, &BoundStatement { text: &text, params }, deadline).await
}

/// Commits a write that changes no row, and so needs no lock.
pub async fn write_nothing(pool: &WorkerPool, table: &ShardTable, deadline: Instant) -> Result<(), ShardError> {
    let text = format!("delete from {} where false", table.quoted());
    let statements = [BoundStatement { text: &text, params: Vec::new() }];

    let write = pool.run_on(table.write_access(), deadline, async |session| {
        let transaction = pipeline::write_transaction(table.settings.durability, deadline);
        pipeline::run_transaction(session, &transaction, &statements).await
    });
    write.await.map(drop)
}

fn sync_statement(table: &ShardTable) -> String {
    let quoted = table.quoted();
    let set_content = set_excluded_content(table);
    let (embedding_param, embedding_column) = if table.has_vectors() {
        (format!(", $13::{}[]", table.vector_type()), ", embedding")
    } else {
        (String::new(), "")
    };

    format!(
        "with ids as (select * from unnest($1::text[], $2::text[]) as t(namespace, key)), \
         input as (select * from unnest($3::text[], $4::text[], $5::text[], $6::jsonb[], $7::jsonb[], $8::int8[], \
         $9::timestamptz[], $10::timestamptz[], $11::timestamptz[], $12::int8[]{embedding_param}) \
         as t(namespace, key, value, metadata, tags, version, created_at, updated_at, expires_at, \
         ttl_seconds{embedding_column})), \
         gone as (delete from {quoted} as e using ids as d where e.namespace = d.namespace and e.key = d.key \
         and not exists \
         (select from input as i where i.namespace = d.namespace and i.key = d.key)) \
         insert into {quoted} as e (namespace, key, value, metadata, tags, version, created_at, updated_at, \
         expires_at, ttl_seconds{embedding_column}) \
         select namespace, key, value, metadata, array(select jsonb_array_elements_text(tags)), version, created_at, \
         updated_at, expires_at, ttl_seconds{embedding_column} from input \
         order by namespace collate \"C\", key collate \"C\" \
         on conflict (namespace, key) do update set {set_content}, version = excluded.version, \
         created_at = excluded.created_at, updated_at = excluded.updated_at, expires_at = excluded.expires_at, \
         ttl_seconds = excluded.ttl_seconds"
    )
}

fn id_columns(ids: &[EntryId]) -> (Vec<String>, Vec<String>) {
    ids.iter().map(|id| (id.namespace.to_string(), id.key.to_string())).unzip()
}
