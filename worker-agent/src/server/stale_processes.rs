//! Cleans up after a killed postmaster, so that the next one can start. Three things can remain:
//!
//! - *Backends.* They normally exit when they detect the postmaster's death, but not if they wait
//!   for a lock that a killed process held. No new server starts while one is attached to the old
//!   shared memory. Killing them is safe, because crash recovery is needed anyway.
//! - *`pg_rewind` and `pg_basebackup`*, if their agent was killed or cancelled them. They would
//!   keep writing to the next server's files.
//! - *The PID in `postmaster.pid`.* PostgreSQL assumes a running server while any process of its
//!   user has that PID, including a zombie or a process that reused it, which is common in
//!   containers. `process::ignore_stale_pid` makes the next server ignore the PID. The server
//!   still checks the shared memory.

use crate::server::layout::ServerLayout;
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time that leftover processes get to exit on their own.
const EXIT_GRACE_TIMEOUT: Duration = Duration::from_secs(1);
/// A process that survives SIGKILL for this long is blocked on disk I/O.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits briefly for the processes that still use the data directory, then kills them. Call this
/// only when the postmaster is dead. Does nothing on systems without `/proc`.
pub(crate) async fn terminate_all(layout: &ServerLayout) {
    let remaining = wait_for_exit(EXIT_GRACE_TIMEOUT, layout).await;
    if remaining.is_empty() {
        return;
    }

    tracing::warn!(processes = ?remaining, "killing leftover processes of a dead PostgreSQL server");
    for pid in remaining {
        // An error means that the process has exited in the meantime.
        let _ = kill_process(pid, Signal::KILL);
    }

    let remaining = wait_for_exit(KILL_TIMEOUT, layout).await;
    if !remaining.is_empty() {
        tracing::error!(
            processes = ?remaining,
            "failed to kill leftover PostgreSQL processes: no server can start on the data directory"
        );
    }
}

/// Waits up to `timeout` for all processes to exit, and returns the remaining ones.
async fn wait_for_exit(timeout: Duration, layout: &ServerLayout) -> Vec<Pid> {
    let started_at = Instant::now();
    loop {
        let remaining = find_processes(layout);
        if remaining.is_empty() || started_at.elapsed() > timeout {
            return remaining;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Finds `postgres` processes by their working directory, and `pg_rewind`, `pg_basebackup` and
/// `pgbackrest restore` by an argument in the data or staging directory. Zombies have neither, so
/// they do not match.
fn find_processes(layout: &ServerLayout) -> Vec<Pid> {
    let data_dir = layout.data_dir();
    let staging_dir = layout.staging_dir();
    let canonical_dir = data_dir.canonicalize().ok();

    let is_stale = |process: &Path| match std::fs::read(process.join("comm")).unwrap_or_default().as_slice() {
        b"postgres\n" => canonical_dir.is_some() && std::fs::read_link(process.join("cwd")).ok() == canonical_dir,
        b"pg_rewind\n" | b"pg_basebackup\n" => {
            let cmdline = std::fs::read(process.join("cmdline")).unwrap_or_default();
            let mut paths = cmdline.split(|byte| *byte == 0).map(|argument| Path::new(OsStr::from_bytes(argument)));
            paths.any(|path| path.starts_with(data_dir) || path.starts_with(&staging_dir))
        }
        b"pgbackrest\n" => {
            let cmdline = std::fs::read(process.join("cmdline")).unwrap_or_default();
            let arguments = || cmdline.split(|byte| *byte == 0);
            let path_option = [b"--pg1-path=".as_slice(), data_dir.as_os_str().as_bytes()].concat();
            arguments().any(|argument| argument.starts_with(b"restore"))
                && arguments().any(|argument| argument == path_option.as_slice())
        }
        _ => false,
    };

    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|process| {
            let pid = process.file_name().to_str()?.parse().ok().and_then(Pid::from_raw)?;
            is_stale(&process.path()).then_some(pid)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::symlink;
    use std::process::{Child, Command};

    /// Spawns a shell with the process name `name`, a working directory, and a `--pgdata` argument.
    fn spawn_fake(name: &str, directory: &Path, pgdata: &Path) -> Child {
        let binary = directory.join(name);
        symlink("/bin/sh", &binary).unwrap();
        Command::new(binary)
            .args(["-c", "read line", "--pgdata"])
            .arg(pgdata)
            .stdin(std::process::Stdio::piped())
            .current_dir(directory)
            .spawn()
            .unwrap()
    }

    #[tokio::test]
    async fn only_processes_of_the_data_directory_are_killed() {
        if !Path::new("/proc/self/comm").exists() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        let data = layout.data_dir();
        let other_data = directory.path().join("w10");
        std::fs::create_dir(data).unwrap();
        let mut stale = [
            spawn_fake("postgres", data, &other_data),
            spawn_fake("pg_rewind", directory.path(), data),
            spawn_fake("pg_basebackup", directory.path(), &layout.staging_dir().join("copy")),
        ];
        let mut unrelated = [
            spawn_fake("postgres", other.path(), data),
            spawn_fake("pg_basebackup", other.path(), &other_data),
            spawn_fake("psql", data, data),
        ];
        while find_processes(&layout).len() < stale.len() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        terminate_all(&layout).await;
        for process in &mut stale {
            assert!(!process.wait().unwrap().success());
        }
        for process in &mut unrelated {
            assert!(process.try_wait().unwrap().is_none(), "an unrelated process must survive");
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }
}
