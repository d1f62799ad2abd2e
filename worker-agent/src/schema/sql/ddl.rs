//! Generates the DDL for Atoll's schemas and tables. The functions return SQL text and do no I/O.

use crate::postgres::quoting::qualified;
use crate::schema::sql::namespace_directory;
use crate::schema::sql::table_spec::{TableSpec, comment};
use atoll_proto::internal::agent::{COORDINATOR_ROLE, DesiredCollection, IDEMPOTENCY_TABLE};
use atoll_proto::{CollectionName, VectorType};
use postgres_protocol::escape::{escape_identifier, escape_literal};

/// Embeddings up to this size are stored inline. TOAST makes an exact scan 2.7 times slower.
const MAX_INLINE_EMBEDDING_BYTES: u64 = 6_000;
/// PostgreSQL's default for `toast_tuple_target`.
const DEFAULT_TOAST_TARGET_BYTES: u64 = 2_032;

/// Returns the statements that create a schema and its idempotency table.
pub fn create_schema(schema: &str) -> String {
    let spec = TableSpec::idempotency();
    let table = qualified(schema, IDEMPOTENCY_TABLE);
    let triggers: String = spec.triggers.iter().map(|trigger| trigger.sql(&table)).collect();
    let indexes: String = spec.indexes.iter().map(|index| create_index(&table, &index.name, &index.sql())).collect();

    format!(
        "create schema if not exists {};\n{}create table {table} {} with (autovacuum_vacuum_scale_factor = 0.05);\n\
         {triggers}{indexes}{}",
        escape_identifier(schema),
        grant_schema(schema),
        table_body(&spec),
        grant_table(schema, IDEMPOTENCY_TABLE),
    )
}

/// Returns the statements that create a collection's table and all indexes but the vector index.
pub fn create_table(schema: &str, collection: &DesiredCollection) -> String {
    let indexes: String = secondary_indexes(schema, collection).into_iter().map(|(_, statement)| statement).collect();
    table_definition(schema, collection) + &indexes + &grant_table(schema, collection.name.as_str())
}

/// Returns the statements that create a collection's table with only its primary key, for a bulk
/// copy.
pub fn create_bare_table(schema: &str, collection: &DesiredCollection) -> String {
    table_definition(schema, collection) + &grant_table(schema, collection.name.as_str())
}

/// Returns the name and `CREATE INDEX` statement of each B-tree and GIN index of a collection's
/// table, except the primary key.
pub fn secondary_indexes(schema: &str, collection: &DesiredCollection) -> Vec<(String, String)> {
    let table = qualified(schema, collection.name.as_str());
    let indexes = TableSpec::for_collection(collection).indexes.into_iter();
    indexes.map(|index| (index.name.clone(), create_index(&table, &index.name, &index.sql()))).collect()
}

fn create_index(table: &str, name: &str, definition: &str) -> String {
    format!("create index {} on {table} {definition};\n", escape_identifier(name))
}

/// Returns the statement that grants the coordinators' role usage of a schema.
pub(super) fn grant_schema(schema: &str) -> String {
    format!("grant usage on schema {} to {};\n", escape_identifier(schema), escape_identifier(COORDINATOR_ROLE))
}

/// Returns the statement that grants the coordinators' role read and write access to a table.
pub(crate) fn grant_table(schema: &str, table: &str) -> String {
    format!(
        "grant select, insert, update, delete on {} to {};\n",
        qualified(schema, table),
        escape_identifier(COORDINATOR_ROLE)
    )
}

/// Returns the parenthesized columns and primary key of `CREATE TABLE`.
fn table_body(TableSpec { columns, primary_key, .. }: &TableSpec) -> String {
    let columns: String = columns.iter().map(|column| format!("  {},\n", column.sql())).collect();
    format!(
        "(\n{columns}  constraint {} primary key {}\n)",
        escape_identifier(&primary_key.name),
        primary_key.definition
    )
}

/// Returns `CREATE TABLE` with the table's comment, column settings and triggers.
///
/// `value` gets no statistics, because no index supports it and ANALYZE would read long values. The highest
/// statistics target sets the sample size of all columns, and ANALYZE sorts the sample's metadata. With a
/// target of 1,000, that took seconds and 1 GB of memory, so only event logs raise it.
fn table_definition(schema: &str, collection: &DesiredCollection) -> String {
    let DesiredCollection { id, name, settings, .. } = collection;
    let table = qualified(schema, name.as_str());
    let spec = TableSpec::for_collection(collection);
    let unlogged = if spec.logged { "" } else { "unlogged " };
    let body = table_body(&spec);

    let mut sql = format!(
        "create {unlogged}table {table} {body} with (autovacuum_vacuum_scale_factor = 0.05, \
         autovacuum_analyze_scale_factor = 0.02);\n\
         comment on table {table} is {};\n\
         alter table {table} alter column value set statistics 0;\n",
        escape_literal(&comment(*id))
    );

    if let Some(dimensions) = settings.dimensions {
        let storage = embedding_storage(dimensions, settings.vector_type);
        sql.push_str(&format!("alter table {table} alter column embedding set storage {storage};\n"));

        // An inline embedding would otherwise push the names and the metadata out of the row.
        if let Some(bytes) = inline_embedding_bytes(dimensions, settings.vector_type) {
            let target = bytes + DEFAULT_TOAST_TARGET_BYTES;
            sql.push_str(&format!("alter table {table} set (toast_tuple_target = {target});\n"));
        }
    } else {
        // With the default histogram, a filter that matches 1 % of an event log can be estimated at
        // 0.01 %. Each page of a list would then sort all matches instead of scanning in time order.
        sql.push_str(&format!("alter table {table} alter column metadata set statistics 1000;\n"));
    }

    sql.extend(spec.triggers.iter().map(|trigger| trigger.sql(&table)));
    sql + &namespace_directory::mark_covered_sql(schema, name.as_str())
}

/// Returns the statement that makes a table logged or unlogged.
pub fn set_durability(schema: &str, collection: &CollectionName, logged: bool) -> String {
    let persistence = if logged { "logged" } else { "unlogged" };
    format!("alter table {} set {persistence};\n", qualified(schema, collection.as_str()))
}

/// Returns the statement that drops a collection's table, if it exists.
pub fn drop_table(schema: &str, collection: &CollectionName) -> String {
    format!("drop table if exists {};\n", qualified(schema, collection.as_str()))
}

/// Returns the statement that drops an index without blocking reads or writes.
pub fn drop_index(schema: &str, name: &str) -> String {
    format!("drop index concurrently if exists {}", qualified(schema, name))
}

fn embedding_storage(dimensions: u32, vector_type: VectorType) -> &'static str {
    if inline_embedding_bytes(dimensions, vector_type).is_some() { "plain" } else { "external" }
}

/// Returns an embedding's size, or `None` if it is stored out of line.
fn inline_embedding_bytes(dimensions: u32, vector_type: VectorType) -> Option<u64> {
    let element_bytes = match vector_type {
        VectorType::Float32 => 4,
        VectorType::Float16 => 2,
    };

    Some(u64::from(dimensions) * element_bytes).filter(|bytes| *bytes <= MAX_INLINE_EMBEDDING_BYTES)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::schema::sql::table_spec::parse_collection_id;
    use atoll_proto::{CollectionId, CollectionSettings, Durability};

    fn memories() -> DesiredCollection {
        DesiredCollection {
            id: CollectionId(7),
            name: CollectionName::parse("memories").unwrap(),
            settings: CollectionSettings::memory_entries(),
            reindex_epoch: 0,
        }
    }

    #[test]
    fn create_table_matches_expected_ddl() {
        let expected = r#"create table "s0003_g2"."memories" (
  namespace text collate "C" not null,
  key text collate "C" not null,
  value text,
  metadata jsonb not null default '{}',
  tags text[] not null default '{}',
  embedding vector(384),
  embedding_digest bigint,
  version bigint not null,
  created_at timestamptz not null,
  updated_at timestamptz not null,
  expires_at timestamptz,
  ttl_seconds bigint,
  written xid8 not null default pg_current_xact_id(),
  constraint "_memories_pkey" primary key (namespace, key)
) with (autovacuum_vacuum_scale_factor = 0.05, autovacuum_analyze_scale_factor = 0.02);
comment on table "s0003_g2"."memories" is 'atoll collection 7';
alter table "s0003_g2"."memories" alter column value set statistics 0;
alter table "s0003_g2"."memories" alter column embedding set storage plain;
alter table "s0003_g2"."memories" set (toast_tuple_target = 3568);
create or replace trigger atoll_no_truncate before truncate on "s0003_g2"."memories" for each statement execute function atoll.reject_truncate();
alter table "s0003_g2"."memories" enable trigger atoll_no_truncate;
create or replace trigger atoll_written before insert or update on "s0003_g2"."memories" for each row when (new.written is distinct from pg_current_xact_id() or current_setting('atoll.recorded_table', true) is distinct from '"s0003_g2"."memories"'::regclass::oid::text) execute function atoll.record_write();
alter table "s0003_g2"."memories" enable always trigger atoll_written;
create or replace trigger atoll_deleted after delete on "s0003_g2"."memories" referencing old table as old_rows for each statement execute function atoll.record_deletes();
alter table "s0003_g2"."memories" enable trigger atoll_deleted;
create or replace trigger atoll_deleted_by_replication after delete on "s0003_g2"."memories" for each row execute function atoll.record_deletes();
alter table "s0003_g2"."memories" enable replica trigger atoll_deleted_by_replication;
create or replace trigger atoll_key_changed after update of namespace, key on "s0003_g2"."memories" for each row when (old.namespace <> new.namespace or old.key <> new.key) execute function atoll.record_deletes();
alter table "s0003_g2"."memories" enable always trigger atoll_key_changed;
create or replace trigger atoll_truncated after truncate on "s0003_g2"."memories" for each statement execute function atoll.record_truncate();
alter table "s0003_g2"."memories" enable always trigger atoll_truncated;
create or replace trigger atoll_inserted after insert on "s0003_g2"."memories" referencing new table as new_rows for each statement execute function atoll.record_inserts();
alter table "s0003_g2"."memories" enable trigger atoll_inserted;
create or replace trigger atoll_inserted_by_replication after insert on "s0003_g2"."memories" for each row execute function atoll.record_inserts();
alter table "s0003_g2"."memories" enable replica trigger atoll_inserted_by_replication;
create or replace trigger atoll_namespace_changed after update of namespace on "s0003_g2"."memories" for each row when (old.namespace <> new.namespace) execute function atoll.record_inserts();
alter table "s0003_g2"."memories" enable always trigger atoll_namespace_changed;
insert into atoll.namespaces select 'memories', null, tgrelid, array_agg(xmin order by tgname) from pg_trigger where tgrelid = '"s0003_g2"."memories"'::regclass and tgname in ('atoll_inserted', 'atoll_inserted_by_replication', 'atoll_namespace_changed') group by tgrelid;
create index "_memories_created" on "s0003_g2"."memories" (namespace, created_at, key);
create index "_memories_updated" on "s0003_g2"."memories" (namespace, updated_at, key);
create index "_memories_tags" on "s0003_g2"."memories" using gin (tags);
create index "_memories_meta" on "s0003_g2"."memories" using gin (metadata jsonb_path_ops);
create index "_memories_expires" on "s0003_g2"."memories" (expires_at) where expires_at is not null;
create index "_memories_written" on "s0003_g2"."memories" (written);
grant select, insert, update, delete on "s0003_g2"."memories" to "atoll_rw";
"#;
        assert_eq!(create_table("s0003_g2", &memories()), expected);
    }

    #[test]
    fn collection_settings_affect_table_ddl() {
        let mut collection = memories();
        collection.settings.durability = Durability::Ephemeral;
        collection.settings.vector_type = VectorType::Float16;
        collection.settings.dimensions = Some(3_001);
        let sql = create_table("s0000_g1", &collection);
        assert!(sql.starts_with("create unlogged table"));
        assert!(sql.contains("embedding halfvec(3001),"));
        assert!(sql.contains("set storage external"));
        collection.settings.dimensions = None;
        let sql = create_table("s0000_g1", &collection);
        assert!(!sql.contains("embedding"));
        assert!(sql.contains("written xid8") && sql.contains("trigger atoll_deleted"));
        assert!(sql.contains("(created_at) where version > 0;") && sql.contains("metadata set statistics 1000"));
    }

    #[test]
    fn embedding_is_stored_inline_up_to_limit() {
        assert_eq!(embedding_storage(1_500, VectorType::Float32), "plain");
        assert_eq!(embedding_storage(1_501, VectorType::Float32), "external");
        assert_eq!(embedding_storage(3_000, VectorType::Float16), "plain");
        assert_eq!(embedding_storage(3_001, VectorType::Float16), "external");
    }

    #[test]
    fn identifiers_are_quoted_and_comments_parsed() {
        assert_eq!(escape_identifier("a\"b"), "\"a\"\"b\"");
        assert_eq!(parse_collection_id(&comment(CollectionId(9))), Some(CollectionId(9)));
        assert_eq!(parse_collection_id("my own table"), None);
    }

    #[test]
    fn create_schema_includes_idempotency_table() {
        let sql = create_schema("s0003_g2");
        assert!(sql.contains("create table \"s0003_g2\".\"_idempotency\" ("));
        // These must differ from the index names of a collection called `idempotency`.
        assert!(sql.contains("\"__idempotency_pkey\"") && sql.contains("\"__idempotency_created\""));
        assert!(sql.contains("\"__idempotency_written\"") && sql.contains("enable always trigger atoll_written"));
        assert!(sql.contains("grant usage on schema \"s0003_g2\" to \"atoll_rw\";"));
    }
}
