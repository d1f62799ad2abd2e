//! Starts, adopts, signals and stops the postmaster of a managed server.

use crate::server::account::ServerAccount;
use crate::server::install::environment::clean_environment;
use crate::server::install::find::PostgresInstall;
use crate::server::layout::ServerLayout;
use rustix::process::{Pid, Signal};
use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// PostgreSQL ignores a `postmaster.pid` that holds the PID in this variable. The variable is meant
/// for wrappers such as `pg_ctl`.
const IGNORED_PID_ENV: &str = "PG_GRANDPARENT_PID";
/// Polling interval for an adopted postmaster, which is not a child process and cannot be waited
/// for.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A larger startup log is rotated at the next start.
const MAX_START_LOG_BYTES: u64 = 8 * 1024 * 1024;
/// A fast shutdown that takes longer escalates to an immediate shutdown.
const FAST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const IMMEDIATE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the running postmaster of a data directory.
#[derive(Debug)]
pub enum Postmaster {
    /// A child process of this agent.
    Started { child: tokio::process::Child, pid: u32 },
    /// A postmaster that was already running when this agent started.
    Adopted { pid: u32, layout: ServerLayout },
}

impl Postmaster {
    /// Starts a postmaster in its own process group, so that Ctrl-C in the agent's terminal does
    /// not reach it. `settings` are `name=value` pairs for the command line, which overrides all
    /// configuration files.
    pub fn start(
        layout: &ServerLayout,
        install: &PostgresInstall,
        account: Option<&ServerAccount>,
        settings: &[String],
    ) -> io::Result<Self> {
        let log_path = layout.start_log();
        if std::fs::metadata(&log_path).is_ok_and(|metadata| metadata.len() > MAX_START_LOG_BYTES) {
            std::fs::rename(&log_path, log_path.with_extension("log.1"))?;
        }
        let log = OpenOptions::new().create(true).append(true).open(&log_path)?;

        let mut command = std::process::Command::new(install.bin.join("postgres"));
        command.arg("-D").arg(layout.data_dir());
        command.args(settings.iter().flat_map(|setting| ["-c", setting]));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        clean_environment(&mut command);
        ignore_stale_pid(layout, &mut command);
        if let Some(account) = account {
            account.apply_to(&mut command);
        }

        let mut command = tokio::process::Command::from(command);
        // The postmaster survives if the agent is killed, and the next agent adopts it.
        let child = command.process_group(0).kill_on_drop(false).spawn()?;
        let pid = child.id().ok_or_else(|| io::Error::other("the postmaster exited immediately"))?;
        Ok(Self::Started { child, pid })
    }

    /// Returns the postmaster that is already running on the data directory, and its port.
    pub fn find_running(layout: &ServerLayout) -> Option<(Self, u16)> {
        let pid_file = PidFile::read(layout)?;
        if !is_postmaster_of(pid_file.pid, layout.data_dir()) {
            return None;
        }

        Some((Self::Adopted { pid: pid_file.pid, layout: layout.clone() }, pid_file.port))
    }

    /// Returns the PID in `postmaster.pid` if that process is not a running postmaster of the data
    /// directory.
    pub(super) fn find_stale_pid(layout: &ServerLayout) -> Option<u32> {
        let text = std::fs::read_to_string(layout.pid_file()).ok()?;
        // A single-user backend, such as the one that pg_rewind starts, writes a negated PID.
        let pid = text.lines().next()?.trim().trim_start_matches('-').parse().ok()?;
        (!is_postmaster_of(pid, layout.data_dir())).then_some(pid)
    }

    pub fn pid(&self) -> u32 {
        match self {
            Self::Started { pid, .. } | Self::Adopted { pid, .. } => *pid,
        }
    }

    /// Waits for the postmaster to exit, and returns a description of its exit status. Cancel safe.
    pub async fn wait(&mut self) -> String {
        match self {
            Self::Started { child, .. } => match child.wait().await {
                Ok(status) => status.to_string(),
                Err(error) => format!("failed to wait for the process: {error}"),
            },
            Self::Adopted { pid, layout } => {
                while is_postmaster_of(*pid, layout.data_dir()) {
                    tokio::time::sleep(EXIT_POLL_INTERVAL).await;
                }
                "exit status unknown".to_owned()
            }
        }
    }

    /// Sends SIGHUP, which reloads the configuration files.
    pub fn reload(&self) {
        self.signal(Signal::HUP);
    }

    /// Sends SIGTERM to the archiver's process group, which includes a running `archive_command`. A
    /// shutdown then completes cleanly without archiving. Does nothing on systems without `/proc`.
    pub fn terminate_archiver(&self) {
        for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw)
            else {
                continue;
            };

            let read = |name: &str| std::fs::read_to_string(process.path().join(name)).unwrap_or_default();
            if parent_pid(&read("stat")) == Some(self.pid()) && is_archiver_title(&read("cmdline")) {
                // An error means that the archiver has exited in the meantime.
                let _ = rustix::process::kill_process_group(pid, Signal::TERM);
            }
        }
    }

    /// Stops the server with a fast shutdown. On timeout, escalates to an immediate shutdown and
    /// then to SIGKILL.
    pub async fn stop(mut self) {
        for (signal, timeout) in [(Signal::INT, FAST_SHUTDOWN_TIMEOUT), (Signal::QUIT, IMMEDIATE_SHUTDOWN_TIMEOUT)] {
            self.signal(signal);
            if tokio::time::timeout(timeout, self.wait()).await.is_ok() {
                return;
            }
            tracing::warn!(pid = self.pid(), waited_seconds = timeout.as_secs(), "PostgreSQL has not stopped yet");
        }

        self.signal(Signal::KILL);
    }

    fn signal(&self, signal: Signal) {
        let Some(pid) = i32::try_from(self.pid()).ok().and_then(Pid::from_raw) else {
            return;
        };

        if let Err(error) = rustix::process::kill_process(pid, signal) {
            tracing::debug!(pid = self.pid(), %error, "failed to signal the postmaster");
        }
    }
}

/// The fields of `postmaster.pid` that the agent uses.
#[derive(Debug, PartialEq, Eq)]
struct PidFile {
    pid: u32,
    port: u16,
}

impl PidFile {
    fn read(layout: &ServerLayout) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(layout.pid_file()).ok()?)
    }

    /// The first four lines are the PID, the data directory, the start time and the port.
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let pid = lines.next()?.trim().parse().ok()?;
        let port = lines.nth(2)?.trim().parse().ok()?;
        Some(Self { pid, port })
    }
}

/// Parses `/proc/<pid>/stat`, in which the state and the parent's PID follow the name in parentheses.
fn parent_pid(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// The title is `postgres: archiver <activity>`. A `cluster_name` adds another prefix with a colon.
fn is_archiver_title(cmdline: &str) -> bool {
    cmdline.contains(": archiver ")
}

/// Returns true if `pid` is a live postmaster of `data_dir`.
///
/// PIDs are reused, so on Linux this checks the process's `-D` argument. The command line is
/// readable for every user's processes, and is empty for a zombie. Without `/proc`, only the
/// process's existence is checked, and the agent's password login must confirm the server's
/// identity.
fn is_postmaster_of(pid: u32, data_dir: &Path) -> bool {
    let Some(process) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
        return false;
    };
    if !Path::new("/proc/self/cmdline").exists() {
        return rustix::process::test_kill_process(process).is_ok();
    }

    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut arguments = cmdline.split(|byte| *byte == 0);
    let Some(process_data_dir) = arguments.find(|argument| *argument == b"-D").and_then(|_| arguments.next()) else {
        return false;
    };

    let process_data_dir = Path::new(OsStr::from_bytes(process_data_dir));
    process_data_dir == data_dir
        || matches!((process_data_dir.canonicalize(), data_dir.canonicalize()), (Ok(a), Ok(b)) if a == b)
}

/// Lets `command`, a PostgreSQL binary, start even though `postmaster.pid` still holds the PID of a
/// dead server.
pub(crate) fn ignore_stale_pid(layout: &ServerLayout, command: &mut std::process::Command) {
    if let Some(pid) = Postmaster::find_stale_pid(layout) {
        command.env(IGNORED_PID_ENV, pid.to_string());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn truncated_pid_file_is_rejected() {
        let text = "4711\n/x/w1\n1790000000\n7900\n\n127.0.0.1\n  123 456\nready   \n";
        assert_eq!(PidFile::parse(text), Some(PidFile { pid: 4711, port: 7900 }));
        assert_eq!(PidFile::parse("4711\n/x/w1\n"), None);
        assert_eq!(PidFile::parse(""), None);
    }

    #[test]
    fn archiver_is_identified_by_its_parent_and_title() {
        assert_eq!(parent_pid("5149 (post) gres) S 5140 5149 5149 0"), Some(5140));
        assert_eq!(parent_pid(""), None);
        assert!(is_archiver_title("postgres: archiver archiving 000000010000000000000003\0"));
        assert!(is_archiver_title("postgres: main: archiver \0"));
        assert!(!is_archiver_title("postgres: checkpointer \0"));
    }

    #[test]
    fn unrelated_process_is_not_a_postmaster() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!is_postmaster_of(std::process::id(), directory.path()));
        assert!(!is_postmaster_of(0, directory.path()));
    }

    #[test]
    fn postmaster_is_identified_by_data_directory_until_it_exits() {
        let directory = tempfile::tempdir().unwrap();
        let mut child = std::process::Command::new("/bin/sh")
            .args(["-c", "read line", "-D"])
            .arg(directory.path())
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let pid = child.id();
        let wait_until = |expected: bool| {
            let started_at = std::time::Instant::now();
            while is_postmaster_of(pid, directory.path()) != expected {
                assert!(
                    started_at.elapsed() < FAST_SHUTDOWN_TIMEOUT,
                    "timed out waiting for is_postmaster_of to return {expected}"
                );
            }
        };
        wait_until(true);
        assert!(!is_postmaster_of(pid, Path::new("/elsewhere")));
        drop(child.stdin.take());
        // The child has not been reaped, so it is now a zombie.
        if Path::new("/proc/self/cmdline").exists() {
            wait_until(false);
        }
        child.wait().unwrap();
    }
}
