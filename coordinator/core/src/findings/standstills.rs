//! Moves that stand still. What a move waits for may last for ever, a forgotten transaction for one, and no try fails meanwhile.

use atoll_proto::moves::{IndexProgress, MovePhase, MoveSeen};
use atoll_proto::{CatalogVersion, MoveId};
use std::collections::BTreeMap;

/// A move that waits, and gets no further.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standstill {
    /// What for, in its agent's words.
    pub waits: String,
    /// For how long that was seen.
    pub seconds: u64,
}

/// What is seen of a move at one look.
#[derive(Debug, Clone)]
pub struct MoveLook {
    /// The move.
    pub id: MoveId,
    /// Its phase.
    pub phase: MovePhase,
    /// When that began.
    pub changed_at: CatalogVersion,
    /// What the source's agent said last.
    pub source: Option<MoveSeen>,
    /// What the target's did.
    pub target: Option<MoveSeen>,
}

/// How far a move is.
#[derive(Debug, Clone)]
struct Progress {
    changed_at: CatalogVersion,
    /// Rows copied, indexes built.
    made: Option<(Option<u64>, Option<IndexProgress>)>,
    lag_bytes: Option<u64>,
}

impl Progress {
    /// Lag grows by itself, and falls only when the target confirms something.
    fn is_beyond(&self, then: &Self) -> bool {
        let catches_up = self.lag_bytes.zip(then.lag_bytes).is_some_and(|(now, then)| now < then);
        self.changed_at != then.changed_at || self.made != then.made || catches_up
    }
}

/// The moves that waited at the last look.
#[derive(Debug, Clone, Default)]
pub struct Standstills(BTreeMap<MoveId, (Progress, Standstill)>);

impl Standstills {
    /// After another look, so many `seconds` later. Progress begins the count anew: a failure is still told while the next try works for hours.
    pub fn after(&self, seconds: u64, looks: impl IntoIterator<Item = MoveLook>) -> Self {
        let standing = |MoveLook { id, phase, changed_at, source, target }| {
            let made = target.as_ref().map(|seen| (seen.rows, seen.indexes));
            // In other phases it wavers with the source's writes, while the move waits for something else.
            let lag_bytes = source.as_ref().and_then(|seen| seen.lag_bytes).filter(|_| phase == MovePhase::CatchingUp);
            let progress = Progress { changed_at, made, lag_bytes };
            let waits = source.into_iter().chain(target).find_map(|seen| seen.waits)?;
            let before = self.0.get(&id).filter(|(then, _)| !progress.is_beyond(then));
            let seconds = before.map_or(0, |(_, before)| before.seconds + seconds);
            Some((id, (progress, Standstill { waits, seconds })))
        };
        Self(looks.into_iter().filter_map(standing).collect())
    }

    /// None of a move that did not wait.
    pub fn of(&self, id: MoveId) -> Option<Standstill> {
        self.0.get(&id).map(|(_, standstill)| standstill.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_counts_while_a_move_waits_and_gets_no_further() {
        let (id, mut known) = (MoveId(1), Standstills::default());
        let mut look = |version, rows, waits: Option<&str>| {
            let source = Some(MoveSeen { waits: waits.map(str::to_owned), ..MoveSeen::of(id) });
            let target = Some(MoveSeen { rows: Some(rows), ..MoveSeen::of(id) });
            known = known.after(
                10,
                [MoveLook { id, phase: MovePhase::Copying, changed_at: CatalogVersion(version), source, target }],
            );
            known.of(id).map(|standstill| standstill.seconds)
        };
        assert_eq!([look(1, 0, Some("a")), look(1, 0, Some("a")), look(1, 0, Some("b"))], [0, 10, 20].map(Some));
        assert_eq!(look(1, 5, Some("b")), Some(0), "rows came");
        assert_eq!(look(2, 5, Some("b")), Some(0), "the next phase");
        assert_eq!([look(2, 5, None), look(2, 5, Some("b"))], [None, Some(0)]);
    }

    #[test]
    fn a_copy_that_catches_up_does_not_stand_still() {
        let (id, mut known) = (MoveId(1), Standstills::default());
        let mut look = |phase, lag_bytes| {
            let source = Some(MoveSeen { lag_bytes, ..MoveSeen::of(id) });
            let target = Some(MoveSeen { waits: Some("the copy is behind".to_owned()), ..MoveSeen::of(id) });
            known = known.after(10, [MoveLook { id, phase, changed_at: CatalogVersion(1), source, target }]);
            known.of(id).map(|standstill| standstill.seconds)
        };
        let lags = [Some(800), Some(800), Some(900), Some(850), None];
        assert_eq!(lags.map(|lag| look(MovePhase::CatchingUp, lag)), [0, 10, 20, 0, 10].map(Some));
        assert_eq!(lags.map(|lag| look(MovePhase::Copying, lag)), [20, 30, 40, 50, 60].map(Some), "no rows come");
    }
}
