//! The directory in which a restore builds a data directory, and the private server that runs on it.
//!
//! [`ServerLayout::restore_dir`] holds the staged data directory `data`, its server's log
//! `data.log`, and the record of a finished recovery.

use super::RestoreError;
use super::replay::{ALLOWED_FILE, REQUESTED_FILE};
use crate::config::AgentConfig;
use crate::config::machine::MachineResources;
use crate::config::secret::Secret;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::session::PgSession;
use crate::server::account::ServerAccount;
use crate::server::data_files::{InitError, file_error};
use crate::server::install::find::PostgresInstall;
use crate::server::layout::ServerLayout;
use crate::server::process::Postmaster;
use crate::server::roles::OWNER_ROLE;
use crate::server::settings::conf::ServerSettings;
use crate::server::settings::files;
use crate::server::stale_processes;
use crate::server::{data_files, init};
use atoll_common::PostgresTls;
use atoll_common::fs::write_atomically;
use atoll_proto::internal::restore::{RecoveredData, Recovery, RecoveryJob, RecoveryState, RecoveryTarget};
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};
use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Only names the Unix socket, because the server has no TCP listener.
const SOCKET_PORT: u16 = 1;
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for a checkpoint of all shared buffers.
const STATEMENT_TIMEOUT: Duration = Duration::from_mins(10);

/// The staging server's command line, which overrides the restored configuration files.
const SERVER_SETTINGS: [&str; 14] = [
    "listen_addresses=",
    "ssl=off",
    "archive_mode=off",
    // A restored subscription must never connect to the original cluster.
    "max_logical_replication_workers=0",
    // Only a hot standby needs limits such as `max_connections` to be as high as in the WAL.
    "hot_standby=off",
    "synchronous_standby_names=",
    "default_transaction_read_only=off",
    "idle_session_timeout=0",
    "autovacuum=off",
    // The agent parses the log.
    "logging_collector=off",
    "log_destination=stderr",
    "log_min_messages=warning",
    "log_timezone=UTC",
    "lc_messages=C",
];

/// The prefixes of the settings that connect a server to an archive or to other servers.
const CLUSTER_SETTING_PREFIXES: [&str; 6] =
    ["archive_", "atoll.", "primary_", "recovery_", "restore_command", "synchronous_standby_names"];

/// A finished recovery. It is saved once the staging server has stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecoveryRecord {
    pub(super) job: RecoveryJob,
    /// PostgreSQL's major version.
    pub(super) major: u32,
    pub(super) data: RecoveredData,
    /// True once an activation may have changed the data.
    pub(super) modified: bool,
}

impl RecoveryRecord {
    /// Returns true if `job` needs no new recovery. The end of the archive may have advanced since an
    /// earlier attempt, and another attempt may decide on other repairs.
    pub(super) fn satisfies(&self, job: &RecoveryJob) -> bool {
        let is_reusable = !self.modified && job.target != RecoveryTarget::Latest;
        self.job == *job || (is_reusable && self.job.stanza == job.stanza && self.job.target == job.target)
    }

    pub(super) fn to_recovery(&self) -> Recovery {
        Recovery { job: self.job.clone(), state: RecoveryState::Recovered(Box::new(self.data.clone())) }
    }
}

/// The staging directory and its server.
pub(super) struct StagingArea {
    /// The layout of the worker's own data directory.
    worker: ServerLayout,
    staged: ServerLayout,
    account: Option<ServerAccount>,
    server: Option<Postmaster>,
}

impl StagingArea {
    pub(super) fn new(worker: &ServerLayout, account: Option<ServerAccount>) -> Self {
        let staged = ServerLayout::new(&worker.restore_dir().join("data"));
        Self { worker: worker.clone(), staged, account, server: None }
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.staged.data_dir()
    }

    pub(super) fn account(&self) -> Option<&ServerAccount> {
        self.account.as_ref()
    }

    /// Returns `None` unless the staged data directory holds a finished recovery.
    pub(super) fn load_record(&self) -> Option<RecoveryRecord> {
        let json = std::fs::read(self.record_file()).ok()?;
        let record = serde_json::from_slice(&json).ok();
        record.filter(|_| self.staged.version_file().exists())
    }

    pub(super) fn save_record(&self, record: &RecoveryRecord) -> Result<(), InitError> {
        let path = self.record_file();
        let json = serde_json::to_vec(record).expect("a record always serializes");
        write_atomically(&path, &json, 0o600).map_err(file_error(&path))
    }

    /// Deletes the staging directory, if it exists. Its processes must be stopped.
    pub(super) fn remove(&self) -> Result<(), InitError> {
        // The record must not outlive any part of the data.
        data_files::remove_file(&self.record_file())?;
        data_files::remove_tree(&self.worker.restore_dir())
    }

    /// Replaces the staging directory with one whose data directory is empty.
    pub(super) fn clear(&self) -> Result<(), InitError> {
        self.remove()?;
        create_dir(&self.worker.restore_dir(), 0o755)?;
        create_dir(self.data_dir(), 0o700)?;
        data_files::set_owner(self.account(), self.data_dir())
    }

    /// Replaces the original server's configuration in a restored base backup, and requests archive
    /// recovery of the WAL files in `allowed_files`.
    pub(super) fn prepare_recovery(&self, config: &AgentConfig, allowed_files: &str) -> Result<(), InitError> {
        let staged = &self.staged;
        let postgres = &config.postgres;
        for path in [staged.standby_signal(), staged.replica_settings_file(), staged.restore_nonce_file()] {
            data_files::remove_file(&path)?;
        }

        let machine = MachineResources::detect().shared_by(postgres.servers_on_machine);
        let host = Ipv4Addr::LOCALHOST.into();
        let settings =
            ServerSettings::for_machine(host, SOCKET_PORT, postgres.shared_buffers_mb, postgres.fsync, machine);
        init::write_settings(staged, self.account(), &settings)?;

        let auto_conf = self.data_dir().join("postgresql.auto.conf");
        let overrides = files::read(&auto_conf).map_err(file_error(&auto_conf))?;
        self.write_file("postgresql.auto.conf", &without_cluster_settings(&overrides))?;

        self.write_file(ALLOWED_FILE, allowed_files.as_bytes())?;
        self.write_file(REQUESTED_FILE, b"")?;
        self.write_file("recovery.signal", b"")
    }

    /// Starts the server with additional `name=value` pairs, and with a new log.
    pub(super) fn start_server(&mut self, install: &PostgresInstall, extra: Vec<String>) -> Result<(), RestoreError> {
        // A volume manager may have widened the mode since a previous agent process staged the data.
        create_dir(self.data_dir(), 0o700)?;

        let sockets = self.socket_dir()?;
        create_dir(&sockets, 0o700)?;
        data_files::set_owner(self.account(), &sockets)?;
        data_files::remove_file(&self.staged.start_log())?;

        let mut settings = extra;
        settings.extend(SERVER_SETTINGS.map(str::to_owned));
        if install.has_vectorchord() {
            settings.push("shared_preload_libraries=vchord".to_owned());
        }
        settings.push(format!("port={SOCKET_PORT}"));
        settings.push(format!("unix_socket_directories={}", escape_identifier(&sockets.to_string_lossy())));

        let started = Postmaster::start(&self.staged, install, self.account(), &settings);
        self.server = Some(started.map_err(file_error(&install.bin))?);
        Ok(())
    }

    /// Waits until the server accepts connections, which takes as long as its recovery. Returns false
    /// if it exits instead. Cancel safe.
    pub(super) async fn wait_until_ready(&mut self) -> bool {
        while let Some(server) = &mut self.server {
            if is_ready(&read_lossy(&self.staged.pid_file()), server.pid()) {
                return true;
            }
            if tokio::time::timeout(READY_POLL_INTERVAL, server.wait()).await.is_ok() {
                self.server = None;
            }
        }

        false
    }

    /// Connects to Atoll's database as the superuser, with peer authentication.
    pub(super) async fn connect(&self, config: &AgentConfig) -> Result<PgSession, RestoreError> {
        let options = ConnectOptions {
            host: self.socket_dir()?.display().to_string(),
            address: None,
            port: SOCKET_PORT,
            user: OWNER_ROLE.to_owned(),
            password: None,
            database: config.postgres.database.clone(),
            maintenance_database: None,
            tls: PostgresTls::off(),
        };
        Ok(options.connect(STATEMENT_TIMEOUT).await?)
    }

    /// Stops the server and pgBackRest, including those of a previous agent process.
    pub(super) async fn stop_processes(&mut self) {
        if !self.data_dir().exists() {
            return;
        }

        let adopt = || Postmaster::find_running(&self.staged).map(|(server, _)| server);
        if let Some(server) = self.server.take().or_else(adopt) {
            server.stop().await;
        }

        stale_processes::terminate_all(&self.staged).await;
    }

    /// Returns the names of the WAL files that the recovery has requested, one per line.
    pub(super) fn requested_files(&self) -> String {
        read_lossy(&self.data_dir().join(REQUESTED_FILE))
    }

    /// Returns the log of the server's last start.
    pub(super) fn server_log(&self) -> String {
        read_lossy(&self.staged.start_log())
    }

    /// Makes the staged data directory that of a new worker. The server must be stopped.
    pub(super) fn move_into_place(&self, identity_file: &Path, owner_password: &Secret) -> Result<(), RestoreError> {
        for name in [ALLOWED_FILE, REQUESTED_FILE] {
            data_files::remove_file(&self.data_dir().join(name))?;
        }
        Ok(init::install_data_dir(&self.worker, identity_file, self.data_dir(), owner_password)?)
    }

    /// The worker's own socket directory has a shorter path than any in the staging directory.
    fn socket_dir(&self) -> Result<PathBuf, RestoreError> {
        self.worker.socket_dir().ok_or(RestoreError::PathTooLong)
    }

    fn record_file(&self) -> PathBuf {
        self.worker.restore_dir().join("recovered.json")
    }

    fn write_file(&self, name: &str, contents: &[u8]) -> Result<(), InitError> {
        let path = self.data_dir().join(name);
        write_atomically(&path, contents, 0o600).map_err(file_error(&path))?;
        data_files::set_owner(self.account(), &path)
    }
}

fn create_dir(path: &Path, mode: u32) -> Result<(), InitError> {
    std::fs::create_dir_all(path).map_err(file_error(path))?;
    std::fs::set_permissions(path, Permissions::from_mode(mode)).map_err(file_error(path))
}

/// Returns an empty string for an unreadable file.
fn read_lossy(path: &Path) -> String {
    String::from_utf8_lossy(&files::read(path).unwrap_or_default()).into_owned()
}

/// Returns true if `postmaster.pid` shows that process `pid` accepts connections. The status is the
/// 8th line, which `pg_ctl` also polls.
fn is_ready(pid_file: &str, pid: u32) -> bool {
    let mut lines = pid_file.lines().map(str::trim);
    lines.next().is_some_and(|line| line.parse() == Ok(pid)) && lines.nth(6) == Some("ready")
}

/// Filters `postgresql.auto.conf`. The operator's other settings stay.
fn without_cluster_settings(text: &[u8]) -> Vec<u8> {
    let is_local = |line: &&[u8]| {
        let name = files::setting_name(line);
        !CLUSTER_SETTING_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    };
    text.split_inclusive(|byte| *byte == b'\n').filter(is_local).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::restore::plan::tests::job;
    use std::collections::BTreeSet;

    const TIME: RecoveryTarget = RecoveryTarget::Time { unix_micros: 7 };

    fn record(target: RecoveryTarget, modified: bool) -> RecoveryRecord {
        let system_identifier = "1".to_owned();
        let schemas = BTreeSet::new();
        let data = RecoveredData {
            system_identifier,
            catalog: None,
            schemas,
            last_commit_unix_micros: None,
            archive_timeout_seconds: 60,
        };
        RecoveryRecord { job: job(target), major: 18, data, modified }
    }

    #[test]
    fn new_attempt_reuses_only_an_unmodified_recovery_to_the_same_fixed_target() {
        let retry = |target| RecoveryJob { attempt: "b".to_owned(), ..job(target) };
        assert!(record(TIME, false).satisfies(&retry(TIME)));
        assert!(!record(TIME, false).satisfies(&retry(RecoveryTarget::Time { unix_micros: 8 })));
        assert!(!record(TIME, true).satisfies(&retry(TIME)));
        assert!(!record(RecoveryTarget::Latest, false).satisfies(&retry(RecoveryTarget::Latest)));
        assert!(record(RecoveryTarget::Latest, true).satisfies(&job(RecoveryTarget::Latest)));
    }

    #[test]
    fn record_survives_a_restart_and_activation_archives_the_previous_identity() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        let staging = StagingArea::new(&layout, None);
        staging.clear().unwrap();
        staging.write_file("PG_VERSION", b"18\n").unwrap();
        staging.save_record(&record(TIME, false)).unwrap();
        assert_eq!(StagingArea::new(&layout, None).load_record(), Some(record(TIME, false)));

        std::fs::write(layout.identity_file(), "old").unwrap();
        staging.move_into_place(&layout.identity_file(), &Secret::new("new")).unwrap();
        assert_eq!((layout.data_major().unwrap(), staging.load_record()), (Some(18), None));
        assert_eq!(std::fs::read_to_string(layout.owner_password_file()).unwrap(), "new");
        assert!(!layout.identity_file().exists() && directory.path().join("w1.identity.before").exists());
    }

    #[test]
    fn pid_file_of_a_killed_server_is_not_ready() {
        let pid_file = |status| format!("4711\n/x/data\n1790000000\n1\n/x/w1.sock\n\n  123 456\n{status}\n");
        assert!(is_ready(&pid_file("ready   "), 4711));
        assert!(!is_ready(&pid_file("ready   "), 4712) && !is_ready(&pid_file("standby "), 4711));
    }

    #[test]
    fn settings_of_the_original_cluster_are_removed() {
        let text = b"# Do not edit\nwork_mem = '8MB'\narchive_command = 'x'\n Recovery_Target_Time='1'\natoll.x = 'on'";
        assert_eq!(without_cluster_settings(text), b"# Do not edit\nwork_mem = '8MB'\n");
        let invalid = b"restore_command = 'pgbackrest --pg1-path=/it's archive-get %f \"%p\"'\n";
        assert!(without_cluster_settings(invalid).is_empty(), "pgBackRest does not escape a quote in a path");
    }
}
