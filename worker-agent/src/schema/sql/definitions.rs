//! Reads the actual definitions of Atoll's tables from PostgreSQL's catalogs, and executes the
//! repairs that the drift check selects.

use crate::postgres::error::PgError;
use crate::postgres::lock_retry;
use crate::postgres::lock_retry::CancelPolicy;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::{IndexSpec, TriggerSpec};
use crate::schema::sql::{build_session, ddl, namespace_directory};
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;
use std::collections::BTreeMap;

/// A table as PostgreSQL's catalogs describe it.
#[derive(Debug, Clone, Deserialize)]
pub struct ActualTable {
    pub schema: String,
    /// The unqualified name.
    pub name: String,
    /// The comment, which holds the collection's ID.
    pub comment: Option<String>,
    /// False for an `UNLOGGED` table.
    pub logged: bool,
    /// False if the storage parameter `autovacuum_enabled` is off.
    pub autovacuum: bool,
    /// True if row-level security is enabled.
    pub row_security: bool,
    /// True if logical replication identifies rows by the primary key.
    pub default_replica_identity: bool,
    /// True if the coordinators' role may read and write the table.
    pub accessible: bool,
    /// The columns by name.
    pub columns: BTreeMap<String, ActualColumn>,
    /// The indexes by name, without vector indexes.
    pub indexes: BTreeMap<String, ActualIndex>,
    /// Each trigger's [mode](TriggerSpec::mode) by name, or `disabled`.
    pub triggers: BTreeMap<String, String>,
    /// Rules, policies, constraints and child tables, such as `rule audit`.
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
    pub unique: bool,
    /// True for the index of the primary key.
    pub primary: bool,
}

/// A repair that cannot lose or expose data.
#[derive(Debug, Clone)]
pub enum DriftRepair {
    /// Grants the coordinators' privileges again.
    Grant,
    /// Builds a secondary index concurrently, replacing any index of that name.
    Index(IndexSpec),
    /// Builds a unique index concurrently and makes it the primary key. Duplicate rows make it fail.
    PrimaryKey(IndexSpec),
    /// Creates or enables a trigger.
    Trigger(TriggerSpec),
}

/// Describes all tables in `schemas`.
pub async fn read_tables(session: &PgSession, schemas: &[String]) -> Result<Vec<ActualTable>, PgError> {
    let statement = include_str!("definitions.sql");
    let rows = session.query("read the table definitions", statement, &[&schemas, &COORDINATOR_ROLE]).await?;

    let tables =
        rows.iter().map(|row| serde_json::from_str(row.get(0)).expect("definitions.sql builds this structure"));
    Ok(tables.collect())
}

/// Returns true if the server's settings let autovacuum run.
pub async fn is_autovacuum_on(session: &PgSession) -> Result<bool, PgError> {
    let query = "select current_setting('autovacuum')::bool and current_setting('track_counts')::bool";
    Ok(session.query_one("read the autovacuum settings", query, &[]).await?.get(0))
}

/// Executes a repair. Returns false if another index build is running on the table.
///
/// An interrupted repair can leave an invalid index, which the next repair replaces. The session
/// must not be reused, because it holds the table's advisory lock for index builds.
pub async fn repair(session: PgSession, schema: &str, table: &str, repair: &DriftRepair) -> Result<bool, PgError> {
    let operation = format!("repair the table `{schema}`.`{table}`");
    let (spec, unique) = match repair {
        DriftRepair::Grant => {
            let statements = ddl::grant_schema(schema) + &ddl::grant_table(schema, table);
            session.run(operation, &statements).await?;
            return Ok(true);
        }
        DriftRepair::Trigger(spec) => {
            let quoted = qualified(schema, table);
            // The directory may lack the namespaces that were added without the trigger.
            let statements = spec.sql(&quoted) + &namespace_directory::mark_uncovered_sql(schema, table);
            lock_retry::run(&session, &operation, &statements, &quoted, CancelPolicy::Never).await?;
            return Ok(true);
        }
        DriftRepair::Index(spec) => (spec, ""),
        DriftRepair::PrimaryKey(spec) => (spec, "unique "),
    };

    if !build_session::try_acquire_build_lock(&session, schema, table).await? {
        return Ok(false);
    }
    build_session::prepare(&session, 0).await?;

    let table = qualified(schema, table);
    let name = escape_identifier(&spec.name);
    session.run(&operation, &ddl::drop_index(schema, &spec.name)).await?;
    session.run(&operation, &format!("create {unique}index concurrently {name} on {table} {}", spec.sql())).await?;

    if let DriftRepair::PrimaryKey(_) = repair {
        let attach = format!("alter table {table} add constraint {name} primary key using index {name}");
        lock_retry::run(&session, &operation, &attach, &table, CancelPolicy::Never).await?;
    }
    Ok(true)
}
