//! The servers that the benchmark starts on this machine. Their data stays in the work directory.

mod cluster;
mod postgres;

pub(crate) use cluster::LocalCluster;
pub(crate) use postgres::LocalPostgres;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// A child process. Dropping it sends SIGINT, and waits for the exit.
struct ServerProcess(Child);

impl ServerProcess {
    /// Starts the process in its own group, so that it outlives a Ctrl-C until the benchmark has cleaned up.
    fn spawn(command: &mut Command) -> Result<Self> {
        let child = command.stdin(Stdio::null()).process_group(0).spawn();

        Ok(Self(child.with_context(|| format!("failed to run {}", command.get_program().display()))?))
    }

    fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if !self.has_exited() && kill_process(Pid::from_child(&self.0), Signal::INT).is_ok() {
            drop(self.0.wait());
        }
    }
}
