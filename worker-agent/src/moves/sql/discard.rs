//! Drops a schema that a move no longer needs: a source's retired schema, or a copy after a rollback.
//!
//! No statement uses `CASCADE`. A [foreign object](foreign_objects) stays, and so does each table
//! that it depends on. The schema is then renamed, so that its rows are recognizably stale and the
//! shard can move again. The rows are not truncated, because the object could pass that on: to a
//! subscriber, or to a materialized view at its next refresh.

use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::foreign_objects::{self, STALE_TABLE_COMMENT};
use crate::schema::sql::table_spec::COMMENT_PREFIX;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::slice::from_ref;

const OPERATION: &str = "drop a move's old copy of a shard";

/// Drops Atoll's tables in `schema`, and then the schema. If foreign objects remain, renames the
/// schema to `stale_name` instead. Each transaction starts with `timeout_settings`.
///
/// Each table has its own transaction. Dropping a table takes about 20 locks, and the server's lock
/// table has only a few thousand entries.
pub(crate) async fn drop_schema(
    session: &PgSession,
    schema: String,
    stale_name: &str,
    timeout_settings: &str,
) -> Result<(), PgError> {
    // The catalog may have dropped a collection since the cutover, so only the comments are reliable.
    let tables = foreign_objects::commented_tables(session, &schema, COMMENT_PREFIX).await?;
    let found = foreign_objects::find(session, from_ref(&schema), &tables).await?;

    let mut kept = Vec::new();
    for table in tables {
        // A table that stays needs no exclusive lock, for which its readers would have to finish.
        let is_needed = found.iter().any(|object| object.table.as_ref() == Some(&table));
        if is_needed || !drop_table(session, &schema, &table, timeout_settings).await? {
            kept.push(table);
        }
    }

    if kept.is_empty() && found.is_empty() {
        let statements = format!("{timeout_settings}drop schema {}", escape_identifier(&schema));
        match session.run(OPERATION, &statements).await {
            Err(error) if error.has_dependent_objects() => {}
            result => return result,
        }
    }

    mark_stale(session, &schema, &kept, stale_name, timeout_settings).await?;
    tracing::warn!(schema = stale_name, "kept a part of a move's old copy, because Atoll did not create all of it");
    Ok(())
}

/// Drops a table and returns true, unless a foreign object depends on it.
///
/// `DROP TABLE` silently removes a table's triggers, policies and columns, so they are checked
/// under its lock. PostgreSQL rejects the drop for objects that need no such lock, such as a new
/// function with the table's row type.
async fn drop_table(session: &PgSession, schema: &str, name: &str, timeout_settings: &str) -> Result<bool, PgError> {
    let table = qualified(schema, name);
    let schemas = [schema.to_owned()];
    let names = [name.to_owned()];

    let attempt = async {
        let lock = format!("begin; {timeout_settings}lock table only {table} in access exclusive mode");
        session.run(OPERATION, &lock).await?;

        let found = foreign_objects::find(session, &schemas, &names).await?;
        if found.iter().any(|object| object.table.is_some()) {
            return Ok::<_, PgError>(false);
        }

        session.run(OPERATION, &format!("drop table {table}; commit")).await.map(|()| true)
    };

    match attempt.await {
        Ok(true) => Ok(true),
        Err(error) if error.is_connection_unusable() => Err(error),
        result => {
            session.run(OPERATION, "rollback").await?;
            result.or_else(|error| if error.has_dependent_objects() { Ok(false) } else { Err(error) })
        }
    }
}

/// Renames a schema, replaces the comments that identify it and `tables` as Atoll's, and revokes
/// the privileges of Atoll's roles, all in one transaction.
async fn mark_stale(
    session: &PgSession,
    schema: &str,
    tables: &[String],
    stale_name: &str,
    timeout_settings: &str,
) -> Result<(), PgError> {
    let roles = "select string_agg(quote_ident(rolname), ', ') from pg_roles
                  where starts_with(rolname, 'atoll_') and rolname <> current_user";
    let roles: String = session.query_one(OPERATION, roles, &[]).await?.get(0);

    let mut statements = timeout_settings.to_owned();
    let comment = escape_literal(STALE_TABLE_COMMENT);
    for name in tables {
        let table = qualified(schema, name);
        statements.push_str(&format!("comment on table {table} is {comment}; revoke all on {table} from {roles};\n"));
    }

    let schema = escape_identifier(schema);
    let stale_name = escape_identifier(stale_name);
    statements.push_str(&format!(
        "revoke all on schema {schema} from {roles}; comment on schema {schema} is null;
         alter schema {schema} rename to {stale_name}"
    ));

    session.run("keep the objects in a move's old copy of a shard", &statements).await
}
