//! Runs psql on one shard, either with captured output or attached to the terminal.

use super::rows::{Markers, ResultSet};
use crate::output::error::CommandError;
use atoll_proto::api::sql::SqlShard;
use atoll_proto::internal::agent::REFERENCE_SCHEMA;
use postgres_protocol::escape::escape_literal;
use secrecy::{ExposeSecret, SecretString};
use std::io;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

const UNUSABLE_SCHEMA: &str = "the shard has moved, or this login has no access to it yet";
/// Part of the error for a login's connection limit, which an exiting backend can briefly exhaust.
const CONNECTION_LIMIT: &str = "too many connections";
const CONNECT_TIMEOUT_SECONDS: &str = "10";

/// A failed attempt to query the shards.
#[derive(Debug)]
pub(super) enum QueryError {
    /// An attempt with a new list of shards may succeed.
    Transient(String),
    Final(CommandError),
}

impl From<CommandError> for QueryError {
    fn from(error: CommandError) -> Self {
        Self::Final(error)
    }
}

/// The psql binary and the credentials to run it with.
#[derive(Debug)]
pub(super) struct Psql {
    pub(super) program: PathBuf,
    pub(super) role: String,
    /// `None` leaves the password to `PGPASSWORD` and `~/.pgpass`.
    pub(super) password: Option<SecretString>,
    /// `None` leaves the CA to `PGSSLROOTCERT` and `~/.postgresql/root.crt`.
    pub(super) ca_file: Option<PathBuf>,
}

impl Psql {
    /// Runs `statement` on a shard, and returns the rows of its last result.
    ///
    /// The shard's schema is checked before and after the statement, so a result never comes from a
    /// search path without that schema. Dropping the future kills psql.
    pub(super) async fn query(&self, shard: &SqlShard, statement: &str) -> Result<ResultSet, QueryError> {
        let markers = Markers::random();
        let enter = enter_shard(shard);
        let output = self.capture(shard, &markers, &[enter.as_str(), statement, enter.as_str()]).await?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            return Err(self.diagnose(shard, &markers, &error).await?);
        }

        let result = ResultSet::parse(&String::from_utf8_lossy(&output.stdout), &markers);
        let no_rows = || CommandError::Failed("the statement must be a query that returns rows".to_owned());
        Ok(result.ok_or_else(no_rows)?)
    }

    /// Classifies a statement's failure by psql's `error` output. Fails if psql cannot be run again to
    /// check the shard.
    async fn diagnose(&self, shard: &SqlShard, markers: &Markers, error: &str) -> Result<QueryError, CommandError> {
        let place = format!("shard {} on group {}", shard.shard, shard.group);
        if error.contains(CONNECTION_LIMIT) {
            return Ok(QueryError::Transient(format!("{place}: {}", error.trim())));
        }

        // A statement fails in various ways if its shard moves while it runs.
        if error.contains(UNUSABLE_SCHEMA) || self.is_unusable(shard, markers).await? {
            return Ok(QueryError::Transient(format!("{place}: {UNUSABLE_SCHEMA}; see `atoll doctor`")));
        }

        let hint = if error.contains("no password supplied") {
            "\npass --password-file, or put the login's password in PGPASSWORD"
        } else {
            ""
        };
        Ok(CommandError::Failed(format!("{place}: {}{hint}", error.trim())).into())
    }

    /// Returns whether the shard's schema is missing or inaccessible.
    async fn is_unusable(&self, shard: &SqlShard, markers: &Markers) -> Result<bool, CommandError> {
        let enter = enter_shard(shard);
        let check = self.capture(shard, markers, &[enter.as_str()]).await?;
        Ok(String::from_utf8_lossy(&check.stderr).contains(UNUSABLE_SCHEMA))
    }

    /// Returns the search path for a shard, once the login can use the shard.
    pub(super) async fn search_path(&self, shard: &SqlShard) -> Result<String, QueryError> {
        let result = self.query(shard, "show search_path").await?;
        Ok(result.rows.into_iter().flatten().flatten().collect())
    }

    /// Runs psql on this process's standard streams until it exits, or until SIGTERM.
    ///
    /// The caller must have installed a handler for SIGINT, which psql uses to cancel a query.
    pub(super) async fn open(
        &self,
        shard: &SqlShard,
        search_path: &str,
        arguments: &[String],
    ) -> Result<(), CommandError> {
        let mut terminate = signal(SignalKind::terminate()).map_err(|error| CommandError::from_chain(&error))?;

        let inherited = std::env::var("PGOPTIONS").unwrap_or_default();
        let search_path = search_path.replace('\\', "\\\\").replace(' ', "\\ ");
        let mut command = self.command(shard);
        command.env("PGOPTIONS", format!("{inherited} -c search_path={search_path}")).args(arguments);

        let status = tokio::select! {
            status = command.status() => status.map_err(|error| self.start_error(&error))?,
            _ = terminate.recv() => return Err(CommandError::Interrupted("psql was stopped".to_owned())),
        };
        if status.success() { Ok(()) } else { Err(CommandError::Failed(format!("psql failed ({status})"))) }
    }

    async fn capture(&self, shard: &SqlShard, markers: &Markers, statements: &[&str]) -> Result<Output, CommandError> {
        let mut command = self.command(shard);
        command.args(["--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", "--set=SHOW_ALL_RESULTS=off"]);
        command.args(["--no-align", "--record-separator-zero", "--pset=footer=off"]);
        command.arg(format!("--field-separator={}", markers.field)).arg(format!("--pset=null={}", markers.null));
        command.args(statements.iter().map(|statement| format!("--command={statement}")));
        command.env("PGCLIENTENCODING", "UTF8").stdin(Stdio::null());

        command.output().await.map_err(|error| self.start_error(&error))
    }

    fn command(&self, shard: &SqlShard) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("--no-password").arg(format!("--username={}", self.role));
        command.arg(format!("--host={}", shard.host)).arg(format!("--port={}", shard.port));
        command.env("PGDATABASE", &shard.database).env("PGCONNECT_TIMEOUT", CONNECT_TIMEOUT_SECONDS);
        // These would redirect the connection.
        command.env_remove("PGHOSTADDR").env_remove("PGSERVICE").kill_on_drop(true);

        if let Some(password) = &self.password {
            command.env("PGPASSWORD", password.expose_secret());
        }
        if shard.tls {
            command.env("PGSSLMODE", "verify-full");
        }
        if let Some(ca_file) = &self.ca_file {
            command.env("PGSSLROOTCERT", ca_file);
        }

        command
    }

    fn start_error(&self, error: &io::Error) -> CommandError {
        CommandError::Failed(format!(
            "failed to run {}: {error}; install PostgreSQL's client (the package postgresql-client), or pass --psql",
            self.program.display()
        ))
    }
}

fn enter_shard(shard: &SqlShard) -> String {
    include_str!("enter_shard.sql")
        .replace("MESSAGE", &escape_literal(UNUSABLE_SCHEMA))
        .replace("REFERENCE", &escape_literal(REFERENCE_SCHEMA))
        .replace("SCHEMA", &escape_literal(&shard.schema))
}
