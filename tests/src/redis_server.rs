//! A real server of Redis or Valkey, which coordinators reach by TLS, as a user with the least rights that will do.

use crate::certificates::Authority;
use crate::poll;
use crate::ports::PortRange;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const PASSWORD: &str = "word-of-the-story";
/// As `docs/operations.md` has them.
const RIGHTS: &str = "~atoll:* +get +set +time";

/// It is killed when dropped.
pub struct RedisServer {
    program: &'static str,
    /// The first for the story, the second for coordinators.
    ports: PortRange,
    folder: PathBuf,
    process: Option<Child>,
}

impl RedisServer {
    /// One that is ready to be started; none if there is none on the path.
    pub fn find() -> Option<Self> {
        let is_there = |program: &&str| Command::new(program).arg("--version").output().is_ok();
        let program = ["redis-server", "valkey-server"].into_iter().find(is_there)?;
        let (ports, user) = (PortRange::take(), rustix::process::geteuid().as_raw());
        let folder = PathBuf::from(format!("/tmp/story-{user}-redis-{}", ports.first()));
        let authority = Authority::new("cache");
        authority.certify(&["127.0.0.1"], &folder);
        authority.write(&folder.join("ca.pem"));
        let (plain, encrypted) = (ports.first(), ports.first() + 1);
        let config = format!(
            "bind 127.0.0.1\nport {plain}\ntls-port {encrypted}\ntls-cert-file cert.pem\ntls-key-file key.pem\ntls-auth-clients no\n\
             save \"\"\nuser atoll on >{PASSWORD} {RIGHTS}\n"
        );
        fs::write(folder.join("redis.conf"), config).expect("the folder is ours");
        fs::write(folder.join("password"), PASSWORD).expect("the folder is ours");
        fs::set_permissions(folder.join("password"), PermissionsExt::from_mode(0o600)).expect("the file is ours");
        Some(Self { program, ports, folder, process: None })
    }

    /// What tells coordinators of it.
    pub fn environment(&self) -> [(&'static str, String); 3] {
        let file = |name| self.folder.join(name).display().to_string();
        [
            ("ATOLL__CACHE__SHARED__URL", format!("rediss://atoll@127.0.0.1:{}", self.ports.first() + 1)),
            ("ATOLL__CACHE__SHARED__PASSWORD_FILE", file("password")),
            ("ATOLL__CACHE__SHARED__CA_FILE", file("ca.pem")),
        ]
    }

    /// Where it is reached without TLS and without a password.
    pub fn plain_url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.ports.first())
    }

    /// Starts it, empty, and waits until it answers. Gives its process.
    pub async fn start(&mut self) -> u32 {
        let log = File::create(self.folder.join("log")).expect("the folder is ours");
        let started = Command::new(self.program).arg("redis.conf").current_dir(&self.folder).stdout(log).spawn();
        let pid = self.process.insert(started.expect("it told its version")).id();
        let what = format!("{} in {}", self.program, self.folder.display());
        poll::until(&what, Duration::from_secs(30), async || {
            self.try_ask("PING").await.map_err(|error| error.to_string())
        })
        .await;
        pid
    }

    /// Kills it.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            drop(process.kill().and_then(|()| process.wait()));
        }
    }

    /// The first line of what it answers to a command, without the sign of its type.
    pub async fn ask(&self, command: &str) -> String {
        let line = self.try_ask(command).await.expect("the server runs");
        assert!(!line.starts_with('-'), "{command}: {line}");
        line[1..].trim_end().to_owned()
    }

    async fn try_ask(&self, command: &str) -> std::io::Result<String> {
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
            drop(fs::remove_dir_all(&self.folder));
        }
    }
}
