//! Locates the binaries, and starts and stops a single coordinator or agent process. The restart
//! policy is in `supervisor`.

use super::directory::ClusterDirectory;
use super::topology::{coordinator_name, worker_name};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

/// Time allowed for a graceful stop before the process is killed. An agent can take 17 s to hand
/// over the primary role, 5 s to stop its tasks and 35 s to stop PostgreSQL.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the fast shutdown of a PostgreSQL server whose agent has exited.
const POSTGRES_STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOG_TAIL_BYTES: u64 = 32_768;

/// Paths of the executables that make up a cluster.
#[derive(Debug, Clone)]
pub(super) struct Binaries {
    /// The running `atoll` executable.
    pub(super) coordinator: PathBuf,
    /// The `atoll-agent` executable.
    pub(super) agent: PathBuf,
}

/// The command line and log file of one coordinator or agent.
#[derive(Debug, Clone)]
pub(super) struct ProcessSpec {
    pub(super) name: String,
    binary: PathBuf,
    arguments: Vec<PathBuf>,
    log_file: PathBuf,
    /// The process's `RUST_LOG`. `None` leaves the inherited value.
    log_filter: Option<String>,
    /// Data directory of the PostgreSQL server that an agent manages; `None` for a coordinator.
    pub(super) postgres_data_dir: Option<PathBuf>,
}

/// Shutdown requests for a group of processes.
#[derive(Debug, Clone)]
pub(super) struct ShutdownTokens {
    /// Cancelled to request a graceful shutdown.
    pub(super) stop: CancellationToken,
    /// Cancelled to request an immediate shutdown. This also cancels `stop`.
    pub(super) kill: CancellationToken,
}

impl Default for ShutdownTokens {
    fn default() -> Self {
        let kill = CancellationToken::new();
        Self { stop: kill.child_token(), kill }
    }
}

impl Binaries {
    /// Locates both executables. Looks for the agent next to the running executable, then in
    /// `PATH`.
    pub(super) fn find() -> Result<Self, CommandError> {
        let coordinator = std::env::current_exe()
            .map_err(|error| CommandError::Failed(format!("failed to locate the current executable: {error}")))?;

        let name = "atoll-agent";
        let sibling = coordinator.with_file_name(name);
        if sibling.is_file() {
            return Ok(Self { coordinator, agent: sibling });
        }

        match find_in_path(name, &std::env::var_os("PATH").unwrap_or_default()) {
            Some(agent) => Ok(Self { coordinator, agent }),
            None => Err(CommandError::Failed(format!(
                "{name} was not found next to {} or in PATH; build it with: cargo build --workspace",
                coordinator.display()
            ))),
        }
    }

    /// Returns the command that runs this executable in a shell whose `PATH` is `path`. This is
    /// `atoll` if that name resolves to this executable, and the full path otherwise.
    pub(super) fn command_name(&self, path: &OsStr) -> String {
        let name = "atoll";
        let found = find_in_path(name, path).and_then(|file| file.canonicalize().ok());
        if found.is_some() && found == self.coordinator.canonicalize().ok() {
            name.to_owned()
        } else {
            self.coordinator.display().to_string()
        }
    }
}

/// Returns the first file called `name` in the directories of the `PATH` value `path`.
fn find_in_path(name: &str, path: &OsStr) -> Option<PathBuf> {
    std::env::split_paths(path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

impl ProcessSpec {
    pub(super) fn coordinator(
        directory: &ClusterDirectory,
        binaries: &Binaries,
        number: u16,
        log_filter: Option<&str>,
    ) -> Self {
        let name = coordinator_name(number);
        let arguments =
            vec!["serve".into(), "--config".into(), directory.config_file(&name), "--stop-on-stdin-eof".into()];
        Self::new(directory, name, &binaries.coordinator, arguments, log_filter)
    }

    pub(super) fn agent(
        directory: &ClusterDirectory,
        binaries: &Binaries,
        number: u16,
        log_filter: Option<&str>,
    ) -> Self {
        let name = worker_name(number);
        let arguments = vec!["--config".into(), directory.config_file(&name), "--stop-on-stdin-eof".into()];
        let postgres_data_dir = Some(directory.postgres_data_dir(number));
        Self { postgres_data_dir, ..Self::new(directory, name, &binaries.agent, arguments, log_filter) }
    }

    fn new(
        directory: &ClusterDirectory,
        name: String,
        binary: &Path,
        arguments: Vec<PathBuf>,
        log_filter: Option<&str>,
    ) -> Self {
        let log_file = directory.log_file(&name);
        let log_filter = log_filter.map(str::to_owned);
        Self { name, binary: binary.to_owned(), arguments, log_file, log_filter, postgres_data_dir: None }
    }

    /// Appends `arguments` to the command line.
    pub(super) fn with_arguments(mut self, arguments: Vec<String>) -> Self {
        self.arguments.extend(arguments.into_iter().map(PathBuf::from));
        self
    }

    /// Spawns the process with its output appended to the log file. The process stops when its
    /// stdin is closed, which also happens if `atoll dev` is killed.
    pub(super) fn spawn(&self) -> io::Result<Child> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log_file)?;
        let mut command = Command::new(&self.binary);
        command.args(&self.arguments).stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        if let Some(filter) = &self.log_filter {
            command.env("RUST_LOG", filter);
        }

        // With its own process group, the child does not receive the terminal's Ctrl-C, so the
        // supervisor controls the shutdown order.
        command.process_group(0).kill_on_drop(false).spawn()
    }

    /// Sends SIGTERM and waits for the process to exit. Kills its process group after
    /// `STOP_TIMEOUT`, or as soon as `shutdown.kill` is cancelled.
    pub(super) async fn stop(&self, child: &mut Child, shutdown: &ShutdownTokens) {
        let Some(pid) = child.id().and_then(to_pid) else {
            return;
        };

        if !shutdown.kill.is_cancelled() {
            // An error means that the process has already exited, so the wait below returns
            // immediately.
            let _ = kill_process(pid, Signal::TERM);
            tokio::select! {
                _ = child.wait() => return,
                () = shutdown.kill.cancelled() => {}
                () = tokio::time::sleep(STOP_TIMEOUT) =>
                    print_stderr(format_args!("{} did not stop in time; killing it", self.name)),
            }
        }

        let _ = kill_process_group(pid, Signal::KILL);
        let _ = child.wait().await;
    }

    /// Stops a PostgreSQL server that its agent left running, if there is one.
    ///
    /// Requests a fast shutdown (SIGINT). Escalates to an immediate shutdown after
    /// `POSTGRES_STOP_TIMEOUT`, or as soon as `shutdown.kill` is cancelled.
    pub(super) async fn stop_postgres(&self, shutdown: &ShutdownTokens) {
        let Some(data_dir) = &self.postgres_data_dir else {
            return;
        };
        let running_pid = || postmaster_pid(data_dir).filter(|pid| is_postmaster_of(*pid, data_dir));
        let Some(pid) = running_pid().and_then(to_pid) else {
            return;
        };

        let exited = async {
            while running_pid().is_some() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if !shutdown.kill.is_cancelled() {
            let _ = kill_process(pid, Signal::INT);
            tokio::select! {
                () = exited => return,
                () = shutdown.kill.cancelled() => {}
                () = tokio::time::sleep(POSTGRES_STOP_TIMEOUT) => {}
            }
        }

        // SIGQUIT is PostgreSQL's immediate shutdown. The server runs crash recovery at its next
        // start.
        let _ = kill_process(pid, Signal::QUIT);
    }

    /// Returns the last 8 lines of the log, each preceded by a newline and indented.
    pub(super) fn log_tail(&self) -> String {
        let text = read_tail(&self.log_file).unwrap_or_default();
        let lines: Vec<&str> = text.lines().rev().take(8).collect();
        lines.into_iter().rev().map(|line| format!("\n  {line}")).collect()
    }

    /// Returns the error that the process printed when it exited, or `None` if log lines follow it.
    pub(super) fn final_error(&self) -> Option<String> {
        let text = format!("\n{}", read_tail(&self.log_file).ok()?);
        let (_, error) = text.rsplit_once("\nerror: ")?;
        (!error.contains("\n{")).then(|| error.trim_end().to_owned())
    }

    pub(super) fn log_file(&self) -> &Path {
        &self.log_file
    }
}

/// Reads only the last `LOG_TAIL_BYTES` of the log, which may be larger than memory.
fn read_tail(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;

    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn to_pid(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}

/// Reads the PID from the data directory's `postmaster.pid`. The PID may be stale.
pub(super) fn postmaster_pid(data_dir: &Path) -> Option<u32> {
    let text = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
    text.lines().next()?.trim().parse().ok()
}

/// Returns whether `pid` is a live process that was started with `-D data_dir`, as the agent starts
/// PostgreSQL. This guards against PID reuse.
///
/// Any user can read a process's command line, and a zombie's command line is empty.
pub(super) fn is_postmaster_of(pid: u32, data_dir: &Path) -> bool {
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut arguments = cmdline.split(|byte| *byte == 0);
    let data_dir = data_dir.as_os_str().as_encoded_bytes();
    arguments.any(|argument| argument == b"-D") && arguments.next() == Some(data_dir)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn command_name_is_short_only_if_path_resolves_to_this_binary() {
        let directory = tempfile::tempdir().unwrap();
        let [built, other, linked] = ["built", "other", "linked"].map(|name| {
            let subdirectory = directory.path().join(name);
            std::fs::create_dir(&subdirectory).unwrap();
            subdirectory
        });
        let coordinator = built.join("atoll");
        std::fs::write(&coordinator, "").unwrap();
        std::fs::write(other.join("atoll"), "").unwrap();
        std::os::unix::fs::symlink(&coordinator, linked.join("atoll")).unwrap();
        let binaries = Binaries { agent: built.join("atoll-agent"), coordinator: coordinator.clone() };
        let command_name = |path: &[&PathBuf]| binaries.command_name(&std::env::join_paths(path).unwrap());
        assert_eq!(command_name(&[&linked, &other]), "atoll");
        for path in [&[&other, &linked][..], &[]] {
            assert_eq!(command_name(path), coordinator.display().to_string());
        }
    }
}
