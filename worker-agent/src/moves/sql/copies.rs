//! Creates, finds, measures and drops the *copies*, the schemas that a move builds on a target.
//!
//! This module also drops the sources' *retired* schemas, which the cutover renamed.

use super::discard;
use super::sessions::cancel_maintenance;
use super::spec::source_schemas;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::ddl;
use crate::schema::sql::foreign_objects::{self, ForeignObject, stale_schema};
use crate::schema::sql::move_records::{COPY_COMMENT_PREFIX, schema_exists};
use atoll_proto::Generation;
use atoll_proto::internal::agent::{IDEMPOTENCY_TABLE, shard_schema};
use atoll_proto::internal::moves::{MoveProgress, MoveSpec, MoveTarget};
use postgres_protocol::escape::{escape_identifier, escape_literal};

/// Creates this group's missing copies, each in one transaction and without secondary indexes.
pub(super) async fn create(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    for target in spec.local_targets() {
        let schema = spec.copy_schema(target);
        // Check the name first, because an interrupted attempt can commit the copy at any time.
        let is_name_taken = schema_exists(session, &schema).await?;
        if find(session, spec, target).await?.is_some() {
            continue;
        }
        if is_name_taken {
            let reason = format!("the target already has a schema {schema}, which is not this move's copy: rename it");
            return Err(PgError::CopyFailed { reason });
        }

        let mut statements = ddl::create_schema(&schema);
        statements.push_str(&format!(
            "comment on schema {} is {};\n",
            escape_identifier(&schema),
            escape_literal(&copy_comment(spec))
        ));
        for collection in &spec.collections {
            statements.push_str(&ddl::create_bare_table(&schema, collection));
        }

        session.run("create a copy's tables", &statements).await?;
    }
    Ok(())
}

/// Returns the objects of this group's sources that the move would not copy.
///
/// These are tables unknown to the catalog, and user objects that depend on the shard's tables,
/// such as views, columns, triggers, foreign keys and publications.
pub async fn uncopied_objects(session: &PgSession, spec: &MoveSpec) -> Result<Vec<ForeignObject>, PgError> {
    let collections = spec.collections.iter().map(|collection| collection.name.as_str());
    let managed_tables: Vec<String> = collections.chain([IDEMPOTENCY_TABLE]).map(str::to_owned).collect();
    foreign_objects::find(session, &source_schemas(spec), &managed_tables).await
}

/// Returns the schema comment that marks a schema as this move's copy.
fn copy_comment(spec: &MoveSpec) -> String {
    format!("{COPY_COMMENT_PREFIX} {}", spec.id)
}

/// Returns the current name of a target's copy, or `None` if there is no copy. Only a schema with
/// the move's comment matches.
pub(super) async fn find(session: &PgSession, spec: &MoveSpec, target: &MoveTarget) -> Result<Option<String>, PgError> {
    let statement = "select nspname::text from pg_namespace
                      where nspname = any ($1) and obj_description(oid, 'pg_namespace') = $2";

    // On a promoted standby, the copy may still have the name from an earlier cutover attempt.
    let generations = spec.copy_generation.0..=spec.target_generation.0;
    let names: Vec<String> = generations.map(|number| shard_schema(target.shard, Generation(number))).collect();

    let row = session.query_opt("look up a copy's schema", statement, &[&names, &copy_comment(spec)]).await?;
    Ok(row.map(|row| row.get(0)))
}

/// Returns the current names of this group's copies. A missing copy is omitted.
pub async fn find_all(session: &PgSession, spec: &MoveSpec) -> Result<Vec<String>, PgError> {
    let mut schemas = Vec::new();
    for target in spec.local_targets() {
        if let Some(schema) = find(session, spec, target).await? {
            schemas.push(schema);
        }
    }
    Ok(schemas)
}

/// Makes [`progress`] count the rows that this session has just committed. PostgreSQL otherwise
/// publishes a session's statistics at most once per second.
pub async fn flush_statistics(session: &PgSession) -> Result<(), PgError> {
    session.run("publish a copy's statistics", "select pg_stat_force_next_flush()").await
}

/// Returns the estimated row count and the size in bytes of this group's copies.
pub async fn progress(session: &PgSession, spec: &MoveSpec) -> Result<MoveProgress, PgError> {
    let statement = "select coalesce(sum(s.n_live_tup) filter (where c.relname <> '_idempotency'), 0)::bigint,
                            coalesce(sum(pg_total_relation_size(c.oid)), 0)::bigint
                       from pg_class c
                       join pg_namespace n on n.oid = c.relnamespace
                       left join pg_stat_all_tables s on s.relid = c.oid
                      where n.nspname = any ($1) and c.relkind = 'r'";

    let names: Vec<String> =
        spec.local_targets().flat_map(|target| [spec.copy_schema(target), spec.target_schema(target)]).collect();
    let row = session.query_one("measure a copy", statement, &[&names]).await?;

    let rows = Some(from_bigint(row.get(0)));
    let bytes = Some(from_bigint(row.get(1)));
    Ok(MoveProgress { rows, bytes, ..MoveProgress::empty(spec.id) })
}

/// Runs ANALYZE on the copied tables in `schemas`. The session must have no statement timeout.
pub(super) async fn analyze(session: &PgSession, spec: &MoveSpec, schemas: &[String]) -> Result<(), PgError> {
    for schema in schemas {
        for collection in &spec.collections {
            let table = qualified(schema, collection.name.as_str());
            session.run("analyze a copy", &format!("set local lock_timeout = 0; analyze {table}")).await?;
        }
    }
    Ok(())
}

/// Drops this group's copies, except for objects that Atoll did not create. A schema without the
/// move's comment is never dropped.
pub async fn drop_all(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    for schema in find_all(session, spec).await? {
        let stale_name = stale_schema(spec.id, &schema);
        discard::drop_schema(session, schema, &stale_name, "").await?;
    }
    Ok(())
}

/// Drops this group's retired schemas, except for objects that Atoll did not create.
///
/// # Errors
///
/// Fails with a lock timeout after 200 ms if a reader still uses a schema.
pub async fn drop_retired(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    for source in spec.local_sources() {
        let schema = spec.retired_schema(source);
        if schema_exists(session, &schema).await? {
            cancel_maintenance(session, std::slice::from_ref(&schema)).await?;
            let stale_name = stale_schema(spec.id, &source.schema());
            discard::drop_schema(session, schema, &stale_name, "set local lock_timeout = '200ms'; ").await?;
        }
    }
    Ok(())
}
