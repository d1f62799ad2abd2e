//! The schema renames of a cutover: each source group retires its schemas, then each target group
//! gives its copies the names of the new generation.
//!
//! A group's renames of one step commit atomically with an update of `atoll.moves` that rechecks the
//! fencing token. A delayed command therefore cannot redo a rename that a later phase has undone.
//!
//! A *generation* numbers a shard's placements, and is part of its schema name. The *fence* is the
//! transaction that blocks writes on the source. A *marker* is a numbered snapshot of the source. It
//! has *arrived* once the copies contain every change that it sees.

use super::copies;
use super::spec::source_schemas;
use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::move_records::schema_exists;
use atoll_proto::CatalogVersion;
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::{escape_identifier, escape_literal};

/// The recorded retirement of a group's sources.
pub struct SchemaRetirement {
    /// The final marker, which was written under the fence.
    pub marker: u64,
    /// The time since writes were blocked.
    pub lock_held_ms: u64,
}

/// Returns the move's retirement, or `None` if this group's sources are not retired.
pub async fn retirement(session: &PgSession, spec: &MoveSpec) -> Result<Option<SchemaRetirement>, PgError> {
    // `changed_at` is the start time of the fence's transaction, whose first action is to request
    // the lock. It therefore marks the start of the write pause.
    let statement = "select marker, (extract(epoch from clock_timestamp() - changed_at) * 1000)::bigint
                       from atoll.moves where move_id = $1 and cardinality(retired) > 0 and marker is not null";
    let row = session.query_opt("check whether a schema is retired", statement, &[&to_bigint(spec.id.0)]).await?;
    Ok(row.map(|row| SchemaRetirement { marker: from_bigint(row.get(0)), lock_held_ms: from_bigint(row.get(1)) }))
}

/// Returns the statements that retire this group's sources and commit. They must run in the fence's
/// transaction, and they fail if the move has advanced beyond `phase_version`.
pub fn retire_statements(spec: &MoveSpec, phase_version: CatalogVersion, marker: u64) -> String {
    let schemas: Vec<String> = source_schemas(spec).iter().map(|schema| escape_literal(schema)).collect();
    let renames: String =
        spec.local_sources().map(|source| rename_statement(&source.schema(), &spec.retired_schema(source))).collect();

    format!(
        "do $$ begin
             update atoll.moves set retired = array[{schemas}], marker = {marker}, changed_at = now()
              where move_id = {id} and phase_version = {phase_version};
             if not found then raise exception 'superseded by a newer move command'; end if;
         end $$;
         {renames}commit",
        schemas = schemas.join(", "),
        id = spec.id,
    )
}

/// Returns the statement that renames a schema, or an empty string if the names are equal.
fn rename_statement(from: &str, to: &str) -> String {
    if from == to {
        String::new()
    } else {
        format!("alter schema {} rename to {};\n", escape_identifier(from), escape_identifier(to))
    }
}

/// Durably renames this group's copies to the target generation's schema names. Returns false, and
/// changes nothing, if a copy does not exist.
///
/// The caller must have checked on the same session that the final markers have arrived. A crash
/// can undo their arrival, but it also ends the session.
///
/// # Errors
///
/// Fails if the move has advanced beyond `phase_version`.
pub async fn take_over(session: &PgSession, spec: &MoveSpec, phase_version: CatalogVersion) -> Result<bool, PgError> {
    let operation = "take over a shard";
    let mut renames = String::new();
    for target in spec.local_targets() {
        let Some(name) = copies::find(session, spec, target).await? else { return Ok(false) };
        renames.push_str(&rename_statement(&name, &spec.target_schema(target)));
    }

    // Changes to the copies commit asynchronously. The update makes this transaction write WAL even
    // without a rename, so its synchronous commit also flushes all changes applied before it.
    let statements = format!(
        "do $$ begin
             update atoll.moves set taken_over = true
              where move_id = {} and phase_version = {phase_version};
             if not found then raise exception 'superseded by a newer move command'; end if;
         end $$;
         {renames}",
        spec.id
    );
    session.run(operation, &statements).await?;
    Ok(true)
}

/// Returns true if this server has recorded the move's takeover.
pub async fn has_taken_over(session: &PgSession, spec: &MoveSpec) -> Result<bool, PgError> {
    let statement = "select exists (select from atoll.moves where move_id = $1 and taken_over)";
    let row = session.query_one("check whether a shard was taken over", statement, &[&to_bigint(spec.id.0)]).await?;
    Ok(row.get(0))
}

/// Rolls back this group's part of a cutover: gives its retired schemas and its copies their earlier
/// names, and clears the record in the same transaction.
pub async fn undo_renames(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let mut statements = format!(
        "update atoll.moves set retired = default, marker = null, taken_over = false where move_id = {};\n",
        spec.id
    );

    for source in spec.local_sources() {
        let retired = spec.retired_schema(source);
        if schema_exists(session, &retired).await? {
            statements.push_str(&rename_statement(&retired, &source.schema()));
        }
    }
    for target in spec.local_targets() {
        if let Some(name) = copies::find(session, spec, target).await? {
            statements.push_str(&rename_statement(&name, &spec.copy_schema(target)));
        }
    }

    session.run("undo a move's schema renames", &statements).await
}
