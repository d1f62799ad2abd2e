//! `cluster.json` lists the addresses and process IDs of a running development cluster. Tests and
//! tools read the file, so its format must stay stable.

use super::directory::{ClusterDirectory, write_file};
use super::process::postmaster_pid;
use super::supervisor::Supervisor;
use super::topology::{Topology, coordinator_name, worker_name};
use crate::output::error::CommandError;
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use atoll_proto::{CoordinatorId, WorkerId};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The contents of `cluster.json`. A PID of 0 means that the process has not been observed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClusterFile {
    coordinators: Vec<CoordinatorEntry>,
    workers: Vec<WorkerEntry>,
    /// Whether the file on disk matches this value.
    #[serde(skip)]
    pub(super) is_saved: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CoordinatorEntry {
    /// Position in the topology, starting at 1. It can differ from `id`, which the cluster assigns.
    #[serde(skip)]
    number: u16,
    id: CoordinatorId,
    http: String,
    pid: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct WorkerEntry {
    id: WorkerId,
    name: String,
    group: String,
    dsn: String,
    agent_pid: u32,
    postgres_pid: u32,
    data_dir: PathBuf,
}

impl ClusterFile {
    /// Creates the file's contents with all PIDs set to 0.
    ///
    /// `coordinators` pairs each coordinator's number with its catalog ID, and omits coordinators
    /// that were removed from the cluster. `workers` holds the catalog IDs in topology order.
    pub(super) fn new(
        directory: &ClusterDirectory,
        topology: &Topology,
        password: &str,
        coordinators: &[(u16, CoordinatorId)],
        workers: &[WorkerId],
    ) -> Self {
        debug_assert_eq!(workers.len(), usize::from(topology.workers), "every worker has an ID");

        let coordinators = coordinators.iter().map(|(number, id)| CoordinatorEntry {
            number: *number,
            id: *id,
            http: topology.client_url(*number),
            pid: 0,
        });
        let workers = topology.workers().zip(workers).map(|(number, id)| WorkerEntry {
            id: *id,
            name: worker_name(number),
            group: topology.group_name(number),
            dsn: format!(
                "postgresql://{COORDINATOR_ROLE}:{password}@127.0.0.1:{}/atoll",
                topology.postgres_port(number)
            ),
            agent_pid: 0,
            postgres_pid: 0,
            data_dir: directory.postgres_data_dir(number),
        });

        Self { coordinators: coordinators.collect(), workers: workers.collect(), is_saved: false }
    }

    /// Returns the topology number of the first coordinator that is still a cluster member.
    pub(super) fn first_coordinator(&self) -> u16 {
        self.coordinators.first().expect("a cluster has at least one coordinator").number
    }

    /// Updates the PIDs of running processes. A process that has exited keeps its last PID.
    ///
    /// Returns the name and new PID of each process whose PID changed.
    pub(super) fn refresh_pids(&mut self, supervisor: &Supervisor) -> Vec<(String, u32)> {
        let mut changed = Vec::new();
        let mut update_pid = |name: String, old: &mut u32, new: Option<u32>| {
            if let Some(new) = new
                && *old != new
            {
                *old = new;
                changed.push((name, new));
            }
        };

        for coordinator in &mut self.coordinators {
            let name = coordinator_name(coordinator.number);
            let pid = supervisor.pid(&name);
            update_pid(name, &mut coordinator.pid, pid);
        }
        for worker in &mut self.workers {
            update_pid(worker.name.clone(), &mut worker.agent_pid, supervisor.pid(&worker.name));
            let postgres_pid = postmaster_pid(&worker.data_dir);
            update_pid(format!("PostgreSQL of {}", worker.name), &mut worker.postgres_pid, postgres_pid);
        }

        self.is_saved &= changed.is_empty();
        changed
    }

    /// Returns whether every coordinator and agent has a recorded PID.
    pub(super) fn has_all_process_ids(&self) -> bool {
        self.coordinators.iter().all(|coordinator| coordinator.pid != 0)
            && self.workers.iter().all(|worker| worker.agent_pid != 0)
    }

    /// Returns the names of the workers that have no recorded postmaster PID.
    pub(super) fn workers_without_postgres(&self) -> Vec<&str> {
        self.workers.iter().filter(|worker| worker.postgres_pid == 0).map(|worker| worker.name.as_str()).collect()
    }

    /// Writes the file atomically with mode 0600, because the DSNs contain a password.
    pub(super) fn write(&mut self, directory: &ClusterDirectory) -> Result<(), CommandError> {
        let text = serde_json::to_string_pretty(self).map_err(|error| {
            CommandError::Failed(format!("failed to serialize cluster.json; --data-dir must be valid UTF-8: {error}"))
        })?;

        write_file(&directory.cluster_file(), &text, 0o600)?;
        self.is_saved = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::dev::topology::TopologyFlags;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use std::path::Path;

    /// Describes a cluster with one coordinator and one worker, whose postmaster has PID 4711.
    fn test_cluster_file(parent: &Path) -> (ClusterDirectory, ClusterFile) {
        std::fs::set_permissions(parent, PermissionsExt::from_mode(0o755)).unwrap();
        let directory = ClusterDirectory::open(parent).unwrap();
        let topology = Topology::new(&TopologyFlags { workers: Some(1), ..TopologyFlags::default() }, "/pg".into());
        let file = ClusterFile::new(&directory, &topology, "secret", &[(1, CoordinatorId(1))], &[WorkerId(7)]);
        let data_dir = directory.postgres_data_dir(1);
        std::fs::create_dir_all(&data_dir).unwrap();
        std::fs::write(data_dir.join("postmaster.pid"), "4711\n/x\n").unwrap();
        (directory, file)
    }

    #[test]
    fn failed_write_leaves_the_file_marked_unsaved() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, mut file) = test_cluster_file(parent.path());
        file.write(&directory).unwrap();
        assert!(file.is_saved);
        // A directory at the temporary file's path makes the write fail, even for root.
        let blocker = directory.root().join("cluster.json.new");
        std::fs::create_dir(&blocker).unwrap();
        assert_eq!(file.refresh_pids(&Supervisor::new(true)).len(), 1);
        assert!(file.write(&directory).is_err());
        assert!(file.refresh_pids(&Supervisor::new(true)).is_empty() && !file.is_saved);
        std::fs::remove_dir(&blocker).unwrap();
        file.write(&directory).unwrap();
        assert!(file.is_saved && std::fs::read_to_string(directory.cluster_file()).unwrap().contains("4711"));
    }

    #[test]
    fn json_format_and_file_mode_are_stable() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, mut file) = test_cluster_file(parent.path());
        assert_eq!(file.workers_without_postgres(), ["w1"]);
        let changed = file.refresh_pids(&Supervisor::new(true));
        assert_eq!(changed, [("PostgreSQL of w1".to_owned(), 4711)]);
        assert!(file.workers_without_postgres().is_empty() && !file.has_all_process_ids());
        file.write(&directory).unwrap();
        let path = directory.cluster_file();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        let value: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
        assert_eq!(
            value,
            serde_json::json!({
                "coordinators": [{"id": 1, "http": "http://127.0.0.1:7700", "pid": 0}],
                "workers": [{"id": 7, "name": "w1", "group": "g1",
                             "dsn": "postgresql://atoll_rw:secret@127.0.0.1:7900/atoll",
                             "agent_pid": 0, "postgres_pid": 4711, "data_dir": directory.postgres_data_dir(1)}],
            })
        );
    }
}
