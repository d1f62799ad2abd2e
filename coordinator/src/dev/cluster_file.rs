//! `cluster.json`: what runs where, for tests and tools. Its shape is a contract.

use super::folder::{Folder, write_whole};
use super::ports::postmaster;
use super::supervisor::Supervisor;
use super::topology::{Topology, coordinator_name, worker_name};
use crate::cli::CommandError;
use atoll_proto::admin::ClusterInfo;
use atoll_proto::agent::COORDINATOR_ROLE;
use atoll_proto::{CoordinatorId, WorkerId};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The file's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    coordinators: Vec<CoordinatorEntry>,
    pub(crate) workers: Vec<WorkerEntry>,
    /// Whether the file on the disk says the same.
    #[serde(skip)]
    pub(super) is_written: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CoordinatorEntry {
    #[serde(skip)]
    number: u16,
    id: CoordinatorId,
    http: String,
    pid: u32,
}

/// A worker, and how to reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerEntry {
    id: WorkerId,
    pub(crate) name: String,
    pub(crate) group: String,
    pub(crate) dsn: String,
    agent_pid: u32,
    postgres_pid: u32,
    data_dir: PathBuf,
}

impl ClusterFile {
    /// Whether it describes this cluster, by where a coordinator of it listens.
    pub(crate) fn is_of(&self, cluster: &ClusterInfo) -> bool {
        self.coordinators.iter().any(|ours| cluster.coordinators.iter().any(|theirs| theirs.http == ours.http))
    }

    /// What is known before the processes are looked at: ids are those of the catalog. Coordinators that it no longer has are left out.
    pub(super) fn new(
        folder: &Folder,
        topology: &Topology,
        password: &str,
        coordinators: &[(u16, CoordinatorId)],
        workers: &[WorkerId],
    ) -> Self {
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
            data_dir: folder.postgres_data(number),
        });
        Self { coordinators: coordinators.collect(), workers: workers.collect(), is_written: false }
    }

    /// The number of the first coordinator.
    pub(super) fn first_coordinator(&self) -> u16 {
        self.coordinators.first().expect("a cluster has at least one coordinator").number
    }

    /// Takes over the process ids of what runs; what is dead keeps its last one. Gives the names of what runs under a new
    /// id, with that id.
    pub(super) fn refresh(&mut self, supervisor: &Supervisor) -> Vec<(String, u32)> {
        let mut changed = Vec::new();
        let mut take = |name: String, old: &mut u32, new: Option<u32>| {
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
            take(name, &mut coordinator.pid, pid);
        }
        for worker in &mut self.workers {
            take(worker.name.clone(), &mut worker.agent_pid, supervisor.pid(&worker.name));
            let server = postmaster(&worker.data_dir);
            take(format!("PostgreSQL of {}", worker.name), &mut worker.postgres_pid, server);
        }
        self.is_written &= changed.is_empty();
        changed
    }

    /// Whether every coordinator and agent has been seen.
    pub(super) fn has_programs(&self) -> bool {
        self.coordinators.iter().all(|coordinator| coordinator.pid != 0)
            && self.workers.iter().all(|worker| worker.agent_pid != 0)
    }

    /// Names of the workers whose PostgreSQL has not been seen.
    pub(super) fn without_server(&self) -> Vec<&str> {
        self.workers.iter().filter(|worker| worker.postgres_pid == 0).map(|worker| worker.name.as_str()).collect()
    }

    /// Writes it, readable for its owner alone: the DSNs hold a password.
    pub(super) fn write(&mut self, folder: &Folder) -> Result<(), CommandError> {
        let text = serde_json::to_string_pretty(self)
            .map_err(|error| CommandError::Failed(format!("the folder's name is no text: {error}")))?;
        write_whole(&folder.cluster_file(), &text, 0o600)?;
        self.is_written = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::dev::topology::Wanted;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use std::path::Path;

    /// Of one coordinator and one worker, whose PostgreSQL has the process id 4711.
    fn file_in(parent: &Path) -> (Folder, ClusterFile) {
        std::fs::set_permissions(parent, PermissionsExt::from_mode(0o755)).unwrap();
        let folder = Folder::open(parent).unwrap();
        let topology = Topology::new(&Wanted { workers: Some(1), ..Wanted::default() }, "/pg".into());
        let file = ClusterFile::new(&folder, &topology, "secret", &[(1, CoordinatorId(1))], &[WorkerId(7)]);
        let data_dir = folder.postgres_data(1);
        std::fs::create_dir_all(&data_dir).unwrap();
        std::fs::write(data_dir.join("postmaster.pid"), "4711\n/x\n").unwrap();
        (folder, file)
    }

    #[test]
    fn what_could_not_be_written_is_known_to_be_missing() {
        let parent = tempfile::tempdir().unwrap();
        let (folder, mut file) = file_in(parent.path());
        file.write(&folder).unwrap();
        assert!(file.is_written);
        // Nobody can write a file where a folder is, not even root.
        let in_the_way = folder.root().join("cluster.json.new");
        std::fs::create_dir(&in_the_way).unwrap();
        assert_eq!(file.refresh(&Supervisor::new(true)).len(), 1);
        assert!(file.write(&folder).is_err());
        assert!(file.refresh(&Supervisor::new(true)).is_empty() && !file.is_written);
        std::fs::remove_dir(&in_the_way).unwrap();
        file.write(&folder).unwrap();
        assert!(file.is_written && std::fs::read_to_string(folder.cluster_file()).unwrap().contains("4711"));
    }

    #[test]
    fn the_file_has_the_shape_that_tests_rely_on() {
        let parent = tempfile::tempdir().unwrap();
        let (folder, mut file) = file_in(parent.path());
        assert_eq!(file.without_server(), ["w1"]);
        let changed = file.refresh(&Supervisor::new(true));
        assert_eq!(changed, [("PostgreSQL of w1".to_owned(), 4711)]);
        assert!(file.without_server().is_empty() && !file.has_programs());
        file.write(&folder).unwrap();
        let path = folder.cluster_file();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        let value: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
        assert_eq!(
            value,
            serde_json::json!({
                "coordinators": [{"id": 1, "http": "http://127.0.0.1:7700", "pid": 0}],
                "workers": [{"id": 7, "name": "w1", "group": "g1", "dsn": "postgresql://atoll_rw:secret@127.0.0.1:7900/atoll",
                             "agent_pid": 0, "postgres_pid": 4711, "data_dir": folder.postgres_data(1)}],
            })
        );
    }
}
