//! Prepares a server to hold shards: the database, pgvector, the `atoll` bookkeeping schema, and
//! the roles. The coordinators' role owns no permanent object. It can read and write rows, and
//! create temporary tables.
//!
//! Every step is idempotent and runs on each reconnect. Steps check for existing objects first, so
//! that on an external server the agent needs no privileges for objects that an administrator has
//! created.

use crate::config::secret::Secret;
use crate::postgres::Row;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::server::install::version::is_newer;
use crate::server::migrations;
use crate::server::roles::REPLICA_ROLE;
use atoll_proto::error_chain;
use atoll_proto::internal::agent::{COORDINATOR_ROLE, MOVE_ROLE};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;
use std::time::Duration;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
const ROLE_EXISTS_SQL: &str = "select exists (select from pg_roles where rolname = $1)";

/// Creates the worker's database if it is missing. Does nothing on an external server.
pub async fn ensure_database(options: &ConnectOptions) -> Result<(), PgError> {
    let Some(maintenance_database) = &options.maintenance_database else {
        return Ok(());
    };

    let session = options.connect_to(maintenance_database, STATEMENT_TIMEOUT).await?;
    if query_exists(&session, "select exists (select from pg_database where datname = $1)", &options.database).await? {
        return Ok(());
    }

    let statement = format!("create database {}", escape_identifier(&options.database));
    session.run("create the database", &statement).await
}

/// Creates or updates the extension, the bookkeeping schema, the roles and their privileges.
/// `password` becomes the password of the coordinator, move and replication roles.
///
/// # Errors
///
/// Fails if the connection fails, or if a required object is missing and cannot be created. A
/// missing privilege for an optional step is only logged.
pub async fn prepare_database(options: &ConnectOptions, password: &Secret) -> Result<(), PgError> {
    let session = options.connect(STATEMENT_TIMEOUT).await?;
    // A promoted standby repeats these steps, so the commits need not wait for standbys.
    session.run("set synchronous_commit", "set synchronous_commit = local").await?;

    ensure_extension(&session).await?;
    migrations::apply_missing(&session).await?;

    ensure_role(&session, COORDINATOR_ROLE, "", password).await?;
    match ensure_role(&session, MOVE_ROLE, "", password).await {
        Err(error) if error.is_permission_denied() => {
            tracing::warn!(%error, "failed to set up the move role: shards cannot be moved off this server")
        }
        result => result?,
    }

    grant_database_privileges(&session, options).await?;
    grant_extension_schema(&session).await?;
    grant_bookkeeping_tables(&session).await?;
    disable_role_timeouts(&session).await?;

    if options.maintenance_database.is_some() {
        grant_reserved_connections(&session).await?;
        // Coordinators bind their values. Other roles' statements can contain passwords or entries.
        let statement = format!("alter role {COORDINATOR_ROLE} set log_min_duration_statement = '1s'");
        session.run("enable the logging of slow statements", &statement).await?;
        session.run("create the extension pg_stat_statements", include_str!("statement_statistics.sql")).await?;
    }

    // Only a managed server has a maintenance database, and only a replicated one has this role.
    if options.maintenance_database.is_some() && query_exists(&session, ROLE_EXISTS_SQL, REPLICA_ROLE).await? {
        grant_replication_access(&session, &options.database, password).await?;
    }

    Ok(())
}

/// Creates the role that standbys use for streaming, base backups and `pg_rewind`. Also lets
/// coordinators read `atoll.generation`, which records the generations (failover epochs) that the
/// WAL has passed through, and the catalog version whose tables a standby has.
pub(crate) async fn grant_replication_access(
    session: &PgSession,
    database: &str,
    password: &Secret,
) -> Result<(), PgError> {
    ensure_role(session, REPLICA_ROLE, " replication", password).await?;

    let statements = include_str!("replication_privileges.sql");
    let statements = statements.replace("DATABASE", &escape_identifier(database)).replace("ROLE", REPLICA_ROLE);
    session.run("grant privileges to the replication role", &statements).await?;
    session.run("create the WAL filter for pg_rewind", include_str!("rewind_filter.sql")).await?;

    // On a new group's first primary, the coordinators' role may not exist yet. `prepare_database`
    // creates it and then calls this function again.
    if query_exists(session, ROLE_EXISTS_SQL, COORDINATOR_ROLE).await? {
        let role = escape_identifier(COORDINATOR_ROLE);
        let statements = format!(
            "grant usage on schema atoll to {role}; grant select on atoll.generation to {role}; \
             grant select (created_through) on atoll.applied to {role}"
        );
        session.run("grant coordinators access to the replay status", &statements).await?;
    }
    Ok(())
}

async fn ensure_extension(session: &PgSession) -> Result<(), PgError> {
    let row = session.query_one("read the server information", include_str!("info.sql"), &[]).await?;
    let installed: Option<String> = row.get("pgvector_installed");
    let available: Option<String> = row.get("pgvector_available");

    match (installed, available) {
        (None, _) => {
            let operation = "create the extension; run `create extension vector` as a superuser";
            session.run(operation, "create extension if not exists vector").await
        }
        (Some(installed), Some(available)) if is_newer(&available, &installed) => {
            tracing::info!(installed, available, "updating the vector extension");
            let operation = "update the extension; run `alter extension vector update` as its owner";
            match session.run(operation, "alter extension vector update").await {
                // The installed version is validated afterwards. If it is recent enough, the update
                // can wait.
                Err(error) if !error.is_connection_unusable() => {
                    tracing::warn!(
                        error = error_chain(&error),
                        "failed to update the vector extension: the installed version stays in use"
                    );
                    Ok(())
                }
                result => result,
            }
        }
        (Some(_), _) => Ok(()),
    }
}

/// Creates the role or corrects its attributes. `extra_attribute` is empty or `" replication"`.
///
/// Attributes that are already correct are omitted, because specifying `nosuperuser` requires a
/// superuser even if nothing changes. The password cannot be read back, so it is always set.
async fn ensure_role(session: &PgSession, role: &str, extra_attribute: &str, password: &Secret) -> Result<(), PgError> {
    debug_assert!(matches!(extra_attribute, "" | " replication"), "no other attribute is compared with the role's");

    let statement = "select rolcanlogin, rolsuper, rolcreatedb, rolcreaterole, rolreplication
                       from pg_roles where rolname = $1";
    let existing = session.query_opt("look up a role", statement, &[&role]).await?;

    let (verb, attributes) = match &existing {
        None => ("create", format!(" login{extra_attribute}")),
        Some(row) => {
            let has_replication: bool = row.get(4);
            if !extra_attribute.is_empty() && !has_replication {
                // A separate statement, because a user who cannot grant this attribute may still be
                // able to set the password.
                grant_or_warn(session, &format!("alter role {}{extra_attribute}", escape_identifier(role))).await?;
            }

            ("alter", attribute_corrections(row, has_replication && extra_attribute.is_empty()))
        }
    };

    // PostgreSQL logs failed statements verbatim, so send the SCRAM verifier instead of the
    // password.
    let verifier = escape_literal(&scram_sha_256(password.expose().as_bytes()));
    let statement = format!("{verb} role {}{attributes} password {verifier}", escape_identifier(role));

    let operation =
        format!("{verb} the role `{role}` with its password; grant `createrole`, or {verb} the role manually");
    match session.run(operation, &statement).await {
        Err(error) if existing.is_some() && error.is_permission_denied() => {
            tracing::warn!(%error, "failed to alter the role: it keeps its current password");
            Ok(())
        }
        result => result,
    }
}

/// Returns the `ALTER ROLE` options that correct the role in `row`, each with a leading space.
fn attribute_corrections(row: &Row, has_excess_replication: bool) -> String {
    let can_login: bool = row.get(0);
    let corrections = [
        (" login", !can_login),
        (" nosuperuser", row.get::<_, bool>(1)),
        (" nocreatedb", row.get::<_, bool>(2)),
        (" nocreaterole", row.get::<_, bool>(3)),
        (" noreplication", has_excess_replication),
    ];

    corrections.into_iter().filter(|(_, is_needed)| *is_needed).map(|(option, _)| option).collect()
}

async fn grant_database_privileges(session: &PgSession, options: &ConnectOptions) -> Result<(), PgError> {
    let database = escape_identifier(&options.database);
    let role = escape_identifier(COORDINATOR_ROLE);
    let move_role = escape_identifier(MOVE_ROLE);

    // The extension's types and operators are in `public`, so the roles get `usage` on that schema,
    // but not `create`.
    let statements = [
        format!("revoke all on database {database} from public"),
        format!("grant connect, temporary on database {database} to {role}"),
        "revoke all on schema public from public".to_owned(),
        format!("grant usage on schema public to {role}"),
        format!("grant connect on database {database} to {move_role}"),
        format!("grant usage on schema public to {move_role}"),
    ];

    let is_managed = options.maintenance_database.is_some();
    if !is_managed {
        // An external database may have other users, so only grant and never revoke.
        let can_move = query_exists(session, ROLE_EXISTS_SQL, MOVE_ROLE).await?;
        let move_grants: &[String] = if can_move { &statements[4..] } else { &[] };
        for statement in [&statements[1], &statements[3]].into_iter().chain(move_grants) {
            grant_or_warn(session, statement).await?;
        }
        return Ok(());
    }

    session.run("grant privileges on the database", &statements.join(";\n")).await?;

    // Revoke default privileges that Atoll does not need: creating large objects, and accessing the
    // built-in databases.
    let statement =
        "revoke execute on function lo_creat(integer), lo_create(oid), lo_from_bytea(oid, bytea) from public;
                     revoke all on database postgres, template1 from public";
    session.run("revoke default privileges from public", statement).await
}

/// Grants the coordinators' role `usage` on pgvector's schema, because some hosting providers
/// install extensions outside `public`. Server validation later checks that the grant succeeded.
async fn grant_extension_schema(session: &PgSession) -> Result<(), PgError> {
    let inaccessible_schema_sql = "select extnamespace::regnamespace::text from pg_extension
                   where extname = 'vector' and not has_schema_privilege($1::text::name, extnamespace, 'usage')";
    let operation = "look up the schema of the vector extension";
    let Some(row) = session.query_opt(operation, inaccessible_schema_sql, &[&COORDINATOR_ROLE]).await? else {
        return Ok(());
    };

    let schema: String = row.get(0);
    grant_or_warn(session, &format!("grant usage on schema {schema} to {}", escape_identifier(COORDINATOR_ROLE))).await
}

/// Lets coordinators read the keys of recently deleted entries, which a keyword search subtracts
/// from the text index's statistics, and the namespace directory.
async fn grant_bookkeeping_tables(session: &PgSession) -> Result<(), PgError> {
    let is_granted_sql = "select has_schema_privilege($1::text::name, 'atoll', 'usage')
                             and has_table_privilege($1::text::name, 'atoll.deleted_rows', 'select')
                             and has_table_privilege($1::text::name, 'atoll.namespaces', 'select')";
    if query_exists(session, is_granted_sql, COORDINATOR_ROLE).await? {
        return Ok(());
    }

    let role = escape_identifier(COORDINATOR_ROLE);
    grant_or_warn(session, &format!("grant usage on schema atoll to {role}")).await?;
    grant_or_warn(session, &format!("grant select on atoll.deleted_rows, atoll.namespaces to {role}")).await
}

/// Lets coordinators use a managed server's `reserved_connections`, which PostgreSQL 16 added.
async fn grant_reserved_connections(session: &PgSession) -> Result<(), PgError> {
    if !query_exists(session, ROLE_EXISTS_SQL, "pg_use_reserved_connections").await? {
        return Ok(());
    }

    let statement = format!("grant pg_use_reserved_connections to {}", escape_identifier(COORDINATOR_ROLE));
    grant_or_warn(session, &statement).await
}

/// Disables timeouts for Atoll's roles. A database-wide or server-wide timeout would abort long
/// backups and the initial copies of shard moves.
///
/// Coordinators set `statement_timeout` themselves. They cannot pass `transaction_timeout` at
/// connection startup, because it does not exist before PostgreSQL 17.
///
/// The move role also needs `idle_in_transaction_session_timeout` disabled. After sending a table,
/// the source is idle in its transaction until the target has read the buffered data, which can
/// take many seconds.
async fn disable_role_timeouts(session: &PgSession) -> Result<(), PgError> {
    let missing_overrides_sql = "select rolname::text, setting
                      from (values ($1, 'transaction_timeout'), ($2, 'transaction_timeout'), ($2, 'statement_timeout'),
                                   ($2, 'idle_in_transaction_session_timeout')) as wanted (role, setting)
                      join pg_roles on rolname::text = role
                     where current_setting(setting, true) is not null \
                     and setting || '=0' <> all (coalesce(rolconfig, '{}'))";
    let rows = session.query("read the role settings", missing_overrides_sql, &[&COORDINATOR_ROLE, &MOVE_ROLE]).await?;

    for row in rows {
        let role: &str = row.get(0);
        let setting: &str = row.get(1);
        grant_or_warn(session, &format!("alter role {} set {setting} = 0", escape_identifier(role))).await?;
    }
    Ok(())
}

/// Runs `statement`. A missing privilege is logged and is not an error.
async fn grant_or_warn(session: &PgSession, statement: &str) -> Result<(), PgError> {
    match session.run(format!("run `{statement}`; run it manually"), statement).await {
        Err(error) if error.is_permission_denied() => {
            tracing::warn!(%error, "skipped a statement that the agent's user is not permitted to run");
            Ok(())
        }
        result => result,
    }
}

async fn query_exists(session: &PgSession, query: &str, name: &str) -> Result<bool, PgError> {
    Ok(session.query_one("query the system catalogs", query, &[&name]).await?.get(0))
}
