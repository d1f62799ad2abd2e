//! The requests by which `atoll join` waits for other hosts and obtains a cluster's credentials. They go
//! to the public listener, because a new host has no client certificate yet. The bearer token is a join
//! permit.

use crate::api::admin::{CoordinatorInfo, GroupInfo, WorkerInfo};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// `POST` without a body returns a [`HostAdmission`]. It changes nothing.
pub const ADMIT_HOST_PATH: &str = "/internal/v1/hosts";

/// The lease that lets one host join at a time, so that each host plans from its predecessor's result.
/// `PUT` acquires or renews it, and returns false while another holder has it. `DELETE` releases it.
/// `{holder}` is a random `u64` that identifies one run of `atoll join`.
///
/// Each coordinator has its own lease, in memory. Safety does not depend on it, because the catalog
/// rejects a worker of a full group.
pub const JOIN_LEASE_PATH: &str = "/internal/v1/hosts/lease/{holder}";
/// Time after its last renewal at which a join lease expires.
pub const JOIN_LEASE_DURATION: Duration = Duration::from_secs(15);

/// Everything that a new host needs in order to plan and start its processes.
#[derive(Clone, Serialize, Deserialize)]
pub struct HostAdmission {
    pub secrets: ClusterSecrets,
    pub coordinators: Vec<CoordinatorInfo>,
    pub groups: Vec<GroupInfo>,
    pub workers: Vec<WorkerInfo>,
}

/// The contents of the secret files that all hosts share. It has no `Debug`, so that it cannot be logged.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClusterSecrets {
    pub cluster_secret: String,
    pub postgres_password: String,
    /// The CA's private key, in PEM format.
    pub ca_key: String,
}
