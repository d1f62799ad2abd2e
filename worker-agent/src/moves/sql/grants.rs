//! The move role's privileges on a source, with which the targets read it.

use super::spec::{source_schemas, source_tables};
use crate::postgres::quoting::qualified;
use crate::schema::sql::move_records::IS_MOVE_SOURCE;
use atoll_proto::internal::agent::MOVE_ROLE;
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::{escape_identifier, escape_literal};

/// First key of the advisory lock that serializes granting and revoking the privileges that
/// outgoing moves share: USAGE on schema `atoll`, and SELECT on the tombstones. The second key is 0.
///
/// A privilege is revoked when no move needs it. The lock prevents a new move from committing
/// between that check and the revoke.
const GRANT_LOCK_CLASS: i32 = 0x6174_6f72;

/// Returns the statements that let the move role read the sources. They must run in the transaction
/// that creates the marker table.
pub(super) fn grant_statements(spec: &MoveSpec) -> String {
    let role = escape_identifier(MOVE_ROLE);
    let schemas: Vec<String> = source_schemas(spec).iter().map(|schema| escape_identifier(schema)).collect();
    let mut tables = source_tables(spec);
    tables.push(qualified("atoll", &spec.marker_table()));

    format!(
        "grant usage on schema {} to {role};
         grant select on {} to {role};
         select pg_advisory_xact_lock({GRANT_LOCK_CLASS}, 0);
         grant usage on schema atoll to {role};
         grant select on atoll.deleted_rows to {role};\n",
        schemas.join(", "),
        tables.join(", ")
    )
}

/// Returns the statement that revokes the move's privileges, except those that another move needs. It
/// must follow the drop of the marker table, in the same transaction.
pub(super) fn revoke_statement(spec: &MoveSpec) -> String {
    let role = escape_identifier(MOVE_ROLE);
    let mut schemas = source_schemas(spec);
    if !spec.has_switched {
        // A resharding job's rollback can reach this step before it has renamed a schema back.
        schemas.extend(spec.local_sources().map(|source| spec.retired_schema(source)));
    }

    let mut revoke_sources = String::new();
    for schema in schemas {
        let schema = escape_identifier(&schema);
        revoke_sources.push_str(&format!(
            "if to_regnamespace({}) is not null then
                 revoke select on all tables in schema {schema} from {role};
                 revoke usage on schema {schema} from {role};
             end if;\n",
            escape_literal(&schema)
        ));
    }

    // The role may not exist if the agent lacks the privilege to create it.
    format!(
        "do $$ begin
             if to_regrole({}) is null then
                 return;
             end if;
             {revoke_sources}
             perform pg_advisory_xact_lock({GRANT_LOCK_CLASS}, 0);
             if not {IS_MOVE_SOURCE} then
                 revoke select on atoll.deleted_rows from {role};
                 revoke usage on schema atoll from {role};
             end if;
         end $$",
        escape_literal(&role)
    )
}
