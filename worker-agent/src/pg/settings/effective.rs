//! Reads the effective settings and the replay state from a running server.

use super::required::Required;
use crate::pg::connect::PgError;
use crate::pg::session::Session;
use atoll_proto::issue::{IssueKind, STANDBYS_CHECKSUM_SETTING, STANDBYS_CHECKSUM_SQL};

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
    let statement = include_str!("overrides.sql").replace("STANDBYS_CHECKSUM", STANDBYS_CHECKSUM_SQL);
    let rows = session.query("list its settings", &statement, &[&names, &values, &STANDBYS_CHECKSUM_SETTING]).await?;
    Ok(rows.iter().map(|row| Override { name: row.get(0), source: row.get(1), reset_statement: row.get(2) }).collect())
}

/// Returns the errors that make a reload or the next start fail.
pub(super) async fn file_errors(session: &Session) -> Result<Vec<IssueKind>, PgError> {
    let what = "check its configuration files";
    let statement = "select concat_ws(', line ', coalesce(sourcefile, 'postgresql.conf'), sourceline),
                            error || coalesce(' (`' || name || '`)', ''), coalesce(name, '')
                       from pg_file_settings where error not like '%without restarting the server'";
    let mut errors = session.query(what, statement, &[]).await?;
    if !errors.is_empty() {
        // A valid value that needs a restart has the same error. The first query sets its flag.
        let pending = session.query(what, "select lower(name) from pg_settings where pending_restart", &[]).await?;
        errors
            .retain(|error| pending.iter().all(|row| row.get::<_, &str>(0) != error.get::<_, &str>(2).to_lowercase()));
    }
    Ok(errors.iter().map(|row| IssueKind::ConfigFileError { source: row.get(0), error: row.get(1) }).collect())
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
