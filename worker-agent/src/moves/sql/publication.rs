//! The source's side of logical replication: the publication, slot, marker table and privileges.
//!
//! The marker table is published with the shard. Its numbered rows show how far replication has
//! come. A routed copy shares the checks, the privileges and the cleanup.

use super::grants::{GRANT_LOCK_CLASS, grant_statements, published_tables};
use super::marker_table::{create_marker_table, drop_marker_table};
use super::routed;
use super::sessions::cancel_maintenance;
use super::spec::{is_routed, source_schemas};
use crate::postgres::error::PgError;
use crate::postgres::move_slots::drop_slots;
use crate::postgres::session::PgSession;
use crate::schema::sql::foreign_objects::{self, ForeignObject};
use crate::schema::sql::move_records::IS_RESHARDING_SOURCE;
use atoll_proto::internal::agent::{IDEMPOTENCY_TABLE, MOVE_ROLE};
use atoll_proto::internal::moves::{MoveSpec, MoveTransport};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::collections::BTreeSet;

/// Creates the publication and the logical replication slot, if they are missing.
///
/// The leader repeats this while slot creation waits for older transactions. Only the first call
/// locks the shard's tables.
pub async fn create(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    publish(session, spec).await?;
    let create_slot = "select pg_create_logical_replication_slot($1, 'pgoutput')
                 where not exists (select from pg_replication_slots where slot_name = $1)";
    session.query("create a replication slot", create_slot, &[&spec.replication_name()]).await.map(drop)
}

/// Returns the objects of this group's sources that the move would not copy.
///
/// These are tables unknown to the catalog, and user objects that depend on the shard's tables,
/// such as views, columns, triggers, foreign keys and publications.
pub async fn unmanaged_objects(session: &PgSession, spec: &MoveSpec) -> Result<Vec<ForeignObject>, PgError> {
    let collections = spec.collections.iter().map(|collection| collection.name.as_str());
    let managed_tables: Vec<String> = collections.chain([IDEMPOTENCY_TABLE]).map(str::to_owned).collect();
    foreign_objects::find(session, &source_schemas(spec), &managed_tables).await
}

async fn publish(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let name = spec.replication_name();
    let published = published_tables(spec);

    let query = "select array(select '\"' || schemaname || '\".\"' || tablename || '\"' from pg_publication_tables \
                   where pubname = $1)
                   from pg_publication where pubname = $1";
    let row = session.query_opt("look up a publication", query, &[&name]).await?;
    let existing: Option<Vec<String>> = row.map(|row| row.get(0));
    if existing.as_ref().is_some_and(|existing| BTreeSet::from_iter(existing) == BTreeSet::from_iter(&published)) {
        return Ok(());
    }

    let published = published.join(", ");
    let publication = match existing {
        Some(_) => format!("alter publication {} set table {published};", escape_identifier(&name)),
        None => format!("create publication {} for table {published};", escape_identifier(&name)),
    };
    let statements = format!("{}{publication}\n{}", create_marker_table(spec), grant_statements(spec));

    // Autovacuum yields its lock only after `deadlock_timeout` (1 s), which is long enough to copy
    // a small shard.
    cancel_maintenance(session, &source_schemas(spec)).await?;
    session.run("publish a shard", &statements).await
}

/// Drops the move's publication, slots and marker table, and revokes its privileges.
///
/// `is_only_move` means that this server takes part in no other move, so all of the target's table
/// synchronization slots belong to this one.
pub async fn drop_all(session: &PgSession, spec: &MoveSpec, is_only_move: bool) -> Result<(), PgError> {
    match &spec.transport {
        MoveTransport::Subscription { target_system_id, subscription_oid } => {
            let name = spec.replication_name();
            let statement = format!("drop publication if exists {}", escape_identifier(&name));
            session.run("drop a publication", &statement).await?;
            drop_slots(session, &name).await?;

            // PostgreSQL names a table synchronization slot after the subscription's OID, the
            // table's OID and the subscriber's system identifier. The subscription's OID is unknown
            // if the move was aborted while creating it.
            let subscription = subscription_oid.map(|oid| oid.to_string()).or(is_only_move.then(|| "%".to_owned()));
            if let Some(subscription) = subscription {
                drop_slots(session, &format!("pg\\_{subscription}\\_sync\\_%\\_{target_system_id}")).await?;
            }
        }
        MoveTransport::RoutedCopy { .. } => {
            routed::readers::terminate(session, spec).await?;
            routed::sentinel::drop_table(session, spec).await?;
        }
    }

    let statements = drop_marker_table(spec) + revoke_statement(spec).as_str();
    session.run("drop the marker table and revoke privileges", &statements).await
}

/// Returns the statement that revokes the move's privileges, except those that another move needs.
fn revoke_statement(spec: &MoveSpec) -> String {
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
    let revoke_tombstones =
        if is_routed(spec) { format!("revoke select on atoll.deleted_rows from {role};") } else { String::new() };

    // The role may not exist if the agent lacks the privilege to create it.
    format!(
        "do $$ begin
             if to_regrole({}) is null then
                 return;
             end if;
             {revoke_sources}
             perform pg_advisory_xact_lock({GRANT_LOCK_CLASS}, 0);
             if {IS_RESHARDING_SOURCE} then
                 return;
             end if;
             {revoke_tombstones}
             if not exists (select from pg_publication where pubname ~ '^atoll_move_[0-9]+$') then
                 revoke usage on schema atoll from {role};
             end if;
         end $$",
        escape_literal(&role)
    )
}
