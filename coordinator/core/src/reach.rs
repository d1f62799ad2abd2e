//! Which coordinators are cut off from workers. One alone can't tell a worker that is down from a way that is; so each says whom it hears,
//! and a worker that one has lost and another hears is not down.

use atoll_proto::{CoordinatorId, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Whose agents a coordinator hears. A worker that came or went a moment ago is in neither set: others may not have noticed yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// Who has answered every time for a while.
    pub heard: BTreeSet<WorkerId>,
    /// Who has not answered at all for as long.
    pub lost: BTreeSet<WorkerId>,
}

/// Coordinators that are cut off, each with the workers that it has lost and another one hears.
pub fn cuts(reaches: &BTreeMap<CoordinatorId, Reach>) -> BTreeMap<CoordinatorId, BTreeSet<WorkerId>> {
    let is_heard = |worker: &WorkerId| reaches.values().any(|reach| reach.heard.contains(worker));
    let cut = |(id, reach): (&CoordinatorId, &Reach)| {
        let workers: BTreeSet<WorkerId> = reach.lost.iter().copied().filter(is_heard).collect();
        (!workers.is_empty()).then_some((*id, workers))
    };
    reaches.iter().filter_map(cut).collect()
}

/// Why the catalog's leader can't order a worker about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Silence {
    /// Its agent or its server answers nobody.
    Down,
    /// Others hear it, and this coordinator, which leads, does not.
    LeaderCutOff(CoordinatorId),
}

/// What coordinator `this` can say of that; none where nothing is known to be in the way. `is_up` is what it sees of the worker itself, and
/// `cuts` are those of [`cuts`].
pub fn silence(
    worker: WorkerId,
    is_up: bool,
    this: CoordinatorId,
    leader: Option<CoordinatorId>,
    cuts: &BTreeMap<CoordinatorId, BTreeSet<WorkerId>>,
) -> Option<Silence> {
    let is_cut_off = |id: &CoordinatorId| cuts.get(id).is_some_and(|lost| lost.contains(&worker));
    let is_down = !is_up && !is_cut_off(&this);
    leader.filter(is_cut_off).map(Silence::LeaderCutOff).or(is_down.then_some(Silence::Down))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workers(ids: &[u64]) -> BTreeSet<WorkerId> {
        ids.iter().copied().map(WorkerId).collect()
    }

    #[test]
    fn of_cuts_only_that_of_the_leader_holds_orders_up() {
        let (one, other) = (CoordinatorId(1), CoordinatorId(2));
        let cuts = [(one, workers(&[1]))].into();
        let said = |worker, is_up, this, leader| silence(WorkerId(worker), is_up, this, Some(leader), &cuts);
        assert_eq!(said(1, false, one, one), Some(Silence::LeaderCutOff(one)));
        assert_eq!(said(1, true, other, one), Some(Silence::LeaderCutOff(one)));
        assert_eq!(said(1, false, one, other), None);
        assert_eq!(said(2, false, one, one), Some(Silence::Down));
        assert_eq!(said(2, true, one, one), None);
    }

    #[test]
    fn who_has_lost_a_worker_that_another_hears_is_cut_off() {
        let reach =
            |id, heard: &[u64], lost: &[u64]| (CoordinatorId(id), Reach { heard: workers(heard), lost: workers(lost) });
        // Worker 2 is down, and 3 has just come back.
        let reaches = [reach(1, &[], &[1, 2, 3]), reach(2, &[1], &[2]), reach(3, &[], &[])].into();
        assert_eq!(cuts(&reaches), [(CoordinatorId(1), workers(&[1]))].into());
    }
}
