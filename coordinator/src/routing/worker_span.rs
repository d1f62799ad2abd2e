//! Creates the trace spans of calls to workers.

use crate::routing::scope::ShardTarget;
use crate::traces::{ErrorType, WorkerCall, WorkerService, WorkerSpan};
use atoll_common::http::client::CallError;
use atoll_postgres::pool::ShardError;
use atoll_proto::{Distribution, ShardId};

/// Starts the span of a SQL call to the table at `target`.
pub(crate) fn sql(operation: &'static str, target: &ShardTarget) -> WorkerSpan {
    for_shards(WorkerService::Postgres, operation, target, std::iter::once(target.route.shard))
}

/// Starts the span of a call that covers several shards on the worker of `target`.
pub(crate) fn for_shards(
    service: WorkerService,
    operation: &'static str,
    target: &ShardTarget,
    shards: impl Iterator<Item = ShardId>,
) -> WorkerSpan {
    let worker = target.pool.worker();
    let group = &*target.route.group_name;
    let collection = target.table.collection();

    // The shard in a reference collection's route is a placeholder.
    let shards = shards.filter(|_| target.table.settings.distribution == Distribution::Hash);
    WorkerSpan::start(WorkerCall { service, operation, worker, group, collection: Some(collection.as_str()) }, shards)
}

/// Starts the span of a SQL call that concerns the whole server of `target`.
pub(crate) fn for_server(operation: &'static str, target: &ShardTarget) -> WorkerSpan {
    let service = WorkerService::Postgres;
    let worker = target.pool.worker();
    let group = &*target.route.group_name;

    WorkerSpan::start(WorkerCall { service, operation, worker, group, collection: None }, std::iter::empty())
}

impl ErrorType for ShardError {
    fn error_type(&self) -> &'static str {
        self.reason().as_str()
    }
}

impl ErrorType for CallError {
    fn error_type(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } | Self::ConnectionLost { .. } => "unavailable",
            Self::Timeout { .. } => "deadline",
            Self::Rejected { problem, .. } => problem.code.as_str(),
            Self::UnexpectedResponse { .. } => "internal",
        }
    }
}
