//! The agent's startup and shutdown sequence.
//!
//! [`run`] prepares the PostgreSQL server, spawns all background tasks and the HTTP API, and stops
//! them in order. A managed server is initialized and supervised by the agent. An external server
//! is run by the operator, and the agent only connects to it.

use crate::archive::{ArchiveError, Archiver};
use crate::config::credentials::{AgentCredentials, CredentialsError};
use crate::config::machine::{MachineResources, disk_space};
use crate::config::secret::{Secret, SecretError};
use crate::config::{AgentConfig, ConfigError, Endpoint, PostgresSection};
use crate::indexes::hnsw;
use crate::indexes::segments::{self, Scanner};
use crate::moves::{MoveExecutor, standby_monitor};
use crate::postgres::connect::ConnectOptions;
use crate::replication::replica::{ReplicaError, ReplicaServer};
use crate::replication::{GroupMember, PersistedMemberState, RepairMethod, settings_monitor, standby_password};
use crate::restore::{self, RestoreError};
use crate::schema::access::{AccessReconciler, watchdog};
use crate::schema::apply::SchemaApplier;
use crate::schema::{DriftMonitor, directory_maintenance, expiry};
use crate::server::account::{AccountError, ServerAccount};
use crate::server::data_files::InitError;
use crate::server::disk_monitor::DiskMonitor;
use crate::server::init::{data_major, lock_data_dir, prepare_data_dir, restrict_permissions};
use crate::server::install::find::{FindInstallError, InstallCriteria, PostgresInstall};
use crate::server::install::version::PgvectorVersion;
use crate::server::layout::ServerLayout;
use crate::server::process::Postmaster;
use crate::server::roles::OWNER_ROLE;
use crate::server::run_state::RunControl;
use crate::server::settings::SettingsEnforcer;
use crate::server::settings::conf::ServerSettings;
use crate::server::supervisor::ServerSupervisor;
use crate::server::tls::{ServerTls, ServerTlsError};
use crate::server::{ballast, credential_reload, health};
use crate::state::identity::{IdentityError, WorkerIdentity};
use crate::state::worker::WorkerContext;
use crate::stats::postgres_metrics;
use crate::{http, registration, stats};
use atoll_common::{DnsCache, PostgresTls, ReloadTrigger, Reloadable};
use atoll_proto::api::admin::WorkerMode;
use futures::future::LocalBoxFuture;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The time that in-flight requests and background tasks get to finish at shutdown.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time to wait for a previous agent process to release the listen address.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// The agent failed to start, or one of its tasks exited unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("invalid configuration")]
    Config(#[from] ConfigError),
    #[error("failed to read a secret")]
    Secret(#[from] SecretError),
    #[error("failed to load the agent's secrets or certificates")]
    Credentials(#[from] CredentialsError),
    #[error("failed to set up TLS for the managed PostgreSQL server")]
    ServerTls(#[from] ServerTlsError),
    #[error("failed to install the SIGHUP handler")]
    Signals(#[source] io::Error),
    #[error("failed to listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("failed to find a usable PostgreSQL installation")]
    Find(#[from] FindInstallError),
    #[error("failed to find an operating system user to run PostgreSQL as")]
    Account(#[from] AccountError),
    #[error("failed to prepare the data directory")]
    Init(#[from] InitError),
    #[error("failed to load or save the worker's identity")]
    Identity(#[from] IdentityError),
    #[error("failed to configure PostgreSQL as a standby")]
    Replica(#[from] ReplicaError),
    #[error("failed to prepare the empty data directory for a restore")]
    Restore(#[from] RestoreError),
    #[error("failed to set up WAL archiving")]
    Archive(#[from] ArchiveError),
    #[error("the task that prepares PostgreSQL panicked or was cancelled")]
    PreparationFailed,
    /// A task that should run until shutdown has returned or panicked.
    #[error("an agent task exited unexpectedly")]
    TaskExited {
        /// The task's panic, or `None` if the task returned.
        source: Option<tokio::task::JoinError>,
    },
}

/// The result of [`prepare_server`]. All optional fields are `None` for an external server.
struct PreparedServer {
    connect_options: ConnectOptions,
    supervised: Option<ServerSupervisor>,
    member: Option<Arc<GroupMember>>,
    server_tls: Option<ServerTls>,
}

/// Binds `address`, retrying while it is in use. An agent that was just killed holds the address
/// until the kernel has cleaned up its process.
async fn bind_with_retry(address: SocketAddr) -> Result<TcpListener, AgentError> {
    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return Ok(listener),
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(source) => return Err(AgentError::Listen { address, source }),
        }
    }
}

/// Runs the agent until `shutdown` completes.
///
/// At shutdown, a managed primary first tries to hand over to a standby. The agent then stops its
/// tasks, and finally a managed server.
///
/// # Errors
///
/// Fails if startup fails or a background task exits early. A managed server then keeps running,
/// and the next agent process adopts it.
// The boxed future is compiled in this crate. Otherwise the binary compiles most of the agent again.
#[inline(never)]
pub fn run(config: AgentConfig, shutdown: LocalBoxFuture<'_, ()>) -> LocalBoxFuture<'_, Result<(), AgentError>> {
    Box::pin(run_until_shutdown(config, shutdown))
}

async fn run_until_shutdown(config: AgentConfig, shutdown: LocalBoxFuture<'_, ()>) -> Result<(), AgentError> {
    let reload_trigger = ReloadTrigger::new(AgentCredentials::watched_files(&config)).map_err(AgentError::Signals)?;
    let credentials = AgentCredentials::read(&config)?;
    // Bind early, so that two agents with the same address do not both modify a data directory.
    let listener = bind_with_retry(config.listen).await?;

    // The probes outlast the other tasks, so that the agent counts as alive while PostgreSQL stops.
    let probes = http::Probes::default();
    let mut probe_task = JoinSet::new();
    if let Some(address) = config.probe_listen {
        probe_task.spawn(probes.clone().serve(bind_with_retry(address).await?));
    }

    let layout = config.data_dir().map(ServerLayout::new);
    // The locks on the data directory and the identity file are held until the agent exits.
    let data_dir_lock = layout.as_ref().map(lock_data_dir).transpose()?;
    let identity_file = config.identity_file.clone().or_else(|| layout.as_ref().map(ServerLayout::identity_file));
    let identity_file = identity_file.ok_or_else(|| missing_setting("identity_file"))?;
    let _identity_lock = WorkerIdentity::lock(&identity_file)?;
    WorkerIdentity::check_format(&identity_file)?;

    tokio::pin!(shutdown);
    if Box::pin(restore::run(&config, &credentials, &identity_file, &mut shutdown)).await?.is_break() {
        return Ok(());
    }

    let preparation = tokio::task::spawn_blocking({
        let config = config.clone();
        let identity_file = identity_file.clone();
        let tls = credentials.postgres_tls.clone();
        move || prepare_server(&config, &identity_file, tls)
    });
    let prepared = tokio::select! {
        prepared = preparation => prepared.map_err(|_| AgentError::PreparationFailed)??,
        () = &mut shutdown => {
            tracing::info!("agent is shutting down before PostgreSQL was prepared");
            // A previous agent process may have left the server running.
            if let Some((postmaster, _)) = layout.as_ref().and_then(Postmaster::find_running) {
                postmaster.stop().await;
            }
            return Ok(());
        }
    };

    let PreparedServer { connect_options, supervised, member, server_tls } = prepared;
    let index_directory = config.index_directory(&identity_file);
    let worker = Arc::new(WorkerContext::new(config, credentials, connect_options, identity_file)?);
    let archiver = Archiver::new(&worker).await?;
    credential_reload::update_expiry_metrics(&worker, server_tls.as_ref());
    let applier = Arc::new(SchemaApplier::new(Arc::clone(&worker)));
    // A passive worker leaves its server alone until it is the active primary of its group.
    worker.set_passive(member.as_ref().is_some_and(|member| member.has_replication_state()));
    probes.set_started(Arc::clone(&worker), member.clone());

    let stop = CancellationToken::new();
    // An early return must also close the HTTP connections, whose tasks are not in `tasks`.
    let _stop_on_return = stop.clone().drop_guard();
    // This token has no drop guard, because PostgreSQL keeps running if the agent fails.
    let stop_server = CancellationToken::new();
    let mut tasks = JoinSet::new();

    if let (Some(supervised), Some(member)) = (&supervised, member.clone()) {
        let enforcer = supervised.enforcer.clone();
        let worker = Arc::clone(&worker);
        let stop = stop.clone();
        tasks.spawn(async move { settings_monitor::monitor(&enforcer, &member.replica, &worker, stop).await });
    }
    let supervisor_task =
        supervised.map(|supervised| tokio::spawn(supervised.run(Arc::clone(&worker), stop_server.clone())));

    tasks.spawn(health::run(Arc::clone(&worker), stop.clone()));
    tasks.spawn(registration::run_registration_loop(
        Arc::clone(&worker),
        Arc::clone(&applier),
        member.clone(),
        stop.clone(),
    ));

    tasks.spawn(stats::run(Arc::clone(&worker), applier.current(), stop.clone()));
    tasks.spawn(stats::namespace_usage::run(Arc::clone(&worker), applier.current(), stop.clone()));
    tasks.spawn(postgres_metrics::run(Arc::clone(&worker), stop.clone()));
    tasks.spawn(hnsw::run(Arc::clone(&worker), applier.current(), stop.clone()));

    let socket = member.as_ref().and_then(|member| member.replica.owner_options().ok());
    let memory_bytes = MachineResources::detect().shared_by(worker.config.postgres.servers_on_machine).memory_bytes;
    tasks.spawn(segments::maintain(Arc::clone(&worker), index_directory, socket.clone(), memory_bytes, stop.clone()));
    tasks.spawn({
        let worker = Arc::clone(&worker);
        let socket = socket.clone();
        let stop = stop.clone();
        let timing = member.as_ref().map(|member| member.replica.timing.clone()).unwrap_or_default().subscribe();
        async move { DiskMonitor { worker: &worker, socket, timing }.run(stop).await }
    });

    let access = Arc::new(AccessReconciler::new(Arc::clone(&worker), Arc::clone(&applier)));
    tasks.spawn(Arc::clone(&access).run(stop.clone()));
    tasks.spawn(watchdog::run(Arc::clone(&worker), socket.clone(), stop.clone()));
    tasks.spawn(expiry::run_expiry_loop(Arc::clone(&worker), Arc::clone(&applier), stop.clone()));
    tasks.spawn(directory_maintenance::run(Arc::clone(&worker), stop.clone()));
    tasks.spawn(reload_credentials(reload_trigger, Arc::clone(&worker), server_tls, stop.clone()));

    if let Some(layout) = layout {
        tasks.spawn(ballast::run(Arc::clone(&worker), layout.clone(), stop.clone()));
        tasks.spawn(standby_password::monitor(Arc::clone(&worker), layout, stop.clone()));
    } else {
        tasks.spawn(standby_monitor::run(Arc::clone(&worker), stop.clone()));
    }
    if let Some(member) = member.clone() {
        let worker = Arc::clone(&worker);
        let stop = stop.clone();
        tasks.spawn(async move { member.run(&worker, stop).await });
    }

    let drift = Arc::new(DriftMonitor::new(Arc::clone(&worker), Arc::clone(&applier)));
    tasks.spawn({
        let drift = Arc::clone(&drift);
        let stop = stop.clone();
        async move { drift.run(stop).await }
    });
    if let Some(archiver) = archiver.clone() {
        tasks.spawn(archiver.run(stop.clone()));
    }

    let leaving_member = member.clone();
    let mover = Arc::new(MoveExecutor::new(Arc::clone(&worker), Arc::clone(&applier), archiver.clone()));
    let scanner = Arc::new(Scanner::new(Arc::clone(&worker), MachineResources::cores() as usize));
    let api =
        http::AgentApiState { worker: Arc::clone(&worker), applier, access, mover, member, drift, scanner, archiver };
    let stop_signal = stop.clone().cancelled_owned();
    tasks.spawn(async move {
        if let Err(error) = http::serve(listener, api, stop_signal).await {
            tracing::error!(%error, "the agent's HTTP server failed");
        }
    });
    tracing::info!(name = %worker.config.name, listen = %worker.config.listen, "agent started");

    tokio::select! {
        () = &mut shutdown => tracing::info!("agent is shutting down"),
        // PostgreSQL keeps running, and the restarted agent adopts it.
        Some(task_result) = tasks.join_next() => return Err(AgentError::TaskExited { source: task_result.err() }),
    }

    // A switchover needs the tasks and the HTTP API, so it happens before they are stopped.
    if let (Some(member), Some(membership)) = (leaving_member, worker.membership()) {
        member.hand_over(membership.worker).await;
    }

    stop.cancel();
    wait_for_tasks(&mut tasks).await;

    stop_server.cancel();
    if let Some(supervisor_task) = supervisor_task
        && let Err(error) = supervisor_task.await
    {
        tracing::error!(%error, "the PostgreSQL supervisor task failed");
    }

    drop(data_dir_lock);
    Ok(())
}

/// Reloads the credentials whenever `trigger` fires, until `stop` is cancelled.
async fn reload_credentials(
    mut trigger: ReloadTrigger,
    worker: Arc<WorkerContext>,
    server_tls: Option<ServerTls>,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            () = trigger.wait() => credential_reload::reload_all(&worker, server_tls.as_ref()).await,
            () = stop.cancelled() => return,
        }
    }
}

/// Waits for the tasks to finish, and aborts them after [`TASK_SHUTDOWN_TIMEOUT`].
async fn wait_for_tasks(tasks: &mut JoinSet<()>) {
    let all_finished = async { while tasks.join_next().await.is_some() {} };
    if tokio::time::timeout(TASK_SHUTDOWN_TIMEOUT, all_finished).await.is_err() {
        tracing::warn!("aborting the tasks that did not stop in time");
        tasks.abort_all();
    }
}

/// Prepares a managed server, or builds the connection options of an external one. This function
/// blocks.
fn prepare_server(config: &AgentConfig, identity_file: &Path, tls: PostgresTls) -> Result<PreparedServer, AgentError> {
    match config.mode {
        WorkerMode::Managed => prepare_managed(config, identity_file, tls),
        WorkerMode::External => prepare_external(config, tls),
    }
}

/// Finds a PostgreSQL installation, initializes and configures the data directory, and loads the
/// persisted replication state. The supervisor starts the server later.
fn prepare_managed(config: &AgentConfig, identity_file: &Path, tls: PostgresTls) -> Result<PreparedServer, AgentError> {
    let data_dir = config.data_dir().ok_or_else(|| missing_setting("postgres.data_dir"))?;
    let host = config.postgres.host.parse().map_err(|_| missing_setting("postgres.host"))?;
    let layout = ServerLayout::new(data_dir);
    let account = ServerAccount::for_data_dir(&layout)?;
    if data_major(&layout)?.is_some() {
        restrict_permissions(&layout)?;
    }

    let min_pgvector = if config.allow_old_pgvector { PgvectorVersion::ANY } else { PgvectorVersion::MIN_SAFE };
    let criteria = InstallCriteria {
        bin: config.postgres.bin.clone(),
        min_pgvector,
        major: data_major(&layout)?,
        ..InstallCriteria::new(account.clone())
    };
    let pending_repair = PersistedMemberState::load(&layout.group_file())?.and_then(|persisted| persisted.unusable);
    let install = find_install(criteria, pending_repair)?;

    let port = config.postgres.port;
    let fsync = config.postgres.fsync;
    let machine = MachineResources::detect().shared_by(config.postgres.servers_on_machine);
    let server_tls = managed_server_tls(config, &layout, account.as_ref());
    let settings = ServerSettings {
        tls_dir: server_tls.as_ref().map(|_| layout.tls_dir()),
        worker_name: config.name.to_string(),
        major: install.major,
        archive_file: config.archive.as_ref().map(|_| layout.archive_settings_file()),
        preload_libraries: install.preload_libraries(),
        // The data directory may not exist yet.
        disk_bytes: layout.data_dir().ancestors().find_map(disk_space).map(|disk| disk.bytes),
        ..ServerSettings::for_machine(host, port, config.postgres.shared_buffers_mb, fsync, machine)
    };
    let local_address = settings.local_connect_host();

    if let Some(server_tls) = &server_tls {
        server_tls.install_files()?;
    }

    // A data directory under repair is configured when the repair finishes. Preparing it now could
    // mistake a partial base backup for a missing data directory, and discard the worker's
    // identity.
    if pending_repair.is_none() {
        prepare_data_dir(&layout, identity_file, &install, account.as_ref(), &settings)?;
        if let Some(server_tls) = &server_tls {
            server_tls.check_tls_support(&install)?;
        }
    }

    let persisted = PersistedMemberState::load_or_create(&layout.group_file())?;
    let run_control = RunControl::new(persisted.replication.is_some());
    // If a registered worker's data directory has a restore nonce but no replication state, it was
    // restored from a backup, and must not start as a primary. The nonce is a random value that
    // each replica stores in order to detect restores.
    let is_restored_backup = persisted.replication.is_none()
        && layout.restore_nonce_file().exists()
        && WorkerIdentity::load_or_create(identity_file)?.membership.is_some();

    let replica = ReplicaServer {
        layout: layout.clone(),
        install: install.clone(),
        account: account.clone(),
        settings,
        run_control: run_control.clone(),
        database: config.postgres.database.clone(),
        password_file: config.postgres_password_file.clone(),
        tls: tls.clone(),
        ca_file: server_tls.as_ref().map(ServerTls::ca_copy_path),
        dns: DnsCache::default(),
        timing: watch::Sender::default(),
        status_session: tokio::sync::Mutex::new(None),
        terminated_generation: AtomicU64::new(0),
        written_config: parking_lot::Mutex::default(),
    };
    if is_restored_backup {
        replica.start_detached()?;
    }

    let member = Arc::new(GroupMember::new(replica, layout.group_file(), persisted));

    let password_file = layout.owner_password_file();
    // Verify the certificate against the advertised host, for which it was issued.
    let host = server_tls.as_ref().map_or_else(|| local_address.to_string(), |server_tls| server_tls.host.clone());
    let connect_options = ConnectOptions {
        host,
        address: Some(local_address),
        port,
        user: OWNER_ROLE.to_owned(),
        password: Some(Reloadable::new(move || Secret::read(&password_file))?),
        database: config.postgres.database.clone(),
        maintenance_database: Some("postgres".to_owned()),
        tls,
    };

    let enforcer =
        SettingsEnforcer { layout: layout.clone(), install: install.clone(), account: account.clone(), fsync };
    Ok(PreparedServer {
        connect_options,
        supervised: Some(ServerSupervisor { layout, install, account, port, run_control, enforcer }),
        member: Some(member),
        server_tls,
    })
}

fn find_install(
    criteria: InstallCriteria,
    pending_repair: Option<RepairMethod>,
) -> Result<PostgresInstall, FindInstallError> {
    let install = match criteria.find() {
        // A pending base backup brings the primary's major version, so the version of the current
        // data directory does not matter.
        Err(_) if pending_repair == Some(RepairMethod::BaseBackup) => {
            InstallCriteria { major: None, ..criteria }.find()?
        }
        found => found?,
    };

    tracing::info!(bin = %install.bin.display(), major = install.major, pgvector = %install.pgvector, "found PostgreSQL");
    Ok(install)
}

fn prepare_external(config: &AgentConfig, tls: PostgresTls) -> Result<PreparedServer, AgentError> {
    let password_file = config.postgres.password_file.clone();
    let password = password_file.map(|file| Reloadable::new(move || Secret::read(&file))).transpose()?;

    // Start with the first endpoint. The running agent finds the one that accepts writes.
    let Endpoint { host, port } =
        config.postgres.server_endpoints().into_iter().next().ok_or_else(|| missing_setting("postgres.host"))?;
    let connect_options = ConnectOptions {
        host,
        address: None,
        port,
        user: config.postgres.user.clone().ok_or_else(|| missing_setting("postgres.user"))?,
        password,
        database: config.postgres.database.clone(),
        maintenance_database: None,
        tls,
    };

    Ok(PreparedServer { connect_options, supervised: None, member: None, server_tls: None })
}

/// Returns a managed server's TLS files, or `None` unless the CA, certificate and key are all
/// configured.
fn managed_server_tls(
    config: &AgentConfig,
    layout: &ServerLayout,
    account: Option<&ServerAccount>,
) -> Option<ServerTls> {
    let PostgresSection { ca_file, cert_file, key_file, .. } = &config.postgres;
    Some(ServerTls {
        layout: layout.clone(),
        account: account.cloned(),
        host: config.advertised_host(&config.postgres.host).to_owned(),
        ca_file: ca_file.clone()?,
        cert_file: cert_file.clone()?,
        key_file: key_file.clone()?,
    })
}

fn missing_setting(key: &'static str) -> AgentError {
    ConfigError::Setting { key, detail: "is missing or invalid".to_owned() }.into()
}
