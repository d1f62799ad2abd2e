//! Checks a history for consistency violations.
//!
//! The checker reports only definite violations. If overlapping operations or unknown outcomes
//! allow a valid explanation, the history passes.

use super::key::{KeyHistory, KeyWrite};
use super::violation::{Violation, ViolationKind};
use super::{ObservedValue, Operation, OperationKind, ReadGuarantee, ReadOperation, WriteOutcome};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The parameters of [`check()`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckOptions {
    /// The time for which a write with an unknown outcome may still commit after the client gave
    /// up. It is bounded because coordinators cancel abandoned requests.
    pub grace_period: Duration,
    /// The minimum counts that the history must reach, so that it cannot pass vacuously.
    pub min_counts: OperationCounts,
}

/// Counts of the successful operations in a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OperationCounts {
    /// Acknowledged upserts of a single entry.
    pub upserts: usize,
    /// Acknowledged deletes, including batch deletes.
    pub deletes: usize,
    /// Acknowledged batch upserts.
    pub batches: usize,
    /// Reads with the `Session` or `Primary` guarantee.
    pub session_reads: usize,
    pub eventual_reads: usize,
    /// Entries returned by reads with the `Latest` guarantee.
    pub final_entries: usize,
}

/// Returns all violations in `history`. Each session's operations must be in execution order.
pub fn check(history: &[Operation], options: &CheckOptions) -> Vec<Violation> {
    let keys = group_by_key(history, options.grace_period);
    let batches = batch_key_sets(history);
    let mut violations = Vec::new();
    for (key, writes) in &keys {
        let pairs = writes.out_of_order_pairs().into_iter();
        violations.extend(pairs.map(|(a, b)| {
            violation(ViolationKind::VersionOrder, key, format!("{} then {}", describe(&a), describe(&b)))
        }));
        let pairs = writes.duplicate_write_pairs().into_iter();
        violations.extend(pairs.map(|(a, b)| {
            violation(ViolationKind::DuplicateWrite, key, format!("{} then {}", describe(&a), describe(&b)))
        }));
    }
    for operation in history {
        let OperationKind::Read(read) = &operation.kind else { continue };
        for (key, observed) in &read.observed {
            violations.extend(check_value_was_written(&keys, key, *observed));
            match read.guarantee {
                ReadGuarantee::Latest => {
                    violations.extend(check_read_is_latest(&keys, key, *observed, operation, Duration::ZERO))
                }
                ReadGuarantee::Bounded(max_staleness) => {
                    let missed = check_read_is_latest(&keys, key, *observed, operation, max_staleness);
                    violations.extend(missed.map(|missed| Violation { kind: ViolationKind::StaleRead, ..missed }));
                }
                ReadGuarantee::Session | ReadGuarantee::Primary | ReadGuarantee::Eventual => {}
            }
        }
        violations.extend(batches.iter().filter_map(|batch| check_batch_is_atomic(batch, read)));
    }
    let sessions: BTreeSet<u64> = history.iter().map(|operation| operation.session).collect();
    for session in sessions {
        let operations: Vec<&Operation> = history.iter().filter(|operation| operation.session == session).collect();
        violations.extend(check_session(&keys, &operations));
    }
    violations.extend(check_counts(history, &options.min_counts));
    violations
}

fn group_by_key(history: &[Operation], grace_period: Duration) -> BTreeMap<&str, KeyHistory> {
    let mut keys = BTreeMap::<&str, KeyHistory>::new();
    for Operation { invoked, ended, kind, .. } in history {
        let OperationKind::Write(write) = kind else { continue };
        for (key_index, key) in write.keys.iter().enumerate() {
            keys.entry(key).or_default().record(write, key_index, *invoked, *ended, grace_period);
        }
    }
    keys
}

/// Returns the distinct key lists of all batch writes.
fn batch_key_sets(history: &[Operation]) -> BTreeSet<&[String]> {
    let writes = history.iter().filter_map(|operation| match &operation.kind {
        OperationKind::Write(write) => Some(write.keys.as_slice()),
        OperationKind::Read(_) => None,
    });
    writes.filter(|keys| keys.len() > 1).collect()
}

/// Checks that a write stored the observed value, and that the write's response reported the same
/// version.
fn check_value_was_written(
    keys: &BTreeMap<&str, KeyHistory>,
    key: &str,
    observed: Option<ObservedValue>,
) -> Option<Violation> {
    let observed = observed?;
    let writes = keys.get(key);
    let Some(write) = writes.and_then(|writes| writes.find_write(observed)) else {
        let is_rejected = writes.is_some_and(|writes| writes.is_rejected(observed));
        let kind = if is_rejected { ViolationKind::RejectedWriteVisible } else { ViolationKind::Phantom };
        return Some(violation(kind, key, format!("{observed:?}")));
    };
    let version_differs = write.version.is_some_and(|version| version != observed.version);
    version_differs.then(|| {
        violation(
            ViolationKind::VersionOrder,
            key,
            format!("{observed:?} has a different version than its write: {}", describe(write)),
        )
    })
}

/// Checks that no write that was acknowledged `max_staleness` before the read definitely overwrote the observed
/// state. `observed` is `None` if the entry was absent.
fn check_read_is_latest(
    keys: &BTreeMap<&str, KeyHistory>,
    key: &str,
    observed: Option<ObservedValue>,
    operation: &Operation,
    max_staleness: Duration,
) -> Option<Violation> {
    let writes = keys.get(key)?;
    let required_until = operation.invoked.saturating_sub(max_staleness);
    let report = |kind, write: &KeyWrite| {
        Some(violation(
            kind,
            key,
            format!("{}, but the read at {:.3?} returned {observed:?}", describe(write), operation.invoked),
        ))
    };
    match observed {
        Some(observed) => {
            let write = writes.acknowledged_between(writes.find_write(observed)?.applied_by, required_until).last()?;
            report(if write.content.is_some() { ViolationKind::LostWrite } else { ViolationKind::LostDelete }, write)
        }
        None => {
            let mut newer = writes.acknowledged_between(writes.latest_absence(operation.ended), required_until);
            report(ViolationKind::LostWrite, newer.find(|write| write.content.is_some())?)
        }
    }
}

/// Checks that all entries of a batch have the same content or are all absent. Reads that do not
/// cover the entire batch pass.
fn check_batch_is_atomic(batch: &[String], read: &ReadOperation) -> Option<Violation> {
    let values: Option<Vec<Option<ObservedValue>>> = batch.iter().map(|key| read.observed.get(key).copied()).collect();
    let contents: BTreeSet<Option<u64>> = values?.into_iter().map(|value| value.map(|value| value.content)).collect();
    (contents.len() > 1).then(|| {
        violation(ViolationKind::PartialBatch, &batch[0], format!("the batch's entries have the contents {contents:?}"))
    })
}

/// A lower bound on the state of one key that a session may read.
#[derive(Debug, Clone, Copy)]
struct SessionBound {
    /// The most recently invoked write that the session has performed or observed.
    write: KeyWrite,
    /// True if the session performed `write` itself.
    is_own: bool,
    /// The highest version that the session wrote or read.
    version: i64,
}

/// Checks read-your-writes and monotonic reads for one session's operations.
///
/// Reading an unacknowledged write sets no bound, because a primary can expose a write that no
/// standby has and that a failover then discards.
fn check_session(keys: &BTreeMap<&str, KeyHistory>, session: &[&Operation]) -> Vec<Violation> {
    let mut violations = Vec::new();
    // Writes and session reads constrain all later reads. Reads from the primary constrain only
    // later reads from the primary.
    let (mut session_bounds, mut primary_bounds) =
        (BTreeMap::<&str, SessionBound>::new(), BTreeMap::<&str, SessionBound>::new());
    for operation in session {
        match &operation.kind {
            OperationKind::Write(write) => {
                let WriteOutcome::Acknowledged(versions) = &write.outcome else { continue };
                for (key_index, key) in write.keys.iter().enumerate() {
                    let version = versions.get(key_index).copied();
                    let key_write = KeyWrite {
                        content: write.content,
                        version,
                        invoked: operation.invoked,
                        applied_by: operation.ended,
                        is_acknowledged: true,
                    };
                    raise_bound(&mut session_bounds, key, key_write, true, version.unwrap_or_default());
                    raise_bound(&mut primary_bounds, key, key_write, true, version.unwrap_or_default());
                }
            }
            OperationKind::Read(read) => {
                let is_on_primary = match read.guarantee {
                    ReadGuarantee::Latest | ReadGuarantee::Primary => true,
                    ReadGuarantee::Session => false,
                    ReadGuarantee::Bounded(_) | ReadGuarantee::Eventual => continue,
                };
                for (key, observed) in &read.observed {
                    let Some(writes) = keys.get(key.as_str()) else { continue };
                    let source = observed.and_then(|observed| writes.find_write(observed));
                    let required = if is_on_primary { &primary_bounds } else { &session_bounds };
                    if let Some(bound) = required.get(key.as_str())
                        && is_stale(writes, bound, *observed, source, operation)
                    {
                        let kind =
                            if bound.is_own { ViolationKind::ReadYourWrites } else { ViolationKind::NonMonotonicRead };
                        let detail = format!(
                            "{} was already observed, but a {:?} read at {:.3?} returned {observed:?}",
                            describe(&bound.write),
                            read.guarantee,
                            operation.invoked
                        );
                        violations.push(violation(kind, key, detail));
                    }
                    if let (Some(observed), Some(source)) = (observed, source)
                        && source.is_acknowledged
                    {
                        raise_bound(&mut primary_bounds, key, *source, false, observed.version);
                        if !is_on_primary {
                            raise_bound(&mut session_bounds, key, *source, false, observed.version);
                        }
                    }
                }
            }
        }
    }
    violations
}

/// Advances the key's bound to `write` if that was invoked later, and to `version` if it is higher.
fn raise_bound<'a>(
    bounds: &mut BTreeMap<&'a str, SessionBound>,
    key: &'a str,
    write: KeyWrite,
    is_own: bool,
    version: i64,
) {
    let bound = bounds.entry(key).or_insert(SessionBound { write, is_own, version });
    bound.version = bound.version.max(version);
    if write.invoked > bound.write.invoked {
        (bound.write, bound.is_own) = (write, is_own);
    }
}

/// Returns true if the observed state is definitely older than `bound`.
fn is_stale(
    writes: &KeyHistory,
    bound: &SessionBound,
    observed: Option<ObservedValue>,
    source: Option<&KeyWrite>,
    operation: &Operation,
) -> bool {
    match (observed, source) {
        (Some(observed), Some(source)) => {
            let has_older_version = !writes.has_deletes() && observed.version < bound.version;
            has_older_version || source.applied_by < bound.write.invoked
        }
        // `check_value_was_written` reports this case.
        (Some(_), None) => false,
        (None, _) => bound.write.content.is_some() && writes.latest_absence(operation.ended) < bound.write.invoked,
    }
}

fn check_counts(history: &[Operation], min_counts: &OperationCounts) -> Vec<Violation> {
    let mut counts = OperationCounts::default();
    for operation in history {
        match &operation.kind {
            OperationKind::Write(write) if !matches!(write.outcome, WriteOutcome::Acknowledged(_)) => {}
            OperationKind::Write(write) if write.content.is_none() => counts.deletes += 1,
            OperationKind::Write(write) if write.keys.len() > 1 => counts.batches += 1,
            OperationKind::Write(_) => counts.upserts += 1,
            OperationKind::Read(read) => match read.guarantee {
                ReadGuarantee::Latest => counts.final_entries += read.observed.values().flatten().count(),
                ReadGuarantee::Session | ReadGuarantee::Primary => counts.session_reads += 1,
                ReadGuarantee::Bounded(_) | ReadGuarantee::Eventual => counts.eventual_reads += 1,
            },
        }
    }
    let OperationCounts { upserts, deletes, batches, session_reads, eventual_reads, final_entries } = counts;
    let all = [
        ("upserts", upserts, min_counts.upserts),
        ("deletes", deletes, min_counts.deletes),
        ("batches", batches, min_counts.batches),
        ("session reads", session_reads, min_counts.session_reads),
        ("eventual reads", eventual_reads, min_counts.eventual_reads),
        ("entries in final reads", final_entries, min_counts.final_entries),
    ];
    let too_low = all.into_iter().filter(|(_, actual, minimum)| actual < minimum);
    too_low
        .map(|(name, actual, minimum)| {
            violation(ViolationKind::TooFewOperations, name, format!("{actual}, but at least {minimum} are required"))
        })
        .collect()
}

fn violation(kind: ViolationKind, subject: &str, detail: String) -> Violation {
    Violation { kind, subject: subject.to_owned(), detail }
}

fn describe(write: &KeyWrite) -> String {
    let KeyWrite { content, version, invoked, applied_by, is_acknowledged } = write;
    let value = content.map_or("a delete".to_owned(), |content| format!("{content}"));
    let interval = format!("{:.3} to {:.3} s", invoked.as_secs_f64(), applied_by.as_secs_f64());
    let outcome = if *is_acknowledged { "acknowledged" } else { "outcome unknown" };
    match version {
        Some(version) => format!("{value} at version {version}, {interval}, {outcome}"),
        None => format!("{value}, {interval}, {outcome}"),
    }
}
