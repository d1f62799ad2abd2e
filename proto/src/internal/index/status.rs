//! The state of an agent's indexes.

use crate::{CollectionName, ShardId};
use serde::{Deserialize, Serialize};

/// The quantized or text index of one table that the agent's group serves.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AgentIndexStatus {
    /// The table's shard. `None` for a reference collection, which has a copy on every group.
    pub shard: Option<ShardId>,
    pub collection: CollectionName,
    /// Whether searches can use the index.
    pub state: AgentIndexState,
    /// The indexed rows. During the initial build, the rows indexed so far.
    pub rows: u64,
    /// The size of the index's files, and of its newest rows, which are in memory.
    pub bytes: u64,
    /// How long the index has been waiting to apply changes. Zero if it is up to date.
    pub lag_seconds: f64,
}

/// Whether searches can use an agent's index. In every state but `Ready` they scan the table or fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentIndexState {
    /// The index serves searches.
    Ready,
    /// The initial build is queued or in progress.
    Building,
    /// The agent cannot read the table or write the index, or the table's change-tracking trigger
    /// is disabled.
    Unavailable,
}

impl AgentIndexState {
    /// Returns the state's name in JSON and in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Building => "building",
            Self::Unavailable => "unavailable",
        }
    }
}
