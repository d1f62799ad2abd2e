//! Reads and changes the SQL logins' privileges on the collections' tables.

use crate::postgres::error::PgError;
use crate::postgres::lock_retry::{self, CancelPolicy};
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::access::plan::{GROUP_ROLE, NAME_PATTERN, TableAccess, TableChange};
use crate::schema::sql::table_spec::COMMENT_PREFIX;
use postgres_protocol::escape::escape_identifier;

/// Describes the access to the collections' tables in `schemas`.
pub(in crate::schema::access) async fn read(
    session: &PgSession,
    schemas: &[String],
) -> Result<Vec<TableAccess>, PgError> {
    let operation = "read the tables' privileges";
    let statement = include_str!("tables.sql");
    let rows = session.query(operation, statement, &[&schemas, &NAME_PATTERN, &COMMENT_PREFIX]).await?;
    Ok(rows.iter().map(|row| serde_json::from_str(row.get(0)).expect("tables.sql builds this structure")).collect())
}

/// Executes a table's changes in one transaction.
pub(in crate::schema::access) async fn change(
    session: &PgSession,
    table: &TableAccess,
    change: &TableChange<'_>,
) -> Result<(), PgError> {
    let operation = format!("change the SQL logins' access to {}.{}", table.schema, table.name);
    let table = qualified(&table.schema, &table.name);

    let mut statements = String::new();
    for role in &change.revoke {
        statements.push_str(&format!("revoke all on {table} from {};\n", escape_identifier(role)));
    }
    if change.grant {
        statements.push_str(&format!("grant select on {table} to {GROUP_ROLE};\n"));
    }

    lock_retry::run(session, &operation, &statements, &table, CancelPolicy::Never).await
}

/// Lets the logins connect to the database, and use `schemas` and pgvector's schema.
pub(in crate::schema::access) async fn grant_schemas(session: &PgSession, schemas: &[String]) -> Result<(), PgError> {
    let operation = "grant the SQL logins access to the schemas";
    for row in session.query(operation, include_str!("missing_grants.sql"), &[&schemas, &GROUP_ROLE]).await? {
        let statement: String = row.get(0);
        lock_retry::run(session, operation, &statement, "", CancelPolicy::Never).await?;
    }
    Ok(())
}
