//! The statements that a restore runs on its staging server.

use super::RestoreError;
use crate::config::secret::Secret;
use crate::moves::sql::discard;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::catalog_copy;
use crate::schema::sql::foreign_objects::stale_schema;
use crate::server::roles::OWNER_ROLE;
use atoll_proto::MoveId;
use atoll_proto::internal::agent::MOVE_ROLE;
use atoll_proto::internal::restore::{RecoveredData, SchemaRepairs};
use jiff::Timestamp;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;
use std::collections::BTreeSet;

/// Describes the data of a server that has not restarted since its recovery.
pub(super) async fn read_recovered_data(
    session: &PgSession,
    archive_timeout_seconds: u64,
) -> Result<RecoveredData, PgError> {
    let statement = "select system_identifier::text, to_regclass('atoll.catalog') is not null,
                            (extract(epoch from pg_last_xact_replay_timestamp()) * 1000000)::bigint
                       from pg_control_system()";
    let server = session.query_one("describe the recovered server", statement, &[]).await?;
    let catalog = if server.get(1) { catalog_copy::read(session).await? } else { None };
    let schemas = list_schemas(session).await?;

    Ok(RecoveredData {
        system_identifier: server.get(0),
        catalog,
        schemas,
        last_commit_unix_micros: server.get(2),
        archive_timeout_seconds,
    })
}

/// Removes the records of the original cluster and of its moves, and sets the superuser's password.
/// Idempotent.
pub(super) async fn detach(session: &PgSession, owner_password: &Secret) -> Result<(), PgError> {
    let statements = include_str!("detach.sql").replace("ROLE", MOVE_ROLE);
    session.run("detach the restored database from its original cluster", &statements).await?;

    let verifier = escape_literal(&scram_sha_256(owner_password.expose().as_bytes()));
    session.run("set the superuser's password", &format!("alter role {OWNER_ROLE} password {verifier}")).await
}

/// Drops and renames schemas. As in a move, objects that Atoll did not create stay in a stale schema.
/// Idempotent.
pub(super) async fn repair_schemas(session: &PgSession, repairs: &SchemaRepairs) -> Result<(), RestoreError> {
    let schemas = list_schemas(session).await?;
    let SchemaRepairs { drop, rename } = remaining_repairs(repairs, &schemas)?;

    for schema in drop {
        // The current time takes the place of the move's ID, and is unique across restores.
        let id = MoveId(from_bigint(Timestamp::now().as_microsecond()));
        let without_retired_prefix = schema.rfind('s').map_or(schema.as_str(), |start| &schema[start..]);
        let stale_name = stale_schema(id, without_retired_prefix);
        discard::drop_schema(session, schema, &stale_name, "").await?;
    }

    for (from, to) in rename {
        let statement = format!("alter schema {} rename to {}", escape_identifier(&from), escape_identifier(&to));
        session.run("rename a retired schema back", &statement).await?;
    }

    Ok(())
}

/// Writes a checkpoint and disconnects, so that the shutdown that follows is short.
pub(super) async fn checkpoint(session: PgSession) -> Result<(), PgError> {
    session.run("write a checkpoint", "checkpoint").await
}

async fn list_schemas(session: &PgSession) -> Result<BTreeSet<String>, PgError> {
    let rows = session.query("list the schemas", "select nspname::text from pg_namespace", &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Returns the repairs that an interrupted activation has not made. A schema that got its name from a
/// rename is never dropped.
fn remaining_repairs(repairs: &SchemaRepairs, schemas: &BTreeSet<String>) -> Result<SchemaRepairs, RestoreError> {
    let mut remaining = SchemaRepairs { drop: &repairs.drop & schemas, ..SchemaRepairs::default() };
    for (from, to) in &repairs.rename {
        if schemas.contains(from) {
            remaining.rename.insert(from.clone(), to.clone());
        } else if schemas.contains(to) {
            remaining.drop.remove(to);
        } else {
            return Err(RestoreError::SchemaNotFound { schema: from.clone() });
        }
    }

    Ok(remaining)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeMap;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn repeated_activation_does_not_drop_a_renamed_schema() {
        let rename = BTreeMap::from([("retired".to_owned(), "shard".to_owned())]);
        let repairs = SchemaRepairs { drop: names(&["copy", "shard"]), rename };
        assert_eq!(remaining_repairs(&repairs, &names(&["copy", "retired", "shard"])).unwrap(), repairs);
        assert_eq!(remaining_repairs(&repairs, &names(&["shard"])).unwrap(), SchemaRepairs::default());
        assert!(remaining_repairs(&repairs, &names(&["copy"])).is_err());
    }
}
