//! Replaces the catalog with a copy from the workers. See `docs/explanation/catalog-recovery.md`.

use super::{Catalog, CommandOutcome, RECOVERY_VERSION_GAP};
use crate::moves::PhaseResult;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::{CatalogVersion, MoveId};

impl Catalog {
    /// Installs `recovered`, but keeps the current coordinators. `index` is the command's log index.
    pub(super) fn recover_catalog(
        &mut self,
        index: u64,
        decided_at: CatalogVersion,
        recovered: Self,
        taken_over: &[MoveId],
    ) -> CommandOutcome {
        if self.version != decided_at {
            return CommandOutcome::Unchanged;
        }

        // The lost coordinators may have issued versions and IDs that no worker has stored.
        let version = self.version_at(index).max(recovered.version.0) + RECOVERY_VERSION_GAP;
        *self = Self {
            format: self.format,
            version_offset: version - index,
            coordinators: std::mem::take(&mut self.coordinators),
            ..recovered
        };

        // A member accepts only a state with a higher version, and may have one of another history.
        for state in self.groups.values_mut().filter_map(|group| group.replication.as_mut()) {
            state.changed_at = CatalogVersion(version);
        }

        for id in taken_over {
            let Some(job) = self.moves.get(id) else { continue };
            self.advance_move(version, *id, job.changed_at, MovePhase::Switching, PhaseResult::default());
        }

        // A diverged catalog may have removed the markers or the copy that a move needs.
        self.abort_moves(version, "the catalog was recovered", |_| true);
        CommandOutcome::Done
    }
}
