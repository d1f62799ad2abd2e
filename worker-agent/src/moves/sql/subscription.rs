//! The target's side of logical replication: the subscription that fills the copy.
//!
//! The marker table is replicated with the shard, and its numbered rows show how far replication
//! has come.

use super::marker_table::{create_marker_table, drop_marker_table};
use super::{copies, throttle};
use crate::config::secret::Secret;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::conninfo_value;
use crate::postgres::session::PgSession;
use atoll_common::failpoint;
use atoll_proto::internal::agent::{MOVE_ROLE, PostgresAddress};
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::path::Path;

/// Time limit for DROP SUBSCRIPTION to contact the source. It is shorter than the leader's timeout
/// for the command.
const SOURCE_TIMEOUT: &str = "5s";
/// A connection string that fails immediately. PostgreSQL requires non-superusers to include a
/// password.
const UNREACHABLE_CONNINFO: &str = "port=0 password=none";
/// Selects the OID of the subscription named `$1`. All databases of a server share
/// `pg_subscription`, and a name is unique only within one database.
const SUBSCRIPTION_OID_SQL: &str = "select oid from pg_subscription
    where subname = $1 and subdbid = (select oid from pg_database where datname = current_database())";

/// Creates the empty copy and its subscription, if they are missing. Returns the subscription's
/// OID.
///
/// `bytes_per_second` limits the initial copy, and 0 means unlimited. With `ca_file`, a path on the
/// PostgreSQL host, the subscription uses TLS and verifies the source's certificate.
pub async fn create(
    session: &PgSession,
    spec: &MoveSpec,
    source: &PostgresAddress,
    password: &Secret,
    ca_file: Option<&Path>,
    bytes_per_second: u64,
) -> Result<Option<u32>, PgError> {
    copies::create(session, spec, bytes_per_second).await?;
    session.run("create the marker table", &create_marker_table(spec)).await?;

    let existing = subscription_oid(session, spec).await?;
    if existing.is_some() {
        return Ok(existing);
    }

    failpoint::pause_at(|| "subscribe".to_owned()).await;
    // Commit synchronously during the initial copy. A table synchronization worker drops its slot
    // on the source and then commits that it is done. If a crash lost that commit, the worker would
    // request the dropped slot indefinitely.
    let name = escape_identifier(&spec.replication_name());
    let statement = format!(
        "create subscription {name} connection {} publication {name} with (create_slot = false, slot_name = {}, \
         copy_data = true, binary = true, synchronous_commit = on)",
        escape_literal(&source_conninfo(source, password, ca_file)),
        escape_literal(&spec.replication_name())
    );

    suppress_logging(session, true).await?;
    session.run("subscribe to a shard", &statement).await?;
    suppress_logging(session, false).await?;

    subscription_oid(session, spec).await
}

async fn subscription_oid(session: &PgSession, spec: &MoveSpec) -> Result<Option<u32>, PgError> {
    let row = session.query_opt("look up a subscription", SUBSCRIPTION_OID_SQL, &[&spec.replication_name()]).await?;
    Ok(row.map(|row| row.get(0)))
}

/// Settings that can expose statement text in the server's log or statistics, each with the value
/// that prevents it.
const LOG_SUPPRESSION_SETTINGS: [(&str, &str); 7] = [
    ("log_statement", "none"),
    ("log_min_error_statement", "panic"),
    ("log_min_duration_statement", "-1"),
    ("log_min_duration_sample", "-1"),
    ("log_transaction_sample_rate", "0"),
    ("pg_stat_statements.track_utility", "off"),
    ("pgaudit.log", "none"),
];

/// Disables statement logging for this session, or resets it. Call this separately, before a
/// statement that contains a password, because PostgreSQL logs a query string before it executes
/// any part of it.
///
/// On an external server the agent may lack the privilege to change a setting. That only causes a
/// warning.
async fn suppress_logging(session: &PgSession, suppress: bool) -> Result<(), PgError> {
    let operation = "change its statement logging settings";
    let statements = LOG_SUPPRESSION_SETTINGS.map(|(name, value)| {
        if suppress { format!("set {name} = {}", escape_literal(value)) } else { format!("reset {name}") }
    });

    match session.run(operation, &statements.join("; ")).await {
        Err(error) if error.is_permission_denied() => {}
        result => return result,
    }

    for ((name, value), statement) in LOG_SUPPRESSION_SETTINGS.iter().zip(&statements) {
        match session.run(operation, statement).await {
            Err(error) if error.is_permission_denied() && suppress => {
                let query = "select coalesce(current_setting($1, true), $2)";
                let current: String = session.query_one("read a setting", query, &[name, value]).await?.get(0);
                if current != *value {
                    tracing::warn!(
                        setting = name,
                        current,
                        "the PostgreSQL log may expose the replication password: the agent lacks the \
                         privilege to change this setting"
                    );
                }
            }
            Err(error) if error.is_permission_denied() => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns the libpq connection string for the source, including the password.
fn source_conninfo(source: &PostgresAddress, password: &Secret, ca_file: Option<&Path>) -> String {
    let tls =
        ca_file.map(|file| format!(" sslmode=verify-full sslrootcert={}", conninfo_value(&file.to_string_lossy())));
    format!(
        "host={} port={} dbname={} user={} password={} connect_timeout=5 keepalives_idle=10 \
         options=-crow_security=off{}",
        conninfo_value(&source.host),
        source.port,
        conninfo_value(&source.database),
        conninfo_value(MOVE_ROLE),
        conninfo_value(password.expose()),
        tls.unwrap_or_default()
    )
}

/// Returns true while any of the subscription's tables has not finished its initial copy.
pub async fn is_synchronizing(session: &PgSession, spec: &MoveSpec) -> Result<bool, PgError> {
    let statement = format!(
        "select exists (select from pg_subscription_rel where srsubstate <> 'r' and srsubid = ({SUBSCRIPTION_OID_SQL}))"
    );
    let name = spec.replication_name();
    let row = session.query_one("check whether the initial copy is complete", &statement, &[&name]).await?;
    Ok(row.get(0))
}

/// The progress and health of a move's subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionStatus {
    /// The number of tables that have not finished their initial copy.
    pub tables_left: u64,
    /// Apply and synchronization errors since the server's statistics were last reset.
    pub errors: u64,
    /// True if a message from the source arrived within the last 2 minutes.
    pub is_receiving: bool,
    /// True if a worker process is running the initial copy of a table.
    pub is_copying: bool,
}

/// Returns the subscription's status, or `None` if it does not exist.
pub async fn status(session: &PgSession, spec: &MoveSpec) -> Result<Option<SubscriptionStatus>, PgError> {
    // With the default `wal_sender_timeout`, even an idle source sends a keepalive every 30 s.
    let statement = format!(
        "select count(*), count(*) filter (where r.srsubstate <> 'r'),
                coalesce(max(s.apply_error_count + s.sync_error_count), 0)::bigint,
                exists (select from pg_stat_subscription h
                         where h.subid = ({SUBSCRIPTION_OID_SQL})
                           and h.last_msg_receipt_time > now() - interval '2 minutes'),
                exists (select from pg_stat_subscription h
                         where h.subid = ({SUBSCRIPTION_OID_SQL}) and h.relid is not null)
           from pg_subscription_rel r
           left join pg_stat_subscription_stats s on s.subid = r.srsubid
          where r.srsubid = ({SUBSCRIPTION_OID_SQL})"
    );

    let row = session.query_one("read a subscription's status", &statement, &[&spec.replication_name()]).await?;
    let exists = row.get::<_, i64>(0) > 0;
    if !exists {
        return Ok(None);
    }

    Ok(Some(SubscriptionStatus {
        tables_left: from_bigint(row.get(1)),
        errors: from_bigint(row.get(2)),
        is_receiving: row.get(3),
        is_copying: row.get(4),
    }))
}

/// Switches the subscription to full speed after the initial copy: removes the rate limit and makes
/// its commits asynchronous. The session must have no lock timeout.
pub async fn finish_initial_copy(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    for schema in copies::find_all(session, spec).await? {
        throttle::remove(session, &schema).await?;
    }

    let statement =
        format!("alter subscription {} set (synchronous_commit = off)", escape_identifier(&spec.replication_name()));
    session.run("make a subscription commit asynchronously", &statement).await
}

/// Drops the subscription and the marker table. Works even if the source is unreachable.
pub async fn drop_subscription(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let operation = "drop a subscription";
    if subscription_oid(session, spec).await?.is_some() {
        let name = escape_identifier(&spec.replication_name());
        session.run(operation, &format!("alter subscription {name} disable")).await?;
        // Detach the slot, because the source may be down. The source's agent drops it.
        session.run(operation, &format!("alter subscription {name} set (slot_name = none)")).await?;

        // During the initial copy, PostgreSQL still connects to the source to drop the table
        // synchronization slots, and waits indefinitely if it does not respond. After a timeout,
        // retry with a connection string that fails immediately.
        let drop_statement = format!("drop subscription {name}");
        let with_timeout = format!("set local statement_timeout = '{SOURCE_TIMEOUT}'; {drop_statement}");
        match session.run(operation, &with_timeout).await {
            Err(error) if error.is_cancelled() => {
                let without_source =
                    format!("alter subscription {name} connection '{UNREACHABLE_CONNINFO}'; {drop_statement}");
                session.run(operation, &without_source).await?;
            }
            dropped => dropped?,
        }
    }

    session.run("drop the marker table", &drop_marker_table(spec)).await
}
