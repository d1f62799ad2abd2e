//! Commands that add, update and remove the records of coordinators.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection, Coordinator};
use atoll_proto::CoordinatorId;

impl Catalog {
    pub(super) fn add_coordinator(&mut self, version: u64, coordinator: Coordinator) -> CommandOutcome {
        if self.cluster.is_none() {
            return CommandOutcome::Rejected(CommandRejection::NotInitialized);
        }

        let existing = self.coordinators.iter().find(|(_, existing)| existing.internal == coordinator.internal);
        let id = match existing {
            Some((id, _)) => *id,
            None => CoordinatorId(version),
        };

        self.coordinators.insert(id, coordinator);
        CommandOutcome::CoordinatorAdded { id }
    }

    pub(super) fn remove_coordinator(&mut self, id: CoordinatorId) -> CommandOutcome {
        match self.coordinators.remove(&id) {
            Some(_) => CommandOutcome::Done,
            None => CommandOutcome::Unchanged,
        }
    }

    pub(super) fn set_coordinator_addresses(&mut self, id: CoordinatorId, addresses: Coordinator) -> CommandOutcome {
        match self.coordinators.get_mut(&id) {
            Some(coordinator) if *coordinator != addresses => {
                *coordinator = addresses;
                CommandOutcome::Done
            }
            Some(_) | None => CommandOutcome::Unchanged,
        }
    }
}
