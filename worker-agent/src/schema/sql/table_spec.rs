//! The columns, indexes and triggers of Atoll's tables. Both the DDL and the drift check derive
//! from them.
//!
//! Vector indexes are not included, because the agent builds and drops them separately.

use atoll_proto::internal::agent::{DesiredCollection, IDEMPOTENCY_TABLE, TIME_INDEX_PREDICATE};
use atoll_proto::{CollectionId, Durability, VectorType};
use postgres_protocol::escape::escape_literal;

/// Precedes the collection's ID in a table's comment.
pub const COMMENT_PREFIX: &str = "atoll collection ";

/// A table's definition.
#[derive(Debug, Clone)]
pub struct TableSpec {
    /// The unqualified name.
    pub name: String,
    /// The comment that ties the table to its collection. `None` if any comment is allowed.
    pub comment: Option<String>,
    /// False for an `UNLOGGED` table.
    pub logged: bool,
    /// The columns, in order.
    pub columns: Vec<ColumnSpec>,
    /// The index of the primary key. The constraint has the same name.
    pub primary_key: IndexSpec,
    /// The secondary indexes.
    pub indexes: Vec<IndexSpec>,
    /// The triggers.
    pub triggers: &'static [TriggerSpec],
}

/// A trigger's definition.
#[derive(Debug, Clone)]
pub struct TriggerSpec {
    pub name: &'static str,
    /// The part of `CREATE TRIGGER` before the table name.
    pub events: &'static str,
    /// The part of `CREATE TRIGGER` after the table name. `{table}` stands for that name as a literal.
    pub action: &'static str,
    /// The sessions in which the trigger fires: `always`, `replica`, or empty for ordinary sessions.
    pub mode: &'static str,
}

/// The trigger that stores each row's last writer in the column `written`.
const SET_WRITTEN: TriggerSpec = TriggerSpec {
    name: "atoll_written",
    events: "before insert or update",
    // Most inserts take the column's default, which saves the function call.
    action: "for each row when (new.written is distinct from pg_current_xact_id()) \
             execute function atoll.set_written()",
    mode: "always",
};

/// The trigger that rejects `TRUNCATE`, which would remove every namespace of a shard unnoticed.
const REJECT_TRUNCATE: TriggerSpec = TriggerSpec {
    name: "atoll_no_truncate",
    events: "before truncate",
    action: "for each statement execute function atoll.reject_truncate()",
    mode: "",
};

/// The triggers of a collection's table. All but the first let agents find changed and deleted rows, or
/// maintain the namespace directory. An administrator's logical replication fires only row-level triggers
/// in mode `always` or `replica`.
const COLLECTION_TRIGGERS: [TriggerSpec; 9] = [
    REJECT_TRUNCATE,
    // This variant also runs for a transaction's first row, to add the table to `atoll.changed_tables`.
    TriggerSpec {
        action: "for each row when (new.written is distinct from pg_current_xact_id() \
                 or current_setting('atoll.recorded_table', true) is distinct from {table}::regclass::oid::text) \
                 execute function atoll.record_write()",
        ..SET_WRITTEN
    },
    TriggerSpec {
        name: "atoll_deleted",
        events: "after delete",
        action: "referencing old table as old_rows for each statement execute function atoll.record_deletes()",
        mode: "",
    },
    TriggerSpec {
        name: "atoll_deleted_by_replication",
        events: "after delete",
        action: "for each row execute function atoll.record_deletes()",
        mode: "replica",
    },
    // Only manual SQL changes a row's primary key. That counts as a delete of the old key.
    TriggerSpec {
        name: "atoll_key_changed",
        events: "after update of namespace, key",
        action: "for each row when (old.namespace <> new.namespace or old.key <> new.key) \
                 execute function atoll.record_deletes()",
        mode: "always",
    },
    TriggerSpec {
        name: "atoll_truncated",
        events: "after truncate",
        action: "for each statement execute function atoll.record_truncate()",
        mode: "always",
    },
    TriggerSpec {
        name: "atoll_inserted",
        events: "after insert",
        action: "referencing new table as new_rows for each statement execute function atoll.record_inserts()",
        mode: "",
    },
    TriggerSpec {
        name: "atoll_inserted_by_replication",
        events: "after insert",
        action: "for each row execute function atoll.record_inserts()",
        mode: "replica",
    },
    TriggerSpec {
        name: "atoll_namespace_changed",
        events: "after update of namespace",
        action: "for each row when (old.namespace <> new.namespace) execute function atoll.record_inserts()",
        mode: "always",
    },
];

/// A column's definition.
#[derive(Debug, Clone)]
pub struct ColumnSpec {
    pub name: &'static str,
    /// The type, collation and nullability, as `definitions.sql` prints them.
    pub definition: String,
    /// The default expression.
    pub default: Option<&'static str>,
}

/// An index's definition.
#[derive(Debug, Clone)]
pub struct IndexSpec {
    /// The unqualified name.
    pub name: String,
    /// The access method and the columns, as `definitions.sql` prints them.
    pub definition: &'static str,
    /// The `WHERE` condition of a partial index.
    pub predicate: Option<&'static str>,
}

impl TableSpec {
    /// Returns the table that stores a collection's entries.
    pub fn for_collection(DesiredCollection { id, name, settings, .. }: &DesiredCollection) -> Self {
        let mut columns = vec![
            column("namespace", "text collate \"C\" not null"),
            column("key", "text collate \"C\" not null"),
            column("value", "text"),
            ColumnSpec { default: Some("'{}'"), ..column("metadata", "jsonb not null") },
            ColumnSpec { default: Some("'{}'"), ..column("tags", "text[] not null") },
        ];
        if let Some(dimensions) = settings.dimensions {
            columns.push(column("embedding", &format!("{}({dimensions})", type_name(settings.vector_type))));
            columns.push(column("embedding_digest", "bigint"));
        }
        columns.extend([
            column("version", "bigint not null"),
            column("created_at", "timestamptz not null"),
            column("updated_at", "timestamptz not null"),
            column("expires_at", "timestamptz"),
            column("ttl_seconds", "bigint"),
            written_column(),
        ]);

        let index = |purpose, definition| index(name.as_str(), purpose, definition);
        let mut indexes = vec![
            index("created", "(namespace, created_at, key)"),
            index("updated", "(namespace, updated_at, key)"),
            index("tags", "using gin (tags)"),
            index("meta", "using gin (metadata jsonb_path_ops)"),
            IndexSpec { predicate: Some("expires_at is not null"), ..index("expires", "(expires_at)") },
            index("written", "(written)"),
        ];
        if settings.dimensions.is_none() {
            // An event log is also listed by time across namespaces.
            indexes.push(IndexSpec { predicate: Some(TIME_INDEX_PREDICATE), ..index("time", "(created_at)") });
        }

        Self {
            name: name.to_string(),
            comment: Some(comment(*id)),
            logged: is_logged(settings.durability),
            columns,
            primary_key: index("pkey", "(namespace, key)"),
            indexes,
            triggers: &COLLECTION_TRIGGERS,
        }
    }

    /// Returns the table that stores the outcomes of idempotent requests.
    pub fn idempotency() -> Self {
        Self {
            name: IDEMPOTENCY_TABLE.to_owned(),
            comment: None,
            logged: true,
            columns: vec![
                column("key", "uuid not null"),
                column("request_hash", "bytea not null"),
                column("outcome", "jsonb"),
                ColumnSpec { default: Some("now()"), ..column("created_at", "timestamptz not null") },
                written_column(),
            ],
            primary_key: index(IDEMPOTENCY_TABLE, "pkey", "(key)"),
            indexes: vec![
                index(IDEMPOTENCY_TABLE, "created", "(created_at)"),
                index(IDEMPOTENCY_TABLE, "written", "(written)"),
            ],
            // Only expiry deletes records, and each shard expires its own, so they need no tombstones.
            triggers: &[REJECT_TRUNCATE, SET_WRITTEN],
        }
    }
}

impl ColumnSpec {
    /// Returns the column as `CREATE TABLE` takes it.
    pub fn sql(&self) -> String {
        let default = self.default.map(|default| format!(" default {default}")).unwrap_or_default();
        format!("{} {}{default}", self.name, self.definition)
    }
}

impl TriggerSpec {
    /// Returns the statements that create or restore the trigger on a quoted table.
    pub fn sql(&self, table: &str) -> String {
        let Self { name, events, action, mode } = self;
        let action = action.replace("{table}", &escape_literal(table));
        let enable = ["enable", mode].join(" ");
        format!(
            "create or replace trigger {name} {events} on {table} {action};\nalter table {table} {} trigger {name};\n",
            enable.trim_end()
        )
    }
}

impl IndexSpec {
    /// Returns the part of `CREATE INDEX` that follows the table name.
    pub fn sql(&self) -> String {
        let predicate = self.predicate.map(|predicate| format!(" where {predicate}")).unwrap_or_default();
        format!("{}{predicate}", self.definition)
    }
}

fn column(name: &'static str, definition: &str) -> ColumnSpec {
    ColumnSpec { name, definition: definition.to_owned(), default: None }
}

/// Returns the column for the last writer's transaction ID. Together with the triggers, it tracks
/// changes for the search indexes and for moves.
fn written_column() -> ColumnSpec {
    ColumnSpec { default: Some("pg_current_xact_id()"), ..column("written", "xid8 not null") }
}

fn index(table: &str, purpose: &str, definition: &'static str) -> IndexSpec {
    IndexSpec { name: index_name(table, purpose), definition, predicate: None }
}

/// Returns the table comment that holds a collection's ID. The table's name is not enough, because
/// a new collection can reuse it after a drop.
pub fn comment(id: CollectionId) -> String {
    format!("{COMMENT_PREFIX}{id}")
}

/// Parses the collection ID from a table comment. Returns `None` for any other comment.
pub fn parse_collection_id(comment: &str) -> Option<CollectionId> {
    comment.strip_prefix(COMMENT_PREFIX)?.parse().ok().map(CollectionId)
}

/// Returns the name of one of a table's indexes.
///
/// Tables and indexes share a namespace. Collection names start with a letter, so the leading
/// underscore avoids collisions with tables. The indexes of `_idempotency` get two underscores.
pub(super) fn index_name(table: &str, purpose: &str) -> String {
    format!("_{table}_{purpose}")
}

/// Returns true if tables with this durability are WAL-logged, and thus survive a crash.
pub fn is_logged(durability: Durability) -> bool {
    match durability {
        Durability::Quorum | Durability::Local => true,
        Durability::Ephemeral => false,
    }
}

/// Returns the name of the pgvector column type.
pub fn type_name(vector_type: VectorType) -> &'static str {
    match vector_type {
        VectorType::Float32 => "vector",
        VectorType::Float16 => "halfvec",
    }
}
