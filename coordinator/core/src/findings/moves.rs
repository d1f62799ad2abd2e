//! Moves that do not get through, or left something.
//!
//! And whether shards can move from a worker's server, and to it. A managed one can do both; of others it is their owner's to see to, who may
//! want no moves: PostgreSQL's own settings do not allow them.

use super::{KnownWorker, Standstill};
use atoll_proto::agent::MoveFacts;
use atoll_proto::finding::{Finding, FindingCode, Severity};

/// A verification or cut-over that was given up so often is worth a word.
const STUCK_FROM_ATTEMPTS: u32 = 3;
/// So is a standstill of so long. Shorter ones are usual: a move from a server waits for the copy of one to there.
const STUCK_FROM_SECONDS: u64 = 300;

/// What is known of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMove {
    /// Its id.
    pub id: u64,
    /// Its shard.
    pub shard: u32,
    /// Verifications that were given up; once one held, cut-overs that were.
    pub attempts: u32,
    /// None where it waits for nothing.
    pub standstill: Option<Standstill>,
    /// Whether it is over.
    pub is_over: bool,
}

pub(super) fn of_a_move(of: &KnownMove) -> Option<Finding> {
    let KnownMove { id, shard, attempts, standstill, is_over } = of;
    let subject = format!("move {id}");
    if *is_over {
        return Some(Finding {
            severity: Severity::Warning,
            code: FindingCode::MoveLeftThings,
            subject,
            detail: format!(
                "move {id} of shard {shard} is over, and a server still holds what it made: it does not answer, somebody \
                 reads the old copy, or the target may lack the shard's rows"
            ),
            action: format!(
                "see what it waits for: atoll move show {id}. When that is over, what is left goes by itself"
            ),
        });
    }
    if let Some(Standstill { waits, seconds }) = standstill
        && *seconds >= STUCK_FROM_SECONDS
    {
        return Some(Finding {
            severity: Severity::Warning,
            code: FindingCode::MoveStuck,
            subject,
            detail: format!("move {id} of shard {shard} has got no further for {} min: {waits}", seconds / 60),
            action: format!("see to that (docs/operations.md, \"Moving a shard\"), or: atoll move cancel {id}"),
        });
    }
    (*attempts >= STUCK_FROM_ATTEMPTS).then(|| Finding {
        severity: Severity::Warning,
        code: FindingCode::MoveStuck,
        subject,
        detail: format!(
            "move {id} of shard {shard} has given its verification or cut-over up {attempts} times: something holds its \
             tables"
        ),
        action: format!("end long transactions on the source, wait for a quieter hour, or: atoll move cancel {id}"),
    })
}

/// What a server lacks to give shards away, or to take them. Of one that is down nothing newer can be known.
pub(super) fn of_a_server(worker: &KnownWorker) -> Option<Finding> {
    cannot_move(&worker.name, worker.move_facts.filter(|_| worker.up)?)
}

/// The same of a worker of which these are the facts.
pub fn cannot_move(worker: &str, facts: MoveFacts) -> Option<Finding> {
    let direction = match (facts.can_give(), facts.can_take()) {
        (true, true) => return None,
        (false, true) => "from",
        (true, false) => "to",
        (false, false) => "from or to",
    };
    let MoveFacts { logical_log, role, slots, subscriptions, slots_unbounded: _ } = facts;
    let needed = [
        (logical_log, "wal_level is not logical", "set wal_level = logical and start the server anew"),
        (role, "no role atoll_move may replicate", "make that role, with the right to replicate"),
        (slots, "the agent's user may not replicate", "give that user the right to replicate"),
        (subscriptions, "the agent's user may not subscribe", "grant that user pg_create_subscription"),
    ];
    let missing = || needed.iter().filter(|(there, _, _)| !there);
    let lacks: Vec<&str> = missing().map(|(_, lack, _)| *lack).collect();
    let actions: Vec<&str> = missing().map(|(_, _, action)| *action).collect();
    Some(Finding {
        severity: Severity::Info,
        code: FindingCode::CannotMoveShards,
        subject: format!("worker {worker}"),
        detail: format!("no shard can move {direction} {worker}: {}", lacks.join(", ")),
        action: format!("{} (docs/operations.md, \"An existing server\")", actions.join("; ")),
    })
}

/// The setting holds for all slots of a server, its owner's standbys' too: so it is theirs to choose.
pub(super) fn of_unbounded_slots(worker: &KnownWorker) -> Option<Finding> {
    let KnownWorker { name, up, move_facts, .. } = worker;
    move_facts.is_some_and(|facts| *up && facts.can_give() && facts.slots_unbounded).then(|| Finding {
        severity: Severity::Info,
        code: FindingCode::SlotsUnbounded,
        subject: format!("worker {name}"),
        detail: format!("a move from {name} that stands still would keep its log until the disk is full"),
        action:
            "set max_slot_wal_keep_size to what the disk can spare, such as 4GB, and reload the server: then such a \
                 move fails, and the shard stays. The bound holds for your own slots too"
                .to_owned(),
    })
}

pub(super) fn of_unplaced_rows(worker: &KnownWorker) -> Option<Finding> {
    let KnownWorker { name, unplaced, .. } = worker;
    (!unplaced.is_empty()).then(|| Finding {
        severity: Severity::Error,
        code: FindingCode::RowsUnplaced,
        subject: format!("worker {name}"),
        detail: format!(
            "worker {name} has rows that no request finds, in {}: the catalog or a server was put back to before a move",
            unplaced.join(", ")
        ),
        action: "they may be the only ones of their shard, or out of date: drop nothing before you have read \"Rows that the catalog has lost\" \
                 in docs/operations.md"
            .to_owned(),
    })
}

pub(super) fn of_emptied_shards(worker: &KnownWorker) -> Option<Finding> {
    let KnownWorker { name, emptied, .. } = worker;
    let first = emptied.first()?;
    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::ShardEmptied,
        subject: format!("worker {name}"),
        detail: format!(
            "worker {name} lacked tables in {}: the agent recreated them empty, so requests miss their earlier entries",
            emptied.join(", ")
        ),
        action: format!(
            "bring the entries back (docs/operations.md, \"Rows that the catalog has lost\"), then end this for each by SQL: \
             comment on schema {first} is null"
        ),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const ALL: MoveFacts =
        MoveFacts { logical_log: true, role: true, slots: true, subscriptions: true, slots_unbounded: false };

    fn found(facts: Option<MoveFacts>, up: bool) -> Option<Finding> {
        of_a_server(&KnownWorker { name: "w2".to_owned(), up, move_facts: facts, ..KnownWorker::default() })
    }

    #[test]
    fn a_server_that_has_all_is_well_and_of_an_older_agents_nothing_is_known() {
        assert_eq!((found(Some(ALL), true), found(None, true)), (None, None));
        assert_eq!(found(Some(MoveFacts { role: false, ..ALL }), false), None, "it is down");
    }

    #[test]
    fn slots_without_a_bound_matter_where_shards_can_leave() {
        let is_told = |facts| {
            of_unbounded_slots(&KnownWorker { up: true, move_facts: Some(facts), ..KnownWorker::default() }).is_some()
        };
        let unbounded = MoveFacts { slots_unbounded: true, ..ALL };
        assert_eq!([ALL, unbounded, MoveFacts { logical_log: false, ..unbounded }].map(is_told), [false, true, false]);
    }

    #[test]
    fn what_is_missing_says_which_way_shards_cannot_move() {
        let of = |facts| found(Some(facts), true).unwrap();
        let small = of(MoveFacts { logical_log: false, ..ALL });
        assert_eq!(small.severity, Severity::Info, "so PostgreSQL comes");
        assert_eq!(small.detail, "no shard can move from w2: wal_level is not logical");
        assert!(small.action.starts_with("set wal_level = logical"), "{}", small.action);
        let to = of(MoveFacts { subscriptions: false, ..ALL });
        assert_eq!(to.detail, "no shard can move to w2: the agent's user may not subscribe");
        let both = of(MoveFacts { role: false, slots: false, subscriptions: false, ..ALL });
        let lacks = [
            "no role atoll_move may replicate",
            "the agent's user may not replicate",
            "the agent's user may not subscribe",
        ];
        assert_eq!(both.detail, format!("no shard can move from or to w2: {}", lacks.join(", ")));
    }
}
