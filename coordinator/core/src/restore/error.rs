//! The reasons why a restore fails. The messages are shown to operators.

use atoll_proto::MoveId;

/// The reason why a restore cannot reach its target. Nothing has been committed or activated, so the
/// restore can be started again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "{target:?} is not a restore target: give a time with an offset, such as 2026-12-30T08:15:00Z, a restore \
         point's name or ID, or `latest`"
    )]
    InvalidTarget { target: String },
    #[error("the target {target} is in the future; give an earlier time, or `latest`")]
    FutureTarget { target: String },
    #[error("worker {worker} failed to list the repository: {error}")]
    ListingFailed { worker: String, error: String },
    #[error("the repository is missing or has no base backup; check archive.path in the agents' configuration")]
    EmptyRepository,
    #[error("the repository has no cluster whose ID starts with {prefix}; it has {clusters}")]
    NoSuchCluster { prefix: String, clusters: String },
    #[error("no base backup ended before {target}; choose a later time. The repository has {clusters}")]
    TargetTooEarly { target: String, clusters: String },
    #[error("the repository lists no restore point {target}; the newest restore points are: {points}")]
    NoSuchPoint { target: String, points: String },
    #[error("several clusters can be restored to {target}; choose one with --restore-from ID: {clusters}")]
    SeveralClusters { target: String, clusters: String },
    /// No recovered server names the required groups. `groups` describes the state of each stanza.
    #[error("no group could be restored to {target}: {groups}")]
    NoCatalog { target: String, groups: String },
    #[error("the catalog in group {group} cannot be read: {reason}; use the version of Atoll that wrote it")]
    UnreadableCatalog { group: String, reason: String },
    #[error("the cluster had not placed its shards at the target; choose a later target")]
    NotPlaced,
    #[error("group {group} is required, but cannot be restored to {target}: {error}")]
    GroupFailed { group: String, target: String, error: String },
    #[error(
        "group {group} joined after the newest recovered catalog and may have newer data, but cannot be restored to \
         `latest`: {error}. Remove that cause, or restore to a time"
    )]
    NewerGroupFailed { group: String, error: String },
    #[error(
        "move {id} cannot be resolved, because the groups stopped at different steps of it: {reason}; choose an \
         earlier or later time, or a restore point"
    )]
    MoveUnresolved { id: MoveId, reason: String },
    #[error(
        "group {group} has no schema {schema}, although the catalog places that shard on it; choose an earlier \
         or later time, or a restore point"
    )]
    SchemaMissing { group: String, schema: String },
    /// A restore to `latest` failed, because the groups' archives end at different steps of a move.
    #[error(
        "the archive of group {group} ends before a move that other groups have archived, so `latest` cannot be \
         restored; the newest time that all groups reach is {time}, so restore to that time"
    )]
    ArchiveEndsEarly { group: String, time: String },
}
