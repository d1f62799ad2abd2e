//! A real PgBouncer in front of each worker of a pooled cluster.

use crate::cluster::{Cluster, START_TIMEOUT, open_for_append};
use crate::support::{poll, programs};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use tokio::net::TcpStream;

/// The distances of the first worker's server and pooler from the cluster's first port, as
/// `atoll dev --poolers` assigns them.
const SERVER_PORT_OFFSET: u16 = 200;
const POOLER_PORT_OFFSET: u16 = 280;

/// The settings that tests change.
#[derive(Debug, Clone)]
pub struct PgBouncerSetup {
    pub pool_mode: &'static str,
    pub max_prepared_statements: u32,
    /// The password of `atoll_rw`.
    pub password: String,
    pub server_port: u16,
    pub server_database: &'static str,
}

/// A PgBouncer process. Dropping it kills the process.
#[derive(Debug)]
pub struct PgBouncer {
    /// The port on the loopback interface.
    pub port: u16,
    /// The set-up that works.
    pub setup: PgBouncerSetup,
    directory: PathBuf,
    process: Option<Child>,
}

impl PgBouncer {
    /// Kills any running process, starts one with `setup`, and waits until it accepts connections.
    pub async fn restart_with(&mut self, setup: &PgBouncerSetup) {
        self.kill();
        let PgBouncerSetup { pool_mode, max_prepared_statements, password, server_port, server_database } = setup;
        // The pool is smaller than a coordinator's, and consecutive transactions get different
        // server connections.
        let config = format!(
            "[databases]\natoll = host=127.0.0.1 port={server_port} dbname={server_database}\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\nauth_type = scram-sha-256\n\
             auth_file = users.txt\npool_mode = {pool_mode}\nmax_prepared_statements = {max_prepared_statements}\n\
             default_pool_size = 4\nmin_pool_size = 3\nserver_round_robin = 1\nserver_login_retry = 1\n",
            self.port
        );
        fs::create_dir_all(&self.directory).expect("failed to create PgBouncer's directory");
        fs::set_permissions(&self.directory, Permissions::from_mode(0o755)).expect("the test owns the directory");
        fs::write(self.directory.join("pgbouncer.ini"), config).expect("failed to write pgbouncer.ini");
        fs::write(self.directory.join("users.txt"), format!("\"atoll_rw\" \"{password}\"\n"))
            .expect("failed to write users.txt");
        let mut command = Command::new(programs::require("pgbouncer"));
        if rustix::process::geteuid().is_root() {
            command.args(["--user", "nobody"]);
        }
        command.arg("pgbouncer.ini").current_dir(&self.directory).stdin(Stdio::null());
        command.stderr(open_for_append(&self.directory.join("log")));
        self.process = Some(command.spawn().expect("failed to spawn pgbouncer"));
        let port = self.port;
        poll::until("PgBouncer to listen", START_TIMEOUT, async || {
            TcpStream::connect(("127.0.0.1", port)).await.map(drop).map_err(|error| format!("{error}: {}", self.log()))
        })
        .await;
    }

    /// Kills the process if it is running.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            drop(process.kill().and_then(|()| process.wait()));
        }
    }

    /// Returns the log of all runs.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Cluster {
    /// Returns the PgBouncer of the worker with this number, counting from 1.
    pub fn pgbouncer(&mut self, worker: usize) -> &mut PgBouncer {
        &mut self.pgbouncers[worker - 1]
    }

    /// Starts a pooled cluster's PgBouncers, unless they run already. Waits until `atoll dev` has
    /// generated the password.
    pub(super) async fn start_pgbouncers(&mut self) {
        if !self.options.pooled || !self.pgbouncers.is_empty() {
            return;
        }
        let file = self.dev_dir().join("secrets/postgres.password");
        let password = poll::until("the password file", START_TIMEOUT, async || {
            fs::read_to_string(&file).map_err(|error| error.to_string())
        })
        .await;
        for index in 0..self.options.workers {
            let setup = PgBouncerSetup {
                pool_mode: "transaction",
                max_prepared_statements: 200,
                password: password.trim().to_owned(),
                server_port: self.first_port() + SERVER_PORT_OFFSET + index,
                server_database: "atoll",
            };
            let port = self.first_port() + POOLER_PORT_OFFSET + index;
            let directory = self.root.join(format!("pgbouncer-{}", index + 1));
            let mut pgbouncer = PgBouncer { port, setup: setup.clone(), directory, process: None };
            pgbouncer.restart_with(&setup).await;
            self.pgbouncers.push(pgbouncer);
        }
    }
}
