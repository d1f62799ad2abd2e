//! What is wrong or unwise, and what to do about it.

use serde::{Deserialize, Serialize};
use std::fmt;

/// `GET /v1/admin/findings`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FindingList {
    /// The worst first.
    pub findings: Vec<Finding>,
}

/// Something that is wrong or unwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// What kind of finding it is.
    pub code: FindingCode,
    /// What it is about, such as `worker w1` or `collection notes`.
    pub subject: String,
    /// What is so, this time.
    pub detail: String,
    /// What to do about it.
    pub action: String,
}

/// How bad a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work, or data is in danger.
    Error,
    /// Something works worse than it should.
    Warning,
    /// Good to know.
    Info,
}

/// The closed list of findings. A program may match on the code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum FindingCode {
    /// The catalog has no leader.
    NoLeader,
    /// A coordinator was not reached lately.
    CoordinatorDown,
    /// A coordinator gets no answer from workers that others hear.
    CoordinatorCutOff,
    /// Shards wait for groups, or for the catalog.
    NotPlaced,
    /// A worker's agent or server does not answer.
    WorkerDown,
    /// The coordinator gets no connection to the server of a worker that is up.
    WorkerUnreached,
    /// A group has no primary.
    NoPrimary,
    /// Too few workers of a group are up, and connected to its primary, for a write to be acknowledged.
    WritesWait,
    /// One more worker that is lost stops a group's writes.
    GroupShort,
    /// A standby could not take over.
    StandbyNotInSync,
    /// A worker's data was put back to an earlier state.
    DiskRestored,
    /// A worker can't be what it should, such as with fsync off.
    WorkerRefuses,
    /// A setting that durability, fencing or promotion depends on is or was overridden.
    SettingOverridden,
    /// A standby runs with its primary's value of a setting, because its own value is too low.
    SettingRaised,
    /// PostgreSQL cannot reload its configuration files.
    ConfigFileInvalid,
    /// A standby does not replay WAL.
    ReplayStopped,
    /// A worker's PostgreSQL exited and is not running again.
    ServerExited,
    /// One of Atoll's tables was changed manually.
    SchemaDrift,
    /// A worker holds rows of a shard where the catalog does not look for them.
    RowsUnplaced,
    /// A worker lost a shard's schema or one of its tables, and serves empty tables instead.
    ShardEmptied,
    /// A worker's pgvector is not known to be safe.
    PgvectorOld,
    /// A worker's disk is nearly full.
    DiskFilling,
    /// A certificate ends soon.
    CertificateEnds,
    /// Rows and bytes of a worker's tables were last counted long ago.
    StatisticsStale,
    /// A collection is not settled.
    CollectionUnsettled,
    /// A copy of a reference collection has lacked something for long.
    CopyBehind,
    /// A large namespace has had no graph for long.
    GraphMissing,
    /// A graph is not walked, because copies of a few vectors crowd it.
    GraphCrowded,
    /// Recall surely falls short of what a profile promises.
    RecallBelowPromise,
    /// One shard holds far more than the others.
    ShardSkew,
    /// A move stands still, or does not get through with its cut-over.
    MoveStuck,
    /// A move is over, and a server still holds what it made.
    MoveLeftThings,
    /// A worker's server lacks what moves need.
    CannotMoveShards,
    /// A move that stands still could fill a worker's disk with its log.
    SlotsUnbounded,
    /// The coordinator gets no connection that works to the cache that coordinators share.
    SharedCacheUnused,
}

/// The word that JSON has for it.
impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The word that JSON has for it.
impl fmt::Display for FindingCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_those_of_json() {
        assert_eq!(format!("{} {}", Severity::Error, FindingCode::WritesWait), "error writes-wait");
    }
}
