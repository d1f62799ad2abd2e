//! Reads and changes the privileges and row-level security policies of the collections' tables.

use crate::postgres::connect::PgError;
use crate::postgres::lock_retry::{self, CancelPolicy};
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::access::plan::{NAME_PATTERN, Reader, TableAccess, TableChange};
use crate::schema::sql::ddl::COMMENT_PREFIX;
use atoll_proto::types::name::namespace_prefix_end;
use postgres_protocol::escape::{escape_identifier, escape_literal};

/// Describes the access to the collections' tables in `schemas`.
pub(in crate::schema::access) async fn read(
    session: &PgSession,
    schemas: &[String],
) -> Result<Vec<TableAccess>, PgError> {
    let (operation, statement) = ("read the tables' privileges and policies", include_str!("tables.sql"));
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
    if let Some(enable) = change.row_security {
        let verb = if enable { "enable" } else { "disable" };
        statements.push_str(&format!("alter table {table} {verb} row level security;\n"));
    }
    for policy in &change.drop_policies {
        statements.push_str(&format!("drop policy if exists {} on {table};\n", escape_identifier(policy)));
    }
    for role in &change.revoke {
        statements.push_str(&format!("revoke all on {table} from {};\n", escape_identifier(role)));
    }
    for reader in &change.grant {
        if change.row_security == Some(true) {
            statements.push_str(&create_policy(&table, reader));
        }
        statements.push_str(&format!("grant select on {table} to {};\n", escape_identifier(&reader.role)));
    }
    lock_retry::run(session, &operation, &statements, &table, CancelPolicy::Never).await
}

/// Returns the statements that create a reader's policy and record the hash of its condition.
///
/// The condition is a range of constants, which the primary key can serve and no session can change.
fn create_policy(table: &str, reader: &Reader) -> String {
    let condition = match &reader.prefix {
        Some(prefix) => {
            let (start, end) = (prefix.as_str(), namespace_prefix_end(prefix.as_str()));
            format!("namespace >= {} and namespace < {}", escape_literal(start), escape_literal(&end))
        }
        None => "true".to_owned(),
    };
    let record_hash = format!(
        "begin execute (select format('comment on policy %I on %s is %L', polname, polrelid::regclass,
                                      encode(sha256(convert_to(polqual::text, 'UTF8')), 'hex'))
                          from pg_policy where polrelid = {}::regclass and polname = {}); end",
        escape_literal(table),
        escape_literal(&reader.role)
    );
    let role = escape_identifier(&reader.role);
    format!(
        "create policy {role} on {table} for select to {role} using ({condition});\ndo {};\n",
        escape_literal(&record_hash)
    )
}

/// Lets the readers connect to the database, and use `schemas` and pgvector's schema.
pub(in crate::schema::access) async fn grant_schemas(
    session: &PgSession,
    schemas: &[String],
    readers: &[Reader],
) -> Result<(), PgError> {
    let operation = "grant the SQL logins access to the schemas";
    let roles: Vec<String> = readers.iter().map(|reader| reader.role.clone()).collect();
    for row in session.query(operation, include_str!("missing_grants.sql"), &[&schemas, &roles]).await? {
        let statement: String = row.get(0);
        lock_retry::run(session, operation, &statement, "", CancelPolicy::Never).await?;
    }
    Ok(())
}
