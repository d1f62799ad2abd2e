//! Request and response types of the rebalancing endpoints.
//!
//! A plan lists the shard moves that would balance the groups, and explains why the other shards
//! stay. Applying a plan starts a run, which executes the moves. A policy does both on a schedule.

use crate::api::moves::MoveInfo;
use crate::{CatalogVersion, MoveId, Namespace, ShardId};
use serde::{Deserialize, Serialize};
use std::fmt;

crate::types::object::only_objects!(ApplyPlanRequest, RebalancePolicy, RebalanceRequest);

/// Body of `POST /v1/admin/rebalance/plan`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct RebalanceRequest {
    /// The measure of load to balance. Defaults to `bytes`.
    #[serde(default)]
    pub by: BalanceBy,
    /// The tolerated deviation of a group's load from the mean, as a fraction of the mean: 0.01 to
    /// 1, default 0.2.
    #[serde(default = "RebalanceRequest::default_threshold")]
    #[cfg_attr(feature = "openapi", schema(minimum = 0.01, maximum = 1.0))]
    pub threshold: f64,
    /// The size in bytes above which the plan suggests resharding a shard. Defaults to the policy's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub max_shard_bytes: Option<u64>,
}

impl RebalanceRequest {
    fn default_threshold() -> f64 {
        0.2
    }
}

/// The measure of a group's load. Groups are balanced in proportion to their capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum BalanceBy {
    /// The size of tables, including TOAST and indexes.
    #[default]
    Bytes,
    /// The number of rows.
    Rows,
    /// The number of shards.
    Count,
    /// The query load: the rows read and written per second on all of a group's workers, averaged
    /// over about 5 minutes.
    Load,
}

/// Response of `POST /v1/admin/rebalance/plan`. No shard moves until the plan is applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RebalancePlan {
    /// The ID with which to apply the plan. It is valid only on the coordinator that created the
    /// plan.
    pub plan_id: String,
    /// The catalog version that the plan is based on. The plan becomes stale when the cluster's
    /// layout of groups and shards changes.
    pub catalog_version: CatalogVersion,
    /// The planned moves and the reasons for them.
    pub report: RebalanceReport,
}

/// The contents of a rebalance plan: its moves, their effect and cost, and the shards that stay.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RebalanceReport {
    /// The measure of load that was balanced.
    pub by: BalanceBy,
    /// The tolerated deviation from the mean load, as a fraction of the mean.
    pub threshold: f64,
    /// The largest current deviation of any group from the mean load, as a fraction of the mean. 0
    /// if there is no load.
    pub imbalance_before: f64,
    /// The largest deviation after all planned moves.
    pub imbalance_after: f64,
    /// All groups, sorted by name.
    pub groups: Vec<GroupBalance>,
    /// The moves in execution order. Draining groups are emptied first, and every later move
    /// improves the balance.
    pub moves: Vec<PlannedMove>,
    /// The shards that do not move, by group and reason.
    pub stays: Vec<UnmovedShards>,
    /// The estimated cost of the moves.
    pub cost: MoveCost,
    /// The resharding jobs that would achieve what moves cannot, largest shard first. Applying the
    /// plan does not run them.
    #[serde(default)]
    pub suggestions: Vec<ReshardSuggestion>,
}

/// A resharding job that a plan recommends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReshardSuggestion {
    /// The kind of job.
    pub kind: SuggestionKind,
    /// The shard that is too large or too busy.
    pub shard: ShardId,
    /// The namespace whose shards would change. Null for a split of a shared shard.
    pub namespace: Option<Namespace>,
    /// A human-readable explanation, with figures.
    pub reason: String,
    /// The command line that starts the job.
    pub command: String,
}

/// The kind of a suggested resharding job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SuggestionKind {
    /// Give half of the shard to a new shard.
    Split,
    /// Give the namespace a shard of its own.
    Isolate,
    /// Distribute the namespace over several shards.
    Spread,
}

/// A group's load before and after a plan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupBalance {
    /// The group's name.
    pub group: String,
    /// The group's participation in the plan.
    pub state: GroupParticipation,
    /// The group's capacity relative to other groups.
    pub capacity: u32,
    /// The current load.
    pub before: GroupLoad,
    /// The load after the planned moves.
    pub after: GroupLoad,
    /// The reason why the group would remain outside the threshold. Null if it would be balanced.
    pub obstacle: Option<String>,
}

/// A group's participation in a rebalance plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum GroupParticipation {
    /// The group can be the source or the target of moves.
    Active,
    /// All of the group's shards move away, and it receives none.
    Draining,
    /// No shard can move to or from the group. Its primary does not respond or is not set up for
    /// moves, or too few of its workers are in sync to acknowledge writes.
    Unreachable,
    /// The group is left out because its agent has not reported shard sizes or query loads yet.
    Uncounted,
}

/// The load of a group.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupLoad {
    /// The number of shards.
    pub shards: u32,
    /// The number of rows at the last count.
    pub rows: u64,
    /// The size in bytes.
    pub bytes: u64,
    /// The load per unit of capacity, relative to the mean of the active groups: 1.2 is 20 % above
    /// the mean. Null if the group does not participate, or if there is no load.
    pub utilization: Option<f64>,
}

/// One move of a rebalance plan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedMove {
    /// The shard to move.
    pub shard: ShardId,
    /// The source group.
    pub from: String,
    /// The target group.
    pub to: String,
    /// The shard's rows at the last count, or 0 if they have not been counted.
    pub rows: u64,
    /// The shard's size in bytes.
    pub bytes: u64,
    /// The machine-readable reason for the move.
    pub reason: MoveReason,
    /// A human-readable explanation, with figures.
    pub detail: String,
    /// The source group's utilization before this move, where 1 is the mean.
    pub from_before: f64,
    /// The source group's utilization after this move.
    pub from_after: f64,
    /// The target group's utilization before this move.
    pub to_before: f64,
    /// The target group's utilization after this move. It is below `from_before` unless the source
    /// is being drained.
    pub to_after: f64,
}

/// The reason for a planned move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MoveReason {
    /// The source group is being drained.
    Drain,
    /// The source group's load is too far above the mean.
    TooFull,
    /// The target group's load is too far below the mean.
    TooEmpty,
}

/// The shards of one group that stay in place for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnmovedShards {
    /// The group's name.
    pub group: String,
    /// The machine-readable reason why the shards stay.
    pub reason: StayReason,
    /// The number of shards.
    pub shards: u32,
    /// The IDs of the first few shards.
    pub examples: Vec<ShardId>,
    /// A human-readable explanation.
    pub detail: String,
}

/// The reason why a plan leaves shards in place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StayReason {
    /// The group's load is within the threshold.
    Balanced,
    /// The group's load is already too low.
    TooEmpty,
    /// The group's load is too high, but moving any of these shards would overload the target about
    /// as much.
    TooLarge,
    /// The shards have no load, so moving them would not improve the balance.
    NoLoad,
    /// The shards are already being moved, or an earlier move has not been cleaned up yet.
    Moving,
    /// The group's primary does not respond or is not set up for moves, or too few of its workers
    /// are in sync.
    Unreachable,
    /// The group's shard sizes have not been reported yet.
    Uncounted,
    /// The group is being drained, but no other group can receive the shards.
    NoTarget,
    /// The shards have objects that Atoll did not create, such as views, which a move would lose.
    Pinned,
}

/// The estimated cost of a plan's moves.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveCost {
    /// The number of moves.
    pub moves: u32,
    /// The number of rows to copy.
    pub rows: u64,
    /// The bytes to copy or to rebuild as indexes.
    pub bytes: u64,
    /// The estimated duration in minutes, if the moves run sequentially.
    pub minutes: f64,
    /// The expected pause of a shard's writes while it switches to the target group (the cutover),
    /// in milliseconds.
    pub write_pause_ms: u32,
    /// The longest allowed write pause, in milliseconds. A cutover that would take longer is
    /// retried later.
    pub write_pause_ms_max: u32,
}

/// Body of `POST /v1/admin/rebalance/apply`, which starts executing a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ApplyPlanRequest {
    /// The ID of a plan that this coordinator created.
    pub plan_id: String,
    /// The maximum number of concurrent moves: 1 (default) to 100. At most 2 involve one group.
    #[serde(default = "ApplyPlanRequest::default_parallel_moves")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 100))]
    pub max_parallel_moves: u32,
}

impl ApplyPlanRequest {
    fn default_parallel_moves() -> u32 {
        1
    }
}

/// The policy for scheduled rebalancing, and the body of `PUT /v1/admin/rebalance/policy`. Omitted
/// fields are reset to their defaults.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct RebalancePolicy {
    /// Whether rebalancing runs on the schedule.
    pub enabled: bool,
    /// The measure of load to balance.
    pub by: BalanceBy,
    /// The tolerated deviation of a group's load from the mean, as a fraction of the mean: 0.01 to
    /// 1.
    #[cfg_attr(feature = "openapi", schema(minimum = 0.01, maximum = 1.0))]
    pub threshold: f64,
    /// A five-field cron schedule in UTC: minute, hour, day of month, month and day of week.
    #[cfg_attr(feature = "openapi", schema(example = "0 2 * * 0"))]
    pub schedule: String,
    /// The maximum number of concurrent moves: 1 to 100. At most 2 involve one group.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 100))]
    pub max_parallel_moves: u32,
    /// The minutes after each scheduled time during which moves may start. Remaining moves wait for
    /// the next scheduled time. Null for no limit.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 10080))]
    pub window_minutes: Option<u32>,
    /// The size in bytes above which plans and findings suggest resharding a shard. Defaults to
    /// 50 GiB. Applies regardless of `enabled`.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub max_shard_bytes: u64,
}

impl Default for RebalancePolicy {
    fn default() -> Self {
        Self {
            enabled: false,
            by: BalanceBy::default(),
            threshold: RebalanceRequest::default_threshold(),
            schedule: "0 2 * * 0".to_owned(),
            max_parallel_moves: ApplyPlanRequest::default_parallel_moves(),
            window_minutes: None,
            max_shard_bytes: 50 << 30,
        }
    }
}

/// Response of `GET` and `PUT /v1/admin/rebalance/policy`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RebalancePolicyInfo {
    /// The current policy.
    #[serde(flatten)]
    pub policy: RebalancePolicy,
    /// The next scheduled time, in UTC. Null if the policy is disabled.
    pub next_at: Option<String>,
}

/// Response of `GET /v1/admin/rebalance/status`: the progress of the current or most recent run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RebalanceStatus {
    /// The ID of the run's plan. Null if no plan has been applied yet.
    pub plan_id: Option<String>,
    /// The state of the run.
    pub state: RebalanceRunState,
    /// The maximum number of concurrent moves.
    pub max_parallel_moves: u32,
    /// The number of moves in each state.
    pub counts: RunMoveCounts,
    /// The reason why the run was paused automatically, if it was.
    pub note: Option<String>,
    /// The plan's moves in execution order.
    pub moves: Vec<RunMoveInfo>,
}

/// The state of a rebalance run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RebalanceRunState {
    /// No plan has been applied yet.
    None,
    /// New moves start as earlier ones end.
    Running,
    /// Moves in progress continue, but no new moves start.
    Paused,
    /// Moves in progress are being rolled back, and no new moves start.
    Cancelling,
    /// The run was cancelled.
    Cancelled,
    /// Every move has ended, successfully or not.
    Done,
}

/// The number of a run's moves in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunMoveCounts {
    /// All moves of the run.
    pub total: u32,
    /// Moves that have not started yet.
    pub waiting: u32,
    /// Moves in progress.
    pub in_progress: u32,
    /// Moves that completed.
    pub moved: u32,
    /// Moves that were cancelled. Their shards stayed on the source.
    pub cancelled: u32,
    /// Moves that failed. Their shards stayed on the source.
    pub failed: u32,
    /// Moves that could not be started.
    pub skipped: u32,
}

/// The status of one move in a rebalance run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunMoveInfo {
    /// The shard to move.
    pub shard: ShardId,
    /// The name of the group that owned the shard when the plan was created.
    pub from: String,
    /// The name of the target group.
    pub to: String,
    /// The state of the move.
    pub state: RunMoveState,
    /// The move's ID. Null until the move starts. `GET /v1/admin/moves/{id}` finds only recent
    /// moves.
    pub id: Option<MoveId>,
    /// The detailed progress. Null unless the move is in progress.
    pub progress: Option<MoveInfo>,
    /// The reason why the move failed or was skipped.
    pub error: Option<String>,
}

/// The state of one move in a rebalance run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RunMoveState {
    /// The move has not started yet.
    Waiting,
    /// The move is in progress.
    InProgress,
    /// The move completed.
    Moved,
    /// The move was cancelled, and the shard stayed on the source.
    Cancelled,
    /// The move failed, and the shard stayed on the source.
    Failed,
    /// The move could not be started.
    Skipped,
}

/// The reason why a planned move could not be started. The catalog stores this value, and the API
/// returns its `Display` text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveSkipReason {
    /// The shard is no longer on the plan's source group.
    ShardRelocated,
    /// Another move of the shard is in progress or has not been cleaned up yet.
    ConflictingMove,
    /// The target group is draining or has been removed.
    TargetUnavailable,
}

impl fmt::Display for MoveSkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ShardRelocated => "the shard is no longer on the planned source group",
            Self::ConflictingMove => "another move of the shard was in progress or not yet cleaned up",
            Self::TargetUnavailable => "the target group is draining or has been removed",
        })
    }
}
