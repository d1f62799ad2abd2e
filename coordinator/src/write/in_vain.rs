//! Writes that would wait in vain for standbys. Where too few of a group's workers are left, and not just now, a `quorum` write is refused before
//! anything is sent: committed on the primary alone, it would be told at its deadline as one whose outcome is unknown.

use super::Writer;
use crate::error::RequestError;
use crate::targets::Place;
use atoll_proto::group::{Disk, GroupRecord};
use atoll_proto::issue::ServerIssue;
use atoll_proto::problem::{FieldError, ProblemCode};
use atoll_proto::{Durability, WorkerId};
use std::collections::BTreeSet;

/// Whose agent has been silent for so long is not just being started again, in seconds.
const GONE_AFTER: u64 = 10;

impl Writer {
    /// Refuses to write to a place that nobody would acknowledge.
    pub(super) fn refuse_in_vain(&self, place: &Place) -> Result<(), RequestError> {
        let (catalog, board) = (self.views.borrow().catalog.clone(), &self.load_agents.board);
        let group = catalog.groups.get(&place.route.group);
        let Some(group) = group.filter(|_| place.table.settings.durability == Durability::Quorum) else {
            return Ok(());
        };
        let is_unsafe =
            |issue: &ServerIssue| issue.corrected_seconds_ago.is_none() && issue.kind.blocks_quorum_writes();
        if board.status(group.primary).is_some_and(|status| status.issues.iter().any(is_unsafe)) {
            return Err(rejected(format!(
                "nothing was written: a PostgreSQL setting on the primary of group {} makes quorum writes unsafe; \
                 `atoll doctor` names the setting",
                place.route.group_name
            )));
        }
        let Some(record) = &group.record else { return Ok(()) };
        let silent = |worker| board.silent_seconds(worker);
        let told = board.lately([&record.primary.worker]);
        let is_in_vain = told.values().any(|seen| has_too_few(record, &seen.report.streaming, silent));
        // Without a primary that serves, the next one is waited for.
        if !is_in_vain || !board.has_primary(record) {
            return Ok(());
        }
        let detail = format!(
            "this try wrote nothing: a write to group {} has to be on {} workers, and too few are there; start those that \
             are down (atoll group list), or if their disks are lost: atoll group accept-loss --help",
            place.route.group_name, record.copies
        );
        Err(rejected(detail))
    }
}

fn rejected(detail: String) -> RequestError {
    let errors = vec![FieldError { pointer: String::new(), detail }];
    RequestError::NoneWritten { code: ProblemCode::NotEnoughReplicas, errors }
}

/// Whether too few workers are left for a write. Who is `streaming` from the primary counts, by its word, and who may do so in a moment: whose
/// agent was not `silent` for long, in seconds.
fn has_too_few(record: &GroupRecord, streaming: &BTreeSet<Disk>, silent: impl Fn(WorkerId) -> u64) -> bool {
    let counts = |worker: &&WorkerId| {
        **worker == record.primary.worker
            || streaming.iter().any(|disk| disk.worker == **worker)
            || silent(**worker) < GONE_AFTER
    };
    record.workers.iter().filter(counts).count() < record.copies as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::CatalogVersion;
    use atoll_proto::group::Incarnation;

    #[test]
    fn only_those_who_stay_away_are_given_up() {
        let disk = |worker| Disk { worker: WorkerId(worker), incarnation: Incarnation(1) };
        let record = GroupRecord::founded(disk(2), [2, 3, 4].map(WorkerId).into(), 2, CatalogVersion(4));
        let too_few = |streaming: &[u64], third: u64| {
            let streaming: BTreeSet<Disk> = streaming.iter().map(|worker| disk(*worker)).collect();
            has_too_few(&record, &streaming, |worker| if worker == WorkerId(3) { third } else { 60 })
        };
        assert!(too_few(&[], 10));
        assert!(!too_few(&[], 9), "it may be starting again");
        assert!(!too_few(&[3], 60), "it is only this coordinator that does not hear of it");
    }
}
