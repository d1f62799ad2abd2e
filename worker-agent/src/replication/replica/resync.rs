//! Repairs a data directory from the primary, with `pg_rewind` or `pg_basebackup`.
//!
//! The caller must durably mark the data as unusable first, and clear the mark only after success.
//! Both repairs end by starting a standby of the source, because the data is consistent only after
//! it has replayed the WAL written during the repair.

use super::error::ReplicaError;
use super::rewind_stash::{Divergence, RewindStash};
use super::settings::{self, ReplicaConfig};
use super::{CURRENT_TIMELINE_SQL, ReplicaServer, disk_space};
use crate::config::secret::Secret;
use crate::postgres::session::PgSession;
use crate::postgres::types::PgLsn;
use crate::postgres::wal_segment::SEGMENT_BYTES;
use crate::server::install::environment::clean_environment;
use crate::server::{data_files, init, process, stale_processes};
use atoll_common::fs::rename_durably;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::internal::replication::{PostgresState, ReplicaId};
use atoll_proto::{Lsn, WorkerId};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{Instant, timeout};

/// Time for a rewound standby to reach consistency. It would wait indefinitely if the source has
/// removed WAL that it needs. A base backup includes that WAL, so its recovery has no time limit.
const REWIND_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A starting server responds to connections with "starting up". One that does not respond for this
/// long is considered hung.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the primary of a new group to create the replication role.
const ROLE_CREATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// `pg_rewind` prints this and succeeds if both servers have the same timeline ID. Independently
/// promoted servers can share an ID despite different histories, so this counts as a failure and
/// leads to a base backup.
const NO_REWIND_MESSAGE: &str = "no rewind required";
/// `pg_rewind` prints this message and the next, each followed by an LSN, before it copies anything.
const FORK_MESSAGE: &str = "servers diverged at WAL location ";
const COMMON_CHECKPOINT_MESSAGE: &str = "rewinding from last common checkpoint at ";

impl ReplicaServer {
    /// Checks that worker `from` is ready for a rewind, and returns the end of its WAL.
    ///
    /// The first checkpoint after a promotion takes seconds, so a rewind waits for it only in two cases:
    ///
    /// - Before PostgreSQL 16, `pg_rewind` reads the source's timeline from its last checkpoint.
    /// - The source's last restartpoint is old. The rewound server would replay from there, and the checkpoint
    ///   could remove that WAL.
    pub async fn check_rewind_source(
        &self,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<Lsn, ReplicaError> {
        let session = self.connect_to_peer(settings::address_of(servers, from)?).await?;
        let statement = format!(
            "select {CURRENT_TIMELINE_SQL} = timeline_id as has_checkpoint,
                    wal_end - redo_lsn < pg_size_bytes(current_setting('wal_keep_size')) / 2 as is_recent,
                    wal_end
               from pg_control_checkpoint(), pg_current_wal_lsn() as wal_end"
        );
        let row = session.query_one("report its last checkpoint", &statement, &[]).await?;

        let has_checkpoint: bool = row.get("has_checkpoint");
        let is_recent: bool = row.get("is_recent");
        let is_ready = has_checkpoint || (is_recent && self.install.major >= 16);
        if !is_ready {
            return Err(ReplicaError::NotReady("the primary has not completed a checkpoint since its promotion"));
        }

        Ok(Lsn(row.get::<_, PgLsn>("wal_end").into()))
    }

    /// Rewinds the data directory to the history of worker `from`, and waits until the server is a
    /// consistent standby.
    ///
    /// Only the WAL from the fork to `source_wal_end` is copied. The server retains its own
    /// earlier WAL, and streams the rest.
    ///
    /// # Cancel safety
    ///
    /// Cancelling kills `pg_rewind` and can leave the data partly rewound. Only a base backup can
    /// repair that.
    pub async fn rewind(
        &self,
        replica_id: ReplicaId,
        from: WorkerId,
        source_wal_end: Lsn,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<(), ReplicaError> {
        let address = settings::address_of(servers, from)?;
        self.stop().await;
        // `pg_rewind` runs crash recovery in single-user mode, which does not support standby mode.
        data_files::remove_file(&self.layout.standby_signal())?;

        let source =
            settings::build_conninfo(address, &[], settings::REPAIR_APPLICATION_NAME, None, self.ca_file.as_deref());
        let divergence = self.find_divergence(&source).await?;

        let mut stash = RewindStash::create(&self.layout, self.account.as_ref())?;
        let mut first_segment = 0;
        if let Some(divergence) = divergence {
            stash.take_relation_maps()?;
            first_segment = stash.take_shared_wal(divergence).await?;
        }

        // `rewind_filter.sql` reads these settings. The range must include the fork's segment. Without the
        // source's version of it, recovery would read the diverged one.
        let last_segment = source_wal_end.0 / SEGMENT_BYTES;
        let source = format!(
            "{source} options='-c atoll.rewind_first_segment={first_segment} \
             -c atoll.rewind_last_segment={last_segment}'"
        );
        let rewound = self.run_tool("pg_rewind", &self.rewind_arguments(&source)).await;

        // A rewind that could not connect is retried, and needs the WAL then.
        stash.restore_wal()?;

        let stderr = rewound?;
        if stderr.contains(NO_REWIND_MESSAGE) {
            return Err(ReplicaError::ToolFailed { program: "pg_rewind", stderr });
        }
        data_files::sync_data_dir(self.layout.data_dir()).await?;

        let timed_out = |_| ReplicaError::NotReady("the rewound server did not reach a consistent state in time");
        timeout(REWIND_RECOVERY_TIMEOUT, self.start_and_recover(replica_id, from, address)).await.map_err(timed_out)?
    }

    /// Returns where the stopped server's history leaves that of `source`, from a dry run of
    /// `pg_rewind`. Returns `None` if the dry run fails, as it does if the data needs crash recovery.
    async fn find_divergence(&self, source: &str) -> Result<Option<Divergence>, ReplicaError> {
        let path = self.install.bin.join("pg_rewind");
        let mut command = self.prepare_tool("pg_rewind", &self.rewind_arguments(source)).await?;
        command.arg("--dry-run").stdout(Stdio::null()).stderr(Stdio::piped());

        let mut dry_run = command.spawn().map_err(data_files::file_error(&path))?;
        let Some(stderr) = dry_run.stderr.take() else { return Ok(None) };

        let mut lines = BufReader::new(stderr).lines();
        let mut fork = None;
        let mut checkpoint = None;
        while checkpoint.is_none()
            && let Ok(Some(line)) = lines.next_line().await
        {
            fork = fork.or(parse_lsn_after(FORK_MESSAGE, &line));
            checkpoint = parse_lsn_after(COMMON_CHECKPOINT_MESSAGE, &line);
        }

        // The rest of a dry run fetches as much as a real run.
        dry_run.kill().await.map_err(data_files::file_error(&path))?;
        Ok(fork.zip(checkpoint).map(|(fork, checkpoint)| Divergence { checkpoint, fork }))
    }

    fn rewind_arguments<'a>(&'a self, source: &'a str) -> [&'a OsStr; 5] {
        [
            OsStr::new("--target-pgdata"),
            self.layout.data_dir().as_os_str(),
            OsStr::new("--no-sync"),
            OsStr::new("--source-server"),
            OsStr::new(source),
        ]
    }

    /// Replaces the data directory with a base backup of worker `from`, and waits until the server
    /// is a consistent standby.
    ///
    /// # Cancel safety
    ///
    /// Cancelling kills `pg_basebackup` and can leave the data incomplete. The next call starts
    /// over.
    pub async fn base_backup(
        &self,
        replica_id: ReplicaId,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<(), ReplicaError> {
        let address = settings::address_of(servers, from)?;
        let staging_dir = self.layout.staging_dir();
        let data_dir = self.layout.data_dir();
        self.stop().await;

        let backup_bytes = match self.wait_for_backup_source(from, servers).await {
            Ok(session) => disk_space::database_size(&session).await,
            Err(error @ ReplicaError::MajorVersionMismatch { primary, .. }) => {
                // The data is already unusable. Write the source's version to `PG_VERSION`, so that
                // the agent selects matching binaries at its next start.
                std::fs::create_dir_all(data_dir).map_err(data_files::file_error(data_dir))?;
                self.write_file(self.layout.version_file(), &format!("{primary}\n"))?;
                return Err(error);
            }
            // `pg_basebackup` will report any other problem.
            Err(_) => None,
        };

        data_files::remove_tree(&staging_dir)?;
        data_files::create_dir_with_mode(&staging_dir, 0o755)?;
        if let Some(backup_bytes) = backup_bytes {
            disk_space::make_room(&self.layout, &staging_dir, backup_bytes)?;
        }

        let backup_dir = staging_dir.join("copy");
        data_files::create_dir_with_mode(&backup_dir, 0o700)?;
        data_files::set_owner(self.account.as_ref(), &backup_dir)?;

        let source =
            settings::build_conninfo(address, &[], settings::REPAIR_APPLICATION_NAME, None, self.ca_file.as_deref());
        let arguments = [
            OsStr::new("--pgdata"),
            backup_dir.as_os_str(),
            OsStr::new("--wal-method=stream"),
            OsStr::new("--checkpoint=fast"),
            OsStr::new("--no-sync"),
            OsStr::new("--dbname"),
            OsStr::new(&source),
        ];
        self.run_tool("pg_basebackup", &arguments).await?;
        data_files::sync_data_dir(&backup_dir).await?;

        if data_dir.exists() {
            std::fs::rename(data_dir, staging_dir.join("old")).map_err(data_files::file_error(data_dir))?;
        }
        rename_durably(&backup_dir, data_dir).map_err(data_files::file_error(data_dir))?;
        data_files::remove_tree(&staging_dir)?;

        self.start_and_recover(replica_id, from, address).await
    }

    /// Like [`Self::check_backup_source`], but waits for the source to create the replication role.
    ///
    /// All members of a new group receive its first state at the same time, and the primary creates
    /// the role only then. PostgreSQL reports a missing role as a wrong password.
    async fn wait_for_backup_source(
        &self,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<PgSession, ReplicaError> {
        let deadline = Instant::now() + ROLE_CREATION_TIMEOUT;
        loop {
            match self.check_backup_source(from, servers).await {
                Err(ReplicaError::Postgres(error)) if error.is_wrong_password() && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Replaces the copied configuration with this server's own, starts the server as a standby,
    /// and waits until it accepts connections.
    async fn start_and_recover(
        &self,
        replica_id: ReplicaId,
        from: WorkerId,
        address: &PostgresAddress,
    ) -> Result<(), ReplicaError> {
        let ips = self.resolve(address).await;
        let conninfo = self.primary_conninfo(replica_id, address, &ips)?;
        self.configure_standby(&ReplicaConfig::Following { worker: from, conninfo: &conninfo })?;
        init::write_settings(&self.layout, self.account.as_ref(), &self.settings)?;
        self.run_control.start();

        let mut last_response = Instant::now();
        loop {
            match self.observe().await {
                Ok(observed) if matches!(observed.server, PostgresState::Following { .. }) => return Ok(()),
                Ok(observed) if matches!(observed.server, PostgresState::Stopped { .. }) => {
                    return Err(ReplicaError::NotReady("the server failed to start on the repaired data"));
                }
                Err(error) if is_starting(&error) => last_response = Instant::now(),
                Ok(_) | Err(_) if last_response.elapsed() > UNRESPONSIVE_TIMEOUT => {
                    return Err(ReplicaError::NotReady(
                        "the server does not respond after starting on the repaired data",
                    ));
                }
                Ok(_) | Err(_) => {}
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a command that runs a PostgreSQL tool as the server's account. The server must be stopped.
    ///
    /// Processes left by an interrupted run may still be writing, so they are killed first. The
    /// password is passed in the environment, which other users cannot read.
    async fn prepare_tool(&self, program: &str, arguments: &[&OsStr]) -> Result<Command, ReplicaError> {
        stale_processes::terminate_all(&self.layout).await;

        let path = self.install.bin.join(program);
        let password = Secret::read(&self.password_file)?;
        let mut command = std::process::Command::new(&path);
        command.args(arguments);
        clean_environment(&mut command);
        command.env("PGPASSWORD", password.expose());
        process::ignore_stale_pid(&self.layout, &mut command);
        if let Some(account) = &self.account {
            account.apply_to(&mut command);
        }

        let mut command = Command::from(command);
        command.stdin(Stdio::null()).kill_on_drop(true);
        Ok(command)
    }

    /// Runs a PostgreSQL tool and returns its stderr. The server must be stopped.
    async fn run_tool(&self, program: &'static str, arguments: &[&OsStr]) -> Result<String, ReplicaError> {
        let path = self.install.bin.join(program);
        let mut command = self.prepare_tool(program, arguments).await?;
        let output = command.output().await.map_err(data_files::file_error(&path))?;
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();

        if output.status.success() {
            return Ok(stderr);
        }
        if is_source_unreachable(program, &stderr) {
            return Err(ReplicaError::SourceUnreachable { program, stderr });
        }

        let stderr = format!("{}: {stderr}", output.status);
        Err(ReplicaError::ToolFailed { program, stderr })
    }
}

/// Returns true if the server rejected the connection because it is not accepting connections yet.
pub fn is_starting(error: &ReplicaError) -> bool {
    matches!(error, ReplicaError::Postgres(error) if error.is_starting_or_stopping())
}

fn parse_lsn_after(message: &str, line: &str) -> Option<Lsn> {
    let (_, rest) = line.split_once(message)?;
    rest.split(' ').next()?.parse().ok()
}

/// Returns true if the tool's first output is an error that the source is down or not ready. The
/// tools connect before they do anything else, so the data is unchanged. Other rejections, such as
/// a wrong password, may be permanent and do not count.
fn is_source_unreachable(program: &str, stderr: &str) -> bool {
    let reason = stderr.strip_prefix(program).and_then(|rest| rest.strip_prefix(": error: ")).unwrap_or_default();
    let is_connect_error =
        ["connection to server at ", "could not translate host name "].iter().any(|prefix| reason.starts_with(prefix));
    is_connect_error && (!reason.contains("FATAL:") || reason.contains("the database system is "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_failure_is_distinguished_from_later_failure() {
        let is_source_unreachable = |stderr: &str| is_source_unreachable("pg_rewind", &format!("pg_rewind: {stderr}"));
        let failed = "error: connection to server at \"db\" (192.0.2.1), port 5432 failed: ";
        assert!(is_source_unreachable(&format!("{failed}Connection refused\n\tIs the server running on that host?")));
        assert!(is_source_unreachable(&format!("{failed}FATAL:  the database system is starting up")));
        assert!(is_source_unreachable(
            "error: could not translate host name \"db\" to address: Name or service not known"
        ));
        assert!(!is_source_unreachable(&format!(
            "{failed}FATAL:  password authentication failed for user \"atoll_replica\""
        )));
        assert!(!is_source_unreachable(&format!(
            "servers diverged at WAL location 0/3000000 on timeline 1\npg_rewind: {failed}"
        )));
        assert!(!is_source_unreachable(
            "error: could not fetch remote file \"global/pg_control\": no connection to the server"
        ));
    }
}
