//! Streams a backup of every unexpired entry in every active collection. Each server is read from
//! one transaction snapshot, and all snapshots are taken concurrently.
//!
//! A backup does not block writes, and contains every write that was acknowledged before it
//! started. Taking the snapshots usually lasts milliseconds, and is not atomic across servers: of
//! two writes to different servers within that window, the backup may contain only the later one.
//!
//! A collection's tables come from one shard layout, and all are locked before any is read. A
//! cutover before then fails the attempt, and a later one cannot drop the locked tables.
//!
//! The snapshots last until the stream's items are consumed, so the consumer must not wait for a client.

use super::EntryReader;
use super::export::ReadStream;
use crate::routing::error::RequestError;
use crate::routing::scope::{CUTOVER_WAIT_TIMEOUT, CollectionScope, ShardTarget};
use crate::routing::worker_span;
use crate::traces;
use atoll_common::failpoint;
use atoll_core::catalog::Catalog;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_fairness::STREAM_CHANNEL_ITEMS;
use atoll_postgres::pool::ShardError;
use atoll_postgres::sql::snapshot::BackupSnapshot;
use atoll_proto::api::backup::{
    BACKUP_FORMAT_VERSION, BackupCollection, BackupControlLine, BackupHeader, BackupTrailer,
};
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::entry::Entry;
use atoll_proto::{CollectionId, CollectionName, WorkerId, error_chain};
use futures::future::try_join_all;
use jiff::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// Delay before the snapshots are retaken because a shard was moved or resharded.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// One item of a backup stream.
#[derive(Debug)]
pub enum BackupItem {
    /// The header, the start of a collection, or the trailer.
    Control(BackupControlLine),
    /// An entry with all its fields.
    Entry(Box<Entry>),
}

/// The open snapshots, one per server, and the collections to read from them.
struct BackupSnapshots {
    snapshots: BTreeMap<WorkerId, BackupSnapshot>,
    collections: Vec<CollectionTables>,
}

/// A collection and the locations of its tables.
struct CollectionTables {
    id: CollectionId,
    collection: BackupCollection,
    /// For each table: its server, its index among the tables of that server's snapshot, and its
    /// shard target.
    tables: Vec<(WorkerId, usize, ShardTarget)>,
}

impl EntryReader {
    /// Takes the snapshots and starts streaming. If a server fails later, the stream ends with an
    /// error, so a backup is never silently partial.
    ///
    /// # Errors
    /// Fails if `grant` does not cover all namespaces, if a snapshot cannot be taken, or if a shard was
    /// recreated empty.
    pub async fn backup(
        &self,
        grant: &NamespaceGrant,
        has_credentials: bool,
    ) -> Result<ReadStream<BackupItem>, RequestError> {
        let taken_at = Timestamp::now();
        let started_at = Instant::now();

        let snapshots = loop {
            match self.take_snapshots(grant).await? {
                Ok(snapshots) => break snapshots,
                Err((_, ShardError::Stale { .. })) if started_at.elapsed() < CUTOVER_WAIT_TIMEOUT => {
                    sleep(SNAPSHOT_RETRY_DELAY).await
                }
                Err((target, error)) => return Err(target.read_error(error)),
            }
        };

        let emptied: Vec<String> =
            snapshots.snapshots.values().flat_map(|snapshot| snapshot.emptied_schemas.clone()).collect();
        if !emptied.is_empty() {
            return Err(RequestError::ShardsEmptied(emptied));
        }

        let catalog = self.routing_watch.borrow().catalog.clone();
        let header = BackupHeader {
            format: BACKUP_FORMAT_VERSION,
            cluster: catalog.cluster.as_ref().map_or_else(String::new, |cluster| cluster.id.clone()),
            catalog_version: catalog.version,
            taken_at: format!("{taken_at:.6}"),
            within_ms: u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            catalog: Some(Box::new(catalog.for_backup(has_credentials, taken_at.as_second()))),
        };

        let (sender, items) = mpsc::channel(STREAM_CHANNEL_ITEMS);
        let backed_up: Vec<_> =
            snapshots.collections.iter().map(|included| (included.id, included.collection.name.clone())).collect();
        let routing_watch = self.routing_watch.clone();
        let producer = tokio::spawn(traces::inherit(async move {
            if let Err(error) = snapshots.stream(header, &sender).await {
                // Dropping a collection terminates the sessions that lock its tables, even if they
                // are reading another collection. Report the drop as the cause.
                let dropped = first_dropped(&routing_watch.borrow().catalog, &backed_up);
                let error = dropped.map_or(error, RequestError::DroppedDuringBackup);

                // Sending fails only if the client is gone.
                let _ = sender.send(Err(error)).await;
            }
        }));

        Ok(ReadStream { items, producer })
    }

    /// Takes a snapshot on each server that stores entries. The inner error identifies the server
    /// that failed.
    async fn take_snapshots(
        &self,
        grant: &NamespaceGrant,
    ) -> Result<Result<BackupSnapshots, (ShardTarget, ShardError)>, RequestError> {
        let routing = self.routing_watch.borrow().clone();
        let active =
            routing.catalog.collections.iter().filter(|(_, collection)| collection.state == CollectionState::Active);

        let mut collections = Vec::new();
        let mut servers = BTreeMap::new();
        for (&id, collection) in active {
            let name = &collection.name;
            let scope = match CollectionScope::resolve(&self.routing_watch, name, grant) {
                Ok(scope) => scope,
                // The collection was dropped after it was listed.
                Err(RequestError::CollectionNotFound(_)) => continue,
                Err(error) => return Err(error),
            };

            let mut tables = Vec::new();
            for route in scope.routes(AccessScope::All)? {
                let target = scope.shard_target(&self.workers, route);
                let worker = target.pool.worker_id();
                let (_, server_tables) = servers.entry(worker).or_insert_with(|| (target.clone(), Vec::new()));
                tables.push((worker, server_tables.len(), target.clone()));
                server_tables.push(target.table);
            }

            let collection = BackupCollection { name: name.clone(), settings: scope.collection.settings.clone() };
            collections.push(CollectionTables { id, collection, tables });
        }

        let pending = servers.into_iter().map(|(worker, (target, tables))| async move {
            let span = worker_span::for_server("snapshot", &target);
            match span.finish(BackupSnapshot::take(target.pool.clone(), tables).await) {
                Ok(snapshot) => Ok((worker, snapshot)),
                Err(error) => Err((target, error)),
            }
        });
        let snapshots = try_join_all(pending).await;

        Ok(snapshots.map(|snapshots| BackupSnapshots { snapshots: snapshots.into_iter().collect(), collections }))
    }
}

/// Returns the first of the collections that is dropped or being dropped. Compares IDs, because a
/// name may have been reused.
fn first_dropped(catalog: &Catalog, backed_up: &[(CollectionId, CollectionName)]) -> Option<CollectionName> {
    let exists = |id| catalog.collections.get(id).is_some_and(|current| current.state != CollectionState::Dropping);
    backed_up.iter().find(|(id, _)| !exists(id)).map(|(_, name)| name.clone())
}

impl BackupSnapshots {
    async fn stream(
        mut self,
        header: BackupHeader,
        sender: &mpsc::Sender<Result<BackupItem, RequestError>>,
    ) -> Result<(), RequestError> {
        let send_control =
            async |line| sender.send(Ok(BackupItem::Control(line))).await.map_err(|_| RequestError::DeadlineExceeded);
        send_control(BackupControlLine::Backup(header)).await?;
        failpoint::pause_at(|| "backup-read".to_owned()).await;

        let mut entries = 0;
        for CollectionTables { collection, tables, .. } in self.collections {
            send_control(BackupControlLine::Collection(collection)).await?;

            for (worker, table_index, target) in tables {
                let snapshot = self.snapshots.get_mut(&worker).expect("every table's server has a snapshot");
                let item = |entry| BackupItem::Entry(Box::new(entry));
                let span = worker_span::sql("export", &target);
                let result = span.finish(snapshot.read(table_index, sender, item).await);

                let sent = result.map_err(|error| target.read_error(error))?;
                entries += sent.ok_or(RequestError::DeadlineExceeded)?;
            }
        }

        for snapshot in self.snapshots.into_values() {
            if let Err(error) = snapshot.end().await {
                // All data has been read, so the backup is still valid.
                tracing::warn!(error = error_chain(&error), "failed to release a backup snapshot");
            }
        }

        send_control(BackupControlLine::End(BackupTrailer { entries })).await
    }
}
