//! Chooses the replica that serves a read which several replicas could serve.
//!
//! [`LatencyEstimator`] tracks each replica's latency with Finagle's "peak EWMA". [`rank_replicas`]
//! picks the cheaper of two random replicas (power of two choices), because always picking the best
//! would send every coordinator's reads to the same one. An unusually slow read is hedged on
//! another replica, and [`HedgeBudget`] keeps that rare.

mod hedge_budget;
mod latency;
mod ranking;
mod staleness;

pub use hedge_budget::HedgeBudget;
pub use latency::LatencyEstimator;
pub use ranking::rank_replicas;
pub use staleness::staleness_bounds;
