//! Reads the effective settings and the replay state from a running server.

use super::required::Required;
use crate::pg::connect::PgError;
use crate::pg::session::Session;
use atoll_proto::issue::{EXPECTED_STANDBYS_SETTING, IssueKind};

/// A required setting whose effective value is not the agent's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Override {
    pub(super) name: String,
    pub(super) source: String,
    /// The statement that removes a role's or database's setting. `None` for other sources.
    pub(super) reset_statement: Option<String>,
}

impl Override {
    pub(super) fn issue(&self) -> IssueKind {
        IssueKind::SettingOverride { name: self.name.clone(), source: self.source.clone() }
    }
}

/// The state of WAL replay on a standby.
#[derive(Debug)]
pub(super) struct Replay {
    pub(super) paused: bool,
    /// The replay LSN, if received WAL is waiting to be replayed.
    pub(super) backlog_at: Option<String>,
    pub(super) wait_event: String,
}

/// Returns when the session last loaded the configuration files. Every reload changes the value.
pub(super) async fn load_time(session: &Session) -> Result<String, PgError> {
    Ok(session.query_one("report its last reload", "select pg_conf_load_time()::text", &[]).await?.get(0))
}

pub(super) async fn overrides(session: &Session, required: &[Required]) -> Result<Vec<Override>, PgError> {
    let (names, values): (Vec<&str>, Vec<Option<&str>>) = required.iter().map(|one| (one.name, one.value)).unzip();
    let statement = include_str!("overrides.sql");
    let rows = session.query("list its settings", statement, &[&names, &values, &EXPECTED_STANDBYS_SETTING]).await?;
    Ok(rows.iter().map(|row| Override { name: row.get(0), source: row.get(1), reset_statement: row.get(2) }).collect())
}

/// Returns the errors that make PostgreSQL ignore a whole reload. A value that needs a restart, or
/// that is out of range, affects only its own setting.
pub(super) async fn file_errors(session: &Session) -> Result<Vec<IssueKind>, PgError> {
    let statement = "select concat_ws(', line ', coalesce(sourcefile, 'postgresql.conf'), sourceline), error from pg_file_settings
                      where error <> 'setting could not be applied' and error not like '%without restarting the server'";
    let rows = session.query("check its configuration files", statement, &[]).await?;
    Ok(rows.iter().map(|row| IssueKind::ConfigFileError { source: row.get(0), error: row.get(1) }).collect())
}

/// Returns `None` on a primary.
pub(super) async fn replay(session: &Session) -> Result<Option<Replay>, PgError> {
    let row = session.query_opt("report its replay state", include_str!("replay.sql"), &[]).await?;
    Ok(row.map(|row| Replay { paused: row.get(0), backlog_at: row.get(1), wait_event: row.get(2) }))
}

/// Returns true if the server runs with less than one of the `(setting, minimum)` pairs.
pub(super) async fn is_below(session: &Session, limits: Vec<(&str, u32)>) -> Result<bool, PgError> {
    let (names, minimums): (Vec<&str>, Vec<i64>) = limits.into_iter().map(|(name, min)| (name, i64::from(min))).unzip();
    let statement =
        "select exists (select from unnest($1, $2) as l (name, minimum) where current_setting(name)::int8 < minimum)";
    Ok(session.query_one("compare its limits with the primary's", statement, &[&names, &minimums]).await?.get(0))
}
