//! Creates and executes rebalancing plans. `atoll_core::rebalance` decides which shards to move.
//!
//! - [`Rebalancer`] creates plans and caches the most recent ones, on every coordinator.
//! - [`can_acknowledge_writes`] checks whether a group can take part in a move.
//! - [`PlanRunner`] starts the moves of the running plan, on the leader.
//! - [`RebalanceScheduler`] starts plans at the scheduled times, on the leader.

mod planner;
mod runner;
mod scheduler;

pub use planner::{CachedPlan, Rebalancer, can_acknowledge_writes, shard_size_limit};
pub use runner::PlanRunner;
pub use scheduler::RebalanceScheduler;
