//! Reconciles the workers' schemas with the catalog.
//!
//! When a collection is created, changed or dropped, the leader sends the desired state (the shards
//! and collections that should exist on a group's servers) to the agents. Once all relevant servers
//! have applied it, the collection is marked as converged.
//!
//! - [`plan_reconciliation`] decides which agents to update and which collections have converged.
//! - [`CollectionReconciler`] executes that plan, on the leader.
//! - [`wait_for_convergence`] waits for the result, on any coordinator.

mod plan;
mod reconciler;
mod wait;

pub use plan::{ReconcilePlan, hosting_groups, plan_reconciliation};
pub use reconciler::CollectionReconciler;
pub use wait::{ConvergenceStatus, wait_for_convergence};
