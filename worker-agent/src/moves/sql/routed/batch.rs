//! Lists a source's keys in batches, and copies the rows of a batch to this group's copies.

use super::failed;
use super::markers::Marker;
use super::transfer::{self, KeyArrays, RowTransfer};
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::TableSpec;
use atoll_proto::internal::agent::{DesiredCollection, IDEMPOTENCY_TABLE};
use atoll_proto::internal::index::tail_sql;
use atoll_proto::internal::moves::MoveSpec;
use atoll_proto::types::shard_map::ShardMap;
use atoll_proto::{GroupId, ShardId};
use postgres_protocol::escape::escape_literal;
use std::collections::{BTreeMap, BTreeSet};

/// The keys in one batch of the initial copy.
const INITIAL_BATCH_KEYS: usize = 2_000;
/// A batch of the initial copy also ends once its rows have about this size. The rate limit, the disk
/// reserve and the command's deadline are checked only between batches.
const INITIAL_BATCH_BYTES: u64 = 16 << 20;
/// The keys in one batch of changes. Fewer, because each row also updates the copy's indexes.
const CHANGE_BATCH_KEYS: usize = 500;
/// The idempotency records that are held in memory at once. One can describe a large request.
const RECORD_BATCH_KEYS: usize = 200;

/// A row's primary key. An idempotency record has an empty namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowKey {
    pub(super) namespace: String,
    pub(super) key: String,
}

/// The changed keys of each table, by the table's index in [`SourceTable::list`].
type ChangedKeys = BTreeMap<usize, BTreeSet<RowKey>>;

/// A table of a source shard.
#[derive(Debug)]
pub(super) struct SourceTable<'a> {
    /// The quoted, qualified name.
    pub(super) name: String,
    /// `None` for the idempotency table.
    collection: Option<&'a DesiredCollection>,
}

/// The result of one batch of the initial copy.
pub(super) struct InitialBatch {
    /// The key after which the next batch starts. `None` at the end of the table.
    pub(super) resume_after: Option<RowKey>,
    pub(super) bytes: u64,
}

/// Copies rows from one source group. The caller begins and ends the sessions' transactions.
pub(super) struct BatchCopier<'a> {
    pub(super) spec: &'a MoveSpec,
    /// The ranges of all targets, including those on other groups.
    pub(super) targets: &'a ShardMap,
    /// A session on the source.
    pub(super) reader: &'a PgSession,
    /// A session on this server.
    pub(super) writer: &'a PgSession,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    /// The copies do not have the keys yet.
    Insert,
    /// The keys are deleted from the copies first, so a key that the source lacks stays deleted.
    Replace,
}

impl<'a> SourceTable<'a> {
    /// Returns all tables of a source group.
    pub(super) fn list(spec: &'a MoveSpec, group: GroupId) -> Vec<Self> {
        let mut tables = Vec::new();
        for source in spec.sources.iter().filter(|source| source.group == group) {
            let schema = source.schema();
            tables.push(Self { name: qualified(&schema, IDEMPOTENCY_TABLE), collection: None });
            for collection in &spec.collections {
                tables.push(Self { name: qualified(&schema, collection.name.as_str()), collection: Some(collection) });
            }
        }
        tables
    }
}

impl BatchCopier<'_> {
    /// Copies the next rows of a table, in key order.
    pub(super) async fn copy_after(&self, table: &SourceTable<'_>, after: &RowKey) -> Result<InitialBatch, PgError> {
        let statement = next_keys_query(table);
        let rows = self.reader.query("list a source's keys", &statement, &[&after.namespace, &after.key]).await?;

        let mut keys = Vec::new();
        let mut estimated_bytes = 0;
        for row in &rows {
            keys.push(RowKey { namespace: row.get(0), key: row.get(1) });
            estimated_bytes += from_bigint(row.get(2));
            if estimated_bytes >= INITIAL_BATCH_BYTES {
                break;
            }
        }

        let bytes = self.insert_keys(table, &keys).await?;

        let is_full = keys.len() == INITIAL_BATCH_KEYS || estimated_bytes >= INITIAL_BATCH_BYTES;
        let resume_after = if is_full { keys.pop() } else { None };
        Ok(InitialBatch { resume_after, bytes })
    }

    /// Copies every key of `tables` with a write or a delete that the snapshot of `since` does not
    /// see. The reader must be in a REPEATABLE READ transaction.
    pub(super) async fn copy_changes(&self, tables: &[SourceTable<'_>], since: &Marker) -> Result<(), PgError> {
        let operation = "list a source's changes";
        let query = changes_query(tables);
        let fetch = format!("fetch {CHANGE_BATCH_KEYS} from changed_keys");

        // Planning takes time for each table, and a cursor cannot use a prepared statement. Only
        // changes that fill a batch therefore use a cursor.
        let one_batch = format!("{query} limit {CHANGE_BATCH_KEYS}");
        let mut rows = self.reader.query_prepared(operation, &one_batch, &[&since.snapshot]).await?;
        if rows.len() == CHANGE_BATCH_KEYS {
            let declare = format!("declare changed_keys no scroll cursor for\n{query}");
            self.reader.query(operation, &declare, &[&since.snapshot]).await?;
            rows = self.reader.query(operation, &fetch, &[]).await?;
        }

        loop {
            // A key can have several tombstones and a row. Copying it again in a later batch is
            // harmless, but twice in one batch would violate the primary key.
            let mut changes: ChangedKeys = BTreeMap::new();
            for row in &rows {
                let number = row.get::<_, i32>(0) as usize;
                changes.entry(number).or_default().insert(RowKey { namespace: row.get(1), key: row.get(2) });
            }

            self.replace_keys(tables, &changes).await?;

            if rows.len() < CHANGE_BATCH_KEYS {
                return Ok(());
            }
            rows = self.reader.query(operation, &fetch, &[]).await?;
        }
    }

    /// Copies the rows with these distinct keys, which the copies lack. Returns the number of bytes.
    async fn insert_keys(&self, table: &SourceTable<'_>, keys: &[RowKey]) -> Result<u64, PgError> {
        let keys: Vec<&RowKey> = keys.iter().collect();
        let Some(collection) = table.collection else { return self.copy_records(table, &keys).await };

        let mut bytes = 0;
        for transfer in self.transfers(table, collection, &keys, WriteMode::Insert)? {
            bytes += transfer.insert().await?;
        }
        Ok(bytes)
    }

    /// Gives the changed keys the state that they have on the source.
    async fn replace_keys(&self, tables: &[SourceTable<'_>], changes: &ChangedKeys) -> Result<(), PgError> {
        let mut transfers = Vec::new();
        for (number, keys) in changes {
            let table = &tables[*number];
            let keys: Vec<&RowKey> = keys.iter().collect();

            if let Some(collection) = table.collection {
                transfers.extend(self.transfers(table, collection, &keys, WriteMode::Replace)?);
            } else {
                self.copy_records(table, &keys).await?;
            }
        }

        transfer::replace_all(transfers).await
    }

    /// Returns a transfer for each of this group's copies that holds some of `keys`.
    ///
    /// The copies are addressed by their names before the cutover, so a shard that was taken over is
    /// never changed.
    fn transfers<'k>(
        &'k self,
        table: &'k SourceTable<'_>,
        collection: &DesiredCollection,
        keys: &[&'k RowKey],
        mode: WriteMode,
    ) -> Result<Vec<RowTransfer<'k>>, PgError> {
        let mut routed = self.route(table, keys, mode)?;

        let mut transfers = Vec::new();
        for target in self.spec.local_targets() {
            let Some(keys) = routed.remove(&target.shard) else { continue };

            transfers.push(RowTransfer {
                reader: self.reader,
                writer: self.writer,
                source: &table.name,
                copy: qualified(&self.spec.copy_schema(target), collection.name.as_str()),
                columns: copied_columns(collection),
                keys,
            });
        }
        Ok(transfers)
    }

    /// Groups keys by the target that holds them.
    fn route<'k>(
        &self,
        table: &SourceTable<'_>,
        keys: &[&'k RowKey],
        mode: WriteMode,
    ) -> Result<BTreeMap<ShardId, KeyArrays<'k>>, PgError> {
        let mut routed: BTreeMap<ShardId, KeyArrays<'k>> = BTreeMap::new();
        for RowKey { namespace, key } in keys {
            match self.target_of(namespace, key) {
                Some(shard) => {
                    let arrays = routed.entry(shard).or_default();
                    arrays.namespaces.push(namespace.as_str());
                    arrays.keys.push(key.as_str());
                }
                // This can be the tombstone of a row that an operator deleted after the error below.
                None if mode == WriteMode::Replace => {}
                None => {
                    return Err(failed(format!(
                        "table {} has rows of namespace `{namespace}` that are outside its shard's range and would \
                         be lost: save them and delete them from that table",
                        table.name
                    )));
                }
            }
        }
        Ok(routed)
    }

    /// Returns the target that holds a row. A shard that moves as a whole keeps all of its rows, even
    /// those that manual SQL has put outside its range.
    fn target_of(&self, namespace: &str, key: &str) -> Option<ShardId> {
        match (self.spec.sources.as_slice(), self.spec.targets.as_slice()) {
            ([_], [only_target]) => Some(only_target.shard),
            _ => self.targets.shard_of(namespace, key),
        }
    }

    /// Adds idempotency records to each of this group's copies. Returns their approximate size.
    async fn copy_records(&self, table: &SourceTable<'_>, keys: &[&RowKey]) -> Result<u64, PgError> {
        let mut bytes = 0;
        for batch in keys.chunks(RECORD_BATCH_KEYS) {
            bytes += self.copy_record_batch(table, batch).await?;
        }
        Ok(bytes)
    }

    async fn copy_record_batch(&self, table: &SourceTable<'_>, keys: &[&RowKey]) -> Result<u64, PgError> {
        let keys: Vec<&str> = keys.iter().map(|row| row.key.as_str()).collect();
        let statement = format!(
            "select key::text, encode(request_hash, 'hex'), outcome::text, created_at::text
               from {} where key = any ($1::uuid[])",
            table.name
        );
        let rows = self.reader.query("read a source's idempotency records", &statement, &[&keys]).await?;

        let columns: [Vec<Option<&str>>; 4] =
            std::array::from_fn(|column| rows.iter().map(|row| row.get(column)).collect());
        let bytes: usize = columns.iter().flatten().flatten().map(|text| text.len()).sum();
        let [keys, hashes, outcomes, times] = &columns;

        for target in self.spec.local_targets() {
            let copy = qualified(&self.spec.copy_schema(target), IDEMPOTENCY_TABLE);
            let unite = include_str!("unite_records.sql").replace("{table}", &copy);
            self.writer.execute("copy idempotency records", &unite, &[keys, hashes, outcomes, times]).await?;
        }
        Ok(bytes as u64)
    }
}

/// Returns the query for the keys that follow the namespace `$1` and the key `$2`, each with the
/// approximate size of its row. The size functions do not read TOAST tables.
fn next_keys_query(SourceTable { name, collection }: &SourceTable<'_>) -> String {
    let Some(collection) = collection else {
        // The key is empty at the start of the table.
        return format!(
            "select $1::text, key::text as key_text, coalesce(pg_column_size(outcome), 0)::bigint
               from {name} where $2 = '' or key > nullif($2, '')::uuid order by key limit {INITIAL_BATCH_KEYS}"
        );
    };

    let vector_bytes = collection.settings.dimensions.unwrap_or(0) as usize * size_of::<f32>();
    format!(
        "select namespace, key, coalesce(octet_length(value), 0)::bigint + pg_column_size(metadata) + {vector_bytes}
           from {name} where (namespace, key) > ($1, $2) order by namespace, key limit {INITIAL_BATCH_KEYS}"
    )
}

/// Returns one query for the changed keys of all `tables`, each with its table's index. `$1` is the
/// earlier snapshot.
fn changes_query(tables: &[SourceTable<'_>]) -> String {
    let xmax = "pg_snapshot_xmax($1::pg_snapshot)";
    let in_progress = "array(select pg_snapshot_xip($1::pg_snapshot))";

    let mut branches = Vec::new();
    for (number, SourceTable { name, collection }) in tables.iter().enumerate() {
        branches.push(format!(
            include_str!("changed_keys.sql"),
            number = number,
            namespace = if collection.is_some() { "namespace" } else { "''::text" },
            table = name,
            uncovered = tail_sql::uncovered(xmax, in_progress),
        ));
    }

    // One branch serves all tables, because each branch prolongs the write pause.
    let names: Vec<String> = tables.iter().map(|table| escape_literal(&table.name)).collect();
    branches.push(format!(
        include_str!("deleted_keys.sql"),
        table_literals = names.join(", "),
        written_since = tail_sql::written_since(xmax),
        written_by_any = tail_sql::written_by_any(in_progress),
    ));

    branches.join("union all\n")
}

/// Returns a collection's columns without `written`, whose transaction IDs are valid on one server
/// only.
fn copied_columns(collection: &DesiredCollection) -> String {
    let names = TableSpec::for_collection(collection).columns.into_iter().map(|column| column.name);
    names.filter(|name| *name != "written").collect::<Vec<_>>().join(", ")
}
