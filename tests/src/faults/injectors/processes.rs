//! Kills, stops and restarts a cluster's processes.

use crate::cluster::Cluster;
use crate::cluster::layout::WorkerLayout;
use crate::support::processes::{kill_tree, signal, signal_tree, wait_for_exit};
use clap::ValueEnum;
use rustix::process::Signal;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProcessFault {
    /// SIGKILL
    Kill,
    /// SIGSTOP, and SIGCONT later
    Stop,
}

/// The processes of a worker that a fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerPart {
    /// The postmaster and all its children.
    Postgres,
    Agent,
    /// The agent and PostgreSQL.
    Host,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Target<'a> {
    /// A coordinator, numbered from 1.
    Coordinator(u16),
    Worker(&'a WorkerLayout, WorkerPart),
}

/// A process fault that lasts until [`Injection::recover`].
#[derive(Debug)]
pub(crate) struct Injection {
    fault: ProcessFault,
    /// The names of the agents and coordinators in `pids`.
    members: Vec<String>,
    /// The signalled processes. After a kill, this includes all PostgreSQL processes.
    pids: Vec<u32>,
    postmasters: Vec<u32>,
}

impl Injection {
    /// Signals the targets without waiting for them. Panics if a targeted PostgreSQL is not
    /// running.
    pub(crate) fn inject(cluster: &Cluster, fault: ProcessFault, targets: &[Target<'_>]) -> Self {
        let mut injection = Self { fault, members: Vec::new(), pids: Vec::new(), postmasters: Vec::new() };
        for target in targets {
            match *target {
                Target::Coordinator(number) => {
                    injection.members.push(coordinator_name(number));
                    injection.pids.push(coordinator_pid(cluster, number));
                }
                Target::Worker(worker, part) => {
                    if part != WorkerPart::Postgres {
                        injection.members.push(worker.name.clone());
                        injection.pids.push(agent_pid(cluster, worker));
                    }
                    if part != WorkerPart::Agent {
                        injection.postmasters.push(cluster.postmaster(worker).expect("PostgreSQL is running"));
                    }
                }
            }
        }
        match fault {
            ProcessFault::Kill => {
                // Agents die first, or they would restart PostgreSQL.
                injection.pids.iter().for_each(|pid| signal(*pid, Signal::KILL));
                injection.pids.extend(injection.postmasters.iter().flat_map(|pid| kill_tree(*pid)));
            }
            ProcessFault::Stop => injection.signal_all(Signal::STOP),
        }
        injection
    }

    /// Waits until killed processes have exited. Returns immediately for stopped processes.
    pub(crate) async fn wait_for_exit(&self, cluster: &mut Cluster) {
        if self.fault == ProcessFault::Kill {
            cluster.reap_and_wait(&self.pids).await;
        }
    }

    /// Resumes stopped processes. Starts killed agents and coordinators, unless `atoll dev` does.
    pub(crate) fn recover(self, cluster: &mut Cluster) {
        match self.fault {
            ProcessFault::Kill if cluster.restarts_members() => {}
            ProcessFault::Kill => {
                for name in &self.members {
                    cluster.start_member(name);
                }
            }
            ProcessFault::Stop => self.signal_all(Signal::CONT),
        }
    }

    fn signal_all(&self, signal_kind: Signal) {
        self.pids.iter().for_each(|pid| signal(*pid, signal_kind));
        self.postmasters.iter().for_each(|pid| signal_tree(*pid, signal_kind));
    }
}

/// Kills the workers' agents and any running PostgreSQL servers together, and waits until they
/// exit.
pub async fn kill_workers(cluster: &mut Cluster, workers: &[&WorkerLayout]) {
    let agents: Vec<u32> = workers.iter().map(|worker| agent_pid(cluster, worker)).collect();
    let postmasters: Vec<u32> = workers.iter().filter_map(|worker| cluster.postmaster(worker)).collect();
    cluster.kill_together(&agents, &postmasters).await;
}

/// Shuts an agent or a coordinator down with SIGTERM, and starts it again. The cluster must not
/// use `with_restarts`, or `atoll dev` may start a second copy.
pub async fn restart_member(cluster: &mut Cluster, name: &str, pid: u32) {
    let is_our_child = cluster.spawned_pid(name).is_some();
    signal(pid, Signal::TERM);
    if is_our_child {
        cluster.wait_for_clean_exit(name).await;
    } else {
        wait_for_exit(&[pid]).await;
    }
    cluster.start_member(name);
}

/// Returns the PID of a worker's agent: the one that the test started, or else the one in `worker`.
pub fn agent_pid(cluster: &Cluster, worker: &WorkerLayout) -> u32 {
    cluster.spawned_pid(&worker.name).unwrap_or(worker.agent_pid)
}

/// Returns the PID of a coordinator, whether the test or `atoll dev` started it.
pub fn coordinator_pid(cluster: &Cluster, number: u16) -> u32 {
    let started_by_test = cluster.spawned_pid(&coordinator_name(number));
    started_by_test.unwrap_or_else(|| cluster.layout().coordinators[usize::from(number) - 1].pid)
}

/// Returns the name of a coordinator, as [`Cluster::start_member`] takes it.
pub fn coordinator_name(number: u16) -> String {
    format!("coordinator-{number}")
}
