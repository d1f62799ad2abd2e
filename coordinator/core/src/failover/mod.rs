//! Failover decisions for a group with standbys, as pure functions without I/O or a clock.
//!
//! The leader passes its observations to [`next_step`], which uses [`detect_failure`] and proposes
//! a [`ReplicationChange`]. Operators propose changes through [`plan_switchover`] and
//! [`plan_accept_loss`]. The catalog validates every change with [`apply_change`]. The members'
//! rules are in [`atoll_proto::internal::replication`], and the safety argument is in
//! `docs/explanation/failover.md`.
//!
//! # Invariants
//!
//! N is the size of the in-sync set, and W is the write quorum. Both include the primary. The
//! *generation* numbers the attempts to choose a primary, and the *candidate* is the replica chosen
//! in one. A replica is *fenced* once it has persisted the current generation, runs as a detached
//! standby (one that streams from no primary) and has replayed all the WAL that it received. A
//! wiped or restored replica never counts as fenced.
//!
//! 1. A primary counts commit acknowledgements only from replicas in the in-sync set.
//! 2. Every acknowledged `quorum` write has been flushed by at least W in-sync replicas.
//! 3. A candidate has the highest WAL position among at least N - W + 1 fenced in-sync replicas.
//! 4. Each generation has at most one candidate, and so at most one primary.
//!
//! By 2, the replicas in 3 include a holder of every acknowledged `quorum` write, so the new
//! primary has all of them. None of this depends on the timeouts in this module. If N < W, nothing
//! is acknowledged, and 3 requires all N replicas. [`ReplicationChange::AcceptLoss`] deliberately
//! gives up 2 and 3.

mod disconnected;
mod failure_detector;
mod in_sync;
mod isolated_primary;
mod manual;
mod observations;
mod resize;
#[cfg(test)]
mod simulation;
mod step;
#[cfg(test)]
mod testing;
mod transition;
mod unverified;

pub use disconnected::DisconnectTracker;
pub use failure_detector::{PrimaryEvidence, ReportedStatus, SuspicionReason, detect_failure};
pub use manual::{
    MAX_SWITCHOVER_LAG_BYTES, ManualRejection, MemberStatuses, is_serving_primary, may_serve_behind_partition,
    plan_accept_loss, plan_switchover,
};
pub use observations::{GroupObservations, ReceivedReport};
pub use resize::plan_size;
pub use step::{FailoverStep, next_step};
pub use transition::{ReplicationChange, apply_change, merge_diverged};
pub use unverified::plan_fence_all;
