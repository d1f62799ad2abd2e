//! The worker's copy of the catalog, in a file next to the identity file. The agent can read it while
//! PostgreSQL is stopped. See `docs/explanation/catalog-recovery.md`.

use atoll_common::fs::write_atomically;
use atoll_proto::internal::catalog_copy::{CatalogCopy, CatalogHeader, CopyDecision, StoredCatalog, Takeover};
use atoll_proto::internal::catalog_history::CatalogPosition;
use atoll_proto::{WorkerName, error_chain};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

/// The number of takeovers to remember. It exceeds the number of moves that can be in a cutover.
const MAX_TAKEOVERS: usize = 32;

/// A coordinator offered a catalog that lacks changes of the stored copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the coordinator's catalog lacks changes that this worker has stored: run `atoll coordinator recover`")]
pub struct OutdatedCatalog;

/// Stores the newest catalog that the agent has received.
///
/// If the file cannot be written, the copy is kept in memory. A worker with a full disk must still
/// accept the change that frees space.
#[derive(Debug)]
pub struct CatalogStore {
    /// The header of the stored copy. It changes only after the file was written.
    header: watch::Sender<Option<CatalogHeader>>,
    /// Locked for the duration of each write.
    file: Arc<Mutex<CatalogFile>>,
}

#[derive(Debug)]
struct CatalogFile {
    path: PathBuf,
    contents: StoredCatalog,
    /// True if the last write failed, so that the file lacks `contents`.
    is_stale: bool,
}

impl CatalogStore {
    /// Loads the copy that belongs to `identity_file`. Ignores one of another cluster than `cluster_id`,
    /// which a previous data directory left behind.
    pub fn open(identity_file: &Path, name: WorkerName, cluster_id: Option<&str>) -> Self {
        let mut path = identity_file.as_os_str().to_owned();
        path.push(".catalog");
        let path = PathBuf::from(path);

        let mut contents = StoredCatalog { name, copy: None, takeovers: Vec::new() };
        let stored = read(&path);
        let header = stored.as_ref().and_then(|stored| stored.copy.as_ref()?.header());
        let header = header.filter(|header| Some(header.cluster.id.as_str()) == cluster_id);
        if let Some(stored) = stored.filter(|_| header.is_some()) {
            contents = StoredCatalog { name: contents.name, ..stored };
        }

        let file = CatalogFile { path, contents, is_stale: false };
        Self { header: watch::Sender::new(header), file: Arc::new(Mutex::new(file)) }
    }

    /// Returns the latest change of the stored copy, or `None` if there is no copy.
    pub fn position(&self) -> Option<CatalogPosition> {
        self.header.borrow().as_ref()?.history.latest()
    }

    /// Returns the copy and the takeovers.
    pub async fn contents(&self) -> StoredCatalog {
        self.file.lock().await.contents.clone()
    }

    /// Stores `copy` if it is newer than the stored one. `cluster_id` is the worker's cluster.
    ///
    /// # Errors
    ///
    /// Fails if the copy belongs to another cluster or has gone back in time. The caller must then
    /// ignore the instructions that came with it.
    ///
    /// # Cancel safety
    ///
    /// A write that has started runs to its end.
    pub async fn offer(&self, copy: &CatalogCopy, cluster_id: &str) -> Result<(), OutdatedCatalog> {
        let offered = copy.header().filter(|header| header.cluster.id == cluster_id).ok_or(OutdatedCatalog)?;
        let mut file = Arc::clone(&self.file).lock_owned().await;

        let decision = self.header.borrow().as_ref().map_or(CopyDecision::Store, |stored| stored.decide(&offered));
        match decision {
            CopyDecision::Reject => return Err(OutdatedCatalog),
            CopyDecision::Keep if file.is_stale => save(file, || ()).await,
            CopyDecision::Keep => {}
            CopyDecision::Store => {
                file.contents.copy = Some(copy.clone());
                let header = self.header.clone();
                save(file, move || drop(header.send_replace(Some(offered)))).await;
            }
        }

        Ok(())
    }

    /// Durably records that this worker has completed a move's takeover.
    pub async fn record_takeover(&self, takeover: Takeover) {
        let mut file = Arc::clone(&self.file).lock_owned().await;
        let takeovers = &mut file.contents.takeovers;
        if takeovers.contains(&takeover) {
            return;
        }

        if takeovers.len() >= MAX_TAKEOVERS {
            takeovers.remove(0);
        }
        takeovers.push(takeover);

        save(file, || ()).await;
    }

    /// Waits until the stored copy contains the change on which an instruction is based. Returns false
    /// after `timeout`. An instruction without a `position` needs no change.
    pub async fn wait_for(&self, position: Option<CatalogPosition>, timeout: Duration) -> bool {
        let Some(position) = position else { return true };

        let mut header = self.header.subscribe();
        let includes = |header: &Option<CatalogHeader>| header.as_ref().is_some_and(|it| it.history.includes(position));
        let stored = async { header.wait_for(includes).await.is_ok() };
        tokio::time::timeout(timeout, stored).await.unwrap_or(false)
    }
}

/// Reads the file. Returns `None` if it is missing or unusable, because coordinators send a new copy.
fn read(path: &Path) -> Option<StoredCatalog> {
    let result = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));

    match result {
        Ok(stored) => Some(stored),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(path = %path.display(), error = error_chain(&error), "ignoring an unreadable catalog copy");
            None
        }
    }
}

/// Writes the file on a blocking thread, and calls `publish` before it releases the lock.
async fn save(mut file: OwnedMutexGuard<CatalogFile>, publish: impl FnOnce() + Send + 'static) {
    let task = tokio::task::spawn_blocking(move || {
        let json = serde_json::to_vec(&file.contents).expect("strings and numbers always serialize");
        let result = write_atomically(&file.path, &json, 0o600);

        if let Err(error) = &result
            && !file.is_stale
        {
            tracing::warn!(path = %file.path.display(), error = error_chain(error), "failed to write the catalog copy");
        }
        file.is_stale = result.is_err();

        publish();
    });

    // The task fails only while the runtime shuts down.
    let _ = task.await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::internal::catalog_history::TimelineId;
    use atoll_proto::{CatalogVersion, MoveId};
    use serde_json::json;

    fn position(timeline: u64, version: u64) -> CatalogPosition {
        CatalogPosition { timeline: TimelineId(timeline), version: CatalogVersion(version) }
    }

    fn copy(segments: &[CatalogPosition]) -> CatalogCopy {
        let version = segments.last().unwrap().version;
        let json = json!({"cluster": {"id": "c"}, "version": version, "history": {"segments": segments}});
        CatalogCopy { version, json: json.to_string() }
    }

    fn open(directory: &Path, cluster_id: Option<&str>) -> CatalogStore {
        CatalogStore::open(&directory.join("w1.identity"), "w1".parse().unwrap(), cluster_id)
    }

    #[tokio::test]
    async fn copy_survives_a_restart_and_rejects_a_diverged_catalog() {
        let directory = tempfile::tempdir().unwrap();
        let takeover = Takeover { id: MoveId(12), phase_version: CatalogVersion(15) };
        let store = open(directory.path(), Some("c"));
        store.offer(&copy(&[position(1, 15)]), "c").await.unwrap();
        store.record_takeover(takeover).await;

        let store = open(directory.path(), Some("c"));

        assert_eq!(store.offer(&copy(&[position(1, 10), position(2, 20)]), "c").await, Err(OutdatedCatalog));
        assert_eq!(store.position(), Some(position(1, 15)));
        assert_eq!(store.contents().await.takeovers, [takeover]);
        assert!(store.wait_for(Some(position(1, 12)), Duration::ZERO).await);
        assert!(!store.wait_for(Some(position(2, 12)), Duration::ZERO).await);
        assert_eq!(open(directory.path(), None).position(), None, "a new worker does not inherit the copy");
    }

    #[tokio::test]
    async fn copy_that_cannot_be_written_is_accepted_and_written_later() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("missing");
        let store = open(&directory, Some("c"));

        store.offer(&copy(&[position(1, 15)]), "c").await.unwrap();
        assert_eq!(store.position(), Some(position(1, 15)));

        std::fs::create_dir(&directory).unwrap();
        store.offer(&copy(&[position(1, 15)]), "c").await.unwrap();
        assert_eq!(open(&directory, Some("c")).position(), Some(position(1, 15)));
    }
}
