//! A cluster of real processes that `atoll dev` starts for a single test. The test can kill, pause
//! and restart its members (coordinators and agents) and their PostgreSQL servers.
//!
//! A test ends with [`Cluster::finish`], which checks the logs and removes the cluster's directory.
//! If the test panics, the directory is kept and its path is printed.

pub mod coordinators;
pub mod external_postgres;
pub mod layout;
pub mod logs;
pub mod moves;
mod options;
pub mod patroni;
pub mod pgbouncer;
pub mod recovery;
pub mod redis_server;
pub mod replication_client;
pub mod reshard;
pub mod seaweedfs;
mod shared;
pub mod small_disk;
pub mod sql;
pub mod standbys;
pub mod tls_proxy;

pub use options::{ClusterOptions, REQUEST_DEADLINE};
pub use shared::SharedCluster;

use crate::api::client::TestClient;
use crate::cluster::layout::{ClusterLayout, WorkerLayout};
use crate::support::certificates::TestCa;
use crate::support::ports::PortRange;
use crate::support::processes::{binary_path, signal};
use crate::support::{poll, processes, programs, temp};
use http::Method;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// Generous, because initializing data directories is slow on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(240);
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const TAIL_LINES: usize = 25;
/// The warning that an agent logs if it cannot register for several seconds. Whether a test that
/// stops a coordinator triggers the warning depends on the machine's speed.
const REGISTRATION_FAILED_LOG: &str = r#""message":"not registered""#;

/// A coordinator or agent that the test spawned directly, rather than through `atoll dev`.
#[derive(Debug)]
struct SpawnedMember {
    name: String,
    child: Child,
}

/// A running test cluster. Dropping it without [`Cluster::finish`] kills its processes and prints
/// the ends of their logs.
#[derive(Debug)]
pub struct Cluster {
    options: ClusterOptions,
    ports: PortRange,
    root: PathBuf,
    dev: Option<Child>,
    spawned: Vec<SpawnedMember>,
    /// One for each worker if the cluster is pooled.
    pgbouncers: Vec<pgbouncer::PgBouncer>,
    /// The coordinators' PIDs at startup, used to detect that the test has stopped one.
    initial_coordinator_pids: Vec<u32>,
    finished: bool,
    keep_directory: bool,
    /// The file of the network namespace for each member that has its own.
    network_namespaces: BTreeMap<String, PathBuf>,
    /// The directory of another build, which the members use from their next start on.
    binaries: Option<PathBuf>,
    api_key: Option<String>,
}

impl Cluster {
    /// Starts a cluster and waits until it is ready.
    pub async fn start(options: ClusterOptions) -> Self {
        Self::start_on(PortRange::reserve(), options).await
    }

    /// Like [`Cluster::start`], but on ports that the caller has reserved, for example to put a
    /// proxy in front of them first.
    pub async fn start_on(ports: PortRange, options: ClusterOptions) -> Self {
        if options.archived {
            programs::require("pgbackrest");
        }
        if options.pooled {
            programs::require("pgbouncer");
        }

        let root = temp::create_directory(options.test_name);
        let mut cluster = Self {
            options,
            ports,
            root,
            dev: None,
            spawned: Vec::new(),
            pgbouncers: Vec::new(),
            initial_coordinator_pids: Vec::new(),
            finished: false,
            keep_directory: false,
            network_namespaces: BTreeMap::new(),
            binaries: None,
            api_key: None,
        };
        if cluster.options.encrypted {
            let (ca, cert_dir) = (TestCa::new("cluster"), cluster.cert_dir());
            ca.issue(&["127.0.0.1"], &cert_dir);
            ca.write(&cert_dir.join("ca.pem"));
        }
        let failpoint_dir = cluster.failpoint_dir();
        std::fs::create_dir(&failpoint_dir).expect("failed to create the failpoint directory");
        cluster.options.environment.push(("ATOLL_FAILPOINT_DIR", failpoint_dir.display().to_string()));
        cluster.start_all().await;
        cluster.initial_coordinator_pids =
            cluster.layout().coordinators.iter().map(|coordinator| coordinator.pid).collect();
        cluster
    }

    /// Runs `atoll dev` and waits until the cluster is ready. Also restarts the cluster after
    /// [`Cluster::kill_all`].
    pub async fn start_all(&mut self) {
        self.run_dev(&[]).await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Runs `atoll dev` with additional arguments until the cluster is ready. If it exits instead,
    /// returns its status and its standard error.
    async fn run_dev(&mut self, arguments: &[&str]) -> Result<(), String> {
        assert!(
            self.dev.is_none() && self.spawned.is_empty(),
            "all processes must be stopped before the cluster is restarted"
        );
        let (stdout_path, stderr_path) = (self.root.join("dev.out"), self.root.join("dev.err"));
        let start_offset = std::fs::metadata(&stdout_path).map_or(0, |file| file.len());
        let mut command = Command::new(binary_path("atoll"));
        command.args(["dev", "--data-dir"]).arg(self.dev_dir()).args(arguments);
        command.args((!self.options.restarts).then_some("--no-restart"));
        command.args(self.options.pooled.then_some("--poolers"));
        if self.options.archived {
            command.arg("--archive").arg(self.archive_dir());
        }
        if self.options.encrypted {
            command.arg("--tls").arg(self.cert_dir());
        }
        for (flag, value) in [
            ("--port", self.ports.first()),
            ("--workers", self.options.workers),
            ("--replicas", self.options.replicas),
            ("--coordinators", self.options.coordinators),
            ("--shards", self.options.shards),
        ] {
            command.arg(flag).arg(value.to_string());
        }
        command.envs(self.options.environment.iter().map(|(name, value)| (*name, value.as_str())));
        let log = open_for_append(&stderr_path);
        command.stdin(Stdio::null()).stdout(open_for_append(&stdout_path)).stderr(log);
        self.dev = Some(command.spawn().expect("failed to spawn atoll dev"));
        self.start_pgbouncers().await;
        let dev = self.dev.as_mut().expect("atoll dev was just spawned");
        poll::until("atoll dev to be ready", START_TIMEOUT, async || {
            let text = std::fs::read_to_string(&stdout_path).unwrap_or_default();
            if text.get(start_offset as usize..).is_some_and(|new| new.contains("ready: ")) {
                return Ok(Ok(()));
            }
            if let Ok(Some(status)) = dev.try_wait() {
                return Ok(Err(format!("atoll dev exited ({status}): {}", read_tail(&stderr_path))));
            }
            Err(read_tail(&stderr_path))
        })
        .await
    }

    /// Returns the `--data-dir` of `atoll dev`, which holds the configuration, logs and data.
    pub fn dev_dir(&self) -> PathBuf {
        self.root.join("cluster")
    }

    /// Returns the directory in which a test creates a file to enable the failpoint of that name.
    /// See `common/src/failpoint.rs`.
    pub fn failpoint_dir(&self) -> PathBuf {
        self.root.join("failpoints")
    }

    /// Returns the directory with an encrypted cluster's `ca.pem`, `cert.pem` and `key.pem`.
    pub fn cert_dir(&self) -> PathBuf {
        self.root.join("certificates")
    }

    /// Returns a directory for the test's own files. It is removed with the cluster.
    pub fn scratch_dir(&self) -> &Path {
        &self.root
    }

    /// Returns the first port of the cluster's port range.
    pub fn first_port(&self) -> u16 {
        self.ports.first()
    }

    /// Reads the current `cluster.json`.
    pub fn layout(&self) -> ClusterLayout {
        ClusterLayout::read(&self.dev_dir())
    }

    /// Returns a client for the first coordinator.
    pub fn client(&self) -> TestClient {
        self.client_for(1)
    }

    /// Returns a client for the coordinator with this number, counting from 1.
    pub fn client_for(&self, coordinator: u16) -> TestClient {
        let scheme = if self.options.encrypted { "https" } else { "http" };
        self.client_at(&format!("{scheme}://127.0.0.1:{}", self.ports.first() + coordinator - 1))
    }

    /// Makes the cluster's later clients send this key.
    pub(crate) fn use_api_key(&mut self, key: String) {
        self.api_key = Some(key);
    }

    fn client_at(&self, base_url: &str) -> TestClient {
        let client = if self.options.encrypted {
            TestClient::with_tls(base_url, &self.cert_dir().join("ca.pem"), None)
        } else {
            TestClient::new(base_url)
        };

        match &self.api_key {
            Some(key) => client.with_key(key),
            None => client,
        }
    }

    /// Waits until a running coordinator reports a Raft leader, and returns the leader's number.
    pub async fn leader(&self) -> u16 {
        let coordinators = self.layout().coordinators;
        poll::until("a leader", LEADER_TIMEOUT, async || {
            for coordinator in &coordinators {
                let client = self.client_at(&coordinator.http);
                let Ok(response) = client.request(Method::GET, "/v1/admin/cluster").try_send().await else { continue };
                let leader = response.json()["leader"].as_u64();
                let found = (1..).zip(&coordinators).find(|(_, candidate)| Some(candidate.id) == leader);
                if let Some((number, _)) = found {
                    return Ok(number);
                }
            }
            Err("no coordinator reports a leader".to_owned())
        })
        .await
    }

    /// Kills a process with SIGKILL and waits until it has exited.
    pub async fn kill(&mut self, pid: u32) {
        signal(pid, Signal::KILL);
        self.reap_and_wait(&[pid]).await;
    }

    /// Kills a PostgreSQL server with all its backends.
    pub async fn kill_postgres(&mut self, postmaster: u32) {
        let pids = processes::kill_tree(postmaster);
        self.reap_and_wait(&pids).await;
    }

    /// Kills the processes `pids` and the PostgreSQL servers `postmasters` at the same time.
    pub async fn kill_together(&mut self, pids: &[u32], postmasters: &[u32]) {
        pids.iter().for_each(|pid| signal(*pid, Signal::KILL));
        let killed = postmasters.iter().flat_map(|pid| processes::kill_tree(*pid));
        self.reap_and_wait(&pids.iter().copied().chain(killed).collect::<Vec<_>>()).await;
    }

    /// Kills a worker's agent and then its PostgreSQL server. In the other order, the agent would
    /// restart the server.
    pub async fn kill_worker(&mut self, worker: &WorkerLayout) {
        self.kill(worker.agent_pid).await;
        self.kill_postgres(worker.postgres_pid).await;
    }

    /// Kills all processes of the cluster at the same time, including `atoll dev`.
    pub async fn kill_all(&mut self) {
        let layout = self.layout();
        let mut pids: Vec<u32> =
            layout.workers.iter().flat_map(|worker| processes::tree(worker.postgres_pid)).collect();
        pids.extend(layout.workers.iter().map(|worker| worker.agent_pid));
        pids.extend(layout.coordinators.iter().map(|coordinator| coordinator.pid));
        pids.extend(self.spawned.iter().map(|member| member.child.id()));
        pids.extend(self.dev.iter().map(Child::id));
        for pid in &pids {
            signal(*pid, Signal::KILL);
        }
        if let Some(mut dev) = self.dev.take() {
            let _ = dev.wait();
        }
        self.reap_and_wait(&pids).await;
        self.spawned.clear();
    }

    /// Sets an environment variable for the members that start from now on.
    pub fn set_env(&mut self, name: &'static str, value: &str) {
        self.options.environment.push((name, value.to_owned()));
    }

    /// Selects the build of the members that start from now on. `None` is the build under test.
    pub fn use_binaries(&mut self, directory: Option<PathBuf>) {
        self.binaries = directory;
    }

    /// Restarts a member such as `coordinator-2` or `w1` with the configuration that `atoll dev`
    /// wrote, and returns its PID.
    pub fn start_member(&mut self, name: &str) -> u32 {
        let config = self.dev_dir().join("config").join(format!("{name}.toml"));
        self.start_with_config(name, &config)
    }

    /// Starts a member with the configuration file `config`, and returns its PID. The member is a
    /// coordinator if `name` starts with `coordinator`, and an agent otherwise.
    pub fn start_with_config(&mut self, name: &str, config: &Path) -> u32 {
        let binary = if name.starts_with("coordinator") { "atoll" } else { "atoll-agent" };
        let program = self.binaries.as_ref().map_or_else(|| binary_path(binary), |directory| directory.join(binary));
        let mut command = match self.network_namespaces.get(name) {
            // nsenter executes the binary without a fork, so the child's PID is the member's.
            Some(namespace) => {
                let mut nsenter = Command::new("nsenter");
                nsenter.arg(format!("--net={}", namespace.display())).arg(program);
                nsenter
            }
            None => Command::new(program),
        };
        if name.starts_with("coordinator") {
            command.arg("serve");
        }
        let log = self.dev_dir().join("logs").join(format!("{name}.log"));
        command.arg("--config").arg(config).arg("--stop-on-stdin-eof");
        command.envs(self.options.environment.iter().map(|(name, value)| (*name, value.as_str())));
        command.stdin(Stdio::piped()).stdout(open_for_append(&log)).stderr(open_for_append(&log));
        let child = command.spawn().expect("failed to spawn the cluster member");
        let pid = child.id();
        self.spawned.push(SpawnedMember { name: name.to_owned(), child });
        pid
    }

    /// Makes a member run in a network namespace from its next start on.
    pub(crate) fn use_network_namespace(&mut self, name: &str, namespace: PathBuf) {
        self.network_namespaces.insert(name.to_owned(), namespace);
    }

    /// Returns the PID of the member that the test last spawned under this name.
    pub fn spawned_pid(&self, name: &str) -> Option<u32> {
        self.spawned.iter().rev().find(|member| member.name == name).map(|member| member.child.id())
    }

    /// Waits for a member that the test spawned to exit, and asserts that it exited successfully.
    pub async fn wait_for_clean_exit(&mut self, name: &str) {
        let status = self.wait_for_exit(name).await;
        assert!(status.success(), "{name} exited with {status}");
    }

    /// Waits for a member that the test spawned to exit, and returns its exit status.
    pub async fn wait_for_exit(&mut self, name: &str) -> ExitStatus {
        let index = self.spawned.iter().rposition(|member| member.name == name).expect("the test spawned this member");
        let mut member = self.spawned.remove(index);
        wait_for_child(&mut member.child, name).await
    }

    /// Returns the PID of the worker's current postmaster, or `None` if the server is not running.
    pub fn postmaster(&self, worker: &WorkerLayout) -> Option<u32> {
        let text = std::fs::read_to_string(worker.data_dir.join("postmaster.pid")).ok()?;
        let pid = text.lines().next()?.trim().parse().ok()?;
        processes::is_running(pid).then_some(pid)
    }

    /// Waits until the `/readyz` endpoint of the coordinator with this number returns 200 without a reason.
    pub async fn wait_until_ready(&self, coordinator: u16) {
        let client = self.client_for(coordinator);
        poll::until("the coordinator to be ready", START_TIMEOUT, async || {
            match client.request(Method::GET, "/readyz").try_send().await {
                Ok(response) if response.is_fully_ready() => Ok(()),
                Ok(response) => Err(response.text()),
                Err(error) => Err(error),
            }
        })
        .await;
    }

    /// Shuts the cluster down gracefully, checks its logs and removes its directory.
    ///
    /// `allowed` lists substrings of the WARN and ERROR lines that the test expects. If the test
    /// has stopped a coordinator, the agents' registration warnings are allowed as well.
    ///
    /// # Panics
    ///
    /// Panics if a log contains a panic or an unexpected line, or if a process fails to exit
    /// cleanly.
    pub async fn finish(mut self, allowed: &[&str]) {
        let mut allowed = allowed.to_vec();
        if !self.initial_coordinator_pids.iter().all(|pid| processes::is_running(*pid)) {
            allowed.push(REGISTRATION_FAILED_LOG);
        }
        // Check the logs before the shutdown, which may cause warnings. Only panics are checked
        // afterwards.
        let unexpected = logs::unexpected_lines(&self.dev_dir().join("logs"), &allowed);
        for member in &mut self.spawned {
            signal(member.child.id(), Signal::TERM);
        }
        let mut exits = Vec::new();
        for member in &mut self.spawned {
            exits.push((member.name.clone(), wait_for_child(&mut member.child, &member.name).await));
        }
        self.spawned.clear();
        if let Some(dev) = &mut self.dev {
            signal(dev.id(), Signal::TERM);
            exits.push(("atoll dev".to_owned(), wait_for_child(dev, "atoll dev").await));
        }
        self.dev = None;
        let panics = logs::panic_lines(&self.dev_dir().join("logs"));
        assert!(panics.is_empty(), "panics in {}: {panics:#?}", self.root.display());
        assert!(unexpected.is_empty(), "unexpected log lines (full logs in {}): {unexpected:#?}", self.root.display());
        exits.retain(|(_, status)| !status.success());
        assert!(exits.is_empty(), "processes failed during graceful shutdown: {exits:?}");
        let leftover = self.running_processes();
        assert!(leftover.is_empty(), "processes are still running after graceful shutdown: {leftover:?}");
        self.finished = true;
        if self.keep_directory {
            eprintln!("keeping the cluster's directory: {}", self.root.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.root);
        }
    }

    /// Makes [`Cluster::finish`] keep the directory, so that a failure can be diagnosed.
    pub(crate) fn keep_directory(&mut self) {
        self.keep_directory = true;
    }

    /// Returns true if `atoll dev` restarts agents and coordinators that die.
    pub(crate) fn restarts_members(&self) -> bool {
        self.options.restarts
    }

    /// Returns the PIDs of the cluster's running members and postmasters, regardless of which
    /// process spawned them. Their child processes are not listed, because they exit with their
    /// parents.
    fn running_processes(&self) -> Vec<u32> {
        processes::find_by_directory(&self.root, &["atoll", "atoll-agent", "postgres"])
    }

    /// Waits until the processes have exited. The test's own children among them are reaped, so
    /// that they do not remain as zombies.
    pub(crate) async fn reap_and_wait(&mut self, pids: &[u32]) {
        for member in &mut self.spawned {
            if pids.contains(&member.child.id()) {
                let _ = member.child.wait();
            }
        }
        self.spawned.retain(|member| !pids.contains(&member.child.id()));
        processes::wait_for_exit(pids).await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        eprintln!("keeping the cluster's directory: {}", self.root.display());
        eprintln!("--- dev.err\n{}", read_tail(&self.root.join("dev.err")));
        eprintln!("{}", logs::tails(&self.dev_dir().join("logs"), TAIL_LINES));
        for pid in self.running_processes() {
            processes::kill_tree(pid);
        }
        for child in self.dev.iter_mut().chain(self.spawned.iter_mut().map(|member| &mut member.child)) {
            let _ = child.wait();
        }
    }
}

async fn wait_for_child(child: &mut Child, name: &str) -> ExitStatus {
    poll::until(&format!("{name} to stop"), STOP_TIMEOUT, async || match child.try_wait() {
        Ok(Some(status)) => Ok(status),
        Ok(None) => Err("still running".to_owned()),
        Err(error) => Err(error.to_string()),
    })
    .await
}

fn open_for_append(path: &Path) -> File {
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn read_tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}
