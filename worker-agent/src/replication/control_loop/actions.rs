//! Executes the actions that the control loop chooses.
//!
//! A group's *generation* is its failover epoch. An *incarnation* identifies one data directory of
//! a worker, and each base backup starts a new one.

use super::{ControlLoop, ControlLoopError};
use crate::config::machine::disk_space;
use crate::replication::persisted::{PersistedMemberState, RepairMethod};
use crate::replication::replica::ReplicaError;
use crate::replication::retry_policy::{backup_delay, count_failed_start};
use crate::server::supervisor::exited_due_to_bad_data;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{
    GroupPhase, LocalState, MemberAction, MemberReport, PostgresState, ReplicaId, ReplicationState,
};
use std::time::Instant;

impl ControlLoop<'_> {
    /// Executes one action. A rewind or base backup returns only when it has ended or the
    /// generation has changed.
    pub(super) async fn execute(
        &mut self,
        action: &MemberAction,
        persisted: &PersistedMemberState,
        state: &ReplicationState,
        replica_id: ReplicaId,
        local: &LocalState,
    ) -> Result<(), ControlLoopError> {
        debug_assert!(
            local.replica == replica_id && replica_id.incarnation == persisted.incarnation,
            "an action applies to the data directory that was observed"
        );

        let replica = &self.member.replica;
        match action {
            MemberAction::Nothing => {}
            MemberAction::Stop => {
                if let (GroupPhase::HandingOver { .. }, PostgresState::Primary) = (state.phase, local.server) {
                    // Draining is best effort. The shutdown aborts the remaining transactions.
                    let _ = replica.drain(replica_id, &state.synchronous_set, state.synchronous_quorum).await;
                }

                if state.phase == GroupPhase::Steady {
                    replica.stop().await;
                } else {
                    replica.stop_for_successor().await;
                }
            }
            MemberAction::StartPrimary => replica.start_primary(),
            MemberAction::StartDetached => {
                let crashed_on_data = exited_due_to_bad_data(&replica.layout);
                replica.start_detached()?;
                let space = disk_space(replica.layout.data_dir());
                self.failed_starts = if crashed_on_data { count_failed_start(self.failed_starts, space) } else { 0 };
            }
            MemberAction::Detach => replica.detach().await?,
            MemberAction::Follow { worker } => {
                replica.follow(replica_id, local.position, *worker, &persisted.servers).await?
            }
            MemberAction::Promote => replica.promote().await?,
            MemberAction::RecordGeneration => replica.record_generation(state.generation).await?,
            MemberAction::ApplySynchronousSet { .. } => {
                replica.apply_synchronous_set(replica_id, state, local.synchronous_set.is_none()).await?
            }
            MemberAction::Rewind { from } => self.rewind(persisted, state, replica_id, from.worker).await?,
            MemberAction::BaseBackup { from } => {
                self.base_backup(persisted, state, replica_id, from.worker, local.damaged).await?
            }
        }

        Ok(())
    }

    async fn rewind(
        &mut self,
        persisted: &PersistedMemberState,
        state: &ReplicationState,
        replica_id: ReplicaId,
        source: WorkerId,
    ) -> Result<(), ControlLoopError> {
        let replica = &self.member.replica;
        let servers = &persisted.servers;

        // A retry has passed this check. Later primaries inherit the timeline, so the result still applies.
        let is_retry = persisted.unusable.is_some();
        if !is_retry && !self.until_generation_changes(state, replica.can_rewind_from(source, servers)).await? {
            tracing::info!("the primary may have used this server's timeline ID independently; taking a base backup");
            return self.base_backup(persisted, state, replica_id, source, false).await;
        }

        // Leave the data usable until the primary is ready for a rewind.
        let wal_end = self.until_generation_changes(state, replica.check_rewind_source(source, servers)).await?;

        // Record first that only a base backup can repair the data, because an interrupted rewind cannot
        // be resumed. A second `pg_rewind` would mistake what the first had copied from another primary,
        // and not yet replayed, for common history.
        self.member.mark_unusable(RepairMethod::BaseBackup)?;
        self.report_unusable(state, replica_id, true);

        let rewound = self.until_generation_changes(state, replica.rewind(replica_id, source, wal_end, servers)).await;
        // If `pg_rewind` could not connect, it changed nothing and can be retried.
        if let Err(ControlLoopError::Replica(ReplicaError::SourceUnreachable { .. })) = rewound {
            self.member.mark_unusable(RepairMethod::Rewind)?;
        }
        rewound?;

        self.member.mark_usable()?;
        Ok(())
    }

    async fn base_backup(
        &mut self,
        persisted: &PersistedMemberState,
        state: &ReplicationState,
        replica_id: ReplicaId,
        source: WorkerId,
        is_damaged: bool,
    ) -> Result<(), ControlLoopError> {
        let replica = &self.member.replica;
        let servers = &persisted.servers;

        if persisted.unusable.is_none() {
            // Keep the current incarnation until the primary is ready for a base backup.
            self.until_generation_changes(state, replica.check_backup_source(source, servers)).await?;
        }
        if is_damaged {
            tracing::warn!(
                "PostgreSQL crashes at every start: the data directory appears to be corrupt, and a base backup will \
                 replace it"
            );
            self.failed_starts = 0;
        }

        let incarnation = self.member.start_new_incarnation()?;
        debug_assert!(incarnation.0 > replica_id.incarnation.0, "replaced data never keeps its replica ID");
        let replica_id = ReplicaId { incarnation, ..replica_id };
        self.report_unusable(state, replica_id, false);

        let failing_for = self.backups_failing_since.get_or_insert_with(Instant::now).elapsed();
        let backup = async {
            tokio::time::sleep(backup_delay(failing_for)).await;
            replica.base_backup(replica_id, source, servers).await
        };
        let backup_result = self.until_generation_changes(state, backup).await;

        // The backoff only protects the primary from load. An unreachable primary had none, and neither
        // has a new one.
        if let Err(
            ControlLoopError::GenerationChanged | ControlLoopError::Replica(ReplicaError::SourceUnreachable { .. }),
        ) = backup_result
        {
            self.backups_failing_since = None;
        }
        backup_result?;

        self.member.mark_usable()?;
        Ok(())
    }

    /// Reports the data as unusable before a repair, because the loop publishes no other report
    /// until the repair ends.
    fn report_unusable(&self, state: &ReplicationState, replica_id: ReplicaId, can_rewind: bool) {
        let server = PostgresState::Unusable { can_rewind };
        self.member.cache_report(state, MemberReport::new(replica_id, state.generation, server, None));
    }

    /// Runs `operation`, and cancels it if the group's generation changes, because the primary that
    /// it reads from may then have been replaced.
    async fn until_generation_changes<T>(
        &self,
        state: &ReplicationState,
        operation: impl Future<Output = Result<T, ReplicaError>>,
    ) -> Result<T, ControlLoopError> {
        let mut state_rx = self.member.replication.subscribe();
        let generation_changed =
            state_rx.wait_for(|latest| latest.as_ref().is_some_and(|latest| latest.generation != state.generation));

        tokio::select! {
            result = operation => Ok(result?),
            _ = generation_changed => Err(ControlLoopError::GenerationChanged),
        }
    }
}
