//! `atoll dev` runs a complete cluster on this machine, for evaluation and development.
//!
//! The command stays in the foreground, restarts processes that exit, and stops them all on
//! shutdown. Each child's stdin is a pipe from this process, so the children also stop on EOF if
//! `atoll dev` is killed. `startup` launches the cluster and `supervisor` keeps it running.

mod cluster_file;
mod configuration;
mod directory;
mod embedder;
mod ports;
mod probe;
mod process;
mod progress;
mod restore;
mod sample;
mod startup;
mod supervisor;
mod topology;

pub(crate) use sample::run as run_sample;

use crate::commands::signals::ShutdownSignals;
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::{Method, StatusCode};
use atoll_proto::types::limits;
use cluster_file::ClusterFile;
use directory::ClusterDirectory;
use process::{Binaries, ProcessSpec};
use restore::RecoveryArgs;
use sample::TextSearchSetup;
use secrecy::SecretString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use supervisor::{Supervisor, report_exit};
use tokio::process::Command;
use topology::{DEFAULT_PORT, MAX_BASE_PORT, MAX_COORDINATORS, MAX_WORKERS, TlsDirectory, Topology, TopologyFlags};

/// Interval between checks for PID changes that must be written to `cluster.json`.
const PID_POLL_INTERVAL: Duration = Duration::from_millis(500);

const AFTER_HELP: &str = "\
Examples:
  atoll dev                                   start one coordinator and three workers
  atoll dev --sample                          also load 5,000 entries, and search them by text
  atoll dev --coordinators 3 --workers 5      start a larger cluster, if none exists yet
  atoll dev --workers 4                       restart the cluster with a fourth worker
  atoll dev --archive /srv/archive            also archive WAL and base backups with pgBackRest
  atoll dev --archive /srv/archive --data-dir /srv/new --restore-to latest

When the cluster is up, the command prints `ready: URL` and lists addresses and PIDs in cluster.json in
the data directory. Ctrl-C stops the cluster, and a second Ctrl-C kills it immediately. The data is
preserved for the next start with the same --data-dir.

The first start saves --workers, --replicas, --coordinators, --shards and --port. Later starts reuse
those values. A larger --workers adds groups, and `atoll rebalance apply` then moves shards to them.
Other changes are rejected. For another cluster, pass a new --data-dir, and also a different --port if
both run at the same time.

Ports: coordinators start at --port, their internal listeners at +50, agents at +100 and PostgreSQL at +200.
The embedder listens at +99. If PostgreSQL with pgvector is not installed, it is downloaded once.

The embedder needs Python 3.9 or newer. It downloads all-MiniLM-L6-v2 from Hugging Face (or HF_ENDPOINT)
and ONNX Runtime from PyPI once, about 130 MB, into ATOLL_CACHE_DIR (default: ~/.cache/atoll, or
/var/cache/atoll for root). Until the embedder is serving, the sample is searched by keyword.";

/// Options of `atoll dev`. On a restart, omitted topology flags keep their values from the first
/// start.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct DevArgs {
    /// Total number of workers, a multiple of --replicas. Each is a PostgreSQL server with an
    /// agent. A larger number at a restart adds workers. [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_WORKERS)))]
    workers: Option<u16>,
    /// Number of workers per group: one primary and its standbys. [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=5))]
    replicas: Option<u16>,
    /// Number of coordinators. [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_COORDINATORS)))]
    coordinators: Option<u16>,
    /// Initial number of shards. [default: 12]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(atoll_proto::types::limits::MAX_SHARDS))
    )]
    shards: Option<u32>,
    /// Port of the first coordinator. All other ports are derived from it. [default: 7700]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..=i64::from(MAX_BASE_PORT)))]
    port: Option<u16>,
    /// Directory for the cluster's data, configuration and logs. [default: /var/lib/atoll-dev for
    /// root, otherwise atoll-dev in $XDG_DATA_HOME or, if that is unset, in ~/.local/share]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory that contains the PostgreSQL binaries. Defaults to the directory of the previous
    /// start, or to the one that `atoll-agent pg` finds.
    #[arg(long, value_name = "DIR", env = "ATOLL_PG_BIN")]
    pg_bin: Option<PathBuf>,
    /// Use TLS for all connections except those to PostgreSQL. DIR must contain `ca.pem`, and
    /// `cert.pem` and `key.pem` for 127.0.0.1. Pass this option at every start.
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Load 5,000 WordNet entries with embeddings into `memory_entries`, once per --data-dir, and
    /// search them for an example text. Implies --embedder.
    #[arg(long)]
    sample: bool,
    /// Run a local embedder named `minilm`, which computes vectors with 384 dimensions from text.
    #[arg(long, overrides_with = "no_embedder")]
    embedder: bool,
    /// With --sample: do not download or run the embedder, and search by keyword instead.
    #[arg(long)]
    no_embedder: bool,
    #[command(flatten)]
    recovery: RecoveryArgs,
    /// Do not restart coordinators and agents that exit.
    #[arg(long)]
    no_restart: bool,
    /// Connect through poolers that the caller runs, each 80 ports above its server. For tests.
    #[arg(long, hide = true)]
    poolers: bool,
    /// Log filter for the coordinators and agents, such as `debug` or `atoll=debug`.
    #[arg(long, value_name = "FILTER")]
    log_level: Option<String>,
}

/// A development cluster that is configured and ready to start.
struct DevCluster {
    directory: ClusterDirectory,
    topology: Topology,
    binaries: Binaries,
    log_filter: Option<String>,
    recovery: RecoveryArgs,
    /// API key for this command's own requests. It is needed if keys were created during an earlier
    /// run.
    api_key: Option<SecretString>,
}

impl DevCluster {
    fn coordinator_spec(&self, number: u16) -> ProcessSpec {
        let spec = ProcessSpec::coordinator(&self.directory, &self.binaries, number, self.log_filter.as_deref());
        if number == 1 { spec.with_arguments(self.recovery.coordinator_arguments()) } else { spec }
    }

    fn agent_spec(&self, number: u16) -> ProcessSpec {
        ProcessSpec::agent(&self.directory, &self.binaries, number, self.log_filter.as_deref())
    }

    /// Returns the `atoll` command with the options that reach a coordinator. It omits `--url` if
    /// the coordinator is at the default address.
    fn command_prefix(&self, coordinator: u16) -> String {
        let binary = self.binaries.command_name(&std::env::var_os("PATH").unwrap_or_default());
        let url = self.topology.client_url(coordinator);

        match &self.topology.tls {
            None if self.topology.client_port(coordinator) == DEFAULT_PORT => binary,
            None => format!("{binary} --url {url}"),
            Some(certificates) => format!("{binary} --url {url} --ca-file {}", certificates.ca_file().display()),
        }
    }

    /// Builds the error for a process that failed to start, including the end of its log.
    fn startup_failure(&self, name: &str) -> CommandError {
        let coordinators = self.topology.coordinators().map(|number| self.coordinator_spec(number));
        let agents = self.topology.workers().map(|number| self.agent_spec(number));
        match coordinators.chain(agents).find(|process| process.name == name) {
            Some(process) => CommandError::Failed(format!(
                "{name} failed to start; last lines of its log ({}):{}",
                process.log_file().display(),
                process.log_tail()
            )),
            None => CommandError::Failed(format!("{name} failed to start")),
        }
    }
}

/// Runs the cluster until a shutdown signal arrives or startup fails, then stops all its processes.
pub(crate) async fn run(args: DevArgs, api_key: Option<SecretString>, output: &CliOutput) -> Result<(), CommandError> {
    let mut signals = ShutdownSignals::listen()?;
    let cluster = tokio::select! {
        cluster = prepare(&args, api_key) => cluster?,
        () = signals.recv() => return Ok(()),
    };

    let mut supervisor = Supervisor::new(!args.no_restart);
    let outcome = tokio::select! {
        outcome = start_and_supervise(&args, &cluster, &mut supervisor, output) => outcome,
        () = signals.recv() => Ok(()),
    };

    print_stderr("stopping (press Ctrl-C again to kill immediately)");
    let stopped_gracefully = tokio::select! {
        () = supervisor.stop() => true,
        // Only Ctrl-C escalates to a kill, because a closing terminal sends SIGHUP twice.
        Ok(()) = tokio::signal::ctrl_c() => false,
    };
    if stopped_gracefully {
        print_stderr("stopped");
    } else {
        supervisor.kill().await;
        print_stderr("killed");
    }

    outcome
}

/// Locks the directory, validates the flags, locates PostgreSQL, and writes the secrets and
/// configuration files. Does not start any cluster process.
async fn prepare(args: &DevArgs, api_key: Option<SecretString>) -> Result<DevCluster, CommandError> {
    let binaries = Binaries::find()?;
    let path = match &args.data_dir {
        Some(path) => path.clone(),
        None => ClusterDirectory::default_path()?,
    };
    let directory = ClusterDirectory::open(&path)?;

    let flags = TopologyFlags {
        workers: args.workers,
        replicas: args.replicas,
        coordinators: args.coordinators,
        shards: args.shards,
        port: args.port,
    };
    let saved_topology = load_saved_topology(&directory, &flags, args.recovery.is_restore())?;
    let is_restart = saved_topology.is_some();
    let mut topology = saved_topology.unwrap_or_else(|| Topology::new(&flags, PathBuf::new()));
    let Topology { workers, replicas, .. } = topology;
    if !workers.is_multiple_of(replicas) {
        return Err(CommandError::Usage(format!("--workers {workers} must be a multiple of --replicas {replicas}")));
    }

    directory.check_socket_path_length(&topology)?;
    args.recovery.prepare(&directory, &mut topology)?;
    let tls = args.tls.as_deref().map(std::path::absolute).transpose();
    topology.tls = tls.map_err(|error| CommandError::Failed(format!("--tls: {error}")))?.map(TlsDirectory);
    topology.has_poolers = args.poolers;
    topology.has_embedder = (args.sample || args.embedder) && !args.no_embedder;

    // Check the ports first, because downloading PostgreSQL below can take minutes.
    ports::wait_until_free(&directory, &topology, is_restart).await?;
    if args.pg_bin.is_some() || !topology.pg_bin.is_dir() {
        let major = directory.postgres_major_version(&topology)?;
        topology.pg_bin = find_postgres(&binaries.agent, args.pg_bin.as_deref(), major.as_deref()).await?;
    }

    directory.save_topology(&topology)?;
    directory.read_or_create_secret(&directory.cluster_secret_file())?;
    directory.read_or_create_secret(&directory.postgres_password_file())?;
    configuration::write_all(&directory, &topology)?;

    // The previous run's `cluster.json` is stale.
    if let Err(error) = std::fs::remove_file(directory.cluster_file())
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(directory::file_error("remove", &directory.cluster_file())(error));
    }

    Ok(DevCluster {
        directory,
        topology,
        binaries,
        log_filter: args.log_level.clone(),
        recovery: args.recovery.clone(),
        api_key,
    })
}

/// Returns the topology of an earlier start, if there was one, with the workers that `flags` add.
/// Fails if `flags` conflict with it.
fn load_saved_topology(
    directory: &ClusterDirectory,
    flags: &TopologyFlags,
    is_restore: bool,
) -> Result<Option<Topology>, CommandError> {
    let Some(mut topology) = directory.load_topology()? else { return Ok(None) };
    let requested_workers = flags.workers.unwrap_or(0);

    // The retry of a restore may add workers. `RecoveryArgs::prepare` rejects a finished restore.
    if is_restore {
        topology.workers = topology.workers.max(requested_workers);
    } else {
        topology.grow_to(requested_workers);
    }

    let conflicts = topology.conflicting_flags(flags);
    if !conflicts.is_empty() {
        return Err(CommandError::Usage(format!(
            "the flags conflict with the existing cluster in {}: {}. Omit these flags, or create a new \
             cluster with a different --data-dir",
            directory.root().display(),
            conflicts.join("; ")
        )));
    }

    Ok(Some(topology))
}

/// Returns the directory of the PostgreSQL binaries by running `atoll-agent pg`, which downloads
/// PostgreSQL if necessary and prints its progress to the inherited stderr.
///
/// `major` is the major version that the existing data directories require, if there are any.
async fn find_postgres(
    agent_binary: &Path,
    pg_bin: Option<&Path>,
    major: Option<&str>,
) -> Result<PathBuf, CommandError> {
    let mut command = Command::new(agent_binary);
    command.arg("pg").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()).kill_on_drop(true);
    if let Some(pg_bin) = pg_bin {
        command.arg("--pg-bin").arg(pg_bin);
    }
    if let Some(major) = major {
        command.arg("--major").arg(major);
    }

    let output = command.output().await.map_err(directory::file_error("run", agent_binary))?;
    let bin = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if !output.status.success() || bin.is_empty() {
        let advice = "install it, or specify its binary directory with --pg-bin";
        return Err(CommandError::Failed(match major {
            Some(major) => {
                format!(
                    "this cluster requires PostgreSQL {major} with pgvector; {advice}. To start a new \
                     cluster, use a different --data-dir"
                )
            }
            None => format!("no PostgreSQL with a supported pgvector version was found; {advice}"),
        }));
    }

    Ok(PathBuf::from(bin))
}

/// Starts the cluster, prints `ready: URL`, then supervises the processes and follows the
/// embedder. Returns only on error; the caller cancels it on shutdown.
async fn start_and_supervise(
    args: &DevArgs,
    cluster: &DevCluster,
    supervisor: &mut Supervisor,
    output: &CliOutput,
) -> Result<(), CommandError> {
    let topology = &cluster.topology;
    print_stderr(format_args!(
        "starting {} coordinator(s) and {} worker(s) in {}",
        topology.coordinators,
        topology.workers,
        cluster.directory.root().display()
    ));

    let embedder = embedder::start(&cluster.directory, topology.embedder_port());
    let mut cluster_file = startup::start_cluster(cluster, supervisor).await?;

    let first_coordinator = cluster_file.first_coordinator();
    let url = topology.client_url(first_coordinator);
    let command_prefix = cluster.command_prefix(first_coordinator);

    // The first requests can be slow on a busy machine.
    let timeout = Duration::from_millis(limits::MAX_DEADLINE_MS);
    let client = topology.client_builder(&url, cluster.api_key.clone()).timeout(timeout).build()?;
    if args.recovery.is_restore() {
        restore::print_result(&client, &command_prefix).await;
    }
    if args.sample {
        sample::load(&cluster.directory, &client, &command_prefix).await;
    }

    let has_sample = cluster.directory.sample_marker_file().exists();
    let text_search = TextSearchSetup {
        client: &client,
        command_prefix: &command_prefix,
        embedder,
        has_sample,
        shows_question: args.sample,
    };
    text_search.prepare().await;

    print_stderr(next_steps(cluster, &url, &command_prefix, args.sample && has_sample));
    let collections = client.request(Method::GET, "/v1/collections").send_unchecked().await;
    if collections.is_ok_and(|response| response.status == StatusCode::UNAUTHORIZED) {
        print_stderr(api_key_hint(cluster, first_coordinator, &command_prefix));
    }

    update_cluster_file(cluster, supervisor, &mut cluster_file);
    // The cluster keeps running even if stdout is closed.
    let _ = output.print_line(format_args!("ready: {url}"));
    tokio::join!(text_search.follow(), supervise(cluster, supervisor, &mut cluster_file));
    Ok(())
}

/// Reports process exits and keeps `cluster.json` current, until it is cancelled.
async fn supervise(cluster: &DevCluster, supervisor: &mut Supervisor, cluster_file: &mut ClusterFile) {
    let mut pid_poll = tokio::time::interval(PID_POLL_INTERVAL);
    loop {
        tokio::select! {
            exit = supervisor.next_exit() => report_exit(&exit),
            _ = pid_poll.tick() => update_cluster_file(cluster, supervisor, cluster_file),
        }
    }
}

/// Updates `cluster.json` and reports restarted processes.
///
/// A failed write, for example on a full disk, is reported once and retried on every later call.
fn update_cluster_file(cluster: &DevCluster, supervisor: &Supervisor, cluster_file: &mut ClusterFile) {
    let was_saved = cluster_file.is_saved;
    for (name, pid) in cluster_file.refresh_pids(supervisor) {
        print_stderr(format_args!("{name} restarted (pid {pid})"));
    }

    if !cluster_file.is_saved
        && let Err(error) = cluster_file.write(&cluster.directory)
        && was_saved
    {
        print_stderr(format_args!("{}; retrying until the write succeeds", CommandError::from_chain(&error)));
    }
}

fn next_steps(cluster: &DevCluster, url: &str, command_prefix: &str, has_example: bool) -> String {
    let directory = cluster.directory.root().display();
    let mut lines = vec!["\nnext steps, in another terminal:".to_owned()];

    if has_example {
        lines.push(format!("  {command_prefix} {}", sample::question_command()));
        lines.push(format!("  curl -s {url}/v1/collections/memory_entries/namespaces"));
    } else {
        lines.push(format!(
            "  {command_prefix} import FILE.jsonl.gz        (or load the sample data: {command_prefix} sample)"
        ));
        lines.push(format!("  curl -s {url}/v1/collections"));
    }

    lines.push(format!("  {command_prefix} status"));
    if cluster.topology.group_count() > cluster.topology.initial_groups() {
        lines.push(format!("  {command_prefix} rebalance apply --by count        (moves shards to added groups)"));
    }
    lines.push(format!("web console: {url}/    API reference: {url}/docs"));
    lines.push(format!(
        "logs: {}    addresses and PIDs: {directory}/cluster.json",
        cluster.directory.logs_dir().display()
    ));
    lines.push("Ctrl-C stops the cluster; its data is preserved for the next start\n".to_owned());

    lines.join("\n")
}

/// Returns the hint to print when the cluster requires an API key and no valid one was supplied.
fn api_key_hint(cluster: &DevCluster, coordinator: u16, command_prefix: &str) -> String {
    let secret = cluster.directory.cluster_secret_file();
    format!(
        "this cluster requires an API key; pass one with --key-file FILE or ATOLL_KEY\nif all admin keys \
         are lost, run: {command_prefix} key recover --internal-url {} --secret-file {}\n",
        cluster.topology.internal_url(coordinator),
        secret.display()
    )
}
