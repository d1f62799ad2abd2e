//! A real Redis or Valkey server for tests of the shared result cache. Coordinators connect to it
//! over TLS, as a user with minimal privileges.

use crate::support::certificates::TestCa;
use crate::support::ports::PortRange;
use crate::support::{poll, temp};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const PASSWORD: &str = "test-password";
/// The minimal ACL rules that the documentation recommends.
const ACL_RULES: &str = "~atoll:* +get +set +time";

/// A Redis or Valkey process. Dropping it kills the process.
pub struct RedisServer {
    program: &'static str,
    /// The first port is unencrypted, for the test. The second uses TLS, for coordinators.
    ports: PortRange,
    directory: PathBuf,
    process: Option<Child>,
}

impl RedisServer {
    /// Configures a server without starting it. Panics if neither Redis nor Valkey is on `PATH`.
    pub fn configure() -> Self {
        let is_installed = |program: &&str| Command::new(program).arg("--version").output().is_ok();
        let program = ["redis-server", "valkey-server"].into_iter().find(is_installed);
        let program = program.expect("this test needs `redis-server` or `valkey-server` in PATH");
        let (ports, directory) = (PortRange::reserve(), temp::create_directory("redis"));
        let ca = TestCa::new("cache");
        ca.issue(&["127.0.0.1"], &directory);
        ca.write(&directory.join("ca.pem"));
        let (plain_port, tls_port) = (ports.first(), ports.first() + 1);
        let config = format!(
            "bind 127.0.0.1\nport {plain_port}\ntls-port {tls_port}\ntls-cert-file cert.pem\ntls-key-file key.pem\n\
             tls-auth-clients no\n\
             save \"\"\nuser atoll on >{PASSWORD} {ACL_RULES}\n"
        );
        fs::write(directory.join("redis.conf"), config).expect("failed to write redis.conf");
        fs::write(directory.join("password"), PASSWORD).expect("failed to write the password file");
        fs::set_permissions(directory.join("password"), PermissionsExt::from_mode(0o600))
            .expect("failed to set the password file's mode");
        Self { program, ports, directory, process: None }
    }

    /// Returns the environment variables that make coordinators use this server.
    pub fn environment(&self) -> [(&'static str, String); 3] {
        let file = |name| self.directory.join(name).display().to_string();
        [
            ("ATOLL__CACHE__SHARED__URL", format!("rediss://atoll@127.0.0.1:{}", self.ports.first() + 1)),
            ("ATOLL__CACHE__SHARED__PASSWORD_FILE", file("password")),
            ("ATOLL__CACHE__SHARED__CA_FILE", file("ca.pem")),
        ]
    }

    /// Returns the URL for connecting without TLS or a password.
    pub fn plain_url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.ports.first())
    }

    /// Starts the server with no data, waits until it responds, and returns its PID.
    pub async fn start(&mut self) -> u32 {
        let log = File::create(self.directory.join("log")).expect("failed to create the log file");
        let child = Command::new(self.program).arg("redis.conf").current_dir(&self.directory).stdout(log).spawn();
        let pid = self.process.insert(child.expect("failed to spawn the server")).id();
        let description = format!("{} in {}", self.program, self.directory.display());
        poll::until(&description, Duration::from_secs(30), async || {
            self.try_command("PING").await.map_err(|error| error.to_string())
        })
        .await;
        pid
    }

    /// Kills the server if it is running.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            drop(process.kill().and_then(|()| process.wait()));
        }
    }

    /// Sends an inline command and returns the first line of the reply, without its RESP type
    /// prefix.
    pub async fn command(&self, command: &str) -> String {
        let line = self.try_command(command).await.expect("the server is running");
        assert!(!line.starts_with('-'), "{command}: {line}");
        line[1..].trim_end().to_owned()
    }

    async fn try_command(&self, command: &str) -> std::io::Result<String> {
        let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", self.ports.first())).await?);
        stream.write_all(format!("{command}\r\n").as_bytes()).await?;
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        Ok(line)
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.kill();
        if !std::thread::panicking() {
            drop(fs::remove_dir_all(&self.directory));
        }
    }
}
