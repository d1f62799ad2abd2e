//! Reads and cleans up what shard moves record on a server: the rows of `atoll.moves`, retired
//! schemas, and the comment that marks a schema as a move's copy.
//!
//! A move builds a *copy* of a shard's schema on its target, and *retires* the original on its
//! source by renaming it.

use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::internal::agent::DesiredState;
use atoll_proto::internal::moves::{marker_table, retired_schema};
use atoll_proto::{CatalogVersion, MoveId};
use postgres_protocol::escape::{escape_identifier, escape_literal};

/// The start of the comment that marks a schema as a move's copy. The move's ID follows.
pub(crate) const COPY_COMMENT_PREFIX: &str = "atoll move";
/// An SQL condition that holds while this server is a source of any move, and so has a marker table.
pub(crate) const IS_MOVE_SOURCE: &str =
    "exists (select from pg_class where relnamespace = 'atoll'::regnamespace and relname ~ '^move_[0-9]+$')";
/// The 2 keys of an advisory lock. The transaction that makes [`IS_MOVE_SOURCE`] true holds it
/// exclusively, and a delete without tombstones holds it in shared mode. The job's first marker
/// therefore sees every such delete.
pub(crate) const MOVE_SOURCE_LOCK_KEYS: &str = "1635020653, 0";

/// Returns the original names of the schemas that moves have retired here. They must not be
/// recreated.
pub async fn retired_schemas(session: &PgSession) -> Result<Vec<String>, PgError> {
    let statement = "select unnest(retired) from atoll.moves";
    let rows = session.query("list the retired schemas", statement, &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Returns an upper bound of the WAL, in bytes, whose changes a move's copies lack. Returns `None`
/// unless this server is a source of the move.
///
/// The leader requests a marker once the previous one has arrived, so the WAL is measured from the
/// second latest marker.
pub async fn lag_bytes(session: &PgSession, id: MoveId) -> Result<Option<u64>, PgError> {
    let operation = "measure a move's lag";
    let markers = qualified("atoll", &marker_table(id));

    let is_source: bool = session.query_one(operation, "select to_regclass($1) is not null", &[&markers]).await?.get(0);
    if !is_source {
        return Ok(None);
    }

    let statement = format!(
        "select pg_wal_lsn_diff(pg_current_wal_lsn(), min(lsn))::bigint
           from (select lsn from {markers} order by marker desc limit 2) as latest"
    );
    match session.query_one(operation, &statement, &[]).await {
        Ok(row) => Ok(row.get::<_, Option<i64>>(0).map(from_bigint)),
        // The move's cleanup is dropping the table.
        Err(error) if error.is_undefined_table() || error.is_lock_timeout() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes the records of the moves that are finished as of catalog version `as_of`.
pub async fn delete_finished(session: &PgSession, open_moves: &[MoveId], as_of: CatalogVersion) -> Result<(), PgError> {
    let open_moves: Vec<i64> = open_moves.iter().map(|id| to_bigint(id.0)).collect();
    let statement = "delete from atoll.moves where move_id <> all ($1) and phase_version < $2";
    session.execute("delete the records of finished moves", statement, &[&open_moves, &to_bigint(as_of.0)]).await?;
    Ok(())
}

/// Drops the marker, progress and sentinel tables of finished moves.
///
/// They remain if the catalog was restored, or if a standby was promoted without their drop. A marker
/// table would keep tombstones from expiring.
pub async fn drop_finished_tables(session: &PgSession, desired: &DesiredState) -> Result<(), PgError> {
    let operation = "drop the tables of finished moves";
    // The pattern's fixed prefix makes this an index scan.
    let statement = "select relname::text, split_part(relname::text, '_', 2)::bigint from pg_class
                      where relname ~ '^move_[0-9]{1,18}(_progress|_sentinel)?$'
                        and relnamespace = 'atoll'::regnamespace and relkind = 'r'";

    for row in session.query(operation, statement, &[]).await? {
        let id = MoveId(from_bigint(row.get(1)));
        if !desired.is_move_finished(id) {
            continue;
        }

        let table = qualified("atoll", row.get(0));
        let statements = format!("set local lock_timeout = '100ms'; drop table if exists {table}");
        match session.run(operation, &statements).await {
            // A command of the job is still running. The next apply tries again.
            Err(error) if error.is_lock_timeout() => {}
            result => result?,
        }
    }
    Ok(())
}

/// Removes the comment that marks a move's copy from `schemas`, which now serve their shards.
///
/// Otherwise, a catalog restored to the middle of the move would abort it and drop the live shard
/// as its copy.
pub async fn clear_copy_comments(session: &PgSession, schemas: &[String]) -> Result<(), PgError> {
    let operation = "remove the move's comment from a shard schema";
    let statement = "select nspname::text from pg_namespace
                      where nspname = any ($1) and starts_with(obj_description(oid, 'pg_namespace'), $2)";

    for row in session.query(operation, statement, &[&schemas, &COPY_COMMENT_PREFIX]).await? {
        let schema = escape_identifier(row.get(0));
        session.run(operation, &format!("comment on schema {schema} is null")).await?;
    }
    Ok(())
}

/// Renames retired schemas back if their move is finished and the desired state still places the
/// shard here.
///
/// A promoted standby may have the WAL that retired a schema, but not the WAL that undid it. Once
/// the move's record is deleted, the shard would be recreated empty.
pub async fn restore_retired_schemas(session: &PgSession, desired: &DesiredState) -> Result<(), PgError> {
    let operation = "rename a retired schema back";
    let statement = "select move_id, original from atoll.moves, unnest(retired) as original
                      where original = any ($1) and phase_version < $2";
    let version = to_bigint(desired.catalog_version.0);
    let rows = session.query(operation, statement, &[&desired.shard_schemas(), &version]).await?;

    for row in rows {
        let id = MoveId(from_bigint(row.get(0)));
        let schema: &str = row.get(1);
        if !desired.is_move_finished(id) {
            continue;
        }

        let retired_name = retired_schema(id, schema);
        let mut statements = format!(
            "update atoll.moves set retired = array_remove(retired, {}), marker = null where move_id = {id};\n",
            escape_literal(schema)
        );

        // The retired schema is missing if the catalog was restored to before a completed move.
        // Clearing the record recreates that shard now, instead of at some later change.
        if schema_exists(session, &retired_name).await? {
            statements.push_str(&format!(
                "alter schema {} rename to {}",
                escape_identifier(&retired_name),
                escape_identifier(schema)
            ));
        }

        session.run(operation, &statements).await?;
    }
    Ok(())
}

/// Returns true if the schema exists.
pub(crate) async fn schema_exists(session: &PgSession, name: &str) -> Result<bool, PgError> {
    let statement = "select exists (select from pg_namespace where nspname = $1)";
    Ok(session.query_one("check whether a schema exists", statement, &[&name]).await?.get(0))
}
