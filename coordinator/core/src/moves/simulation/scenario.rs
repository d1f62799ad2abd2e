//! The simulated cluster's rows, and the jobs that a run executes on them.

use crate::catalog::{CatalogCommand, ReshardRequest};
use crate::routing::RoutingTable;
use atoll_proto::Namespace;
use std::sync::LazyLock;

pub(super) const WORKERS: [&str; 3] = ["w1", "w2", "w3"];
pub(super) const INITIAL_SHARDS: u32 = 2;
pub(super) const ROW_COUNT: u8 = 24;

/// The namespace and key of each row number. The first half of the rows share the namespace that jobs
/// isolate and spread. Each other row has its own namespace.
static ROW_NAMES: LazyLock<Vec<(Namespace, String)>> = LazyLock::new(|| {
    let namespace = |row: u8| if row < ROW_COUNT / 2 { "large".to_owned() } else { format!("tenant-{row}") };
    (0..ROW_COUNT).map(|row| (Namespace::parse(&namespace(row)).unwrap(), format!("key-{row}"))).collect()
});

pub(super) fn row_name(row: u8) -> (&'static Namespace, &'static str) {
    let (namespace, key) = &ROW_NAMES[usize::from(row)];
    (namespace, key.as_str())
}

/// A job on the large namespace or on its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scenario {
    Move,
    RemoteSplit,
    /// A split with both targets on the source's server.
    LocalSplit,
    Isolate,
    /// A spread over all groups.
    Spread,
    /// A spread from 3 groups to 2.
    Respread,
    /// A merge from all groups.
    Merge,
    Compact,
}

impl Scenario {
    pub(super) const ALL: [Self; 8] = [
        Self::Move,
        Self::RemoteSplit,
        Self::LocalSplit,
        Self::Isolate,
        Self::Spread,
        Self::Respread,
        Self::Merge,
        Self::Compact,
    ];

    /// Returns the job that must complete before this one.
    pub(super) fn prerequisite(self) -> Option<Self> {
        matches!(self, Self::Respread | Self::Merge).then_some(Self::Spread)
    }

    /// Returns the command that starts the job.
    pub(super) fn command(self, routing: &RoutingTable) -> CatalogCommand {
        let token = format!("{self:?}");
        let namespace = row_name(0).0.clone();
        let route = &routing.namespace_routes(&namespace)[0];
        let shard = route.shard;
        let other = *routing.catalog.groups.keys().find(|id| **id != route.group).unwrap();

        let request = match self {
            Self::Move => return CatalogCommand::StartMove { token, shard, to: other, max_write_pause_ms: 500 },
            Self::RemoteSplit => ReshardRequest::Split { shard, to: Some(other) },
            Self::LocalSplit => ReshardRequest::Split { shard, to: Some(route.group) },
            Self::Isolate => ReshardRequest::Isolate { namespace, to: None },
            Self::Spread => ReshardRequest::Spread { namespace, shards: 3 },
            Self::Respread => ReshardRequest::Spread { namespace, shards: 2 },
            Self::Merge => ReshardRequest::Spread { namespace, shards: 1 },
            Self::Compact => ReshardRequest::Compact { shard },
        };

        // The simulated network delivers one message at a time, so several groups need more time.
        CatalogCommand::StartReshard { token, request, max_write_pause_ms: 1_200 }
    }
}
