//! Decides which group should own each shard. Nothing in this module performs a move.
//!
//! [`initial_placement()`] assigns the shards of a new cluster, and [`plan()`] computes moves from
//! measured loads, with suggestions for resharding where moves do not suffice. [`RebalanceRun`] is
//! the catalog's record of a plan being executed, and [`due_action`] decides when the schedule starts
//! or pauses a run.

mod balance;
mod cost;
mod initial_placement;
mod input;
mod plan;
mod policy;
mod report;
mod run;
mod schedule;
mod suggest;
mod utilization;

pub use atoll_proto::types::schedule::{CronSchedule, ScheduleError};
pub use initial_placement::initial_placement;
pub use input::{GroupAvailability, PlannerGroup, PlannerInput, PlannerShard, ShardSize, ShardTenant};
pub use plan::{MovePlan, ShardMove, plan};
pub use policy::BalancePolicy;
pub use run::{MAX_RUN_FAILURES, RebalanceRun, RequestedRunState, RunMove, RunMoveStatus, ScheduleWindow};
pub use schedule::{MAX_SCHEDULE_DELAY_SECONDS, ScheduleAction, ScheduleState, due_action};
pub use suggest::suggest_for_size;
pub(crate) use suggest::{isolate_command, spread_command};
