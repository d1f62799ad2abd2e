//! The request by which `atoll join` obtains a cluster's credentials. It goes to the public listener,
//! because a new host has no client certificate yet. The bearer token is a join permit.

use crate::api::admin::{CoordinatorInfo, GroupInfo, WorkerInfo};
use serde::{Deserialize, Serialize};

/// `POST` without a body returns a [`HostAdmission`]. It changes nothing.
pub const ADMIT_HOST_PATH: &str = "/internal/v1/hosts";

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
