//! The tables that a move's targets read, and the move role's privileges on them.

use super::spec::{is_routed, source_schemas, source_tables};
use crate::postgres::quoting::qualified;
use atoll_proto::internal::agent::MOVE_ROLE;
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::escape_identifier;

/// First key of the advisory lock that serializes granting and revoking the privileges that
/// outgoing moves share: USAGE on schema `atoll`, and SELECT on the tombstones. The second key is 0.
///
/// A privilege is revoked when no move needs it. The lock prevents a new move from committing
/// between that check and the revoke.
pub(super) const GRANT_LOCK_CLASS: i32 = 0x6174_6f72;

/// Returns the quoted, qualified names of the tables that the targets read.
pub(super) fn published_tables(spec: &MoveSpec) -> Vec<String> {
    let mut tables = source_tables(spec, spec.copied_collections());
    tables.push(qualified("atoll", &spec.marker_table()));
    tables
}

/// Returns the statements that let the move role read the sources. They must run in the transaction
/// that creates the marker table.
pub(super) fn grant_statements(spec: &MoveSpec) -> String {
    let role = escape_identifier(MOVE_ROLE);
    let schemas: Vec<String> = source_schemas(spec).iter().map(|schema| escape_identifier(schema)).collect();

    let mut statements = format!(
        "grant usage on schema {} to {role};
         grant select on {} to {role};
         select pg_advisory_xact_lock({GRANT_LOCK_CLASS}, 0);
         grant usage on schema atoll to {role};\n",
        schemas.join(", "),
        published_tables(spec).join(", ")
    );
    if is_routed(spec) {
        statements.push_str(&format!("grant select on atoll.deleted_rows to {role};\n"));
    }
    statements
}
