//! The replication status that every coordinator polls from an agent each second, for display,
//! metrics and diagnostics. It may be stale, because the safety of failover does not depend on it.

use super::report::MemberReport;
use crate::WorkerId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A member's replication status, as last observed by its agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub report: MemberReport,
    /// Primary only: the lag of each standby that this agent has seen, including disconnected ones.
    pub lags: BTreeMap<WorkerId, ReplayLag>,
}

/// The part of the primary's WAL that a standby has not replayed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayLag {
    pub bytes: u64,
    /// The age of the oldest unreplayed WAL. This is a lower bound, because the agent only samples the LSN.
    pub ms: u64,
    /// An upper bound: the standby has replayed all WAL that is older than this. `None` if it has not
    /// reached the agent's oldest sample.
    pub staleness_ms: Option<u64>,
}
