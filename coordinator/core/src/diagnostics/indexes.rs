//! Findings about a worker's indexes. Each kind of problem is one finding per worker.

use super::worker_health::WorkerHealth;
use crate::catalog::name_list::format_name_list;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::api::index_build::{HnswBuild, HnswBuildState};
use atoll_proto::internal::index::{AgentIndexState, AgentIndexStatus};
use atoll_proto::{CollectionName, ShardId};

/// The lag at which an index is reported. An index normally catches up within a second.
const MAX_LAG_SECONDS: f64 = 60.0;
/// The age at which a transaction that blocks a build is reported.
const MAX_BLOCKER_AGE_SECONDS: u64 = 1_800;

/// Returns the findings about a worker's indexes. A worker that is down has none, because its last
/// status is stale.
pub(super) fn index_findings(worker: &WorkerHealth) -> Vec<Finding> {
    if !worker.up {
        return Vec::new();
    }

    let checks = [unavailable_finding, lag_finding, stuck_build_finding, extension_finding];
    checks.into_iter().filter_map(|check| check(worker)).collect()
}

fn extension_finding(worker: &WorkerHealth) -> Option<Finding> {
    let names = worker.indexes.missing_vectorchord.iter().map(ToString::to_string).collect();
    let collections = format_names(names)?;

    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::ExtensionMissing,
        subject: format!("worker {}", worker.name),
        detail: format!(
            "VectorChord is missing, so the worker's group has no vchordrq index for {collections}: searches scan \
             its tables"
        ),
        action: format!(
            "install VectorChord on {} and restart its agent, or choose another index kind. On an external server, \
             first add vchord to shared_preload_libraries and run `create extension vchord` as a superuser",
            worker.name
        ),
    })
}

fn unavailable_finding(worker: &WorkerHealth) -> Option<Finding> {
    let tables = matching_tables(worker, |index| index.state == AgentIndexState::Unavailable)?;
    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::IndexUnavailable,
        subject: format!("worker {}", worker.name),
        detail: format!("the index of {tables} is unavailable: searches scan the table or fail"),
        action: "see the agent's log and any schema-drift finding: the agent cannot read the table or write \
                 the index, or the table's change-tracking trigger is disabled"
            .to_owned(),
    })
}

fn lag_finding(worker: &WorkerHealth) -> Option<Finding> {
    let is_lagging =
        |index: &AgentIndexStatus| index.state == AgentIndexState::Ready && index.lag_seconds >= MAX_LAG_SECONDS;
    let tables = matching_tables(worker, is_lagging)?;

    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::IndexLag,
        subject: format!("worker {}", worker.name),
        detail: format!("the index of {tables} lags by over {MAX_LAG_SECONDS} s: searches are correct but slower"),
        action: format!(
            "this is normal after a large write in SQL; otherwise check the CPU and the agent's log on {}",
            worker.name
        ),
    })
}

fn stuck_build_finding(worker: &WorkerHealth) -> Option<Finding> {
    let describe = |build: &HnswBuild| {
        let table = table_name(&build.collection, build.shard);
        let blocker = build.waits_for.as_ref().filter(|blocker| blocker.seconds >= Some(MAX_BLOCKER_AGE_SECONDS));
        match blocker {
            Some(blocker) => Some(format!("{table} (blocked by the transaction of pid {})", blocker.pid)),
            None => (build.state == HnswBuildState::Failed).then(|| format!("{table} (failed)")),
        }
    };
    let builds = format_names(worker.indexes.hnsw_builds.iter().filter_map(describe).collect())?;

    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::IndexBuildStuck,
        subject: format!("worker {}", worker.name),
        detail: format!("the vector index build is stuck for {builds}"),
        action: "end the blocking transaction, or see the agent's log for the error; the agent retries automatically"
            .to_owned(),
    })
}

/// Formats the names of the tables whose quantized or text index satisfies `matches`. Returns
/// `None` if there are none.
fn matching_tables(worker: &WorkerHealth, matches: impl Fn(&AgentIndexStatus) -> bool) -> Option<String> {
    let mut names = Vec::new();
    for (kind, indexes) in [("quantized", &worker.indexes.quantized), ("text", &worker.indexes.text)] {
        let indexes = indexes.iter().filter(|index| matches(index));
        names.extend(indexes.map(|index| format!("{} ({kind})", table_name(&index.collection, index.shard))));
    }

    format_names(names)
}

fn format_names(names: Vec<String>) -> Option<String> {
    (!names.is_empty()).then(|| format_name_list(names.into_iter()))
}

fn table_name(collection: &CollectionName, shard: Option<ShardId>) -> String {
    shard.map_or_else(|| collection.to_string(), |shard| format!("{collection} shard {shard}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::diagnostics::worker_health::WorkerIndexes;
    use AgentIndexState::{Building, Ready, Unavailable};
    use atoll_proto::api::index_build::BlockingTransaction;

    fn worker(state: AgentIndexState, bytes: u64, lag_seconds: f64) -> WorkerHealth {
        let shard = Some(ShardId(3));
        let collection = "c".parse().unwrap();
        let quantized = vec![AgentIndexStatus { shard, collection, state, rows: 1, bytes, lag_seconds }];
        let indexes = WorkerIndexes { quantized, ..WorkerIndexes::default() };
        WorkerHealth { up: true, indexes, ..WorkerHealth::default() }
    }

    fn codes(worker: &WorkerHealth) -> Vec<(Severity, FindingCode)> {
        index_findings(worker).into_iter().map(|finding| (finding.severity, finding.code)).collect()
    }

    #[test]
    fn quantized_problems_are_reported_from_their_thresholds() {
        assert_eq!(codes(&worker(Ready, 89, 59.0)), []);
        assert_eq!(codes(&worker(Building, 0, 600.0)), []);
        assert_eq!(codes(&worker(Ready, 89, 60.0)), [(Severity::Warning, FindingCode::IndexLag)]);
        assert_eq!(codes(&worker(Unavailable, 0, 0.0)), [(Severity::Error, FindingCode::IndexUnavailable)]);
        assert_eq!(codes(&WorkerHealth { up: false, ..worker(Unavailable, 0, 0.0) }), []);
    }

    #[test]
    fn build_is_stuck_if_it_failed_or_its_blocker_is_old() {
        let is_stuck = |state, seconds: Option<u64>| {
            let mut worker = worker(Ready, 0, 0.0);
            worker.indexes.hnsw_builds.push(HnswBuild {
                shard: None,
                collection: "c".parse().unwrap(),
                rows: 1,
                state,
                phase: None,
                progress: None,
                seconds: None,
                waits_for: seconds.map(|_| BlockingTransaction { pid: 7, seconds, application: String::new() }),
            });
            codes(&worker) == [(Severity::Warning, FindingCode::IndexBuildStuck)]
        };
        assert!(is_stuck(HnswBuildState::Failed, None) && is_stuck(HnswBuildState::Building, Some(1_800)));
        assert!(!is_stuck(HnswBuildState::Waiting, None) && !is_stuck(HnswBuildState::Building, Some(1_799)));
    }
}
