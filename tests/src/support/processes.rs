//! Finds, signals and kills a cluster's processes, using `/proc`.
//!
//! A PostgreSQL server must be signalled as a whole process tree. If only the postmaster is
//! stopped, its backends keep writing.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Returns the path of a binary under test. It is in the nearest directory above the current
/// executable that has it, because Cargo keeps test executables in subdirectories of the profile's.
pub fn binary_path(name: &str) -> PathBuf {
    let current_exe = std::env::current_exe().expect("failed to get the path of the current executable");
    let found = current_exe.ancestors().skip(1).map(|directory| directory.join(name)).find(|path| path.is_file());
    found.unwrap_or_else(|| {
        panic!("{name} not found near {}: run `cargo build --workspace` first", current_exe.display())
    })
}

/// Copies a directory with its owners and modes, like a file system snapshot.
pub fn copy_tree(from: &Path, to: &Path) {
    try_copy_tree(from, to).unwrap_or_else(|error| panic!("{error}"));
}

/// Like [`copy_tree`], but returns a failure. If `to` exists, the copy is placed inside it.
pub fn try_copy_tree(from: &Path, to: &Path) -> Result<(), String> {
    let status = std::process::Command::new("cp").arg("-a").args([from, to]).status();

    match status {
        Ok(status) if status.success() => Ok(()),
        failure => Err(format!("failed to copy {}: {failure:?}", from.display())),
    }
}

/// Sends a signal. Does nothing if the process has already exited.
pub fn signal(pid: u32, signal: Signal) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).expect("the PID is valid");
    let _ = kill_process(pid, signal);
}

/// Sends a non-fatal signal, such as SIGSTOP or SIGCONT, to a process and all its descendants.
pub fn signal_tree(pid: u32, signal_kind: Signal) {
    // Signal the parent first, so that a stopped parent cannot fork children that would be missed.
    signal(pid, signal_kind);
    for child in children(pid) {
        signal_tree(child, signal_kind);
    }
}

/// Kills a process and all its descendants, and returns their PIDs.
///
/// The tree is stopped and listed first, because the children of a killed process are reparented
/// and could no longer be found.
///
/// The function also removes PostgreSQL's shared memory files. Only a restart of the server would
/// do that otherwise, and a container's `/dev/shm` holds the files of about 60 servers.
pub fn kill_tree(pid: u32) -> Vec<u32> {
    signal_tree(pid, Signal::STOP);
    let pids = tree(pid);
    let files: BTreeSet<PathBuf> = pids.iter().flat_map(|pid| shared_memory_files(*pid)).collect();

    for pid in &pids {
        signal(*pid, Signal::KILL);
    }
    for file in files {
        let _ = std::fs::remove_file(file);
    }

    pids
}

/// Returns the files of PostgreSQL's dynamic shared memory that a process has mapped.
fn shared_memory_files(pid: u32) -> Vec<PathBuf> {
    let mappings = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();

    mappings.split_whitespace().filter(|field| field.starts_with("/dev/shm/PostgreSQL.")).map(PathBuf::from).collect()
}

/// Returns the processes that have one of `names`, and an argument that is `directory` or a path
/// inside it. The path may also be the value of an `--option=value`.
pub fn find_by_directory(directory: &Path, names: &[&str]) -> Vec<u32> {
    let has_name = |pid: &u32| read_stat(*pid).is_some_and(|stat| names.contains(&stat.name.as_str()));
    let arguments = |pid: &u32| std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let is_inside = |argument: &[u8]| Path::new(OsStr::from_bytes(option_value(argument))).starts_with(directory);
    all_pids().filter(|pid| has_name(pid) && arguments(pid).split(|byte| *byte == 0).any(is_inside)).collect()
}

/// Returns the value of an `--option=value`, and any other argument unchanged.
fn option_value(argument: &[u8]) -> &[u8] {
    match argument.iter().position(|byte| *byte == b'=') {
        Some(index) if argument.starts_with(b"--") => &argument[index + 1..],
        _ => argument,
    }
}

/// Returns true if the process exists and is not a zombie.
pub fn is_running(pid: u32) -> bool {
    read_stat(pid).is_some_and(|stat| stat.state != 'Z')
}

/// Waits until none of the processes is running.
pub async fn wait_for_exit(pids: &[u32]) {
    crate::support::poll::until("processes to exit", Duration::from_secs(60), async || {
        let running: Vec<u32> = pids.iter().copied().filter(|pid| is_running(*pid)).collect();
        if running.is_empty() { Ok(()) } else { Err(format!("still running: {running:?}")) }
    })
    .await;
}

/// Returns the PIDs of a process and all its descendants.
pub fn tree(pid: u32) -> Vec<u32> {
    trees(&[pid])
}

/// Returns the PIDs of `roots` and all their descendants. A root inside another's tree appears twice.
///
/// The function scans `/proc` only once, because a scan per process takes many seconds on a busy machine.
pub fn trees(roots: &[u32]) -> Vec<u32> {
    let mut children_by_parent: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for pid in all_pids() {
        let Some(stat) = read_stat(pid) else { continue };
        children_by_parent.entry(stat.parent).or_default().push(pid);
    }

    let mut pids = Vec::new();
    let mut pending = VecDeque::from(roots.to_vec());
    while let Some(pid) = pending.pop_front() {
        pids.push(pid);
        pending.extend(children_by_parent.remove(&pid).unwrap_or_default());
    }

    pids
}

/// Selected fields of `/proc/<pid>/stat`.
struct ProcStat {
    name: String,
    state: char,
    parent: u32,
}

fn read_stat(pid: u32) -> Option<ProcStat> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name is in parentheses and may itself contain parentheses or spaces.
    let (name, rest) = text.split_once('(')?.1.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?.chars().next()?;
    Some(ProcStat { name: name.to_owned(), state, parent: fields.next()?.parse().ok()? })
}

fn children(pid: u32) -> Vec<u32> {
    all_pids().filter(|child| read_stat(*child).is_some_and(|stat| stat.parent == pid)).collect()
}

fn all_pids() -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir("/proc").expect("the tests require /proc");
    entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command};

    /// Spawns a shell whose process name is `name`, with one child that it waits for.
    fn spawn_fake_server(directory: &Path, name: &str) -> Child {
        let program = directory.join(name);
        if !program.exists() {
            std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        }
        let script = "sleep 1000 & wait";
        Command::new(program).arg0("sh").args(["-c", script]).arg(directory.join("data")).spawn().unwrap()
    }

    #[tokio::test]
    async fn stopped_process_tree_is_found_by_directory_and_killed() {
        let root = tempfile::tempdir().unwrap();
        let (own_directory, other_directory) = (root.path().join("own"), root.path().join("own-not"));
        for directory in [&own_directory, &other_directory] {
            std::fs::create_dir_all(directory).unwrap();
        }
        let (mut target, mut tail, mut other) = (
            spawn_fake_server(&own_directory, "postgres"),
            spawn_fake_server(&own_directory, "tail"),
            spawn_fake_server(&other_directory, "postgres"),
        );
        crate::support::poll::until("the child processes to start", Duration::from_secs(10), async || {
            let started = [&target, &tail, &other].iter().all(|child| tree(child.id()).len() == 2);
            if started { Ok(()) } else { Err("some have not started yet".to_owned()) }
        })
        .await;
        assert_eq!(trees(&[target.id(), other.id()]).len(), 4);

        signal_tree(target.id(), Signal::STOP);
        assert_eq!(find_by_directory(&own_directory, &["postgres"]), [target.id()]);
        let killed = kill_tree(target.id());
        assert_eq!(killed.len(), 2);
        target.wait().unwrap();
        wait_for_exit(&killed).await;
        for survivor in [&mut tail, &mut other] {
            assert!(tree(survivor.id()).into_iter().all(is_running));
            kill_tree(survivor.id());
            survivor.wait().unwrap();
        }
    }
}
