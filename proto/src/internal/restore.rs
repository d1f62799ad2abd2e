//! The protocol that restores a cluster from its archive. See
//! `docs/explanation/point-in-time-recovery.md`.
//!
//! An agent with an archive and an empty data directory sends a [`RestoreReport`] every second,
//! until it is told to initialize or to activate a data directory. Each report is complete, so a
//! coordinator that restarts needs no earlier one.

use super::archive::{Stanza, StanzaListing};
use super::catalog_copy::CatalogCopy;
use crate::api::archive::RestorePointId;
use crate::{GroupName, WorkerName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Internal coordinator endpoint: `POST` takes a [`RestoreReport`] and returns a
/// [`RestoreInstruction`]. Until the coordinator has a catalog, `GET` returns the restore's progress.
pub const RESTORE_PATH: &str = "/internal/v1/restore";

/// The point at which WAL replay stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryTarget {
    /// After the last transaction that committed at or before this time.
    Time { unix_micros: i64 },
    /// At a restore point.
    Point(RestorePointId),
    /// At the end of the archived WAL.
    Latest,
}

/// The recovery of one stanza.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryJob {
    /// A random ID of the coordinator's attempt. For a new attempt, an agent repeats a recovery that
    /// failed, and reuses one that reached the same time or restore point.
    pub attempt: String,
    pub stanza: Stanza,
    pub target: RecoveryTarget,
}

/// An agent's complete progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReport {
    pub worker: WorkerName,
    /// The group that the worker will register in.
    pub group: GroupName,
    /// `None` until the agent has executed [`RestoreInstruction::List`].
    pub listing: Option<RepositoryListing>,
    /// `None` until the agent has received [`RestoreInstruction::Recover`].
    pub recovery: Option<Recovery>,
}

/// The stanzas in an agent's repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryListing {
    /// The attempt that requested the listing.
    pub attempt: String,
    /// The stanzas of all clusters, or pgBackRest's error.
    pub stanzas: Result<Vec<StanzaListing>, String>,
}

/// A recovery and its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub job: RecoveryJob,
    pub state: RecoveryState,
}

/// The state of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum RecoveryState {
    Running {
        /// The current step for display, such as "replaying WAL, at 2026-12-30T08:15:00Z".
        progress: String,
    },
    /// The staging directory has reached the target, and its server is stopped.
    Recovered(Box<RecoveredData>),
    Failed {
        /// The cause and the operator's next step.
        error: String,
    },
}

/// The contents of a recovered staging directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredData {
    /// PostgreSQL's system identifier. The worker registers with it after the activation.
    pub system_identifier: String,
    /// `None` if the server had not stored a catalog yet.
    pub catalog: Option<CatalogCopy>,
    /// The names of all schemas in Atoll's database.
    pub schemas: BTreeSet<String>,
    /// The commit time of the last replayed transaction. `None` if none was replayed.
    pub last_commit_unix_micros: Option<i64>,
    /// The agent's `archive.timeout_seconds`. A working archive has a commit at least this often.
    pub archive_timeout_seconds: u64,
}

/// The changes that resolve the moves in progress on one recovered server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaRepairs {
    /// The copies and retired sources to drop. They are dropped before any schema is renamed.
    pub drop: BTreeSet<String>,
    /// The new name of each retired source that owns its shard again.
    pub rename: BTreeMap<String, String>,
}

/// The response to a [`RestoreReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum RestoreInstruction {
    /// No restore concerns this worker. It deletes its staging directory and runs `initdb`.
    Initialize,
    /// The agent reports again later. A recovery in progress continues.
    Wait,
    /// The agent lists its repository, unless it has a listing for this attempt.
    List { attempt: String },
    /// The agent starts this recovery, unless it has started it already. It abandons any other.
    Recover(RecoveryJob),
    /// The agent finishes the recovery if necessary, applies the repairs, makes the staging
    /// directory its data directory, and starts as a new worker.
    Activate { job: RecoveryJob, repairs: SchemaRepairs },
}
