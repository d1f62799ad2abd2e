//! Findings about shard moves: stuck moves, pending cleanup, orphaned or lost rows, and servers
//! that cannot take part in a move.
//!
//! A server that its agent manages is configured as both a source and a target. On an external
//! server, the operator must grant privileges. The operator may not want moves, so those findings
//! are only informational.

use super::MoveStall;
use super::worker_health::WorkerHealth;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::internal::agent::MoveCapabilities;

/// A move is reported as stuck after this many aborted attempts at verification or at cutover, the
/// switch of the shard to the target.
const STUCK_ATTEMPTS_THRESHOLD: u32 = 3;
/// A move is reported as stuck after stalling for this long. Shorter stalls are normal: a move may
/// wait for a standby or for the archive.
const STALL_THRESHOLD_SECONDS: u64 = 300;

/// The state of a move that is in progress or still requires cleanup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveHealth {
    pub id: u64,
    pub shard: u32,
    /// The number of aborted verification attempts or, once verification has succeeded, of aborted
    /// cutover attempts.
    pub attempts: u32,
    /// `None` if the move is not waiting for anything.
    pub stall: Option<MoveStall>,
    /// Whether the move has ended, so that only its cleanup remains.
    pub is_terminal: bool,
}

pub(super) fn move_finding(health: &MoveHealth) -> Option<Finding> {
    let MoveHealth { id, shard, attempts, stall, is_terminal } = health;
    let subject = format!("move {id}");

    if *is_terminal {
        return Some(Finding {
            severity: Severity::Warning,
            code: FindingCode::MoveCleanupPending,
            subject,
            detail: format!(
                "move {id} of shard {shard} has ended, but its objects remain on a server: the server is \
                 unresponsive, a session is reading the old copy, or the target may lack the shard's rows"
            ),
            action: format!(
                "run `atoll move show {id}` to see what blocks the cleanup; the cleanup then finishes automatically"
            ),
        });
    }

    if let Some(MoveStall { wait_reason, seconds }) = stall
        && *seconds >= STALL_THRESHOLD_SECONDS
    {
        return Some(Finding {
            severity: Severity::Warning,
            code: FindingCode::MoveStuck,
            subject,
            detail: format!("move {id} of shard {shard} has made no progress for {} min: {wait_reason}", seconds / 60),
            action: format!("remove the cause (see docs/how-to/runbooks/moves.md), or run `atoll move cancel {id}`"),
        });
    }

    (*attempts >= STUCK_ATTEMPTS_THRESHOLD).then(|| Finding {
        severity: Severity::Warning,
        code: FindingCode::MoveStuck,
        subject,
        detail: format!(
            "move {id} of shard {shard} has aborted its verification or cutover {attempts} times: other \
             sessions hold locks on its tables, or the workers are too slow for the write pause"
        ),
        action: format!(
            "end long transactions on the source, or wait for lower traffic; or run `atoll move cancel {id}`, and \
             move the shard with a larger --max-write-pause-ms"
        ),
    })
}

pub(super) fn unavailable_shard_finding(shard: u32) -> Finding {
    Finding {
        severity: Severity::Error,
        code: FindingCode::ShardUnavailable,
        subject: format!("shard {shard}"),
        detail: format!("shard {shard} has no usable tables, because the cutover of its move was interrupted"),
        action: "restore the leader and its links to the move's groups (see `atoll move list` and the other \
             findings); the leader then finishes or undoes the cutover"
            .to_owned(),
    }
}

/// Applies [`move_capability_finding`] to a worker. Skips a worker that is down, because its status
/// is stale.
pub(super) fn worker_capability_finding(worker: &WorkerHealth) -> Option<Finding> {
    let capabilities = worker.move_capabilities.filter(|_| worker.up)?;
    move_capability_finding(&worker.name, capabilities)
}

/// Returns a finding that lists the privileges that the server of `worker` lacks for
/// shard moves. Returns `None` if the server can be both a source and a target.
pub fn move_capability_finding(worker: &str, capabilities: MoveCapabilities) -> Option<Finding> {
    let direction = match (capabilities.can_be_source(), capabilities.can_be_target()) {
        (true, true) => return None,
        (false, true) => "from",
        (true, false) => "to",
        (false, false) => "from or to",
    };

    let MoveCapabilities { has_move_role, can_monitor_standbys } = capabilities;
    let requirements = [
        (
            has_move_role,
            "role atoll_move is missing",
            "grant CREATEROLE to the agent's user and restart the agent, or create the role",
        ),
        (
            can_monitor_standbys,
            "the agent's user cannot see the progress of standbys",
            "grant pg_read_all_stats to the agent's user",
        ),
    ];

    let missing = || requirements.iter().filter(|(is_met, _, _)| !is_met);
    let problems: Vec<&str> = missing().map(|(_, problem, _)| *problem).collect();
    let actions: Vec<&str> = missing().map(|(_, _, action)| *action).collect();

    Some(Finding {
        severity: Severity::Info,
        code: FindingCode::CannotMoveShards,
        subject: format!("worker {worker}"),
        detail: format!("no shard can move {direction} {worker}: {}", problems.join(", ")),
        action: format!("{} (see docs/how-to/external-postgresql.md)", actions.join("; ")),
    })
}

pub(super) fn orphaned_rows_finding(worker: &WorkerHealth) -> Option<Finding> {
    let WorkerHealth { name, unplaced_schemas, .. } = worker;
    (!unplaced_schemas.is_empty()).then(|| Finding {
        severity: Severity::Error,
        code: FindingCode::OrphanedRows,
        subject: format!("worker {name}"),
        detail: format!(
            "worker {name} has orphaned rows in {}, which no request can read: the catalog or a server was \
             restored to a state from before a move",
            unplaced_schemas.join(", ")
        ),
        action: "these rows may be stale, or the only copy of their shard: read docs/how-to/runbooks/moves.md \
             before you drop anything"
            .to_owned(),
    })
}

pub(super) fn emptied_shards_finding(worker: &WorkerHealth) -> Option<Finding> {
    let WorkerHealth { name, emptied_schemas, .. } = worker;
    let first_schema = emptied_schemas.first()?;

    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::ShardEmptied,
        subject: format!("worker {name}"),
        detail: format!(
            "worker {name} was missing tables in {}: the agent recreated them empty, so their earlier \
             entries are missing",
            emptied_schemas.join(", ")
        ),
        action: format!(
            "restore the entries (see docs/how-to/runbooks/moves.md), then clear this finding for each \
             schema with SQL: comment on schema {first_schema} is null"
        ),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const CAPABLE: MoveCapabilities = MoveCapabilities { has_move_role: true, can_monitor_standbys: true };

    fn finding_for(capabilities: Option<MoveCapabilities>, up: bool) -> Option<Finding> {
        worker_capability_finding(&WorkerHealth {
            name: "w2".to_owned(),
            up,
            move_capabilities: capabilities,
            ..WorkerHealth::default()
        })
    }

    #[test]
    fn capable_unknown_or_down_server_has_no_finding() {
        assert_eq!((finding_for(Some(CAPABLE), true), finding_for(None, true)), (None, None));
        assert_eq!(
            finding_for(Some(MoveCapabilities { has_move_role: false, ..CAPABLE }), false),
            None,
            "the worker is down"
        );
    }

    #[test]
    fn missing_capability_determines_blocked_direction() {
        let finding = |capabilities| finding_for(Some(capabilities), true).unwrap();
        let not_source = finding(MoveCapabilities { has_move_role: false, ..CAPABLE });
        assert_eq!(not_source.severity, Severity::Info, "the operator may not want moves");
        assert_eq!(not_source.detail, "no shard can move from w2: role atoll_move is missing");
        assert!(not_source.action.starts_with("grant CREATEROLE"), "{}", not_source.action);
        let no_statistics = finding(MoveCapabilities { can_monitor_standbys: false, ..CAPABLE });
        assert!(no_statistics.detail.starts_with("no shard can move to w2"), "{}", no_statistics.detail);
        assert!(no_statistics.action.starts_with("grant pg_read_all_stats"), "{}", no_statistics.action);
        let neither = finding(MoveCapabilities { has_move_role: false, can_monitor_standbys: false });
        let problems = ["role atoll_move is missing", "the agent's user cannot see the progress of standbys"];
        assert_eq!(neither.detail, format!("no shard can move from or to w2: {}", problems.join(", ")));
    }
}
