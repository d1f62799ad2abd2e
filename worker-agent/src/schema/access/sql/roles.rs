//! Creates, revokes and drops the logins' roles, and terminates their sessions.

use crate::postgres::Row;
use crate::postgres::error::PgError;
use crate::postgres::lock_retry::{self, CancelPolicy};
use crate::postgres::parameter::TypedParameter;
use crate::postgres::session::PgSession;
use crate::schema::access::plan::{ActualRole, GROUP_ROLE, NAME_PATTERN, role_comment};
use crate::schema::access::snapshot_ages::{MAX_SNAPSHOT_AGE, SnapshotAges};
use atoll_proto::SqlLoginName;
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use atoll_proto::internal::sql_access::SqlLogin;
use jiff::Timestamp;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::time::Instant;

const MAX_SESSIONS_PER_LOGIN: u32 = 5;
/// Half of the connections that coordinators leave free on a server.
const MAX_SESSIONS_PER_SERVER: i32 = 10;
const MAX_TRANSACTION_SECONDS: f64 = MAX_SNAPSHOT_AGE.as_secs_f64();
/// A session can override these defaults. Privileges and the watchdog enforce the actual limits.
const SESSION_DEFAULTS: [&str; 3] =
    ["default_transaction_read_only = on", "statement_timeout = '60s'", "idle_in_transaction_session_timeout = '10s'"];
/// Only a superuser can set or override this.
const TEMP_FILE_LIMIT: &str = "temp_file_limit = '1GB'";

/// Describes Atoll's SQL roles.
pub(in crate::schema::access) async fn read(session: &PgSession) -> Result<Vec<ActualRole>, PgError> {
    let rows = session.query("list the SQL logins' roles", include_str!("roles.sql"), &[&NAME_PATTERN]).await?;
    Ok(rows.iter().map(|row| serde_json::from_str(row.get(0)).expect("roles.sql builds this structure")).collect())
}

pub(in crate::schema::access) async fn create_group(session: &PgSession) -> Result<(), PgError> {
    session.run(format!("create the role `{GROUP_ROLE}`"), &format!("create role {GROUP_ROLE} nologin")).await
}

/// Creates a login's role as a member of the group role.
///
/// The agent's user becomes a member, so that it can see and terminate the role's sessions without
/// being a superuser.
pub(in crate::schema::access) async fn create(
    session: &PgSession,
    name: &SqlLoginName,
    login: &SqlLogin,
    is_managed: bool,
) -> Result<(), PgError> {
    let operation = format!("create the role `{}`", name.role());
    let remember = "select set_config('atoll_sql.role', $1, false), set_config('atoll_sql.verifier', $2, false)";
    session.query(&operation, remember, &[&name.role(), &login.verifier.0]).await?;

    let role = escape_identifier(&name.role());
    let expires_at = login.expires_s.and_then(|seconds| Timestamp::from_second(seconds).ok());
    let valid_until = expires_at.map_or_else(|| "infinity".to_owned(), |at| at.to_string());
    let mut statements = format!(
        "create role {role} login connection limit {MAX_SESSIONS_PER_LOGIN} valid until '{valid_until}'
             in role {GROUP_ROLE} role current_user;
         comment on role {role} is {};\n",
        escape_literal(&role_comment(login))
    );

    for setting in SESSION_DEFAULTS.into_iter().chain(is_managed.then_some(TEMP_FILE_LIMIT)) {
        statements.push_str(&format!("alter role {role} set {setting};\n"));
    }
    statements.push_str(include_str!("set_verifier.sql"));

    session.run(operation, &statements).await
}

/// Stops a role from logging in, frees its name and terminates its sessions. Needs no table lock.
pub(in crate::schema::access) async fn revoke(session: &PgSession, role: &ActualRole) -> Result<(), PgError> {
    let operation = format!("revoke the role `{}`", role.name);
    let revoked_name = role.revoked_name();

    if role.name != revoked_name {
        let old = escape_identifier(&role.name);
        let new = escape_identifier(&revoked_name);
        // A session that keeps changing its own password would make every attempt fail.
        let statements = format!(
            "select pg_terminate_backend(pid) from pg_stat_activity where usename = {};
             alter role {old} nologin; alter role {old} rename to {new}",
            escape_literal(&role.name)
        );
        lock_retry::run(session, &operation, &statements, "", CancelPolicy::Never).await?;
    }

    let terminate = "select pg_terminate_backend(pid, 2000) from pg_stat_activity where usename::text = $1";
    session.query(operation, terminate, &[&revoked_name]).await.map(drop)
}

/// Drops a revoked role with its remaining privileges.
pub(in crate::schema::access) async fn drop_revoked(session: &PgSession, role: &ActualRole) -> Result<(), PgError> {
    let name = escape_identifier(&role.revoked_name());
    let statements = format!("drop owned by {name}; drop role {name}");
    lock_retry::run(session, &format!("drop the role {name}"), &statements, "", CancelPolicy::Never).await
}

/// Keeps logins from taking advisory locks, writing WAL and exporting snapshots. Requires a superuser.
pub(in crate::schema::access) async fn restrict_functions(session: &PgSession) -> Result<(), PgError> {
    let operation = "revoke restricted functions from public";
    for row in session.query(operation, include_str!("restrict_functions.sql"), &[&COORDINATOR_ROLE]).await? {
        let statements: String = row.get(0);
        session.run(operation, &statements).await?;
    }
    Ok(())
}

/// Creates or drops the event trigger that rejects the logins' DDL. Does nothing unless the agent's
/// user is a superuser.
pub(in crate::schema::access) async fn set_ddl_trigger(session: &PgSession, is_needed: bool) -> Result<(), PgError> {
    let operation = "change the event trigger that rejects the SQL logins' DDL";
    let is_enabled = "select (select evtenabled in ('O', 'A') from pg_event_trigger where evtname = 'atoll_sql_no_ddl')
                       where current_setting('is_superuser')::bool";
    let Some(row) = session.query_opt(operation, is_enabled, &[]).await? else { return Ok(()) };

    let statements = match (is_needed, row.get::<_, Option<bool>>(0)) {
        (true, Some(true)) | (false, None) => return Ok(()),
        (true, Some(false) | None) => include_str!("forbid_ddl.sql"),
        (false, Some(_)) => "drop event trigger atoll_sql_no_ddl; drop function if exists atoll.forbid_sql_login_ddl()",
    };
    session.run(operation, statements).await
}

/// Returns true if the event trigger that rejects the logins' DDL is enabled.
pub(in crate::schema::access) async fn has_ddl_trigger(session: &PgSession) -> Result<bool, PgError> {
    let statement =
        "select exists (select from pg_event_trigger where evtname = 'atoll_sql_no_ddl' and evtenabled in ('O', 'A'))";
    Ok(session.query_one("look for the event trigger of the SQL logins", statement, &[]).await?.get(0))
}

/// Returns true if the server accepts `PREPARE TRANSACTION`, which needs no privilege.
pub(in crate::schema::access) async fn allows_prepared_transactions(session: &PgSession) -> Result<bool, PgError> {
    let statement = "select current_setting('max_prepared_transactions')::int > 0";
    Ok(session.query_one("read max_prepared_transactions", statement, &[]).await?.get(0))
}

/// Terminates and logs the logins' sessions that break a limit, or whose role `is_revoked`. Returns
/// false if there is no session.
pub(in crate::schema::access) async fn enforce_session_limits(
    session: &PgSession,
    snapshots: &mut SnapshotAges,
    is_revoked: impl Fn(&str) -> bool,
) -> Result<bool, PgError> {
    let operation = "check the SQL logins' sessions";
    let statement = include_str!("sessions.sql");
    let parameters: [&dyn TypedParameter; 3] = [&NAME_PATTERN, &MAX_SESSIONS_PER_SERVER, &MAX_TRANSACTION_SECONDS];
    let rows = session.query(operation, statement, &parameters).await?;

    let snapshot_xmin = |row: &Row| row.get::<_, Option<i64>>(3);
    let overdue = snapshots.find_overdue(rows.iter().filter_map(snapshot_xmin), Instant::now());

    for row in &rows {
        let pid: i32 = row.get(0);
        let role: String = row.get(1);
        let broken_limit: Option<String> = row.get(2);
        let revocation = is_revoked(&role).then_some("the login was revoked");
        let old_snapshot = snapshot_xmin(row).filter(|xmin| overdue.contains(xmin)).map(|_| "its snapshot is too old");

        if let Some(reason) = broken_limit.as_deref().or(revocation).or(old_snapshot) {
            session.query(operation, "select pg_terminate_backend($1)", &[&pid]).await?;
            tracing::info!(pid, role, reason, "terminated a SQL login's session");
        }
    }
    Ok(!rows.is_empty())
}
