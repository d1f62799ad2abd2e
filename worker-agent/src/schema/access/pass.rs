//! One pass over the server's roles and tables, which changes only what differs from the logins.

use super::plan::{ActualRole, GROUP_ROLE, plan_table};
use super::sql::{roles, tables};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::internal::server_issue::IssueKind;
use atoll_proto::internal::sql_access::{SqlAccessAck, SqlLogin};
use atoll_proto::{SqlLoginName, error_chain};
use std::collections::BTreeMap;

/// The logins that should work on this server.
pub(super) type Logins = BTreeMap<SqlLoginName, SqlLogin>;

/// The work that a pass left undone. The revoked logins are locked out in any case.
#[derive(Debug, Default)]
pub(super) struct PassOutcome {
    pub(super) ack: SqlAccessAck,
    /// The first failure that a later pass may overcome.
    pub(super) failure: Option<String>,
    /// A problem that only an operator can solve.
    pub(super) issue: Option<IssueKind>,
}

impl PassOutcome {
    /// Records that `logins` lack some access.
    fn mark_incomplete(&mut self, logins: &Logins, reason: &str) {
        for name in logins.keys() {
            self.ack.incomplete.entry(name.clone()).or_insert_with(|| reason.to_owned());
        }
    }
}

/// Makes exactly `logins` able to read the collections in `schemas`. Every step is idempotent, so the
/// future is cancel safe.
///
/// # Errors
///
/// Fails if the connection is lost. Also fails if a role cannot be revoked or created, but only after
/// it has applied the other logins.
pub(super) async fn run(
    session: &PgSession,
    logins: &Logins,
    schemas: &[String],
    is_managed: bool,
) -> Result<PassOutcome, PgError> {
    let mut outcome = PassOutcome::default();
    let existing = roles::read(session).await?;
    if existing.is_empty() && logins.is_empty() {
        return Ok(outcome);
    }

    let mut logins = admit_logins(session, logins, &mut outcome).await?;
    let RoleChanges { revoked, errors } = reconcile_roles(session, &mut logins, &existing, is_managed).await?;
    let logins = &logins;

    reconcile_tables(session, logins, schemas, &mut outcome).await?;
    // This comes after the tables, because clients take a usable schema to mean that a shard is ready.
    tables::grant_schemas(session, schemas).await?;

    // After a table has failed or a lock request has timed out, a drop would wait for the same locks.
    let mut is_locked = outcome.failure.is_some();
    for role in revoked {
        if !is_locked && let Err(error) = roles::drop_revoked(session, role).await {
            is_locked = error.is_lock_timeout() || error.is_connection_unusable();
            outcome.failure.get_or_insert(error_chain(&error));
        }
    }

    if let Some(error) = errors.into_iter().next() {
        return Err(error);
    }
    if logins.is_empty() {
        roles::set_ddl_trigger(session, false).await?;
    } else if !roles::has_ddl_trigger(session).await? {
        let problem = "SQL logins can block the server with DDL, because the event trigger atoll_sql_no_ddl is missing";
        let remedy = "as a superuser, run the statements for external servers in docs/how-to/sql.md";
        outcome.issue = Some(IssueKind::SqlAccess { problem: problem.to_owned(), remedy: remedy.to_owned() });
    }

    Ok(outcome)
}

/// Returns `logins`, or none if they could prepare transactions. A prepared transaction keeps its
/// locks after its session has been terminated.
async fn admit_logins(session: &PgSession, logins: &Logins, outcome: &mut PassOutcome) -> Result<Logins, PgError> {
    if logins.is_empty() || !roles::allows_prepared_transactions(session).await? {
        return Ok(logins.clone());
    }

    let problem = "SQL logins are disabled, because a prepared transaction could hold locks indefinitely".to_owned();
    let remedy = "change max_prepared_transactions to 0 and restart PostgreSQL".to_owned();
    outcome.mark_incomplete(logins, &format!("{problem}; {remedy}"));
    outcome.issue = Some(IssueKind::SqlAccess { problem, remedy });
    Ok(Logins::new())
}

/// The result of [`reconcile_roles`].
#[derive(Default)]
struct RoleChanges<'a> {
    revoked: Vec<&'a ActualRole>,
    /// One error for each role that could not be revoked or created.
    errors: Vec<PgError>,
}

/// Revokes the roles that belong to no login, and then creates the missing roles.
///
/// A login whose role fails is removed from `logins`. An earlier role with its name would otherwise
/// get its access.
async fn reconcile_roles<'a>(
    session: &PgSession,
    logins: &mut Logins,
    existing: &'a [ActualRole],
    is_managed: bool,
) -> Result<RoleChanges<'a>, PgError> {
    let mut changes = RoleChanges::default();
    for role in existing {
        if role.name != GROUP_ROLE && !logins.iter().any(|(name, login)| role.implements(name, login)) {
            match roles::revoke(session, role).await {
                Ok(()) => changes.revoked.push(role),
                Err(error) if error.is_connection_unusable() => return Err(error),
                Err(error) => {
                    logins.retain(|name, _| name.role() != role.name);
                    changes.errors.push(error);
                }
            }
        }
    }

    if is_managed {
        roles::restrict_functions(session).await?;
    }
    if existing.iter().all(|role| role.name != GROUP_ROLE) {
        roles::create_group(session).await?;
    }
    if !logins.is_empty() {
        roles::set_ddl_trigger(session, true).await?;
    }

    let mut missing = logins.clone();
    missing.retain(|name, login| !existing.iter().any(|role| role.implements(name, login)));
    for (name, login) in &missing {
        match roles::create(session, name, login, is_managed).await {
            Ok(()) => {}
            Err(error) if error.is_connection_unusable() => return Err(error),
            Err(error) => {
                logins.remove(name);
                changes.errors.push(error);
            }
        }
    }
    Ok(changes)
}

/// Changes each table's privileges in a transaction of its own.
async fn reconcile_tables(
    session: &PgSession,
    logins: &Logins,
    schemas: &[String],
    outcome: &mut PassOutcome,
) -> Result<(), PgError> {
    for table in &tables::read(session, schemas).await? {
        if table.has_row_security {
            let reason = format!("table {}.{} has row-level security; see `atoll doctor`", table.schema, table.name);
            outcome.mark_incomplete(logins, &reason);
        }

        let change = plan_table(table);
        if change.is_empty() {
            continue;
        }

        let failure = match tables::change(session, table, &change).await {
            Ok(()) => continue,
            // The collection was dropped, or a move has retired the schema.
            Err(error) if error.is_undefined_table() => continue,
            Err(error) if error.is_connection_unusable() => return Err(error),
            Err(error) => error_chain(&error),
        };
        if change.grant {
            outcome.mark_incomplete(logins, &failure);
        }
        outcome.failure.get_or_insert(failure);
    }
    Ok(())
}
