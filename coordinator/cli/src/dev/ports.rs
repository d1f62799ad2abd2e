//! Checks before startup that the cluster's ports are free and that the processes of a previous run
//! have exited. Processes are identified by their command lines in `/proc`.

use super::directory::ClusterDirectory;
use super::process::{STOP_TIMEOUT, is_postmaster_of, postmaster_pid};
use super::topology::{Topology, coordinator_name, worker_name};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Time allowed for the processes of a previous run to exit.
const PREVIOUS_RUN_TIMEOUT: Duration = STOP_TIMEOUT;
/// Time allowed for ports to become free once no process of a previous run is left. After that,
/// they are assumed to belong to an unrelated process.
const BUSY_PORT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until all ports are free and the previous run's processes have exited.
///
/// Unless `is_restart` is set there was no previous run, so a busy port is an immediate error.
pub(super) async fn wait_until_free(
    directory: &ClusterDirectory,
    topology: &Topology,
    is_restart: bool,
) -> Result<(), CommandError> {
    let deadline = Instant::now() + PREVIOUS_RUN_TIMEOUT;
    let mut last_seen = Instant::now();
    let mut reported = false;

    loop {
        let busy = busy_ports(directory, topology);
        let leftover_pids = if is_restart { processes_using_config(&directory.config_dir()) } else { Vec::new() };
        if busy.is_empty() && leftover_pids.is_empty() {
            return Ok(());
        }

        let now = Instant::now();
        if !leftover_pids.is_empty() || !has_procfs() {
            last_seen = now;
        }
        if !is_restart || now >= deadline || now >= last_seen + BUSY_PORT_TIMEOUT {
            return Err(CommandError::Failed(conflict_message(&busy, &leftover_pids)));
        }

        if !reported {
            print_stderr("waiting for a previous run in this directory to stop");
            reported = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn has_procfs() -> bool {
    Path::new("/proc/self/cmdline").exists()
}

/// Returns each of the cluster's ports that cannot be bound, with the name of its intended user.
fn busy_ports(directory: &ClusterDirectory, topology: &Topology) -> Vec<(u16, String)> {
    let mut busy = Vec::new();
    let mut check = |port: u16, purpose: String| {
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_err() {
            busy.push((port, purpose));
        }
    };

    for coordinator in topology.coordinators() {
        check(topology.client_port(coordinator), coordinator_name(coordinator));
        check(topology.internal_port(coordinator), format!("{} (internal)", coordinator_name(coordinator)));
    }

    for worker in topology.workers() {
        check(topology.agent_port(worker), format!("agent of {}", worker_name(worker)));
        // PostgreSQL keeps running when its agent is killed, and the next agent adopts it. Its port
        // is not a conflict in that case.
        let data_dir = directory.postgres_data_dir(worker);
        if !postmaster_pid(&data_dir).is_some_and(|pid| is_postmaster_of(pid, &data_dir)) {
            check(topology.postgres_port(worker), format!("PostgreSQL of {}", worker_name(worker)));
        }
    }

    busy
}

/// Returns the PIDs of the processes started with a configuration file in `config_dir`. Without
/// `/proc` the list is empty, and only the port check detects a previous run.
fn processes_using_config(config_dir: &Path) -> Vec<u32> {
    let mut pids = Vec::new();
    let mut prefix = config_dir.as_os_str().as_encoded_bytes().to_vec();
    prefix.push(b'/');

    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let Ok(cmdline) = std::fs::read(entry.path().join("cmdline")) else {
            continue;
        };

        // Match `--config FILE`, so that an editor that has the file open does not count.
        let mut arguments = cmdline.split(|byte| *byte == 0);
        if arguments.any(|argument| argument == b"--config")
            && arguments.next().is_some_and(|file| file.starts_with(&prefix))
        {
            pids.push(pid);
        }
    }

    pids
}

fn conflict_message(busy: &[(u16, String)], leftover_pids: &[u32]) -> String {
    let mut parts = Vec::new();
    if !leftover_pids.is_empty() {
        let pids: Vec<String> = leftover_pids.iter().map(u32::to_string).collect();
        parts.push(format!("processes from a previous run are still running; stop them with: kill {}", pids.join(" ")));
    }

    if !busy.is_empty() {
        let ports: Vec<String> = busy.iter().map(|(port, purpose)| format!("{port} ({purpose})")).collect();
        let verb = if busy.len() == 1 { "is" } else { "are" };
        parts.push(format!(
            "port {} {verb} in use; stop the listening process (see ss -ltnp), or create a new cluster with \
             a different --port and --data-dir",
            ports.join(", ")
        ));
    }

    parts.join("; ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::dev::topology::TopologyFlags;
    use std::os::unix::fs::PermissionsExt;
    use std::process::{Command, Stdio};

    #[tokio::test]
    async fn busy_port_is_named_in_the_error() {
        let parent = tempfile::tempdir().unwrap();
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let directory = ClusterDirectory::open(parent.path()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let flags = TopologyFlags { port: Some(port), ..TopologyFlags::default() };
        let error = wait_until_free(&directory, &Topology::new(&flags, "/pg".into()), false).await.unwrap_err();
        assert!(error.to_string().contains(&format!("{port} (coordinator-1)")), "{error}");
    }

    #[test]
    fn postmaster_is_identified_by_its_data_directory() {
        let data_dir = tempfile::tempdir().unwrap();
        let mut child = Command::new("/bin/sh")
            .args(["-c", "read line", "-D"])
            .arg(data_dir.path())
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let deadline = std::time::Instant::now() + PREVIOUS_RUN_TIMEOUT;
        let wait_until = |expected: bool, pid: u32| {
            while has_procfs() && is_postmaster_of(pid, data_dir.path()) != expected {
                assert!(
                    std::time::Instant::now() < deadline,
                    "timed out waiting for is_postmaster_of to return {expected}"
                );
            }
        };
        wait_until(true, child.id());
        assert!(!is_postmaster_of(child.id(), Path::new("/elsewhere")));
        // Closing stdin makes the child exit. It remains a zombie until `wait` is called.
        drop(child.stdin.take());
        wait_until(false, child.id());
        child.wait().unwrap();
    }

    #[test]
    fn processes_are_matched_by_configuration_directory() {
        let parent = tempfile::tempdir().unwrap();
        let config_dir = parent.path().join("config");
        let file = config_dir.join("w1.toml");
        let mut child = Command::new("/bin/sh")
            .args(["-c", "read line", "--config"])
            .arg(&file)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        // The command line appears in `/proc` shortly after the spawn.
        let deadline = std::time::Instant::now() + PREVIOUS_RUN_TIMEOUT;
        let mut pids = processes_using_config(&config_dir);
        while pids.is_empty() && has_procfs() && std::time::Instant::now() < deadline {
            pids = processes_using_config(&config_dir);
        }
        let unrelated_pids = processes_using_config(&parent.path().join("other"));
        drop(child.stdin.take());
        child.wait().unwrap();
        if has_procfs() {
            assert_eq!(pids, [child.id()]);
        }
        assert!(unrelated_pids.is_empty());
    }

    #[test]
    fn conflict_message_suggests_a_remedy() {
        assert!(conflict_message(&[(7700, "coordinator-1".to_owned())], &[]).contains("--port"));
        assert!(conflict_message(&[], &[12, 13]).contains("kill 12 13"));
    }
}
