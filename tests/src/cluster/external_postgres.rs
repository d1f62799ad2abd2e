//! PostgreSQL servers that no agent manages, for tests of external workers.
//!
//! The test itself creates, replicates and promotes them with `initdb`, `pg_basebackup` and
//! `pg_ctl`.

use crate::Cluster;
use crate::cluster::sql;
use crate::support::processes::kill_tree;
use crate::support::{poll, processes};
use std::ffi::OsStr;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The name of the superuser on every external server.
pub const SUPERUSER: &str = "admin";
/// The superuser's password. Its quote must be escaped in a DSN.
const PASSWORD: &str = "admin's";
const QUERY_POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// An unmanaged PostgreSQL server. Dropping it kills the server.
#[derive(Debug)]
pub struct ExternalPostgres {
    data_dir: PathBuf,
    bin_dir: PathBuf,
    /// The Unix user and group that run the server, because PostgreSQL cannot run as root.
    uid_gid: (u32, u32),
    port: u16,
}

impl Drop for ExternalPostgres {
    fn drop(&mut self) {
        if let Some(pid) = self.pid() {
            kill_tree(pid);
        }
    }
}

impl ExternalPostgres {
    /// Creates and starts a server with an empty database `atoll`. The server uses the same
    /// binaries and Unix user as the cluster's first worker.
    pub async fn create(cluster: &Cluster, name: &str, port: u16) -> Self {
        Self::prepare_directory(cluster, name, port).initialize().await
    }

    /// Like [`Self::create`], with the binaries in `bin_dir`.
    pub async fn create_with_binaries(cluster: &Cluster, name: &str, port: u16, bin_dir: PathBuf) -> Self {
        let mut server = Self::prepare_directory(cluster, name, port);
        server.bin_dir = bin_dir;
        server.initialize().await
    }

    async fn initialize(self) -> Self {
        let password_file = self.password_file();
        std::fs::write(&password_file, PASSWORD).expect("failed to write the password file");
        std::fs::set_permissions(&password_file, Permissions::from_mode(0o600))
            .expect("failed to set the password file's mode");
        chown(&password_file, Some(self.uid_gid.0), Some(self.uid_gid.1))
            .expect("failed to change the password file's owner");
        let arguments = ["--username", SUPERUSER, "--auth", "scram-sha-256", "--pwfile"].map(OsStr::new);
        self.run("initdb", &[&arguments[..], &[password_file.as_os_str(), OsStr::new("-D")]].concat());
        self.start();
        sql::rows(&self.dsn("postgres"), "create database atoll").await;
        self
    }

    /// Like [`Self::create`], but the user `atoll` owns the database. That user has only the privileges
    /// that `docs/how-to/external-postgresql.md` lists.
    pub async fn create_with_limited_user(cluster: &Cluster, name: &str, port: u16) -> Self {
        let server = Self::create(cluster, name, port).await;

        let create_role = format!("create role atoll login createrole password $${PASSWORD}$$");
        for statement in [
            create_role.as_str(),
            "grant pg_read_all_stats to atoll",
            "drop database atoll",
            "create database atoll owner atoll encoding 'UTF8' template template0",
        ] {
            sql::rows(&server.dsn("postgres"), statement).await;
        }

        sql::rows(&server.dsn("atoll"), "create extension vector").await;
        server
    }

    /// Creates and starts a streaming standby of this server.
    pub fn create_standby(&self, cluster: &Cluster, name: &str, port: u16) -> Self {
        self.create_standby_with(cluster, name, port, &[])
    }

    /// Like [`Self::create_standby`], with `options` that extend or override those of `pg_basebackup`.
    pub fn create_standby_with(&self, cluster: &Cluster, name: &str, port: u16, options: &[&str]) -> Self {
        self.retain_wal();

        let standby = Self::prepare_directory(cluster, name, port);
        let source = format!("{} application_name={name}", self.dsn("postgres"));
        let defaults = ["--checkpoint=fast", "--write-recovery-conf", "--dbname", &source];
        let arguments: Vec<_> = defaults.iter().chain(options).chain(&["-D"]).map(OsStr::new).collect();

        standby.run("pg_basebackup", &arguments);
        standby.start();
        standby
    }

    /// Lets replication clients connect without a password.
    pub async fn trust_replication_clients(&self) {
        let path = self.data_dir.join("pg_hba.conf");
        let rules = std::fs::read_to_string(&path).expect("failed to read pg_hba.conf");
        let rules = format!("host replication all 127.0.0.1/32 trust\n{rules}");
        std::fs::write(&path, rules).expect("failed to write pg_hba.conf");

        let loaded_at = sql::rows(&self.dsn("atoll"), "select pg_conf_load_time()::text").await;
        sql::rows(&self.dsn("atoll"), "select pg_reload_conf()::text").await;
        self.wait_for(&format!("select (pg_conf_load_time() > '{}')::text", loaded_at[0]), "true").await;
    }

    /// Returns the server's port on the loopback interface.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the path of the file that holds the superuser's password.
    pub fn password_file(&self) -> PathBuf {
        self.data_dir.with_extension("password")
    }

    /// Returns the DSN for connecting to `database` as the superuser.
    pub fn dsn(&self, database: &str) -> String {
        format!(
            "host=127.0.0.1 port={} user={SUPERUSER} password='{}' dbname={database}",
            self.port,
            PASSWORD.replace('\'', "\\'")
        )
    }

    /// Writes the configuration of the external worker `w2` in group `g2`, with one endpoint per port.
    /// `user` must have the superuser's password. The coordinator addresses and secrets are copied from
    /// the first worker's configuration.
    pub fn write_agent_config(&self, cluster: &Cluster, user: &str, ports: &[u16]) -> PathBuf {
        write_agent_config(cluster, user, &self.password_file(), ports)
    }

    /// Starts the server and waits until it accepts connections.
    pub fn start(&self) {
        let options = format!("-c port={} -c listen_addresses=127.0.0.1 -c unix_socket_directories=''", self.port);
        let log = self.data_dir.with_extension("log");
        let [wait, log_flag, options_flag, start] = ["--wait", "--log", "--options", "start"].map(OsStr::new);
        let arguments = [start, wait, log_flag, log.as_os_str(), options_flag, OsStr::new(&options), OsStr::new("-D")];
        self.run("pg_ctl", &arguments);
    }

    /// Starts the server in standby mode, like a former primary after a failover.
    pub fn start_as_standby(&self) {
        std::fs::write(self.data_dir.join("standby.signal"), "").expect("failed to write standby.signal");
        self.start();
    }

    /// Promotes this standby to primary.
    pub fn promote(&self) {
        self.run("pg_ctl", &["promote", "--wait", "-D"].map(OsStr::new));
    }

    /// Kills the postmaster and all its children with SIGKILL.
    pub async fn kill(&self) {
        let killed = kill_tree(self.pid().expect("the server is running"));
        processes::wait_for_exit(&killed).await;
        // Remove the lock file. Otherwise the next postmaster could mistake the unreaped zombie for
        // a running server.
        std::fs::remove_file(self.data_dir.join("postmaster.pid"))
            .expect("a killed server leaves postmaster.pid behind");
    }

    /// Waits until `statement` returns exactly one row whose first column is `expected`.
    pub async fn wait_for(&self, statement: &str, expected: &str) {
        poll::until(statement, QUERY_POLL_TIMEOUT, async || {
            match sql::try_rows(&self.dsn("atoll"), statement).await? {
                rows if rows == [expected] => Ok(()),
                rows => Err(format!("{rows:?}")),
            }
        })
        .await;
    }

    /// Creates an empty data directory and a log file that the server's Unix user owns.
    fn prepare_directory(cluster: &Cluster, name: &str, port: u16) -> Self {
        let worker = cluster.layout().workers.into_iter().next().expect("the cluster has a worker");
        let owner = std::fs::metadata(&worker.data_dir).expect("the worker has a data directory");
        let uid_gid = (owner.uid(), owner.gid());
        let pid = cluster.postmaster(&worker).expect("the worker's server is running");
        let program =
            std::fs::read_link(format!("/proc/{pid}/exe")).expect("failed to resolve the postmaster's binary");
        let bin_dir = program.parent().expect("a binary has a parent directory").to_owned();
        let data_dir = cluster.scratch_dir().join(name);
        std::fs::create_dir(&data_dir).expect("failed to create the data directory");
        std::fs::set_permissions(&data_dir, Permissions::from_mode(0o700))
            .expect("failed to set the data directory's mode");
        let log = data_dir.with_extension("log");
        std::fs::write(&log, "").expect("failed to create the log file");
        for path in [&data_dir, &log] {
            chown(path, Some(uid_gid.0), Some(uid_gid.1)).expect("failed to change the owner");
        }
        Self { data_dir, bin_dir, uid_gid, port }
    }

    /// Keeps a base backup's checkpoint from removing WAL that a standby without a slot still needs.
    fn retain_wal(&self) {
        let path = self.data_dir.join("postgresql.conf");
        let settings = std::fs::read_to_string(&path).expect("failed to read postgresql.conf");
        std::fs::write(&path, settings + "wal_keep_size = '256MB'\n").expect("failed to write postgresql.conf");

        self.run("pg_ctl", &["reload", "-D"].map(OsStr::new));
    }

    fn pid(&self) -> Option<u32> {
        let text = std::fs::read_to_string(self.data_dir.join("postmaster.pid")).ok()?;
        let pid = text.lines().next()?.trim().parse().ok()?;
        processes::is_running(pid).then_some(pid)
    }

    /// Runs a PostgreSQL binary, appending the data directory to `arguments`. Panics if it fails.
    fn run(&self, program: &str, arguments: &[&OsStr]) {
        let mut command = Command::new(self.bin_dir.join(program));
        command.args(arguments).arg(&self.data_dir).current_dir("/").env("LC_ALL", "C").stdin(Stdio::null());
        // libpq, which postgres_fdw uses, fails if it cannot look for a client certificate in the home directory.
        command.env_remove("HOME");
        let current_uid = std::fs::metadata("/proc/self").expect("the tests require /proc").uid();
        if current_uid != self.uid_gid.0 {
            command.uid(self.uid_gid.0).gid(self.uid_gid.1);
        }
        // Capture the output in a file. A server started by `pg_ctl` would inherit a pipe and keep
        // it open.
        let output =
            std::fs::File::create(self.data_dir.with_extension("out")).expect("failed to create the output file");
        command.stdout(output.try_clone().expect("failed to clone the file handle")).stderr(output);
        let status = command.status().unwrap_or_else(|error| panic!("{program}: {error}"));
        assert!(status.success(), "{program} failed with {status}: {}", self.read_output());
    }

    fn read_output(&self) -> String {
        let read = |extension: &str| read_or_empty(&self.data_dir.with_extension(extension));
        format!("{}\n{}", read("out"), read("log"))
    }
}

/// Writes the configuration of the external worker `w2` in group `g2`, and returns its path.
pub(super) fn write_agent_config(cluster: &Cluster, user: &str, password_file: &Path, ports: &[u16]) -> PathBuf {
    let config_dir = cluster.dev_dir().join("config");
    let first_config = std::fs::read_to_string(config_dir.join("w1.toml")).expect("failed to read w1.toml");
    let shared = ["coordinators = ", "cluster_secret_file = ", "postgres_password_file = "];
    let shared: Vec<&str> =
        first_config.lines().filter(|line| shared.iter().any(|key| line.starts_with(key))).collect();
    let endpoints: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let text = format!(
        "name = \"w2\"\ngroup = \"g2\"\nmode = \"external\"\nlisten = \"127.0.0.1:{}\"\n{}\n\
         [postgres]\nendpoints = {endpoints:?}\nuser = \"{user}\"\npassword_file = \"{}\"\n",
        cluster.first_port() + 101,
        shared.join("\n"),
        password_file.display(),
    );
    let path = config_dir.join("w2.toml");
    std::fs::write(&path, text).expect("failed to write w2.toml");
    path
}

/// Returns the `bin` directories of the installed PostgreSQL versions: Debian's, and those in the
/// colon-separated `ATOLL_TEST_PG_BINS`.
pub fn installed_bin_dirs() -> Vec<PathBuf> {
    let configured = std::env::var("ATOLL_TEST_PG_BINS").unwrap_or_default();
    let configured = configured.split(':').filter(|bin| !bin.is_empty()).map(PathBuf::from);
    let debian =
        std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten().map(|entry| entry.path().join("bin"));
    debian.chain(configured).filter(|bin| bin.join("initdb").exists()).collect()
}

/// Returns the `bin` directory of the PostgreSQL that agents use by default.
pub fn default_bin_dir() -> PathBuf {
    let output = Command::new(processes::binary_path("atoll-agent")).arg("pg").output();
    let output = output.expect("failed to run atoll-agent");
    assert!(output.status.success(), "{output:?}");
    PathBuf::from(String::from_utf8_lossy(&output.stdout).trim())
}

/// Returns the `bin` directory of an installed PostgreSQL that has an extension, or panics.
#[track_caller]
pub fn require_extension(name: &str) -> PathBuf {
    let found = installed_bin_dirs().into_iter().find(|bin| has_extension(bin, name));
    found.unwrap_or_else(|| panic!("this test needs a PostgreSQL with the extension `{name}` in ATOLL_TEST_PG_BINS"))
}

/// Returns true if the installation in `bin` has `pg_config` and an extension's control file.
pub fn has_extension(bin: &Path, name: &str) -> bool {
    Command::new(bin.join("pg_config")).arg("--sharedir").output().is_ok_and(|output| {
        Path::new(String::from_utf8_lossy(&output.stdout).trim()).join(format!("extension/{name}.control")).is_file()
    })
}

fn read_or_empty(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}
