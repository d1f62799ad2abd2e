//! Detects a catalog that is older than the workers' copies, and rebuilds it from them. See
//! `docs/explanation/catalog-recovery.md`.
//!
//! - [`CatalogComparison`] decides whether a coordinator may act on its catalog.
//! - [`plan_recovery`] chooses the copy that replaces an outdated or lost catalog.

mod comparison;
mod plan;

pub use comparison::{CatalogComparison, CatalogStatus, CopyPositions, has_compared_quorum};
pub use plan::{CatalogBranch, RecoveryError, RecoveryPlan, WorkerCopy, plan_recovery};

#[cfg(test)]
mod tests;
