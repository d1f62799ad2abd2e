//! Stalls the disk flushes of running processes, with the fault injection of `strace`.

use crate::support::{poll, processes, programs};
use rustix::process::Signal;
use std::process::{Child, Command};
use std::time::Duration;

const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);

/// Blocks every `fsync` and `fdatasync` of some processes. Dropping it lets the calls continue.
#[derive(Debug)]
pub struct StalledDisk {
    strace: Child,
}

impl StalledDisk {
    /// Stalls `pid` and its current and future descendants. Needs `strace`, and the permission to trace.
    pub async fn inject(pid: u32) -> Self {
        let mut command = Command::new(programs::find("strace").expect("the test needs strace"));
        command.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync"]);
        command.args(["-e", "inject=fsync,fdatasync:delay_enter=600s"]);
        let pids = processes::tree(pid);
        command.args(pids.iter().map(|pid| format!("--attach={pid}")));
        let stalled = Self { strace: command.spawn().expect("failed to spawn strace") };

        let is_untraced = |pid: &&u32| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            processes::is_running(**pid) && status.contains("TracerPid:\t0\n")
        };
        poll::until("strace to attach", ATTACH_TIMEOUT, async || {
            pids.iter().find(is_untraced).map_or(Ok(()), |pid| Err(format!("process {pid} is not traced")))
        })
        .await;
        stalled
    }
}

impl Drop for StalledDisk {
    fn drop(&mut self) {
        // The kernel detaches and resumes the processes when their tracer dies.
        processes::signal(self.strace.id(), Signal::KILL);
        drop(self.strace.wait());
    }
}
