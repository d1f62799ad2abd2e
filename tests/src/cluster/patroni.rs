//! A PostgreSQL cluster that Patroni manages in strict synchronous mode, with its own etcd.
//!
//! The settings and the agent's privileges are those of `docs/how-to/patroni.md`.

use crate::cluster::sql;
use crate::support::processes::{self, kill_tree};
use crate::support::{poll, programs};
use crate::{Cluster, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::fs::{OpenOptions, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Strict synchronous mode needs 3 members to accept writes after it has lost one.
pub const MEMBERS: [u16; 3] = [1, 2, 3];
/// The password of the superuser, the replication user and the agent's user.
const PASSWORD: &str = "patroni-test";
const STATE_TIMEOUT: Duration = Duration::from_secs(180);
/// Offsets in the cluster's port range. A member adds its number.
const POSTGRES_PORT_OFFSET: u16 = 210;
const API_PORT_OFFSET: u16 = 220;
const ETCD_PORT_OFFSET: u16 = 230;

/// The paths of the programs that a [`PatroniCluster`] runs.
#[derive(Debug)]
pub struct PatroniPrograms {
    patroni: PathBuf,
    etcd: PathBuf,
}

impl PatroniPrograms {
    /// Finds both programs, or panics.
    #[track_caller]
    pub fn require() -> Self {
        Self { patroni: programs::require("patroni"), etcd: programs::require("etcd") }
    }
}

/// Patroni's members, named `p1` to `p3`, and etcd. Dropping it kills all of their processes.
#[derive(Debug)]
pub struct PatroniCluster {
    programs: PatroniPrograms,
    /// Holds the configuration files, the data directories and the logs.
    directory: PathBuf,
    /// The Unix user and group that run Patroni, because PostgreSQL cannot run as root.
    uid_gid: (u32, u32),
    first_port: u16,
    etcd: Child,
    running: Vec<RunningMember>,
}

#[derive(Debug)]
struct RunningMember {
    number: u16,
    patroni: Child,
}

impl Drop for PatroniCluster {
    fn drop(&mut self) {
        for member in MEMBERS {
            self.kill_processes(member);
        }
        let _ = self.etcd.kill();
        let _ = self.etcd.wait();
    }
}

impl PatroniCluster {
    /// Starts etcd and all members, and creates the agent's user and database. The members use the
    /// same PostgreSQL binaries and Unix user as the cluster's first worker.
    pub async fn start(cluster: &Cluster, programs: PatroniPrograms) -> Self {
        let worker = cluster.layout().workers.into_iter().next().expect("the cluster has a worker");
        let owner = std::fs::metadata(&worker.data_dir).expect("the worker has a data directory");
        let postgres = std::fs::read_link(format!("/proc/{}/exe", worker.postgres_pid));
        let postgres = postgres.expect("failed to resolve the postmaster's binary");
        let directory = cluster.scratch_dir().join("patroni");
        std::fs::create_dir(&directory).expect("failed to create Patroni's directory");
        chown(&directory, Some(owner.uid()), Some(owner.gid())).expect("failed to change the directory's owner");

        let first_port = cluster.first_port();
        let etcd = start_etcd(&programs.etcd, &directory, first_port + ETCD_PORT_OFFSET);
        let uid_gid = (owner.uid(), owner.gid());
        let mut patroni = Self { programs, directory, uid_gid, first_port, etcd, running: Vec::new() };
        for member in MEMBERS {
            let config = patroni.config(member, postgres.parent().expect("a binary has a parent directory"));
            // JSON is valid YAML.
            std::fs::write(patroni.path(member, ".yml"), config.to_string()).expect("failed to write a configuration");
            patroni.start_member(member);
        }
        let leader = patroni.wait_until_healthy().await;
        for statement in [
            format!("create role atoll login createrole password '{PASSWORD}'").as_str(),
            "grant pg_read_all_stats to atoll",
            "create database atoll owner atoll encoding 'UTF8' template template0",
        ] {
            sql::rows(&patroni.dsn(leader, "postgres"), statement).await;
        }
        sql::rows(&patroni.dsn(leader, "atoll"), "create extension vector").await;
        patroni
    }

    /// Writes the configuration of the external worker `w2` in group `g2`, and returns its path.
    pub fn write_agent_config(&self, cluster: &Cluster) -> PathBuf {
        let password_file = self.directory.join("atoll.password");
        std::fs::write(&password_file, PASSWORD).expect("failed to write the password file");
        std::fs::set_permissions(&password_file, Permissions::from_mode(0o600))
            .expect("failed to set the password file's mode");
        let ports = MEMBERS.map(|member| self.first_port + POSTGRES_PORT_OFFSET + member);
        super::external_postgres::write_agent_config(cluster, "atoll", &password_file, &ports)
    }

    /// Returns the DSN for connecting to a member's `database` as the superuser.
    pub fn dsn(&self, member: u16, database: &str) -> String {
        let port = self.first_port + POSTGRES_PORT_OFFSET + member;
        format!("host=127.0.0.1 port={port} user=admin password={PASSWORD} dbname={database}")
    }

    /// Starts a member's Patroni, which starts its server and rewinds it if necessary.
    pub fn start_member(&mut self, member: u16) {
        let mut command = Command::new(&self.programs.patroni);
        command.arg(self.path(member, ".yml")).current_dir("/").env_clear();
        command.env("PATH", "/usr/bin:/bin").env("LC_ALL", "C");
        if std::fs::metadata("/proc/self").expect("the tests require /proc").uid() != self.uid_gid.0 {
            command.uid(self.uid_gid.0).gid(self.uid_gid.1);
        }
        let patroni = spawn_with_log(&mut command, &self.path(member, ".log"));
        self.running.push(RunningMember { number: member, patroni });
    }

    /// Kills a member's Patroni and its PostgreSQL server with SIGKILL.
    pub async fn kill(&mut self, member: u16) {
        processes::wait_for_exit(&self.kill_processes(member)).await;
        // The next postmaster could mistake the unreaped zombie for a running server.
        let _ = std::fs::remove_file(self.path(member, "/postmaster.pid"));
    }

    /// Makes the synchronous standby the leader, like `patronictl switchover`.
    pub async fn switch_over(&self) {
        let roles = self.wait_for_roles().await;
        let body = json!({"leader": format!("p{}", roles.leader), "candidate": format!("p{}", roles.standby)});
        // The response only says whether Patroni finished within its own time limit.
        let response = self.api(roles.leader).post("/switchover", &body).await;
        poll::until("the switchover", STATE_TIMEOUT, async || match self.roles().await? {
            new if new.leader == roles.standby => Ok(()),
            new => Err(format!("{new:?} after the response {}", response.text())),
        })
        .await;
    }

    /// Waits until all running members stream from a leader that has a synchronous standby. Returns
    /// the leader.
    pub async fn wait_until_healthy(&self) -> u16 {
        self.wait_for_roles().await.leader
    }

    async fn wait_for_roles(&self) -> Roles {
        poll::until("Patroni's members to be healthy", STATE_TIMEOUT, async || self.roles().await).await
    }

    /// Returns the current roles, or a description of the members if they are not healthy.
    async fn roles(&self) -> Result<Roles, String> {
        let api = self.api(self.running.first().expect("a member is running").number);
        let response = api.request(Method::GET, "/cluster").try_send().await?;
        let cluster: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let members = cluster["members"].as_array().map(Vec::as_slice).unwrap_or_default();
        let having = |field: &str, value: &str| -> Vec<u16> {
            let matches = |number: &u16| {
                let name = format!("p{number}");
                members.iter().any(|member| member["name"] == name && member[field] == value)
            };
            self.running.iter().map(|member| member.number).filter(matches).collect()
        };
        let is_streaming = having("state", "streaming").len() + 1 == self.running.len();
        match (having("role", "leader").as_slice(), having("role", "sync_standby").as_slice()) {
            (&[leader], &[standby]) if is_streaming => Ok(Roles { leader, standby }),
            _ => Err(format!("{}; see the logs in {}", response.text(), self.directory.display())),
        }
    }

    fn api(&self, member: u16) -> TestClient {
        TestClient::new(&format!("http://127.0.0.1:{}", self.first_port + API_PORT_OFFSET + member))
    }

    /// Returns the path of a member's data directory, followed by `suffix`.
    fn path(&self, member: u16, suffix: &str) -> PathBuf {
        self.directory.join(format!("p{member}{suffix}"))
    }

    /// Returns the PIDs of the killed processes. Patroni detaches its postmaster, so they form 2 trees.
    fn kill_processes(&mut self, member: u16) -> Vec<u32> {
        let mut killed = Vec::new();
        if let Some(index) = self.running.iter().position(|running| running.number == member) {
            let mut patroni = self.running.remove(index).patroni;
            killed = kill_tree(patroni.id());
            let _ = patroni.wait();
        }
        let postmasters = processes::find_by_directory(&self.path(member, ""), &["postgres"]);
        killed.extend(postmasters.into_iter().flat_map(kill_tree));
        killed
    }

    fn config(&self, member: u16, bin_dir: &Path) -> Value {
        let address = |offset: u16| format!("127.0.0.1:{}", self.first_port + offset);
        let (api, postgres) = (address(API_PORT_OFFSET + member), address(POSTGRES_PORT_OFFSET + member));
        let dynamic_config = json!({
            // 20 s is Patroni's shortest lease.
            "ttl": 20, "loop_wait": 2, "retry_timeout": 9,
            "synchronous_mode": true,
            "synchronous_mode_strict": true,
            "postgresql": {
                "use_pg_rewind": true,
                "parameters": {
                    "shared_buffers": "32MB",
                    "unix_socket_directories": "",
                },
                "pg_hba": [
                    "host all all 127.0.0.1/32 scram-sha-256",
                    "host replication replicator 127.0.0.1/32 scram-sha-256",
                ],
            },
        });
        json!({
            "scope": "atoll",
            "name": format!("p{member}"),
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"hosts": address(ETCD_PORT_OFFSET)},
            "bootstrap": {"dcs": dynamic_config, "initdb": [{"encoding": "UTF8"}, "data-checksums", "no-sync"]},
            "postgresql": {
                "listen": postgres,
                "connect_address": postgres,
                "data_dir": self.path(member, ""),
                "bin_dir": bin_dir,
                "pgpass": self.path(member, ".pgpass"),
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "admin", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": PASSWORD},
                },
            },
            "watchdog": {"mode": "off"},
        })
    }
}

/// The numbers of the leader and its synchronous standby.
#[derive(Debug)]
struct Roles {
    leader: u16,
    standby: u16,
}

/// Starts a single etcd member, which uses `port` for clients and the next port for peers.
fn start_etcd(program: &Path, directory: &Path, port: u16) -> Child {
    let [client_url, peer_url] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
    let mut command = Command::new(program);
    command.arg("--data-dir").arg(directory.join("etcd")).arg("--listen-peer-urls").arg(peer_url);
    command.arg("--listen-client-urls").arg(&client_url).arg("--advertise-client-urls").arg(&client_url);
    spawn_with_log(&mut command, &directory.join("etcd.log"))
}

fn spawn_with_log(command: &mut Command, log: &Path) -> Child {
    let log = OpenOptions::new().create(true).append(true).open(log).expect("failed to open a log file");
    command.stdin(Stdio::null()).stdout(log.try_clone().expect("failed to clone the file handle")).stderr(log);
    command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"))
}
