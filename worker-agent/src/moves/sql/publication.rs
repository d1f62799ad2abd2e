//! The source's side of logical replication: the publication, slot, marker table and privileges.
//!
//! The marker table is published with the shard. Its numbered rows show how far replication has
//! come.

use super::fence::cancel_maintenance;
use super::{create_marker_table, drop_marker_table, shard_tables};
use crate::postgres::connect::PgError;
use crate::postgres::move_slots::drop_slots;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::internal::agent::{IDEMPOTENCY_TABLE, MOVE_ROLE};
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::collections::BTreeSet;

/// First key of the advisory lock that serializes granting and revoking USAGE on schema `atoll`.
/// The second key is 0.
///
/// All outgoing moves share that privilege, and it is revoked when no move's publication remains.
/// The lock prevents a new publication from committing between that check and the revoke.
const GRANT_LOCK_CLASS: i32 = 0x6174_6f72;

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

/// Returns PostgreSQL's descriptions of up to 10 objects that the move would not copy and would
/// drop with the old schema.
///
/// These are tables unknown to the catalog, and user objects that depend on the shard's tables,
/// such as views, columns, triggers, foreign keys and publications.
pub async fn unmanaged_objects(session: &PgSession, spec: &MoveSpec) -> Result<Vec<String>, PgError> {
    let collections = spec.collections.iter().map(|collection| collection.name.as_str());
    let managed_tables: Vec<&str> = collections.chain([IDEMPOTENCY_TABLE]).collect();
    let (operation, statement) = ("list a shard's unmanaged objects", include_str!("left_behind.sql"));
    let rows = session.query(operation, statement, &[&spec.source_schema(), &managed_tables]).await?;
    // The description is NULL for an object that was dropped concurrently.
    Ok(rows.iter().filter_map(|row| row.get(0)).collect())
}

async fn publish(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let (role, schema, name) = (escape_identifier(MOVE_ROLE), spec.source_schema(), spec.replication_name());
    let mut published = shard_tables(&schema, spec.copied_collections());
    published.push(qualified("atoll", &spec.marker_table()));
    let existing = "select array(select '\"' || schemaname || '\".\"' || tablename || '\"' from pg_publication_tables \
                   where pubname = $1)
                   from pg_publication where pubname = $1";
    let existing = session.query_opt("look up a publication", existing, &[&name]).await?;
    let existing: Option<Vec<String>> = existing.map(|row| row.get(0));
    if existing.as_ref().is_some_and(|existing| BTreeSet::from_iter(existing) == BTreeSet::from_iter(&published)) {
        return Ok(());
    }
    let published = published.join(", ");
    let publication = match existing {
        Some(_) => format!("alter publication {} set table {published};", escape_identifier(&name)),
        None => format!("create publication {} for table {published};", escape_identifier(&name)),
    };
    let statements = format!(
        "{}grant usage on schema {} to {role};
         grant select on {published} to {role};
         {publication}
         select pg_advisory_xact_lock({GRANT_LOCK_CLASS}, 0);
         grant usage on schema atoll to {role}",
        create_marker_table(spec),
        escape_identifier(&schema)
    );
    // Autovacuum yields its lock only after `deadlock_timeout` (1 s), which is long enough to copy
    // a small shard.
    cancel_maintenance(session, &spec.source_schema()).await?;
    session.run("publish a shard", &statements).await
}

/// Drops the move's publication, slots and marker table, and revokes its privileges.
///
/// `is_only_move` means that this server takes part in no other move, so all of the target's table
/// synchronization slots belong to this one.
pub async fn drop_all(session: &PgSession, spec: &MoveSpec, is_only_move: bool) -> Result<(), PgError> {
    let name = spec.replication_name();
    session.run("drop a publication", &format!("drop publication if exists {}", escape_identifier(&name))).await?;
    drop_slots(session, &name).await?;
    // PostgreSQL names a table synchronization slot after the subscription's OID, the table's OID
    // and the subscriber's system identifier. The subscription's OID is unknown if the move was
    // aborted while creating it.
    let subscription = spec.subscription_oid.map(|oid| oid.to_string()).or(is_only_move.then(|| "%".to_owned()));
    if let Some(subscription) = subscription {
        drop_slots(session, &format!("pg\\_{subscription}\\_sync\\_%\\_{}", spec.target_system_id)).await?;
    }
    let (role, schema) = (escape_identifier(MOVE_ROLE), escape_identifier(&spec.source_schema()));
    // The role may not exist if the agent lacks the privilege to create it.
    let statements = format!(
        "{}do $$ begin
             if to_regrole({}) is null then
                 return;
             end if;
             if to_regnamespace({}) is not null then
                 revoke select on all tables in schema {schema} from {role};
                 revoke usage on schema {schema} from {role};
             end if;
             perform pg_advisory_xact_lock({GRANT_LOCK_CLASS}, 0);
             if not exists (select from pg_publication where pubname ~ '^atoll_move_[0-9]+$') then
                 revoke usage on schema atoll from {role};
             end if;
         end $$",
        drop_marker_table(spec),
        escape_literal(&role),
        escape_literal(&schema)
    );
    session.run("drop the marker table and revoke privileges", &statements).await
}
