//! Test fixtures: a worker directory that PostgreSQL's user can access, the real agent as a child
//! process, and builders for desired states and moves.
#![allow(dead_code, reason = "each test uses only some of the helpers")]
#![allow(clippy::unwrap_used)]

pub(crate) mod coordinator;
pub(crate) mod request;

use atoll_agent::config::credentials::AgentCredentials;
use atoll_agent::config::secret::Secret;
use atoll_agent::config::{AgentConfig, ConfigOverrides};
use atoll_agent::postgres::connect::ConnectOptions;
use atoll_agent::state::worker::WorkerContext;
use atoll_proto::internal::agent::{
    AgentStatus, COORDINATOR_ROLE, DESIRED_STATE_PATH, DesiredCollection, DesiredShard, DesiredState, PostgresAddress,
    STATUS_PATH,
};
use atoll_proto::internal::moves::{MOVE_PATH, MoveCommand, MoveOperation, MoveSource, MoveSpec, MoveTarget};
use atoll_proto::types::shard_map::ShardRange;
use atoll_proto::{
    CatalogVersion, CollectionId, CollectionName, CollectionSettings, Generation, GroupId, MoveId, ShardId, WorkerId,
};
use cluster_tests::support::poll;
use cluster_tests::support::ports::PortRange;
use cluster_tests::support::temp;
use coordinator::FakeCoordinator;
use rustix::process::{Pid, Signal};
use serde::Serialize;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub(crate) const SECRET: &str = "cluster-secret-of-the-test";
pub(crate) const PASSWORD: &str = "pass'word \\ of the test";
pub(crate) const CLUSTER: &str = "cluster-a";
pub(crate) const WORKER: WorkerId = WorkerId(11);
pub(crate) const GROUP: GroupId = GroupId(21);
pub(crate) const OTHER_GROUP: GroupId = GroupId(22);
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A worker's temporary directory, ports, configuration and fake coordinator. A test can start and
/// stop agents on it repeatedly.
pub(crate) struct WorkerFixture {
    directory: PathBuf,
    ports: PortRange,
    pub(crate) agent_port: u16,
    pub(crate) postgres_port: u16,
    pub(crate) coordinator: FakeCoordinator,
    /// Top-level TOML lines to add to the agent's configuration.
    pub(crate) extra_config: String,
    /// TOML lines to add to the `[postgres]` section of a managed server.
    pub(crate) extra_postgres_config: String,
    /// The port of the first coordinator in the agent's list. By default, nothing listens on it.
    pub(crate) first_coordinator_port: u16,
}

impl WorkerFixture {
    pub(crate) async fn new(name: &str) -> Self {
        let directory = temp::create_directory(&format!("agent-{name}"));
        for (file, text) in [("cluster.secret", SECRET), ("postgres.password", PASSWORD)] {
            let path = directory.join(file);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        }
        let ports = PortRange::reserve();
        Self {
            directory,
            agent_port: ports.first(),
            postgres_port: ports.first() + 1,
            ports,
            coordinator: FakeCoordinator::start().await,
            extra_config: String::new(),
            extra_postgres_config: String::new(),
            first_coordinator_port: 1,
        }
    }

    /// Returns a reserved port for a second agent.
    pub(crate) fn unused_port(&self) -> u16 {
        self.ports.first() + 2
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.directory.join("w1")
    }

    /// Starts an agent that manages its own PostgreSQL server.
    pub(crate) fn start_agent(&self) -> RunningAgent {
        let postgres_config = format!(
            "data_dir = \"{}\"\nshared_buffers_mb = 16\n{}",
            self.data_dir().display(),
            self.extra_postgres_config
        );
        self.start_in_mode("managed", &postgres_config)
    }

    pub(crate) fn start_external(&self) -> RunningAgent {
        self.start_external_as("atoll_owner", "atoll")
    }

    /// Starts an agent in external mode with the given user and database. The user must have the
    /// owner's password.
    pub(crate) fn start_external_as(&self, user: &str, database: &str) -> RunningAgent {
        let password_file = self.directory.join("w1.secret");
        let postgres_config =
            format!("user = \"{user}\"\npassword_file = \"{}\"\ndatabase = \"{database}\"\n", password_file.display());
        self.start_in_mode("external", &postgres_config)
    }

    fn start_in_mode(&self, mode: &str, postgres_config: &str) -> RunningAgent {
        let Self { directory, agent_port, postgres_port, .. } = self;
        let path = directory.join(format!("{mode}.toml"));
        let text = format!(
            "name = \"w1\"\nmode = \"{mode}\"\nlisten = \"127.0.0.1:{agent_port}\"\n\
             coordinators = [\"http://127.0.0.1:{first}\", \"http://127.0.0.1:{coordinator}\"]\n\
             cluster_secret_file = \"{directory}/cluster.secret\"\n\
             postgres_password_file = \"{directory}/postgres.password\"\n\
             [postgres]\nport = {postgres_port}\n{postgres_config}\n[stats]\ninterval_seconds = 1\n",
            first = self.first_coordinator_port,
            coordinator = self.coordinator.port,
            directory = directory.display(),
        );
        std::fs::write(&path, self.extra_config.clone() + &text).unwrap();
        let log = std::fs::File::options().create(true).append(true).open(directory.join("agent.log")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_atoll-agent"));
        command.arg("--config").arg(&path).arg("--stop-on-stdin-eof").arg("--log").arg("atoll_agent=debug,info");
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        RunningAgent { child, url: format!("http://127.0.0.1:{agent_port}") }
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("agent.log")).unwrap_or_default()
    }

    /// Returns options for connecting as the superuser that the agent uses.
    pub(crate) fn owner_options(&self) -> ConnectOptions {
        let file = self.directory.join("w1.secret");
        ConnectOptions {
            host: "127.0.0.1".to_owned(),
            address: None,
            port: self.postgres_port,
            user: "atoll_owner".to_owned(),
            password: Some(atoll_common::Reloadable::new(move || Secret::read(&file)).unwrap()),
            database: "atoll".to_owned(),
            maintenance_database: None,
            tls: atoll_common::PostgresTls::off(),
        }
    }

    /// Builds a separate context from the configuration of the agent that `start_agent` started. No
    /// background task updates this context.
    pub(crate) fn worker_context(&self) -> WorkerContext {
        let config = AgentConfig::load(&self.directory.join("managed.toml"), &ConfigOverrides::default()).unwrap();
        let credentials = AgentCredentials::read(&config).unwrap();
        WorkerContext::new(config, credentials, self.owner_options(), self.directory.join("identity.json")).unwrap()
    }

    /// Connects to PostgreSQL with the coordinator role.
    pub(crate) async fn connect_as_coordinator(&self) -> tokio_postgres::Client {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(self.postgres_port).dbname("atoll");
        config.user(COORDINATOR_ROLE).password(PASSWORD);
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }

    /// Polls the agent's status until `check` returns a value. Panics after `WAIT_TIMEOUT`.
    pub(crate) async fn wait_for_status<T>(
        &self,
        agent: &RunningAgent,
        description: &str,
        check: impl Fn(&AgentStatus) -> Option<T>,
    ) -> T {
        let started_at = Instant::now();
        let mut last = None;
        while started_at.elapsed() < WAIT_TIMEOUT {
            if let Some(status) = agent.status().await {
                if let Some(found) = check(&status) {
                    return found;
                }
                last = Some(status);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("timed out waiting for: {description}\nlast status: {last:#?}\nlog:\n{}", self.log());
    }

    /// Waits until the agent has applied the desired state of catalog version `version`.
    pub(crate) async fn wait_until_applied(&self, agent: &RunningAgent, version: u64) -> AgentStatus {
        let description = format!("version {version} applied");
        self.wait_for_status(agent, &description, |status| {
            (status.applied_version == Some(CatalogVersion(version))).then(|| status.clone())
        })
        .await
    }

    /// Sets `synchronous_standby_names` and waits until commits obey the new value. `names` must be
    /// empty or name only standbys that do not exist.
    pub(crate) async fn set_synchronous_standbys(&self, names: &str) {
        let timeout = Duration::from_secs(30);
        let owner = self.owner_options().connect(timeout).await.unwrap();
        owner
            .run("set synchronous_standby_names", &format!("alter system set synchronous_standby_names = '{names}'"))
            .await
            .unwrap();
        owner.run("reload", "select pg_reload_conf()").await.unwrap();
        cluster_tests::support::poll::until("synchronous_standby_names to take effect", timeout, async || {
            let probe = self.owner_options().connect(timeout).await.unwrap();
            let acknowledged =
                atoll_agent::postgres::applied_version::wait_for_standbys(&self.owner_options(), &probe).await.unwrap();
            if acknowledged == names.is_empty() { Ok(()) } else { Err(format!("acknowledged: {acknowledged}")) }
        })
        .await;
    }
}

impl Drop for WorkerFixture {
    fn drop(&mut self) {
        // Stop a server that outlived its agent, because the test killed the agent or failed.
        let pid = std::fs::read_to_string(self.data_dir().join("postmaster.pid")).ok();
        if let Some(pid) = pid.and_then(|text| text.lines().next()?.trim().parse::<u32>().ok()) {
            let is_our_server = std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == self.data_dir());
            if is_our_server {
                signal(pid, Signal::QUIT);
                let started_at = Instant::now();
                while std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok() && started_at.elapsed() < WAIT_TIMEOUT {
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
        }
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// A running agent process. Dropping this value closes the agent's standard input, which stops it.
pub(crate) struct RunningAgent {
    child: Child,
    pub(crate) url: String,
}

impl RunningAgent {
    pub(crate) async fn status(&self) -> Option<AgentStatus> {
        self.status_with_query("").await
    }

    /// Appends `query` to the URL of the request.
    pub(crate) async fn status_with_query(&self, query: &str) -> Option<AgentStatus> {
        let url = format!("{}{STATUS_PATH}{query}", self.url);
        let (code, body) = request::send("GET", &url, Some(SECRET), None).await?;
        (code == 200).then(|| serde_json::from_slice(&body).unwrap())
    }

    /// Sends a desired state, and returns the response's status code and body.
    pub(crate) async fn put_desired(&self, desired: &DesiredState) -> (u16, serde_json::Value) {
        self.put_json(DESIRED_STATE_PATH, desired).await
    }

    /// Sends a move command with the given phase version (the catalog version at which the move
    /// entered its phase), and returns the response's status code and body.
    pub(crate) async fn send_command(
        &self,
        spec: &MoveSpec,
        version: u64,
        operation: MoveOperation,
    ) -> (u16, serde_json::Value) {
        self.send_command_at(spec, version, operation, None).await
    }

    /// Like `send_command`, with the latest marker that the agent's own group wrote as a source.
    pub(crate) async fn send_command_at(
        &self,
        spec: &MoveSpec,
        version: u64,
        operation: MoveOperation,
        marker: Option<u64>,
    ) -> (u16, serde_json::Value) {
        let markers = marker.map(|marker| (GROUP, marker)).into_iter().collect();
        let (cluster_id, phase_version, spec) = (CLUSTER.to_owned(), CatalogVersion(version), spec.clone());
        self.put_json(MOVE_PATH, &MoveCommand { cluster_id, phase_version, based_on: None, spec, operation, markers })
            .await
    }

    /// Repeats a move command, as the leader does, until the agent reports it as done.
    pub(crate) async fn run_command(&self, spec: &MoveSpec, version: u64, operation: MoveOperation, timeout: Duration) {
        poll::until(&format!("{operation:?} to be done"), timeout, async || {
            let (code, response) = self.send_command(spec, version, operation).await;
            if code == 200 && response["done"] == true { Ok(()) } else { Err(format!("{code}: {response}")) }
        })
        .await;
    }

    async fn put_json(&self, path: &str, payload: &impl Serialize) -> (u16, serde_json::Value) {
        let body = serde_json::to_vec(payload).unwrap();
        let (code, body) =
            request::send("PUT", &format!("{}{path}", self.url), Some(SECRET), Some(body)).await.unwrap();
        (code, serde_json::from_slice(&body).unwrap())
    }

    pub(crate) fn stop(mut self) {
        drop(self.child.stdin.take());
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}");
    }

    /// Waits for the agent to exit without being asked to.
    pub(crate) fn wait_for_exit(mut self) -> std::process::ExitStatus {
        // `Child::wait` would close standard input, which stops the agent.
        let stdin = self.child.stdin.take();
        let status = self.child.wait().unwrap();
        drop(stdin);
        status
    }

    pub(crate) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for RunningAgent {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}

pub(crate) fn signal(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(pid.try_into().unwrap()).unwrap();
    rustix::process::kill_process(pid, signal).unwrap();
}

/// Returns a collection whose vectors have 3 dimensions.
pub(crate) fn collection(id: u64, name: &str) -> DesiredCollection {
    let settings = CollectionSettings { dimensions: Some(3), ..CollectionSettings::memory_entries() };
    DesiredCollection { id: CollectionId(id), name: CollectionName::parse(name).unwrap(), settings, reindex_epoch: 0 }
}

/// Returns the spec of move 3, which moves shard 1, with the collection `memories`, from `database`
/// on the fixture's server to another group.
pub(crate) fn move_spec(fixture: &WorkerFixture, database: &str) -> MoveSpec {
    let shard = ShardId(1);
    let address =
        PostgresAddress { host: "127.0.0.1".to_owned(), port: fixture.postgres_port, database: database.to_owned() };
    MoveSpec {
        id: MoveId(3),
        group: GROUP,
        sources: vec![MoveSource { shard, group: GROUP, generation: Generation(1) }],
        targets: vec![MoveTarget { shard, group: OTHER_GROUP, range: ShardRange::initial(shard) }],
        source_addresses: BTreeMap::from([(GROUP, address)]),
        copy_generation: Generation(1),
        target_generation: Generation(2),
        collections: vec![collection(5, "memories")],
        ring_shards: 3,
        has_switched: false,
    }
}

/// Returns a desired state with shards 0 to 2, each at generation 1 (never moved). Their schemas
/// are `s0000_g1` to `s0002_g1`. `version` is the catalog version.
pub(crate) fn desired_state(
    version: u64,
    collections: Vec<DesiredCollection>,
    dropping: Vec<DesiredCollection>,
) -> DesiredState {
    DesiredState {
        cluster_id: CLUSTER.to_owned(),
        catalog_version: CatalogVersion(version),
        group: GROUP,
        shards: (0..3).map(|shard| DesiredShard { shard: ShardId(shard), generation: Generation(1) }).collect(),
        collections,
        dropping,
        mirrors: Vec::new(),
        moves: Vec::new(),
        sql_logins: Default::default(),
        spread_namespaces: Default::default(),
        catalog: None,
    }
}
