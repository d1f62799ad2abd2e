//! Helpers for tests of point-in-time recovery: destroying and restoring a cluster, and waiting for
//! its archive.

use super::{Cluster, logs};
use crate::api::client::TestClient;
use crate::api::entries::entry_path;
use crate::support::{poll, processes};
use atoll_proto::api::archive::ArchiveOverview;
use jiff::Timestamp;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(240);
/// Long, because each poll makes every primary run pgBackRest.
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of namespaces that [`write_entries`] uses. Enough to reach every shard of a small cluster.
const NAMESPACES: u64 = 16;
/// The programs that write to a cluster's directory. pgBackRest outlives an agent that was killed.
const WRITING_PROGRAMS: [&str; 4] = ["atoll", "atoll-agent", "postgres", "pgbackrest"];

impl Cluster {
    /// Returns the pgBackRest repository of an archived cluster.
    pub fn archive_dir(&self) -> PathBuf {
        self.root.join("archive")
    }

    /// Kills all processes, and deletes the data, secrets and logs of every coordinator and worker.
    /// First checks the logs against `allowed`, as [`Cluster::finish`] does.
    pub async fn destroy(&mut self, allowed: &[&str]) {
        let unexpected = logs::unexpected_lines(&self.dev_dir().join("logs"), allowed);
        assert!(unexpected.is_empty(), "unexpected log lines (full logs in {}): {unexpected:#?}", self.root.display());

        // All groups must stop together. Otherwise, a restore to `latest` reports that the archive of the
        // first one ended early.
        for pid in processes::trees(&processes::find_by_directory(&self.root, &WRITING_PROGRAMS)) {
            processes::signal(pid, Signal::STOP);
        }

        // A process can finish a fork while it is being killed, so the search repeats.
        loop {
            let survivors = processes::find_by_directory(&self.root, &WRITING_PROGRAMS);
            if survivors.is_empty() {
                break;
            }

            let pids: Vec<u32> = survivors.into_iter().flat_map(processes::kill_tree).collect();
            self.reap_and_wait(&pids).await;
        }

        if let Some(mut dev) = self.dev.take() {
            let _ = dev.wait();
        }
        self.spawned.clear();
        std::fs::remove_dir_all(self.dev_dir()).expect("failed to delete the cluster's directory");
    }

    /// Runs `atoll dev --restore-to target` after [`Cluster::destroy`], until the cluster is ready.
    pub async fn restore(&mut self, target: &str) {
        let result = self.run_dev(&["--restore-to", target]).await;
        result.unwrap_or_else(|error| panic!("failed to restore to {target}: {error}"));
        self.initial_coordinator_pids = self.layout().coordinators.iter().map(|coordinator| coordinator.pid).collect();
    }

    /// Like [`Cluster::restore`], but asserts that the command fails, and returns its output. Deletes
    /// the attempt's logs, and keeps its other files.
    pub async fn restore_and_fail(&mut self, target: &str) -> String {
        std::fs::write(self.root.join("dev.err"), "").expect("failed to empty dev.err");
        let Err(output) = self.run_dev(&["--restore-to", target]).await else {
            panic!("the restore to {target} succeeded");
        };
        let status = self.dev.take().and_then(|mut dev| dev.wait().ok());
        assert!(status.is_some_and(|status| !status.success()), "{output}");
        let (logs_dir, leftover) = (self.dev_dir().join("logs"), self.running_processes());
        assert!(leftover.is_empty(), "processes are still running after a failed restore: {leftover:?}");
        let panics = logs::panic_lines(&logs_dir);
        assert!(panics.is_empty(), "panics in {}: {panics:#?}", self.root.display());
        for log in std::fs::read_dir(&logs_dir).into_iter().flatten().flatten() {
            std::fs::remove_file(log.path()).expect("failed to delete a log");
        }
        output
    }
}

/// Waits until the cluster can be restored to the current time, and no base backup is running.
pub async fn wait_until_archived(client: &TestClient) -> ArchiveOverview {
    // The addition rounds up.
    let now_unix_ms = Timestamp::now().as_millisecond() + 1;
    poll::until("the archive to cover the current time", ARCHIVE_TIMEOUT, async || {
        let response = client.get("/v1/admin/archive").await.expect(200).json();
        let overview: ArchiveOverview = serde_json::from_value(response).expect("the API returns an overview");
        let is_idle = overview.groups.iter().all(|group| {
            group.status.as_ref().is_some_and(|status| !status.backup_running && !status.backups.is_empty())
        });
        if is_idle && overview.restorable_until_unix_ms.is_some_and(|until| until >= now_unix_ms) {
            return Ok(overview);
        }
        tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
        Err(format!("{overview:?}"))
    })
    .await
}

/// Returns the namespace of the entry with this number.
pub fn namespace(number: u64) -> String {
    format!("n{}", number % NAMESPACES)
}

/// Creates or replaces entries of a 2-dimensional collection. Entry `n` has the key `k<n>` and the
/// vector `[1, n]`.
pub async fn write_entries(client: &TestClient, collection: &str, numbers: Range<u64>, value: &str) {
    let entry = |n: u64| json!({"namespace": namespace(n), "key": format!("k{n}"), "value": value, "vector": [1, n]});
    let entries: Vec<Value> = numbers.map(entry).collect();
    client.post(&format!("/v1/collections/{collection}/entries"), &json!({"entries": entries})).await.expect(200);
}

/// Returns all entries by key, with their versions and timestamps. Asserts that no key is duplicated.
pub async fn read_entries(client: &TestClient, collection: &str) -> BTreeMap<String, Value> {
    let mut entries = BTreeMap::new();
    for exported in client.export(collection, None).await {
        let field = |name: &str| exported[name].as_str().expect("an entry has a namespace and a key").to_owned();
        let entry = client.get(&entry_path(collection, &field("namespace"), &field("key"))).await.expect(200).json();
        assert!(entries.insert(field("key"), entry).is_none(), "duplicate entry: {exported}");
    }
    entries
}

/// Returns the one of the groups `g1` and `g2` that does not own a shard. The initial placement
/// depends on the order in which the groups registered.
pub async fn other_group(client: &TestClient, shard: u64) -> &'static str {
    if super::reshard::placements(client).await[&shard].group == "g1" { "g2" } else { "g1" }
}

/// Searches `directory` recursively for a segment's file, which is named `<segment>-<checksum>.zst`.
pub fn find_segment(directory: &Path, segment: &str) -> Option<PathBuf> {
    std::fs::read_dir(directory).ok()?.flatten().find_map(|entry| {
        let is_segment = entry.file_name().to_string_lossy().starts_with(&format!("{segment}-"));
        if is_segment { Some(entry.path()) } else { find_segment(&entry.path(), segment) }
    })
}
