//! The current and recently corrected problems of the worker's PostgreSQL server.

use atoll_proto::internal::server_issue::{IssueKind, ServerIssue};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A corrected problem is reported for this long.
const CORRECTION_RETENTION: Duration = Duration::from_hours(24);
/// Bounds the size of the agent's status when thousands of tables have the same problem.
const MAX_REPORTED_ISSUES: usize = 50;

/// The check that found a problem. Each run replaces the check's previous result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IssueSource {
    /// The supervisor, when the server exits.
    Exit,
    /// The monitor of WAL flushes.
    DiskStall,
    /// The comparison of a standby's data with the primary's.
    Lineage,
    /// The periodic check of settings and WAL replay.
    Settings,
    /// The health check, when it cannot connect.
    Connection,
    /// The check before the server starts.
    Startup,
    /// The periodic check of a primary's checksum failures.
    Checksums,
    /// The periodic check of a primary's vacuum metrics.
    Vacuum,
    /// The periodic check of a primary's memory settings.
    Memory,
    /// The periodic check for objects that Atoll did not create.
    ForeignObjects,
    /// The reconciliation of SQL logins.
    SqlAccess,
    /// The writes of the indexes' files.
    IndexFiles,
    /// The periodic check for schema drift. It is last, so that the report limit applies to it first.
    Schema,
}

/// Collects problems in memory. A restart of the agent forgets the corrected ones.
#[derive(Debug, Default)]
pub struct IssueLog(Mutex<Issues>);

#[derive(Debug, Default)]
struct Issues {
    current: BTreeMap<IssueSource, Vec<IssueKind>>,
    corrected: BTreeMap<IssueKind, Instant>,
}

impl IssueLog {
    /// Replaces the problems that `source` found.
    pub fn set(&self, source: IssueSource, found: Vec<IssueKind>) {
        self.lock().current.insert(source, found);
    }

    /// Records and logs that the agent corrected a problem.
    pub fn record_correction(&self, issue: IssueKind) {
        tracing::warn!(?issue, "corrected a manual change to PostgreSQL");
        self.record_repair(issue);
    }

    /// Records that the agent repairs a problem, which the caller has logged.
    pub fn record_repair(&self, issue: IssueKind) {
        self.lock().corrected.insert(issue, Instant::now());
    }

    /// Returns true if `source` has found a current problem.
    pub fn has_any(&self, source: IssueSource) -> bool {
        self.lock().current.get(&source).is_some_and(|found| !found.is_empty())
    }

    /// Returns true if a current problem prevents fencing this standby (stopping its WAL stream) or
    /// promoting it.
    pub fn blocks_promotion(&self) -> bool {
        self.lock().current.values().flatten().any(IssueKind::blocks_promotion)
    }

    /// Returns true if `issue` is a current problem.
    pub fn contains(&self, issue: &IssueKind) -> bool {
        self.lock().current.values().flatten().any(|current| current == issue)
    }

    /// Returns the current problems, followed by the corrected ones.
    pub fn report(&self) -> Vec<ServerIssue> {
        let Issues { current, corrected } = &mut *self.lock();
        corrected.retain(|_, at| at.elapsed() < CORRECTION_RETENTION);

        let current = || current.values().flatten();
        let corrected = corrected.iter().filter(|(kind, _)| !current().any(|other| other == *kind));
        let corrected = corrected.map(|(kind, at)| (kind, Some(at.elapsed().as_secs())));

        let all = current().map(|kind| (kind, None)).chain(corrected);
        all.take(MAX_REPORTED_ISSUES)
            .map(|(kind, corrected_seconds_ago)| ServerIssue { kind: kind.clone(), corrected_seconds_ago })
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Issues> {
        self.0.lock()
    }
}
