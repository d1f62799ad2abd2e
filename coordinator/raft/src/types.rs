//! The openraft type configuration, and the format version check for log entries.

use atoll_core::catalog::{CommandEnvelope, CommandOutcome, FORMAT};
use openraft::alias;
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// Raft's input is catalog commands and its output is their outcomes.
    pub(crate) TypeConfig:
        D = CommandEnvelope,
        R = CommandOutcome,
        NodeId = u64,
        Node = RaftMember,
);

pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type LeaderId = alias::LeaderIdOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// A snapshot's data is the bytes of its file.
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type MetricsWatch = alias::WatchReceiverOf<TypeConfig, RaftMetrics>;

/// The per-node data in Raft's membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RaftMember {
    /// Base URL for clients.
    pub(crate) http: String,
    /// Base URL for coordinators and agents.
    pub(crate) internal: String,
    /// Whether the member's removal has begun. Distinguishes a demoted member from a learner that
    /// awaits promotion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) leaving: bool,
}

/// Returns the format of a log entry's command if it is newer than this version supports. Reads
/// only the format field, because the rest of such an entry may not parse.
pub(crate) fn newer_format(entry: &serde_json::Value) -> Option<u64> {
    let format = entry.get("payload")?.get("Normal")?.get("format")?.as_u64()?;
    (format > u64::from(FORMAT)).then_some(format)
}

/// Logs the error and aborts the process. Used where continuing could lose acknowledged data or
/// misinterpret a command. Never returns, so that a caller cannot continue by mistake.
pub(crate) fn abort_process(reason: &str, error: &dyn std::fmt::Display) -> ! {
    tracing::error!(%error, "{reason}");
    std::process::abort()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn newer_format_is_detected_in_unparsable_command() {
        let entry =
            json!({"log_id": 1, "payload": {"Normal": {"format": FORMAT + 1, "command": {"do": "unheard_of"}}}});
        assert_eq!(newer_format(&entry), Some(u64::from(FORMAT) + 1));
        let entry = json!({"payload": {"Normal": {"format": FORMAT, "command": {"do": "unheard_of"}}}});
        assert_eq!(newer_format(&entry), None);
        assert_eq!(newer_format(&json!({"payload": "Blank"})), None);
    }
}
