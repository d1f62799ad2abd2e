//! A backup: every entry of every collection. Each server is read as of one moment, and all moments are taken at once.
//!
//! Nobody waits for it: writes go on while the moments are taken, which is a matter of milliseconds. What was acknowledged before is in it. Of two
//! writes to two servers that fall into that time, the later one may be in it without the earlier.

use super::Reader;
use super::export::{AHEAD, Streamed};
use crate::error::RequestError;
use crate::targets::{HAND_OVER_WAIT, Place, Target};
use crate::workers::ShardError;
use crate::workers::snapshot::Snapshot;
use atoll_core::access::{Grant, Touched};
use atoll_core::catalog::Catalog;
use atoll_proto::backup::{BackupEnd, BackupHead, BackupMark, FORMAT, SavedCollection};
use atoll_proto::collection::CollectionState;
use atoll_proto::entry::Entry;
use atoll_proto::{CollectionId, CollectionName, WorkerId, chain};
use futures::future::try_join_all;
use jiff::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// Until the moments are taken anew, where a table was not where the view had it: its shard has moved.
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// A piece of a backup.
#[derive(Debug)]
pub enum Saved {
    /// What is no entry.
    Mark(BackupMark),
    /// An entry, and when it expires.
    Entry(Box<Entry>, Option<String>),
}

/// All moments, and what is to be read of them.
struct Moments {
    snapshots: BTreeMap<WorkerId, Snapshot>,
    collections: Vec<Part>,
}

/// A collection, and where its tables are: the server, and the table's number there.
struct Part {
    id: CollectionId,
    collection: SavedCollection,
    tables: Vec<(WorkerId, usize, Place)>,
}

impl Reader {
    /// Takes the moments, then reads. The stream ends with an error if a server fails: a backup is never silently partial.
    pub async fn backup(&self, grant: &Grant) -> Result<Streamed<Saved>, RequestError> {
        let (taken_at, began) = (Timestamp::now(), Instant::now());
        let moments = loop {
            match self.moments(grant).await? {
                Ok(moments) => break moments,
                Err((_, ShardError::Stale { .. })) if began.elapsed() < HAND_OVER_WAIT => sleep(AGAIN_AFTER).await,
                Err((place, error)) => return Err(place.read_error(error)),
            }
        };
        let catalog = self.views.borrow().catalog.clone();
        let head = BackupHead {
            format: FORMAT,
            cluster: catalog.cluster.as_ref().map_or_else(String::new, |cluster| cluster.id.clone()),
            catalog_version: catalog.version,
            taken_at: format!("{taken_at:.6}"),
            within_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
        };
        let (out, items) = mpsc::channel(AHEAD);
        let held: Vec<_> = moments.collections.iter().map(|part| (part.id, part.collection.name.clone())).collect();
        let views = self.views.clone();
        let producer = tokio::spawn(async move {
            if let Err(error) = moments.read(head, &out).await {
                // A drop ends the sessions that hold its tables, whichever collection they read just then.
                let dropped = first_dropped(&views.borrow().catalog, &held);
                let error = dropped.map_or(error, RequestError::DroppedDuringBackup);
                // Nobody listens any more, or is told why the stream ends.
                let _ = out.send(Err(error)).await;
            }
        });
        Ok(Streamed { items, producer })
    }

    /// Takes a moment of each server that holds entries, or says which one gave none.
    async fn moments(&self, grant: &Grant) -> Result<Result<Moments, (Place, ShardError)>, RequestError> {
        let view = self.views.borrow().clone();
        let active = |state| matches!(state, CollectionState::Active);
        let names = view.catalog.collections.iter().filter(|(_, collection)| active(collection.state));
        let (mut collections, mut servers) = (Vec::new(), BTreeMap::new());
        for (id, name) in names.map(|(id, collection)| (*id, &collection.name)) {
            let target = match Target::find(&self.views, name, grant) {
                Ok(target) => target,
                // It is being dropped since.
                Err(RequestError::CollectionNotFound(_)) => continue,
                Err(error) => return Err(error),
            };
            let mut tables = Vec::new();
            for route in target.routes(Touched::All)? {
                let place = target.place(&self.workers, route);
                let (_, there) = servers.entry(place.pool.worker_id()).or_insert_with(|| (place.clone(), Vec::new()));
                tables.push((place.pool.worker_id(), there.len(), place.clone()));
                there.push(place.table);
            }
            let collection = SavedCollection { name: name.clone(), settings: target.collection.settings.clone() };
            collections.push(Part { id, collection, tables });
        }
        let taking = servers.into_iter().map(|(worker, (place, tables))| async move {
            match Snapshot::take(place.pool.clone(), tables).await {
                Ok(snapshot) => Ok((worker, snapshot)),
                Err(error) => Err((place, error)),
            }
        });
        let snapshots = try_join_all(taking).await;
        Ok(snapshots.map(|snapshots| Moments { snapshots: snapshots.into_iter().collect(), collections }))
    }
}

/// The first of these collections that is gone or going, also if another one has its name by now.
fn first_dropped(catalog: &Catalog, held: &[(CollectionId, CollectionName)]) -> Option<CollectionName> {
    let stays = |id| catalog.collections.get(id).is_some_and(|now| now.state != CollectionState::Dropping);
    held.iter().find(|(id, _)| !stays(id)).map(|(_, name)| name.clone())
}

impl Moments {
    async fn read(
        mut self,
        head: BackupHead,
        out: &mpsc::Sender<Result<Saved, RequestError>>,
    ) -> Result<(), RequestError> {
        let tell = async |mark| out.send(Ok(Saved::Mark(mark))).await.map_err(|_| RequestError::Deadline);
        tell(BackupMark::Backup(head)).await?;
        let mut entries = 0;
        for Part { collection, tables, .. } in self.collections {
            tell(BackupMark::Collection(collection)).await?;
            for (worker, number, place) in tables {
                let snapshot = self.snapshots.get_mut(&worker).expect("each server of a table has its moment");
                let item = |entry, expires_at| Saved::Entry(Box::new(entry), expires_at);
                let read = snapshot.read(number, out, item).await;
                entries += read.map_err(|error| place.read_error(error))?.ok_or(RequestError::Deadline)?;
            }
        }
        for snapshot in self.snapshots.into_values() {
            if let Err(error) = snapshot.end().await {
                // All of it was read.
                tracing::warn!(error = chain(&error), "the moment of a backup was not let go");
            }
        }
        tell(BackupMark::End(BackupEnd { entries })).await
    }
}
