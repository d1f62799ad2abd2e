//! Reads the effective settings and the replay state from a running server.

use super::required::RequiredSetting;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::internal::server_issue::{IssueKind, STANDBYS_CHECKSUM_SETTING, STANDBYS_CHECKSUM_SQL};

/// A required setting whose effective value is not the agent's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OverriddenSetting {
    pub(crate) name: String,
    /// The origin of the value, such as a file's path or an `alter role` scope.
    pub(super) source: String,
    /// The statement that removes a role's or database's setting. `None` for other sources.
    pub(crate) reset_statement: Option<String>,
}

impl OverriddenSetting {
    pub(crate) fn issue(&self) -> IssueKind {
        IssueKind::SettingOverride { name: self.name.clone(), source: self.source.clone() }
    }
}

/// The state of WAL replay on a standby.
#[derive(Debug)]
pub(crate) struct ReplayState {
    pub(crate) paused: bool,
    /// The replay LSN, if received WAL is waiting to be replayed.
    pub(crate) backlog_at: Option<String>,
    /// The wait event of the startup process, which replays the WAL.
    pub(crate) wait_event: String,
}

/// Returns when the session last loaded the configuration files. Every reload changes the value.
pub(crate) async fn load_time(session: &PgSession) -> Result<String, PgError> {
    let row = session.query_one("report its last reload", "select pg_conf_load_time()::text", &[]).await?;
    Ok(row.get(0))
}

/// Returns the overrides of the `required` settings, including role and database settings.
pub(crate) async fn overrides(
    session: &PgSession,
    required: &[RequiredSetting],
) -> Result<Vec<OverriddenSetting>, PgError> {
    let (names, values): (Vec<&str>, Vec<Option<&str>>) =
        required.iter().map(|setting| (setting.name, setting.value)).unzip();
    let statement = include_str!("overrides.sql").replace("STANDBYS_CHECKSUM", STANDBYS_CHECKSUM_SQL);
    let rows = session.query("list its settings", &statement, &[&names, &values, &STANDBYS_CHECKSUM_SETTING]).await?;

    let overrides =
        rows.iter().map(|row| OverriddenSetting { name: row.get(0), source: row.get(1), reset_statement: row.get(2) });
    Ok(overrides.collect())
}

/// Returns the errors that make a reload or the next start fail.
pub(crate) async fn file_errors(session: &PgSession) -> Result<Vec<IssueKind>, PgError> {
    let operation = "check its configuration files";
    let statement = "select concat_ws(', line ', coalesce(sourcefile, 'postgresql.conf'), sourceline),
                            error || coalesce(' (`' || name || '`)', ''), coalesce(name, '')
                       from pg_file_settings where error not like '%without restarting the server'";
    let mut errors = session.query(operation, statement, &[]).await?;

    if !errors.is_empty() {
        // A valid value that needs a restart has the same error. The first query sets its flag.
        let pending =
            session.query(operation, "select lower(name) from pg_settings where pending_restart", &[]).await?;
        errors.retain(|error| {
            let name = error.get::<_, &str>(2).to_lowercase();
            pending.iter().all(|row| row.get::<_, &str>(0) != name)
        });
    }

    Ok(errors.iter().map(|row| IssueKind::ConfigFileError { source: row.get(0), error: row.get(1) }).collect())
}

/// Returns the state of WAL replay, or `None` on a primary.
pub(crate) async fn replay(session: &PgSession) -> Result<Option<ReplayState>, PgError> {
    let row = session.query_opt("report its replay state", include_str!("replay.sql"), &[]).await?;
    Ok(row.map(|row| ReplayState { paused: row.get(0), backlog_at: row.get(1), wait_event: row.get(2) }))
}

/// Returns true if the server runs with less than one of the `(setting, minimum)` pairs.
pub(crate) async fn is_below(session: &PgSession, limits: Vec<(&str, u32)>) -> Result<bool, PgError> {
    let (names, minimums): (Vec<&str>, Vec<i64>) = limits.into_iter().map(|(name, min)| (name, i64::from(min))).unzip();
    let statement =
        "select exists (select from unnest($1, $2) as l (name, minimum) where current_setting(name)::int8 < minimum)";
    let row = session.query_one("compare its limits with the primary's", statement, &[&names, &minimums]).await?;
    Ok(row.get(0))
}
