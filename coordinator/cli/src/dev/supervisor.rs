//! Supervises the coordinators and agents of `atoll dev`, with one task per process. Restarts
//! processes with exponential backoff and stops them in order on shutdown.

use super::process::{ProcessSpec, ShutdownTokens};
use crate::output::error::EXIT_REMOVED;
use crate::output::print_stderr;
use atoll_common::backoff::Backoff;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

const MIN_RESTART_DELAY: Duration = Duration::from_millis(500);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(10);
/// Uptime after which a process counts as stable, so that its next exit resets the backoff.
const STABLE_UPTIME_THRESHOLD: Duration = Duration::from_secs(30);

/// An exit that the supervisor did not request, or a failure to spawn the process.
#[derive(Debug)]
pub(super) struct ProcessExit {
    pub(super) name: String,
    /// Text to print after the name, such as `ended (exit status: 1)`.
    pub(super) description: String,
    /// Delay before the restart, or `None` if the process will not be restarted.
    pub(super) restart_delay: Option<Duration>,
    /// Whether the process is a coordinator that is no longer a cluster member. It is not
    /// restarted, because it would exit again.
    pub(super) is_removed: bool,
}

/// Owns the tasks that run the cluster's processes.
pub(super) struct Supervisor {
    restart: bool,
    coordinators: ProcessGroup,
    agents: ProcessGroup,
    /// Current PID by process name; `None` while the process is not running.
    pids: BTreeMap<String, watch::Receiver<Option<u32>>>,
    exit_sender: mpsc::UnboundedSender<ProcessExit>,
    exit_receiver: mpsc::UnboundedReceiver<ProcessExit>,
}

/// Processes that are stopped together.
#[derive(Default)]
struct ProcessGroup {
    shutdown: ShutdownTokens,
    tasks: JoinSet<()>,
}

impl ProcessGroup {
    /// Requests a shutdown and waits until all processes have exited. Cancel safe.
    async fn stop(&mut self) {
        self.shutdown.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Supervisor {
    /// Creates a supervisor with no processes. If `restart` is false, exits are only reported.
    pub(super) fn new(restart: bool) -> Self {
        let (exit_sender, exit_receiver) = mpsc::unbounded_channel();
        Self {
            restart,
            coordinators: ProcessGroup::default(),
            agents: ProcessGroup::default(),
            pids: BTreeMap::new(),
            exit_sender,
            exit_receiver,
        }
    }

    /// Starts a process and supervises it in a background task.
    pub(super) fn start(&mut self, process: ProcessSpec) {
        debug_assert!(!self.pids.contains_key(&process.name), "a process has only one supervising task");

        let group = if process.postgres_data_dir.is_some() { &mut self.agents } else { &mut self.coordinators };
        let pid = watch::Sender::new(None);
        self.pids.insert(process.name.clone(), pid.subscribe());
        group.tasks.spawn(supervise(process, self.restart, group.shutdown.clone(), pid, self.exit_sender.clone()));
    }

    /// Returns the PID of the named process, or `None` if it is not running.
    pub(super) fn pid(&self, name: &str) -> Option<u32> {
        *self.pids.get(name)?.borrow()
    }

    /// Waits for the next unexpected process exit. Cancel safe.
    pub(super) async fn next_exit(&mut self) -> ProcessExit {
        match self.exit_receiver.recv().await {
            Some(exit) => exit,
            None => std::future::pending().await,
        }
    }

    /// Stops all processes gracefully. Coordinators stop first, so that they can finish their
    /// requests while the workers are still up.
    pub(super) async fn stop(&mut self) {
        self.coordinators.stop().await;
        self.agents.stop().await;
    }

    /// Kills all processes immediately and waits for them to exit.
    pub(super) async fn kill(&mut self) {
        self.coordinators.shutdown.kill.cancel();
        self.agents.shutdown.kill.cancel();
        self.stop().await;
    }
}

/// Runs one process until shutdown, publishing its PID and reporting each unexpected exit.
async fn supervise(
    process: ProcessSpec,
    restart: bool,
    shutdown: ShutdownTokens,
    pid: watch::Sender<Option<u32>>,
    exit_sender: mpsc::UnboundedSender<ProcessExit>,
) {
    let mut backoff = Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY);
    loop {
        let started = Instant::now();
        let (description, is_removed) = match process.spawn() {
            Ok(mut child) => {
                // The process stops when its stdin closes, and `Child::wait` would close it, so
                // hold it here.
                let stdin = child.stdin.take();
                pid.send_replace(child.id());

                let wait_result = tokio::select! {
                    wait_result = child.wait() => wait_result,
                    () = shutdown.stop.cancelled() => {
                        process.stop(&mut child, &shutdown).await;
                        process.stop_postgres(&shutdown).await;
                        return;
                    }
                };

                drop(stdin);
                match wait_result {
                    Ok(status) => (format!("ended ({status})"), status.code() == Some(i32::from(EXIT_REMOVED))),
                    Err(error) => (format!("could not be monitored: {error}"), false),
                }
            }
            Err(error) => (format!("could not be started: {error}"), false),
        };
        pid.send_replace(None);

        if started.elapsed() >= STABLE_UPTIME_THRESHOLD {
            backoff.reset();
        }
        let restart_delay = (restart && !is_removed).then(|| backoff.next_delay());
        // The receiver may already be dropped during shutdown.
        let _ = exit_sender.send(ProcessExit { name: process.name.clone(), description, restart_delay, is_removed });

        let restart_timer = async {
            match restart_delay {
                Some(delay) => tokio::time::sleep(delay).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = restart_timer => {}
            () = shutdown.stop.cancelled() => {
                process.stop_postgres(&shutdown).await;
                return;
            }
        }
    }
}

pub(super) fn report_exit(exit: &ProcessExit) {
    let ProcessExit { name, description, restart_delay, is_removed } = exit;
    match restart_delay {
        Some(delay) => print_stderr(format_args!("{name} {description}; restarting in {:.1} s", delay.as_secs_f64())),
        None if *is_removed => print_stderr(format_args!(
            "{name} {description}; not restarting because it is no longer a cluster member (see its log)"
        )),
        None => print_stderr(format_args!("{name} {description}; not restarting (--no-restart)")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::dev::directory::ClusterDirectory;
    use crate::dev::process::Binaries;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    /// Creates a cluster directory and a fake `atoll` binary that runs the shell commands in
    /// `script`.
    fn set_up(parent: &Path, script: &str) -> (ClusterDirectory, Binaries) {
        std::fs::set_permissions(parent, PermissionsExt::from_mode(0o755)).unwrap();
        let directory = ClusterDirectory::open(&parent.join("dev")).unwrap();
        let binary = parent.join("program");
        std::fs::write(&binary, format!("#!/bin/sh\n[ \"$1\" = probe ] && exit 0\n{script}\n")).unwrap();
        std::fs::set_permissions(&binary, PermissionsExt::from_mode(0o755)).unwrap();
        // A child that another test just forked can hold the script open for writing until it calls
        // `exec`. Until then, running the script fails with ETXTBSY.
        let deadline = Instant::now() + TEST_TIMEOUT;
        while std::process::Command::new(&binary).arg("probe").status().is_err() {
            assert!(Instant::now() < deadline);
        }
        (directory, Binaries { coordinator: binary.clone(), agent: binary })
    }

    async fn wait_for_pid(supervisor: &Supervisor, previous: Option<u32>) -> u32 {
        let mut receiver = supervisor.pids["coordinator-1"].clone();
        let pid = receiver.wait_for(|pid| pid.is_some() && *pid != previous);
        tokio::time::timeout(TEST_TIMEOUT, pid).await.expect("the process starts in time").unwrap().unwrap()
    }

    #[tokio::test]
    async fn killed_process_is_restarted_and_stops_on_request() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, binaries) = set_up(parent.path(), "echo started $1; read line");
        let mut supervisor = Supervisor::new(true);
        supervisor.start(ProcessSpec::coordinator(&directory, &binaries, 1, None));
        let first = wait_for_pid(&supervisor, None).await;
        let raw = rustix::process::Pid::from_raw(first as i32).unwrap();
        rustix::process::kill_process(raw, rustix::process::Signal::KILL).unwrap();
        let exit = tokio::time::timeout(TEST_TIMEOUT, supervisor.next_exit()).await.unwrap();
        assert_eq!(exit.name, "coordinator-1");
        assert!(exit.restart_delay.is_some_and(|delay| delay <= MIN_RESTART_DELAY), "{exit:?}");
        assert!(exit.description.contains("9"), "{}", exit.description);
        let second = wait_for_pid(&supervisor, Some(first)).await;
        assert_ne!(first, second);
        tokio::time::timeout(TEST_TIMEOUT, supervisor.stop()).await.unwrap();
        assert!(!Path::new(&format!("/proc/{second}")).exists());
    }

    #[tokio::test]
    async fn removed_coordinator_is_not_restarted() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, binaries) = set_up(parent.path(), &format!("exit {EXIT_REMOVED}"));
        let mut supervisor = Supervisor::new(true);
        supervisor.start(ProcessSpec::coordinator(&directory, &binaries, 1, None));
        let exit = tokio::time::timeout(TEST_TIMEOUT, supervisor.next_exit()).await.unwrap();
        assert!(exit.is_removed && exit.restart_delay.is_none(), "{exit:?}");
        tokio::time::timeout(TEST_TIMEOUT, supervisor.stop()).await.unwrap();
    }

    #[tokio::test]
    async fn no_restart_is_honored_and_kill_ends_a_process_ignoring_sigterm() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, binaries) = set_up(parent.path(), "exit 4");
        let mut supervisor = Supervisor::new(false);
        supervisor.start(ProcessSpec::coordinator(&directory, &binaries, 1, None));
        let exit = tokio::time::timeout(TEST_TIMEOUT, supervisor.next_exit()).await.unwrap();
        assert!(exit.restart_delay.is_none() && exit.description.contains("4"), "{exit:?}");
        tokio::time::timeout(TEST_TIMEOUT, supervisor.stop()).await.unwrap();

        let parent = tempfile::tempdir().unwrap();
        let (directory, binaries) = set_up(parent.path(), "trap '' TERM; echo trapped; while true; do sleep 1; done");
        let mut supervisor = Supervisor::new(true);
        let process = ProcessSpec::coordinator(&directory, &binaries, 1, None);
        supervisor.start(process.clone());
        let trap_installed = async {
            while !process.log_tail().contains("trapped") {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, trap_installed).await.expect("the script installs its trap in time");
        tokio::select! {
            () = supervisor.stop() => panic!("the process should ignore SIGTERM"),
            () = tokio::task::yield_now() => {}
        }
        tokio::time::timeout(TEST_TIMEOUT, supervisor.kill()).await.expect("the process is killed in time");
    }
}
