//! The PostgreSQL operations of a group member: observe, start, stop, detach, follow, promote,
//! rewind and take a base backup.
//!
//! The control loop in [`crate::replication`] decides when to call them. Each operation can be
//! repeated after a crash, except that an interrupted rewind requires a base backup. See
//! `docs/explanation/failover.md`.
//!
//! A group's *generation* is its failover epoch. Each promoted primary commits a *generation
//! record*, a row in `atoll.generation`. A *detached* standby streams from no server, and it is
//! *fenced* once its WAL position can no longer advance.

mod disk_space;
mod error;
mod history;
mod lineage;
mod major_version;
mod partial_record;
mod resync;
mod rewind_stash;
mod settings;
mod status;

pub use error::ReplicaError;
pub use resync::is_starting;
pub use status::{ServerObservation, StandbyProgress};

use crate::config::secret::Secret;
use crate::indexes::segments::change_feed;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::server::account::ServerAccount;
use crate::server::install::find::PostgresInstall;
use crate::server::layout::ServerLayout;
use crate::server::process::Postmaster;
use crate::server::roles::{OWNER_ROLE, REPLICA_ROLE};
use crate::server::run_state::RunControl;
use crate::server::settings::conf::ServerSettings;
use crate::server::{bootstrap, data_files, info};
use crate::state::identity::WorkerIdentity;
use atoll_common::fs::write_atomically_with;
use atoll_common::{DnsCache, PostgresTls};
use atoll_proto::internal::agent::{PostgresAddress, PostgresInfo};
use atoll_proto::internal::replication::{FailoverTiming, ReplicaId, ReplicationState, WalPosition};
use atoll_proto::{Generation, WorkerId, error_chain};
use postgres_protocol::escape::escape_literal;
use postgres_protocol::password::scram_sha_256;
use settings::ReplicaConfig;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

/// An SQL expression for a primary's timeline ID: the first 8 hex digits of its WAL file name.
const CURRENT_TIMELINE_SQL: &str =
    "('x' || substr(pg_walfile_name(pg_current_wal_flush_lsn()), 1, 8))::bit(32)::integer";

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const DNS_TIMEOUT: Duration = Duration::from_millis(300);
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(20);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a switchover waits for write transactions to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(300);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Time that a primary's shutdown gets to archive its WAL during a switchover or failover.
const FINAL_ARCHIVE_TIMEOUT: Duration = Duration::from_millis(500);
/// Wait after a configuration reload. Each PostgreSQL process applies it separately, within
/// milliseconds, and there is no signal when the last one has.
const RELOAD_DELAY: Duration = Duration::from_millis(250);
/// Time for terminated backends to exit. The agent polls, because `pg_terminate_backend` with a
/// timeout checks only every 100 ms and waits for one backend at a time.
const TERMINATE_TIMEOUT: Duration = Duration::from_millis(500);
const TERMINATE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A managed PostgreSQL server that can act as a group's primary or standby.
#[derive(Debug)]
pub struct ReplicaServer {
    pub layout: ServerLayout,
    pub install: PostgresInstall,
    /// The OS account that runs the server. `None` if it is the agent's own.
    pub account: Option<ServerAccount>,
    /// This server's settings. They are rewritten after a repair, which copies the source's.
    pub settings: ServerSettings,
    /// Starts and stops the server through its supervisor.
    pub run_control: RunControl,
    /// The worker's database.
    pub database: String,
    /// The password file of [`REPLICA_ROLE`]. All workers use the same password.
    pub password_file: PathBuf,
    /// TLS settings for the agent's own connections to other servers.
    pub tls: PostgresTls,
    /// The CA file with which PostgreSQL and its tools verify other servers. `None` disables TLS.
    pub ca_file: Option<PathBuf>,
    pub dns: DnsCache,
    /// The timing of the leader that last renewed the lease, or the default before the first renewal.
    pub timing: watch::Sender<FailoverTiming>,
    /// The connection that is reused for observations.
    pub status_session: Mutex<Option<PgSession>>,
    /// The last generation for which this process wrote the generation record and terminated all
    /// older client connections.
    pub terminated_generation: AtomicU64,
    /// The content that this process last wrote to `atoll.replica.conf`. Writers hold the lock.
    pub written_config: parking_lot::Mutex<Option<String>>,
}

impl ReplicaServer {
    pub fn timing(&self) -> FailoverTiming {
        *self.timing.borrow()
    }

    /// Requests a start with the existing configuration. The server must have stopped as a primary.
    pub fn start_primary(&self) {
        self.run_control.start();
    }

    /// Requests a start as a detached standby. Its `synchronous_standby_names` lists no real
    /// standby, so a later promotion acknowledges no synchronous commit until the set is applied.
    pub fn start_detached(&self) -> Result<(), ReplicaError> {
        self.configure_standby(&ReplicaConfig::Detached)?;
        self.run_control.start();
        Ok(())
    }

    /// Stops the server and waits until it has exited.
    pub async fn stop(&self) {
        self.status_session.lock().await.take();
        self.run_control.stop().await;
    }

    /// Like [`Self::stop`], but ends an archiver that delays the shutdown, because the group accepts no
    /// writes meanwhile. The next primary archives the remaining WAL.
    pub async fn stop_for_successor(&self) {
        let mut stop = std::pin::pin!(self.stop());
        while timeout(FINAL_ARCHIVE_TIMEOUT, &mut stop).await.is_err() {
            if self.settings.archive_file.is_some()
                && let Some((postmaster, _)) = Postmaster::find_running(&self.layout)
            {
                postmaster.terminate_archiver();
            }
        }
    }

    /// Reads the server info that the agent registers with coordinators.
    pub async fn server_info(&self, identity: &WorkerIdentity) -> Result<PostgresInfo, ReplicaError> {
        let session = self.owner_options()?.connect(QUERY_TIMEOUT).await?;
        Ok(info::read(&session, identity).await?.to_postgres_info())
    }

    /// Prepares a primary for a switchover.
    ///
    /// New transactions become read-only, so that coordinators can safely retry them on the next
    /// primary. Transactions that have already written get 300 ms to finish, because a commit that
    /// the shutdown interrupts has an unknown outcome.
    pub async fn drain(
        &self,
        replica_id: ReplicaId,
        synchronous_set: &BTreeSet<ReplicaId>,
        write_quorum: u32,
    ) -> Result<(), ReplicaError> {
        self.apply_config(&ReplicaConfig::Draining { primary: replica_id, synchronous_set, write_quorum }).await?;

        let session = self.owner_options()?.connect(QUERY_TIMEOUT).await?;
        let statement = "select exists (select from pg_stat_activity
                                         where backend_type = 'client backend' and backend_xid is not null)";
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while session.query_one("check for write transactions", statement, &[]).await?.get(0)
            && Instant::now() < deadline
        {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }

        Ok(())
    }

    /// Writes a checkpoint to shorten a later shutdown. A failure is harmless.
    pub async fn checkpoint(&self) -> Result<(), ReplicaError> {
        Ok(checkpoint(&self.owner_options()?).await?)
    }

    /// Clears `primary_conninfo`. The member is fenced only once [`Self::observe`] reports it as
    /// detached, which means that the WAL receiver has exited and replay has finished.
    pub async fn detach(&self) -> Result<(), ReplicaError> {
        self.apply_config(&ReplicaConfig::Detached).await
    }

    /// Starts streaming from `worker`, or stops a server that must restart first. `position` is the end of
    /// the detached server's WAL.
    pub async fn follow(
        &self,
        replica_id: ReplicaId,
        position: Option<WalPosition>,
        worker: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<(), ReplicaError> {
        let address = settings::address_of(servers, worker)?;
        if let Some(position) = position
            && self.skip_partial_record(position.lsn, address).await?
        {
            return Ok(());
        }

        let ips = self.resolve(address).await;
        let conninfo = self.primary_conninfo(replica_id, address, &ips)?;

        self.apply_config(&ReplicaConfig::Following { worker, conninfo: &conninfo }).await
    }

    /// Resolves the address of a standby's primary again, and applies a changed address or timing.
    /// Even a connected standby needs this: another server may have taken the primary's old address.
    ///
    /// A disconnected standby reloads even if the file is unchanged. The server may never have
    /// applied it, because of an error elsewhere in the configuration, or because an agent exited
    /// before it sent the signal.
    pub async fn refresh_upstream(
        &self,
        replica_id: ReplicaId,
        worker: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
        is_connected: bool,
    ) -> Result<(), ReplicaError> {
        let address = settings::address_of(servers, worker)?;
        let ips = self.resolve(address).await;
        if ips.is_empty() {
            return Ok(());
        }

        let conninfo = self.primary_conninfo(replica_id, address, &ips)?;
        let config = ReplicaConfig::Following { worker, conninfo: &conninfo };
        let text = config.render(self.timing(), self.settings.wal_keep_mb());

        // The settings monitor undoes and reports a manual edit of the file.
        if is_connected && self.written_config.lock().as_ref() == Some(&text) {
            return Ok(());
        }

        let path = self.layout.replica_settings_file();
        let on_disk = std::fs::read_to_string(&path).map_err(data_files::file_error(&path))?;
        if on_disk != text {
            return self.apply_config(&config).await;
        }

        if !is_connected {
            self.reload();
        }
        Ok(())
    }

    /// Promotes a detached standby with `pg_promote`, and waits up to 20 s for it to finish.
    pub async fn promote(&self) -> Result<(), ReplicaError> {
        let session = self.owner_options()?.connect(PROMOTE_TIMEOUT).await?;
        let seconds = i32::try_from(PROMOTE_TIMEOUT.as_secs()).unwrap_or(i32::MAX);
        let promoted = session.query_one("promote the standby", "select pg_promote(true, $1)", &[&seconds]).await?;
        if promoted.get(0) { Ok(()) } else { Err(ReplicaError::NotReady("the promotion timed out")) }
    }

    /// Commits the generation record, and then terminates all existing client connections.
    ///
    /// Both must precede [`Self::apply_synchronous_set`]. Otherwise a standby that lacks the record
    /// could acknowledge a commit that precedes it. The record's commit waits only for the local
    /// flush. It also resets the owner's password, because copied data has the source server's.
    pub async fn record_generation(&self, generation: Generation) -> Result<(), ReplicaError> {
        let session = self.owner_options()?.connect(QUERY_TIMEOUT).await?;
        let password = Secret::read(&self.layout.owner_password_file())?;
        let verifier = escape_literal(&scram_sha_256(password.expose().as_bytes()));

        let generation = generation.0;
        let statements = format!(
            "begin; set local synchronous_commit = local;
             create schema if not exists atoll;
             create table if not exists atoll.generation (
                 generation bigint primary key, timeline integer not null, recorded_at timestamptz not null \
                 default now());
             alter role {OWNER_ROLE} password {verifier};
             insert into atoll.generation (generation, timeline)
                 values ({generation}, {CURRENT_TIMELINE_SQL})
                 on conflict do nothing;
             commit"
        );
        session.run("record the generation", &statements).await?;

        terminate_clients(&session).await?;
        self.terminated_generation.store(generation, Ordering::Relaxed);
        Ok(())
    }

    /// Sets `synchronous_standby_names` to the synchronous set in `state`.
    ///
    /// `is_activating` means that no synchronous set is in effect yet, as after a promotion. In
    /// that case:
    ///
    /// - Client connections are terminated first, unless this process has already done so for the
    ///   generation. A previous agent may have crashed between the generation record and that step.
    ///   The first primary keeps its clients, because it may be serving when it gets its first standbys.
    /// - A checkpoint is started afterwards. The first one after a promotion would otherwise take
    ///   minutes, and a rewind may have to wait for it ([`Self::check_rewind_source`]).
    pub async fn apply_synchronous_set(
        &self,
        replica_id: ReplicaId,
        state: &ReplicationState,
        is_activating: bool,
    ) -> Result<(), ReplicaError> {
        let ReplicationState { synchronous_set, synchronous_quorum, generation, .. } = state;
        if is_activating {
            let session = self.owner_options()?.connect(QUERY_TIMEOUT).await?;
            let was_promoted = *generation != status::FIRST_GENERATION;
            if was_promoted && self.terminated_generation.load(Ordering::Relaxed) != generation.0 {
                terminate_clients(&session).await?;
            }
            let password = Secret::read(&self.password_file)?;
            bootstrap::grant_replication_access(&session, &self.database, &password).await?;
        }

        let config = ReplicaConfig::Primary { primary: replica_id, synchronous_set, write_quorum: *synchronous_quorum };
        self.apply_config(&config).await?;

        if is_activating {
            let options = self.owner_options()?;
            tokio::spawn(async move {
                if let Err(error) = checkpoint(&options).await {
                    tracing::info!(
                        error = error_chain(&error),
                        "the checkpoint after promotion has not completed; rewinds may wait for it"
                    );
                }
            });
        }

        Ok(())
    }

    /// Returns options for connecting as the owner over the Unix socket. Peer authentication works
    /// on any data, including a copy with another server's passwords.
    ///
    /// # Errors
    ///
    /// Fails if the data directory's path is too long for a Unix socket.
    pub fn owner_options(&self) -> Result<ConnectOptions, ReplicaError> {
        let sockets = self.layout.socket_dir();
        let sockets = sockets.ok_or(ReplicaError::NotReady(
            "the data directory's path is too long for a Unix socket next to it: choose a shorter path",
        ))?;

        Ok(ConnectOptions {
            host: sockets.display().to_string(),
            address: None,
            port: self.settings.port,
            user: OWNER_ROLE.to_owned(),
            password: None,
            database: self.database.clone(),
            maintenance_database: None,
            tls: PostgresTls::off(),
        })
    }

    /// Returns the `primary_conninfo` for `address`, and updates its passfile to the current
    /// password.
    fn primary_conninfo(
        &self,
        replica_id: ReplicaId,
        address: &PostgresAddress,
        ips: &[IpAddr],
    ) -> Result<String, ReplicaError> {
        let passfile = self.layout.passfile();
        let password = Secret::read_without_warning(&self.password_file)?;
        let text = settings::passfile_content(&password);
        // This runs every second while the primary is unreachable, so avoid a needless fsync.
        if std::fs::read_to_string(&passfile).ok().as_ref() != Some(&text) {
            self.write_file(passfile.clone(), &text)?;
        }

        let name = settings::replica_name(replica_id);
        let conninfo = settings::build_conninfo(address, ips, &name, Some(&passfile), self.ca_file.as_deref());
        Ok(format!("{conninfo} {}", settings::wal_sender_timeout_option(self.timing())))
    }

    /// Returns the host's IP addresses, or an empty list if resolution fails or times out.
    ///
    /// The agent resolves the name because a WAL receiver does not react to signals during its own
    /// lookup. That can take many seconds if DNS is down, possibly because of the same host
    /// failure.
    async fn resolve(&self, address: &PostgresAddress) -> Vec<IpAddr> {
        let ips = timeout(DNS_TIMEOUT, self.dns.resolve(&address.host)).await;
        let mut ips = ips.ok().and_then(Result::ok).unwrap_or_default();
        // Some DNS servers rotate their records, which would needlessly change `primary_conninfo`.
        ips.sort();
        ips
    }

    fn configure_standby(&self, config: &ReplicaConfig<'_>) -> Result<(), ReplicaError> {
        debug_assert!(
            matches!(config, ReplicaConfig::Detached | ReplicaConfig::Following { .. }),
            "a standby must block synchronous commits if it is promoted"
        );

        // After a promotion, the server must not archive until it is the active primary.
        data_files::remove_file(&self.layout.archive_settings_file())?;
        self.write_config(config)?;
        self.write_file(self.layout.standby_signal(), "")
    }

    async fn apply_config(&self, config: &ReplicaConfig<'_>) -> Result<(), ReplicaError> {
        self.write_config(config)?;
        self.reload();
        tokio::time::sleep(RELOAD_DELAY).await;
        Ok(())
    }

    fn write_config(&self, config: &ReplicaConfig<'_>) -> Result<(), ReplicaError> {
        let mut written = self.written_config.lock();
        // After a failed write the file may have either content, and neither may be restored.
        *written = None;

        let text = config.render(self.timing(), self.settings.wal_keep_mb());
        self.write_file(self.layout.replica_settings_file(), &text)?;
        *written = Some(text);
        Ok(())
    }

    /// Undoes a manual edit of `atoll.replica.conf`. Returns the names of the settings that it had
    /// changed, or `None` without an edit. Does nothing until this process has written the file.
    pub(crate) fn restore_config(&self) -> Result<Option<Vec<String>>, ReplicaError> {
        let written = self.written_config.lock();
        let Some(text) = &*written else { return Ok(None) };

        let path = self.layout.replica_settings_file();
        let on_disk = std::fs::read_to_string(&path).ok();
        if on_disk.as_ref() == Some(text) {
            return Ok(None);
        }

        self.write_file(path, text)?;
        let names = on_disk.map(|edited| settings::changed_names(text, &edited));
        Ok(Some(names.unwrap_or_default()))
    }

    /// Signals the server to reload its configuration, if it is running.
    pub(crate) fn reload(&self) {
        if let Some((postmaster, _)) = Postmaster::find_running(&self.layout) {
            postmaster.reload();
        }
    }

    /// Atomically writes a file for the server. The server's account owns it from the start,
    /// because a concurrent base backup must be able to read every file.
    pub fn write_file(&self, path: PathBuf, text: &str) -> Result<(), ReplicaError> {
        let set_owner = |path: &Path| self.set_owner(path);
        Ok(write_atomically_with(&path, text.as_bytes(), 0o600, set_owner).map_err(data_files::file_error(&path))?)
    }

    fn set_owner(&self, path: &Path) -> std::io::Result<()> {
        self.account.as_ref().map_or(Ok(()), |account| account.chown(path))
    }
}

/// Runs CHECKPOINT. After a timeout, the checkpoint continues on the server.
async fn checkpoint(options: &ConnectOptions) -> Result<(), PgError> {
    let session = options.connect(CHECKPOINT_TIMEOUT).await?;
    session.run("write a checkpoint", "checkpoint").await
}

/// Terminates all other client backends and waits for them to exit. Their pending commits have an
/// unknown outcome. Backends that connect later are not affected.
///
/// The indexes' connections are exempt, so that they survive a promotion. They never wait for standbys.
async fn terminate_clients(session: &PgSession) -> Result<(), ReplicaError> {
    let statement = "select pid, pg_terminate_backend(pid) from pg_stat_activity
                      where backend_type = 'client backend' and pid <> pg_backend_pid()
                        and not (application_name = $1 and usename = current_user)";
    let rows = session.query("terminate client connections", statement, &[&change_feed::APPLICATION_NAME]).await?;
    let pids: Vec<i32> = rows.iter().map(|row| row.get(0)).collect();

    let deadline = tokio::time::Instant::now() + TERMINATE_TIMEOUT;
    loop {
        let statement = "select exists (select from pg_stat_activity where pid = any ($1))";
        let any_alive: bool = session.query_one("check for terminated backends", statement, &[&pids]).await?.get(0);
        if !any_alive {
            return Ok(());
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(ReplicaError::NotReady("terminated client backends have not exited yet"));
        }

        tokio::time::sleep(TERMINATE_POLL_INTERVAL).await;
    }
}
