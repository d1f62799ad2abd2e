//! Reasons for rejecting a catalog command. The messages are shown to users.
//!
//! A reference collection has a full copy in every group. The oldest group's copy is authoritative.

use atoll_proto::api::api_key::KeyId;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::types::limits::{MAX_SHARDS, MAX_SPREAD_SHARDS};
use atoll_proto::{CatalogVersion, CollectionName, MoveId, Namespace, ShardId, SqlLoginName};
use serde::{Deserialize, Serialize};

/// The reason that a command was rejected. The caller can act on each of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum CommandRejection {
    #[error("the cluster is already initialized with ID {cluster_id}")]
    AlreadyInitialized { cluster_id: String },
    #[error("the cluster is not initialized yet")]
    NotInitialized,
    #[error("the cluster is being restored; retry once its groups have registered (see `atoll doctor`)")]
    RestoreInProgress,
    #[error(
        "group {group} is being restored, so worker {worker} must register first, with the restored data; its \
         agent needs the [archive] settings and its staging directory"
    )]
    RestoredWorkerExpected { group: String, worker: String },
    #[error(
        "the name {name} belongs to another worker; choose a different name, or restore that worker's data \
         directory. In a group with standbys, a lost worker's name can be reused once it leaves the in-sync \
         set; if it never does, see: atoll group accept-loss --help"
    )]
    NameTaken { name: String },
    #[error(
        "worker {name} was replaced by another agent, so this agent's data is obsolete; decommission it, or \
         empty its data directory and give it a new name"
    )]
    WorkerReplaced { name: String },
    /// The group is meant to have one worker, and already has it.
    #[error(
        "group {group} already has worker {member}; choose another group, or add standbys with: atoll group \
         set-replicas {group} 3"
    )]
    GroupTaken { group: String, member: String },
    #[error(
        "group {group} already has {replicas} workers; choose another group, use the name of a lost \
         worker to replace it, or see: atoll group set-replicas --help"
    )]
    GroupFull { group: String, replicas: u32 },
    #[error("group {group} admits no worker until its members have stored its new size; see: atoll group list")]
    ResizePending { group: String },
    #[error("the members of group {group} changed during the request; check them with `atoll group list`, and retry")]
    MembersChanged { group: String },
    #[error(
        "worker {name} has an external PostgreSQL server, so it cannot be in a group with standbys; let its \
         agent manage the server, or replicate the server with your own tools"
    )]
    ReplicationUnsupported { name: String },
    #[error(
        "worker {name} registered with a different PostgreSQL data directory (system identifier {actual}, \
         expected {expected})"
    )]
    DataDirectoryChanged {
        name: String,
        /// The system identifier in the catalog.
        expected: String,
        /// The system identifier in the registration.
        actual: String,
    },
    #[error("worker {name} belongs to group {group} and cannot change groups")]
    GroupMismatch {
        name: String,
        /// The worker's current group.
        group: String,
    },
    #[error(
        "worker {name} was removed from the cluster, where it was in group {group}, and cannot rejoin: stop its agent. \
         To reuse the machine, start an agent with an empty data directory under a different name (for an \
         external server: a database with a different name and a new identity file)"
    )]
    WorkerRemoved { name: String, group: String },
    #[error(
        "collection {name} already has {field} {current}, which cannot be changed to {requested}; keep \
         {current}, or create a collection with another name"
    )]
    SettingsConflict {
        name: CollectionName,
        /// The first immutable setting that differs.
        field: String,
        /// The setting's values, as JSON text.
        current: String,
        requested: String,
    },
    #[error("collection {name} is being dropped; retry when the drop has finished")]
    BeingDropped { name: CollectionName },
    #[error(
        "collection {name} is being re-embedded; retry when that has finished, or run `atoll collection reembed \
         {name} --cancel`"
    )]
    ReembedInProgress { name: CollectionName },
    #[error("collection {name} already uses its new vectors; to go back, re-embed it again when the job has finished")]
    ReembedSwitched { name: CollectionName },
    #[error("{name} is the name of the tables of collection {collection}; choose another name, or retry")]
    NameIsTable { name: CollectionName, collection: CollectionName },
    #[error("collection {name} does not exist; see GET /v1/collections")]
    NoSuchCollection { name: CollectionName },
    #[error("collection {name} already exists; choose another name, or drop the collection first")]
    NameIsCollection { name: CollectionName },
    #[error(
        "{name} is an alias of collection {collection}; change that collection under its own name, or free \
         the name: atoll alias remove {name}"
    )]
    NameIsAlias { name: CollectionName, collection: CollectionName },
    #[error("{name} is an alias, and an alias cannot point to another; point to collection {collection} instead")]
    AliasOfAlias { name: CollectionName, collection: CollectionName },
    #[error(
        "alias {alias} points to collection {name}; first point it to another collection, or run: atoll alias \
         remove {alias}"
    )]
    CollectionHasAlias { name: CollectionName, alias: CollectionName },
    #[error("shard {shard} does not exist; see GET /v1/admin/shards")]
    NoSuchShard { shard: ShardId },
    #[error("group {group} does not exist; see GET /v1/admin/groups")]
    NoSuchGroup { group: String },
    #[error("shard {shard} already belongs to group {group}")]
    AlreadyOwner { shard: ShardId, group: String },
    #[error(
        "group {group} is draining and cannot receive shards; choose another group, or run: atoll group \
         activate {group}"
    )]
    GroupDraining { group: String },
    #[error(
        "group {group} is the only active group, so its shards have nowhere to go; add or activate another \
         group first"
    )]
    LastActiveGroup { group: String },
    #[error("group {group} is active; drain it first: atoll group drain {group}")]
    GroupNotDraining { group: String },
    #[error(
        "group {group} still holds {shards} shards; wait until they have moved, or run: atoll group drain \
         {group}. Shards cannot move off a lost server: recover it from a disk snapshot, or restore a backup \
         into a new cluster"
    )]
    GroupHoldsShards { group: String, shards: u32 },
    /// A move from or to the group is in progress or has pending cleanup.
    #[error(
        "move {id} of shard {shard} still involves group {group}: wait until it has finished and cleaned up \
         (see `atoll move show {id}`). If the group's server is permanently lost, run: atoll group remove \
         {group} --lost"
    )]
    GroupHasMove { group: String, id: MoveId, shard: ShardId },
    /// Removing the oldest group would make a stale copy of a reference collection authoritative.
    #[error(
        "group {group} holds the authoritative copy of reference collection {name}, and the copy in group \
         {next}, which would replace it, may be stale. It is repaired automatically while both groups are \
         reachable; retry shortly. If the server of {group} is permanently lost, run: atoll group remove \
         {group} --lost"
    )]
    NextCopyStale {
        group: String,
        name: CollectionName,
        /// The group whose copy would become authoritative.
        next: String,
    },
    /// The oldest group is lost and the next group's copy is stale, but a later group's is in sync.
    #[error(
        "removing group {group} would make the stale copy of reference collection {name} in group {next} \
         authoritative, although group {in_sync} has an in-sync copy: drain and remove {next} first, then \
         {group}. If the server of {in_sync} is also permanently lost, remove that group first"
    )]
    LaterCopyInSync {
        group: String,
        name: CollectionName,
        /// The group whose copy would become authoritative.
        next: String,
        /// A group whose copy is in sync.
        in_sync: String,
    },
    /// The group has the only in-sync copy of a reference collection besides the authoritative one,
    /// whose server might be lost.
    #[error(
        "group {group} has the only in-sync copy of reference collection {name} besides the authoritative \
         one in group {authoritative}: the copy in group {stale} is stale. It is repaired automatically \
         while {authoritative} and {stale} are reachable; retry shortly. If the server of either is \
         permanently lost, remove that group first with --lost"
    )]
    LastInSyncCopy {
        group: String,
        name: CollectionName,
        /// The group with the authoritative copy.
        authoritative: String,
        /// A group whose copy is stale.
        stale: String,
    },
    /// Staleness is relative to the authoritative copy, so that copy cannot be marked stale.
    #[error("group {group} holds the authoritative copies of reference collections, which cannot be marked stale")]
    CopyIsAuthoritative { group: String },
    #[error("move {id} of shard {shard} is in progress; wait for it to finish, or cancel it")]
    MoveInProgress { id: MoveId, shard: ShardId },
    #[error(
        "move {id} of shard {shard} has not finished cleaning up; `atoll move show {id}` shows what it is \
         waiting for"
    )]
    MoveCleanupPending { id: MoveId, shard: ShardId },
    #[error(
        "shard {shard} has only one ring point or key bucket, so it cannot be split; isolate or spread its \
         largest namespace, or move the shard to a larger group"
    )]
    ShardIndivisible { shard: ShardId },
    #[error(
        "namespace {namespace} is already {} {}; to change a shard's group, run: atoll shard move",
        if shards.len() == 1 { "isolated on shard" } else { "spread over shards" },
        shards.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    AlreadyDedicated { namespace: Namespace, shards: Vec<ShardId> },
    #[error(
        "namespace {namespace} is neither isolated nor spread, so there is nothing to undo; it is on shard {shard}"
    )]
    NotDedicated { namespace: Namespace, shard: ShardId },
    #[error("a namespace can be spread over 1 to {} shards, not {shards}", MAX_SPREAD_SHARDS)]
    InvalidSpread { shards: u32 },
    #[error("the cluster would exceed {} shards; undo the isolation of a namespace first", MAX_SHARDS)]
    TooManyShards,
    #[error("no group can receive shards yet; see `atoll status`")]
    NoActiveGroup,
    #[error("move {id} does not exist; see GET /v1/admin/moves")]
    NoSuchMove { id: MoveId },
    /// The target already owns the shard, or the move has finished.
    #[error(
        "move {id} is {phase} and can no longer be cancelled; {}",
        if *phase == MovePhase::Failed {
            "its shards are unchanged"
        } else {
            "a moved shard can be moved back, and `atoll namespace spread` changes a namespace's shards again, \
             but split shared shards cannot be merged"
        }
    )]
    TooLateToCancel { id: MoveId, phase: MovePhase },
    #[error("plan {plan_id} is running or paused (see `atoll rebalance status`); wait for it, resume it, or cancel it")]
    RebalanceInProgress { plan_id: String },
    #[error(
        "the plan was computed from catalog version {planned_at}, but groups or moves changed at version \
         {changed_at}; create a new plan"
    )]
    StalePlan {
        /// The catalog version that the plan was computed from.
        planned_at: CatalogVersion,
        /// The version of the latest change to groups or moves.
        changed_at: CatalogVersion,
    },
    #[error("no rebalance is in progress; `atoll rebalance status` shows the last one")]
    NoRebalance,
    /// The request was admitted before the first key was created, or with a key that has been
    /// removed or is not a cluster admin.
    #[error(
        "authentication was enabled after the request arrived, or its API key is no longer valid; retry \
         with a valid key"
    )]
    KeyNotValid,
    /// The first key or a recovery key is not a permanent admin key, which risks a lockout.
    #[error("the first key must have admin access and never expire, because every later request needs a key")]
    FirstKeyNotAdmin,
    /// Removing the last permanent admin key would risk a lockout.
    #[error("key {id} is the last admin key that never expires; create another one first: atoll key create")]
    LastAdminKey { id: KeyId },
    #[error(
        "key {id} is the last key, and removing it turns authentication off. To confirm, run: atoll key \
         remove {id} --open"
    )]
    LastKey { id: KeyId },
    #[error("key {id} does not exist; see GET /v1/admin/keys")]
    NoSuchKey { id: KeyId },
    #[error("key {id} already exists; retry the request")]
    KeyTaken { id: KeyId },
    #[error("the cluster has the maximum number of unexpired API keys; remove unused ones (see `atoll key list`)")]
    TooManyKeys,
    #[error("SQL login {name} already exists; choose another name, or run: atoll sql revoke {name}")]
    SqlLoginTaken { name: SqlLoginName },
    #[error("the cluster has the maximum number of SQL logins; revoke unused ones (see `atoll sql list`)")]
    TooManySqlLogins,
}
