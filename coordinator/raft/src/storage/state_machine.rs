//! The Raft state machine, which holds the catalog in memory.
//!
//! Applying entries does no I/O; durability comes from the log and the snapshot. After a batch that
//! changes the catalog, the new routing table is published before the applied index. A task that
//! waits for an index is therefore guaranteed to find its change in the routing table.

use super::snapshot_file::{ReadSnapshotError, SnapshotContent, SnapshotFile};
use crate::types::{Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, abort_process};
use atoll_common::failpoint;
use atoll_core::catalog::{Catalog, CommandOutcome, Coordinator, FORMAT};
use atoll_core::routing::RoutingTable;
use atoll_proto::CoordinatorId;
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The state that results from the entries applied so far.
#[derive(Clone, Default)]
struct AppliedState {
    catalog: Arc<Catalog>,
    last_log_id: Option<LogId>,
    membership: StoredMembership,
}

/// Applies committed commands to the catalog and publishes the result.
pub(crate) struct CatalogStateMachine {
    applied: AppliedState,
    snapshots: Arc<SnapshotFile>,
    routing: watch::Sender<Arc<RoutingTable>>,
    index: watch::Sender<u64>,
}

/// The channels through which the rest of the coordinator observes the state machine.
#[derive(Clone)]
pub(crate) struct AppliedWatch {
    /// The routing table as of the last applied change.
    pub(crate) routing: watch::Receiver<Arc<RoutingTable>>,
    /// Index of the last applied log entry.
    pub(crate) index: watch::Receiver<u64>,
}

/// Writes a snapshot of the state as it was when the builder was created.
pub(crate) struct SnapshotBuilder {
    applied: AppliedState,
    snapshots: Arc<SnapshotFile>,
}

impl CatalogStateMachine {
    /// Loads the snapshot, or starts with an empty catalog if there is none. Raft then replays the
    /// committed log.
    pub(crate) fn open(snapshot: PathBuf) -> Result<(Self, AppliedWatch), ReadSnapshotError> {
        let (snapshots, content) = SnapshotFile::open(snapshot)?;
        let applied = match content {
            Some(SnapshotContent { meta, catalog, .. }) => AppliedState {
                catalog: Arc::new(catalog),
                last_log_id: meta.last_log_id,
                membership: meta.last_membership,
            },
            None => AppliedState::default(),
        };

        let table = RoutingTable::new(applied.catalog.clone(), None);
        let (routing, routing_rx) = watch::channel(Arc::new(table));
        let (index, index_rx) = watch::channel(applied.last_log_id.map_or(0, |last| last.index));

        let machine = Self { applied, snapshots: Arc::new(snapshots), routing, index };
        Ok((machine, AppliedWatch { routing: routing_rx, index: index_rx }))
    }

    /// Returns the ID of the last applied log entry.
    pub(crate) fn last_applied(&self) -> Option<LogId> {
        self.applied.last_log_id
    }

    /// Overwrites a coordinator's addresses without a log entry. Only for `--force-new-cluster`,
    /// which persists the change in a snapshot.
    pub(crate) fn set_coordinator_address(&mut self, id: CoordinatorId, coordinator: Coordinator) {
        Arc::make_mut(&mut self.applied.catalog).coordinators.insert(id, coordinator);
    }

    /// Applies the entries, publishes the result, and returns one outcome per entry.
    pub(crate) fn apply_entries(&mut self, entries: impl IntoIterator<Item = Entry>) -> Vec<CommandOutcome> {
        let mut outcomes = Vec::new();
        let mut has_changed = false;
        for entry in entries {
            let outcome = match entry.payload {
                EntryPayload::Blank => CommandOutcome::Unchanged,
                EntryPayload::Normal(envelope) => {
                    if envelope.format > FORMAT {
                        // The other coordinators apply this command. Skipping it would make the
                        // catalogs diverge.
                        let found = format!("format {}; this version supports up to {FORMAT}", envelope.format);
                        abort_process(
                            "the Raft log contains a command from a newer version of Atoll; upgrade this \
                             coordinator",
                            &found,
                        );
                    }

                    let catalog = Arc::make_mut(&mut self.applied.catalog);
                    let number = catalog.version_at(entry.log_id.index);
                    let outcome = catalog.apply_entry(entry.log_id.index, envelope);
                    // Comparing catalog versions is not enough, because some changes do not bump
                    // the version.
                    has_changed |= outcome.is_change(number);
                    outcome
                }
                EntryPayload::Membership(membership) => {
                    self.applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                    CommandOutcome::Unchanged
                }
            };

            self.applied.last_log_id = Some(entry.log_id);
            outcomes.push(outcome);
        }

        self.publish(has_changed);
        outcomes
    }

    /// Publishes a new routing table if the catalog has changed, and then the applied index.
    fn publish(&self, has_changed: bool) {
        if has_changed {
            let previous = self.routing.borrow().clone();
            let table = RoutingTable::new(self.applied.catalog.clone(), Some(&previous));
            self.routing.send_replace(Arc::new(table));
        }
        self.index.send_replace(self.applied.last_log_id.map_or(0, |last| last.index));
    }
}

impl RaftStateMachine<TypeConfig> for CatalogStateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied.last_log_id, self.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, batch: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        failpoint::pause_at(|| format!("apply-{}", std::process::id())).await;

        let (entries, responders): (Vec<_>, Vec<_>) = batch.try_collect().await?;
        let outcomes = self.apply_entries(entries);

        // Respond only now, so that a proposer finds its change in the routing table.
        for (responder, outcome) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { applied: self.applied.clone(), snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let content = match SnapshotContent::decode(&snapshot) {
            Ok(content) => content,
            Err(error @ ReadSnapshotError::NewerFormat { .. }) => abort_process(
                "the leader's snapshot is from a newer version of Atoll; upgrade this coordinator",
                &error,
            ),
            Err(error @ (ReadSnapshotError::Malformed(_) | ReadSnapshotError::Io { .. })) => {
                return Err(io::Error::other(error));
            }
        };

        write_snapshot(self.snapshots.clone(), meta.clone(), snapshot).await?;
        self.applied = AppliedState {
            catalog: Arc::new(content.catalog),
            last_log_id: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        self.publish(true);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current().map(|(meta, bytes)| Snapshot { meta, snapshot: bytes }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let AppliedState { catalog, last_log_id, membership } = self.applied.clone();
        let meta = SnapshotMeta { last_log_id, last_membership: membership };

        let bytes = SnapshotContent::new(meta.clone(), Arc::unwrap_or_clone(catalog)).encode();
        write_snapshot(self.snapshots.clone(), meta.clone(), bytes.clone()).await?;
        Ok(Snapshot { meta, snapshot: bytes })
    }
}

/// Writes the snapshot on a blocking thread. An I/O error aborts the process, as it does for the
/// log.
async fn write_snapshot(file: Arc<SnapshotFile>, meta: SnapshotMeta, bytes: Vec<u8>) -> io::Result<()> {
    let result = tokio::task::spawn_blocking(move || file.replace(meta, bytes)).await;
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => abort_process("failed to write the catalog snapshot", &error),
        // This happens only when the runtime is shutting down.
        Err(error) => Err(io::Error::other(error)),
    }
}
