//! Looks for proof that the primary continues the local data's history, before the member follows the
//! primary or lets it overwrite the data directory.

use super::{ControlLoop, ControlLoopError, WAL_COMPARE_INTERVAL, WAL_COMPARE_TIMEOUT};
use crate::replication::persisted::PersistedMemberState;
use crate::replication::replica::ReplicaError;
use crate::state::issues::IssueSource;
use atoll_proto::internal::replication::{LocalState, MemberAction, PostgresState, ReplicationState, WalCompatibility};
use atoll_proto::internal::server_issue::IssueKind;
use std::time::Instant;
use tokio::time::timeout;

impl ControlLoop<'_> {
    /// Returns [`WalCompatibility::Ahead`] or [`WalCompatibility::Unrelated`] if the member must keep its
    /// data instead of executing `action`.
    ///
    /// # Errors
    ///
    /// Fails if `action` would overwrite data that may hold writes, and the primary cannot be queried.
    pub(super) async fn reason_to_keep_data(
        &mut self,
        persisted: &PersistedMemberState,
        state: &ReplicationState,
        local: &LocalState,
        action: &MemberAction,
    ) -> Result<Option<WalCompatibility>, ControlLoopError> {
        let overwrites = matches!(action, MemberAction::Rewind { .. } | MemberAction::BaseBackup { .. });

        // Only a new primary that has all of the local WAL ends an earlier case.
        if let Some(primary) = persisted.ahead_of {
            if primary == state.primary || !matches!(action, MemberAction::Follow { .. }) {
                return Ok(Some(WalCompatibility::Ahead));
            }
            self.member.set_ahead_of(None)?;
        }

        // The position of a streaming standby can include a partial record, so it detaches first.
        let is_ahead = local.wal_compatibility == WalCompatibility::Ahead && local.server == PostgresState::Detached;
        if !is_ahead && !overwrites {
            return Ok(None);
        }

        // The WAL positions of unrelated servers are not comparable, so this check comes first.
        if self.is_primary_unrelated(persisted, state).await? {
            return Ok(Some(WalCompatibility::Unrelated));
        }

        if is_ahead {
            self.member.set_ahead_of(Some(state.primary))?;
        }
        Ok(is_ahead.then_some(WalCompatibility::Ahead))
    }

    /// Compares the system identifiers. Only a recent mismatch is reused, never a match.
    async fn is_primary_unrelated(
        &mut self,
        persisted: &PersistedMemberState,
        state: &ReplicationState,
    ) -> Result<bool, ReplicaError> {
        if let Some((primary, checked_at)) = self.unrelated_primary
            && primary == state.primary
            && checked_at.elapsed() < WAL_COMPARE_INTERVAL
        {
            return Ok(true);
        }

        let address = persisted.servers.get(&state.primary.worker);
        let address = address.ok_or(ReplicaError::NotReady("the primary's address is not known yet"))?;
        let registered = self.worker.identity().server_info.map(|info| info.system_identifier);

        let check = timeout(WAL_COMPARE_TIMEOUT, self.member.replica.is_unrelated_to(address, registered.as_deref()));
        let is_unrelated =
            check.await.map_err(|_| ReplicaError::NotReady("timed out reading the primary's system identifier"))??;

        self.unrelated_primary = is_unrelated.then(|| (state.primary, Instant::now()));
        Ok(is_unrelated)
    }

    /// Reports to coordinators whether the member keeps data that the primary lacks, and logs a new case.
    pub(super) fn report_kept_data(&mut self, local: &LocalState) {
        let compatibility = local.wal_compatibility;
        let keeps_data = compatibility.must_keep_data() && !matches!(local.server, PostgresState::Following { .. });
        if keeps_data == self.keeps_data {
            return;
        }
        self.keeps_data = keeps_data;

        let data_dir = self.member.replica.layout.data_dir().display().to_string();
        if keeps_data {
            tracing::error!(
                data_dir,
                ?compatibility,
                "keeping a data directory that may hold writes which the primary lacks; run `atoll doctor`"
            );
        }

        let is_unrelated = compatibility == WalCompatibility::Unrelated;
        let issue = keeps_data.then_some(IssueKind::DataKept { data_dir, is_unrelated });
        self.worker.status.issues.set(IssueSource::Lineage, Vec::from_iter(issue));
    }
}
