//! Reads the actual definitions of Atoll's tables, and executes repairs. [`crate::schema`] decides.

use crate::pg::connect::PgError;
use crate::pg::ddl::{self, qualified, quote};
use crate::pg::index;
use crate::pg::patience::{self, SendAway};
use crate::pg::session::Session;
use crate::pg::table_spec::IndexSpec;
use atoll_proto::agent::COORDINATOR_ROLE;
use serde::Deserialize;
use std::collections::BTreeMap;

/// A table as PostgreSQL's catalogs describe it.
#[derive(Debug, Clone, Deserialize)]
pub struct ActualTable {
    /// The schema.
    pub schema: String,
    /// The unqualified name.
    pub name: String,
    /// The comment, which names a collection's ID.
    pub comment: Option<String>,
    /// False for an `UNLOGGED` table.
    pub logged: bool,
    /// True if row-level security is enabled.
    pub row_security: bool,
    /// True if logical replication identifies rows by the primary key.
    pub default_replica_identity: bool,
    /// True if the coordinators' role may read and write the table.
    pub accessible: bool,
    /// The columns by name.
    pub columns: BTreeMap<String, ActualColumn>,
    /// The indexes by name, without HNSW indexes.
    pub indexes: BTreeMap<String, ActualIndex>,
    /// Triggers, rules, policies, constraints and child tables, such as `trigger audit`.
    pub foreign_objects: Vec<String>,
}

/// A column of an [`ActualTable`].
#[derive(Debug, Clone, Deserialize)]
pub struct ActualColumn {
    /// The type, collation and nullability.
    pub definition: String,
    /// True if the column has a default or is generated.
    pub has_default: bool,
}

/// An index of an [`ActualTable`].
#[derive(Debug, Clone, Deserialize)]
pub struct ActualIndex {
    /// The access method and the columns.
    pub definition: String,
    /// True if the index has a predicate.
    pub partial: bool,
    /// False while a concurrent build runs, and after one failed.
    pub valid: bool,
    /// True for a unique index.
    pub unique: bool,
    /// True for the index of the primary key.
    pub primary: bool,
}

/// A repair that cannot lose or expose data.
#[derive(Debug, Clone)]
pub enum Repair {
    /// Grants the coordinators' privileges again.
    Grant,
    /// Builds a secondary index concurrently, replacing any index of that name.
    Index(IndexSpec),
    /// Builds a unique index concurrently and makes it the primary key. Duplicate rows make it fail.
    PrimaryKey(IndexSpec),
}

/// Describes all tables in `schemas`.
pub async fn read_tables(session: &Session, schemas: &[String]) -> Result<Vec<ActualTable>, PgError> {
    let rows = session.query("describe its tables", include_str!("tables.sql"), &[&schemas, &COORDINATOR_ROLE]).await?;
    Ok(rows.iter().map(|row| serde_json::from_str(row.get(0)).expect("tables.sql builds this structure")).collect())
}

/// Executes a repair. Returns false if another index build is running on the table.
///
/// An interrupted repair can leave an invalid index, which the next repair replaces. The session
/// must not be reused, because it holds the table's advisory lock for index builds.
pub async fn repair(session: Session, schema: &str, table: &str, repair: &Repair) -> Result<bool, PgError> {
    let what = format!("repair the table `{schema}`.`{table}`");
    let (spec, unique) = match repair {
        Repair::Grant => {
            return session.run(what, &(ddl::grant_schema(schema) + &ddl::grant(schema, table))).await.map(|()| true);
        }
        Repair::Index(spec) => (spec, ""),
        Repair::PrimaryKey(spec) => (spec, "unique "),
    };
    if !index::take_turn(&session, schema, table).await? {
        return Ok(false);
    }
    index::prepare(&session, 0).await?;
    let (table, name) = (qualified(schema, table), quote(&spec.name));
    session.run(&what, &ddl::drop_index(schema, &spec.name)).await?;
    session.run(&what, &format!("create {unique}index concurrently {name} on {table} {}", spec.sql())).await?;
    if let Repair::PrimaryKey(_) = repair {
        let attach = format!("alter table {table} add constraint {name} primary key using index {name}");
        patience::run(&session, &what, &attach, &table, SendAway::Nobody).await?;
    }
    Ok(true)
}
