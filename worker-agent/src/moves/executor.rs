//! Validates the leader's move commands, rejects stale ones, and dispatches the rest to the source
//! or target side.
//!
//! A *marker* is a numbered snapshot of the source, up to which the target copies changes. The
//! *fence* is the set of table locks that blocks the shard's writes during the cutover. The source
//! then *retires* the shard's schema by renaming it.

use super::archive_wait::ArchiveWait;
use super::error::MoveCommandError;
use super::{source, target};
use crate::archive::Archiver;
use crate::moves::sql;
use crate::moves::sql::connection_pair::ConnectionPair;
use crate::moves::sql::fence::WriteFence;
use crate::moves::sql::routed::RoutedCopier;
use crate::postgres::session::PgSession;
use crate::schema::apply::{ApplyPauseGuard, SchemaApplier};
use crate::server::idle_connection::IdleConnection;
use crate::state::worker::WorkerContext;
use atoll_common::failpoint;
use atoll_proto::internal::catalog_copy::Takeover;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveResponse, MoveSpec};
use atoll_proto::{CatalogVersion, MoveId, error_chain};
use parking_lot::Mutex as StdMutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::JoinHandle;

/// Time that a command waits for the catalog change that started its phase. Coordinators send both at once.
const CATALOG_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Executes move commands on this worker's PostgreSQL server.
///
/// Commands for one move run one at a time, and different moves run concurrently. A command runs
/// only if its `phase_version`, the fencing token, is at least the highest one that the server has
/// recorded for the move.
pub struct MoveExecutor {
    pub(super) worker: Arc<WorkerContext>,
    pub(super) applier: Arc<SchemaApplier>,
    /// `None` without an `[archive]` section.
    pub(super) archiver: Option<Arc<Archiver>>,
    queues: StdMutex<HashMap<MoveId, Arc<CommandQueue>>>,
}

/// Serializes the commands of one move.
struct CommandQueue {
    /// Locked for the duration of each command.
    resources: Mutex<MoveResources>,
    /// The highest `phase_version` of any command, including those that still wait for the lock.
    newest_phase: watch::Sender<CatalogVersion>,
}

/// The in-memory state of one move between commands. Dropping it releases a held fence.
#[derive(Default)]
pub(super) struct MoveResources {
    /// Reused between commands, because connecting takes longer than the cutover's statements.
    idle_connection: IdleConnection,
    pub(super) connections: ConnectionPair,
    pub(super) fence: Option<HeldFence>,
    /// The source's session that keeps the snapshot of its checksums importable.
    pub(super) snapshot_exporter: Option<PgSession>,
    pub(super) copier: RoutedCopier,
    pub(super) archive_wait: ArchiveWait,
}

/// A fence that a background task holds until `RetireSchema` arrives or the write pause limit
/// expires.
pub(super) struct HeldFence {
    pub(super) marker: u64,
    /// The time of the lock request, which starts the write pause.
    pub(super) requested_at: Instant,
    pub(super) phase_version: CatalogVersion,
    /// Sending makes the task retire the schema. Dropping the sender releases the lock.
    pub(super) retire_tx: oneshot::Sender<()>,
    pub(super) task: JoinHandle<Result<(), MoveCommandError>>,
}

impl MoveExecutor {
    /// Creates an executor. It pauses `applier` while it retires a schema or undoes a rename.
    pub fn new(worker: Arc<WorkerContext>, applier: Arc<SchemaApplier>, archiver: Option<Arc<Archiver>>) -> Self {
        Self { worker, applier, archiver, queues: StdMutex::default() }
    }

    /// Executes a command and publishes the outcome in the agent's status.
    ///
    /// # Errors
    ///
    /// Fails if the command is stale or for another cluster, if the server is not ready, or if the
    /// step itself fails.
    ///
    /// # Cancel safety
    ///
    /// The command runs in its own task and continues if the caller is dropped, so a lost
    /// connection to the leader cannot leave a step half done.
    pub async fn execute(self: &Arc<Self>, command: MoveCommand) -> Result<MoveResponse, MoveCommandError> {
        let executor = Arc::clone(self);
        let id = command.spec.id;
        let operation = command.operation;

        let task = tokio::spawn(async move {
            let result = executor.execute_serialized(command).await;
            executor.publish_wait_reason(id, &result);
            result
        });
        let panicked = || MoveCommandError::NotReady { reason: "the command's task panicked".to_owned() };
        let result = task.await.unwrap_or_else(|_| Err(panicked()));

        match &result {
            Ok(response) => tracing::debug!(%id, ?operation, done = response.done, "executed a move command"),
            Err(error) => {
                tracing::info!(%id, ?operation, error = error_chain(error), "failed to execute a move command")
            }
        }

        result
    }

    /// Publishes the reason that the move is waiting. The leader retries a failed command for
    /// minutes before it fails the move, and operators need the cause sooner.
    fn publish_wait_reason(&self, id: MoveId, result: &Result<MoveResponse, MoveCommandError>) {
        let wait_reason = match result {
            Ok(response) => response.wait_reason.clone(),
            Err(MoveCommandError::Stale { .. } | MoveCommandError::WrongCluster) => return,
            Err(MoveCommandError::NotReady { reason } | MoveCommandError::Impossible { reason }) => {
                Some(reason.clone())
            }
            Err(error @ MoveCommandError::Postgres { .. }) => {
                Some(format!("the last attempt failed: {}", error_chain(error)))
            }
        };

        self.worker.status.set_move_wait_reason(id, wait_reason);
    }

    async fn execute_serialized(&self, command: MoveCommand) -> Result<MoveResponse, MoveCommandError> {
        self.validate(&command)?;
        if !self.worker.catalog.wait_for(command.based_on, CATALOG_WAIT_TIMEOUT).await {
            let reason = "the worker has not stored the catalog change that started this phase".to_owned();
            return Err(MoveCommandError::NotReady { reason });
        }

        let queue = self.queue_for(command.spec.id);
        queue.newest_phase.send_modify(|newest| *newest = command.phase_version.max(*newest));

        let is_cleanup = matches!(
            command.operation,
            MoveOperation::DropProgress | MoveOperation::DropCopy | MoveOperation::DropMarkers
        );
        if is_cleanup {
            // An earlier command may still be running and holding the move's mutex. Its work is
            // obsolete, so terminate its sessions.
            sql::terminate_sessions(&self.worker.connect_options(), &command.spec).await?;
        }

        let mut resources = queue.resources.lock().await;
        let session = if is_cleanup {
            resources.idle_connection = IdleConnection::default();
            resources.connections = ConnectionPair::default();
            sql::connect_for_cleanup(&self.worker.connect_options(), &command.spec).await?
        } else {
            let connect = async { sql::connect(&self.worker.connect_options(), &command.spec).await };
            resources.idle_connection.take_or_connect(&self.worker, connect).await?
        };

        if !sql::advance_phase_version(&session, command.spec.id, command.phase_version).await? {
            return Err(MoveCommandError::Stale { id: command.spec.id });
        }

        failpoint::pause_at(|| failpoint_name("before", command.operation)).await;
        // An interrupted step drops its sessions, which rolls back its transactions.
        let result = tokio::select! {
            biased;
            () = queue.wait_until_superseded(command.phase_version), if is_interruptible(&command) => {
                Err(MoveCommandError::Stale { id: command.spec.id })
            }
            result = Box::pin(self.dispatch(&mut resources, &session, &command)) => result,
        };

        let is_done = result.as_ref().is_ok_and(|response| response.done);
        if is_done && matches!(command.operation, MoveOperation::TakeOver { .. }) {
            let takeover = Takeover { id: command.spec.id, phase_version: command.phase_version };
            self.worker.catalog.record_takeover(takeover).await;
        }

        // After a failure, the session may be in a transaction.
        let session = result.is_ok().then_some(session);
        failpoint::pause_at(|| failpoint_name("after", command.operation)).await;

        let needs_session = !is_cleanup && command.operation != MoveOperation::DropRetiredSchema;
        if let Some(session) = session.filter(|_| needs_session) {
            resources.idle_connection.store(session);
        }
        result
    }

    async fn dispatch(
        &self,
        resources: &mut MoveResources,
        session: &PgSession,
        command: &MoveCommand,
    ) -> Result<MoveResponse, MoveCommandError> {
        match command.operation {
            MoveOperation::PrepareSource
            | MoveOperation::WriteMarker
            | MoveOperation::ChecksumSource
            | MoveOperation::Fence { .. }
            | MoveOperation::RetireSchema
            | MoveOperation::DropMarkers
            | MoveOperation::DropRetiredSchema => Box::pin(source::execute(self, resources, session, command)).await,
            MoveOperation::CreateCopy
            | MoveOperation::CopyRows
            | MoveOperation::BuildIndexes
            | MoveOperation::CatchUp
            | MoveOperation::FreezeCopy
            | MoveOperation::ChecksumCopy
            | MoveOperation::TakeOver { .. }
            | MoveOperation::DropProgress
            | MoveOperation::DropCopy => Box::pin(target::execute(self, resources, session, command)).await,
            MoveOperation::UndoRetire | MoveOperation::UndoTakeOver => {
                // Release the fence first. The schemas then either keep their names or get them back
                // below. A group that is on both sides undoes both, because the catalog has already
                // ruled out the switch.
                *resources = MoveResources::default();
                let _apply_guard = self.pause_schema_applier().await?;
                sql::schemas::undo_renames(session, &command.spec).await?;
                Ok(MoveResponse::done())
            }
        }
    }

    fn validate(&self, command: &MoveCommand) -> Result<(), MoveCommandError> {
        let membership = self.worker.membership().ok_or(MoveCommandError::WrongCluster)?;
        if membership.cluster_id != command.cluster_id {
            return Err(MoveCommandError::WrongCluster);
        }

        if membership.group != command.spec.group {
            let reason = format!("this worker belongs to group {}, not {}", membership.group, command.spec.group);
            return Err(MoveCommandError::NotReady { reason });
        }

        self.worker.server.check_ready().map_err(|reason| MoveCommandError::NotReady { reason })?;
        let Some(desired) = self.applier.current().borrow().clone() else {
            let reason = "the agent has not received a desired state yet".to_owned();
            return Err(MoveCommandError::NotReady { reason });
        };

        // A restore must find a move in the stored catalog if it finds the move's retired schemas.
        let started_at = CatalogVersion(command.spec.id.0);
        if command.operation == MoveOperation::PrepareSource && self.applier.lacks_catalog_copy(started_at) {
            let reason = "the source has not stored a catalog that contains the move yet".to_owned();
            return Err(MoveCommandError::NotReady { reason });
        }

        // The fencing token of a finished move is deleted from `atoll.moves`, so only the desired
        // state can reject that move's delayed commands.
        if desired.catalog_version >= command.phase_version && desired.is_move_finished(command.spec.id) {
            return Err(MoveCommandError::Stale { id: command.spec.id });
        }

        Ok(())
    }

    /// Returns the move's queue, and evicts those of finished moves that are not in use.
    fn queue_for(&self, id: MoveId) -> Arc<CommandQueue> {
        let desired = self.applier.current().borrow().clone();
        let is_finished = |move_id: MoveId| desired.as_ref().is_some_and(|desired| desired.is_move_finished(move_id));

        let mut queues = self.queues.lock();
        queues.retain(|move_id, entry| *move_id == id || !is_finished(*move_id) || Arc::strong_count(entry) > 1);

        let queue = queues.entry(id).or_insert_with(|| {
            let newest_phase = watch::Sender::new(CatalogVersion(0));
            Arc::new(CommandQueue { resources: Mutex::default(), newest_phase })
        });
        Arc::clone(queue)
    }

    /// Returns true if the desired state places any target on this server, at the move's target
    /// generation. A generation numbers the shard's placements.
    pub(super) fn is_placed_here(&self, spec: &MoveSpec) -> bool {
        let desired = self.applier.current().borrow().clone();
        let mut placed = desired.iter().flat_map(|desired| &desired.shards);
        placed.any(|placed| {
            placed.generation == spec.target_generation
                && spec.local_targets().any(|target| target.shard == placed.shard)
        })
    }

    /// Waits briefly for a running apply to finish. No desired state is applied while the returned
    /// guard is held.
    pub(super) async fn pause_schema_applier(&self) -> Result<ApplyPauseGuard, MoveCommandError> {
        let busy = || MoveCommandError::NotReady { reason: "a desired state is being applied".to_owned() };
        self.applier.pause().await.ok_or_else(busy)
    }
}

impl CommandQueue {
    /// Completes once a command of a later phase has arrived.
    async fn wait_until_superseded(&self, phase_version: CatalogVersion) {
        let mut newest_phase = self.newest_phase.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = newest_phase.wait_for(|newest| *newest > phase_version).await;
    }
}

impl HeldFence {
    /// Spawns a task that holds the fence and `apply_guard`. Unless the task is signalled to retire
    /// the schema within `max_hold`, it releases both and changes nothing.
    pub(super) fn new(
        fence: WriteFence,
        apply_guard: ApplyPauseGuard,
        phase_version: CatalogVersion,
        max_hold: Duration,
    ) -> Self {
        let marker = fence.marker;
        let requested_at = fence.requested_at;

        let (retire_tx, retire_rx) = oneshot::channel();
        let task = tokio::spawn(async move {
            let _apply_guard = apply_guard;
            match tokio::time::timeout(max_hold, retire_rx).await {
                Ok(Ok(())) => Ok(fence.retire().await?),
                Ok(Err(_)) | Err(_) => {
                    Err(MoveCommandError::NotReady { reason: "the write lock was released".to_owned() })
                }
            }
        });

        Self { marker, requested_at, phase_version, retire_tx, task }
    }
}

/// Returns true if a command of a later phase interrupts `command`.
///
/// These steps can take long, or wait for another server. On a group that is also
/// a source, they would delay the rollback of a cutover, and with it the shard's writes.
fn is_interruptible(command: &MoveCommand) -> bool {
    matches!(
        command.operation,
        MoveOperation::CreateCopy
            | MoveOperation::CopyRows
            | MoveOperation::BuildIndexes
            | MoveOperation::CatchUp
            | MoveOperation::ChecksumSource
            | MoveOperation::ChecksumCopy
            | MoveOperation::TakeOver { .. }
    )
}

/// Returns the name of the failpoint before or after a step, such as `before-fence`.
fn failpoint_name(when: &str, operation: MoveOperation) -> String {
    let operation = serde_json::to_value(operation).unwrap_or_default();
    format!("{when}-{}", operation["do"].as_str().unwrap_or_default())
}
