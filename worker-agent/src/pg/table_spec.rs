//! The columns and indexes of Atoll's tables. Both the DDL and the drift check derive from them.
//!
//! Vector indexes are not included, because they come and go with a table's size.

use crate::pg::ddl::{comment, index_name, is_logged, type_name};
use atoll_proto::agent::{DesiredCollection, IDEMPOTENCY_TABLE};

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
}

/// A column's definition.
#[derive(Debug, Clone)]
pub struct ColumnSpec {
    /// The name.
    pub name: &'static str,
    /// The type, collation and nullability, as `pg/drift/tables.sql` prints them.
    pub definition: String,
    /// The default expression.
    pub default: Option<&'static str>,
}

/// An index's definition.
#[derive(Debug, Clone)]
pub struct IndexSpec {
    /// The unqualified name.
    pub name: String,
    /// The access method and the columns, as `pg/drift/tables.sql` prints them.
    pub definition: &'static str,
    /// The `WHERE` condition of a partial index.
    pub predicate: Option<&'static str>,
}

impl TableSpec {
    /// Returns the table that stores a collection's entries.
    pub fn of_collection(DesiredCollection { id, name, settings }: &DesiredCollection) -> Self {
        let embedding = settings.dimensions.map(|dimensions| {
            column("embedding", &format!("{}({dimensions}) not null", type_name(settings.vector_type)))
        });
        let mut columns = vec![
            column("namespace", "text collate \"C\" not null"),
            column("key", "text collate \"C\" not null"),
            column("value", "text"),
            ColumnSpec { default: Some("'{}'"), ..column("metadata", "jsonb not null") },
            ColumnSpec { default: Some("'{}'"), ..column("tags", "text[] not null") },
        ];
        columns.extend(embedding);
        columns.extend([
            column("version", "bigint not null"),
            column("created_at", "timestamptz not null"),
            column("updated_at", "timestamptz not null"),
            column("expires_at", "timestamptz"),
        ]);
        let index = |purpose, definition| index(name.as_str(), purpose, definition);
        Self {
            name: name.to_string(),
            comment: Some(comment(*id)),
            logged: is_logged(settings.durability),
            columns,
            primary_key: index("pkey", "(namespace, key)"),
            indexes: vec![
                index("created", "(namespace, created_at, key)"),
                index("updated", "(namespace, updated_at, key)"),
                index("tags", "using gin (tags)"),
                index("meta", "using gin (metadata jsonb_path_ops)"),
                IndexSpec { predicate: Some("expires_at is not null"), ..index("expires", "(expires_at)") },
            ],
        }
    }

    /// Returns the table that stores the outcomes of idempotent requests.
    pub fn idempotency() -> Self {
        Self {
            name: IDEMPOTENCY_TABLE.to_owned(),
            comment: None,
            logged: true,
            columns: vec![
                column("key", "text collate \"C\" not null"),
                column("request_hash", "bytea not null"),
                column("outcome", "jsonb"),
                ColumnSpec { default: Some("now()"), ..column("created_at", "timestamptz not null") },
            ],
            primary_key: index(IDEMPOTENCY_TABLE, "pkey", "(key)"),
            indexes: vec![index(IDEMPOTENCY_TABLE, "created", "(created_at)")],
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

fn index(table: &str, purpose: &str, definition: &'static str) -> IndexSpec {
    IndexSpec { name: index_name(table, purpose), definition, predicate: None }
}
