//! Runs the idempotent writer's sequence against a model server, and verifies that lost, repeated
//! and delayed writes are detected.

use super::*;
use crate::history::{self, CheckOptions, ObservedValue, Operation, OperationCounts, ReadGuarantee, ReadOperation};

type Entries = BTreeMap<String, ObservedValue>;

/// Executes a write as a server without idempotency would. Returns the status and version.
fn execute(entries: &mut Entries, write: &IdempotentWrite) -> (u16, Option<i64>) {
    let stored = entries.get(&write.key).copied();
    let version = stored.map_or(0, |stored| stored.version);
    if write.precondition(String::new()).is_some() && version != write.old_version {
        return (412, None);
    }
    match write.content() {
        None => (if entries.remove(&write.key).is_some() { 200 } else { 404 }, None),
        Some(content) if stored.is_some_and(|stored| stored.content == content) => (200, Some(version)),
        Some(content) => {
            entries.insert(write.key.clone(), ObservedValue { content, version: version + 1 });
            (if version == 0 { 201 } else { 200 }, Some(version + 1))
        }
    }
}

/// Returns the entries after the first `count` writes, each of which must respond as expected.
fn entries_after(count: u64) -> Entries {
    let mut entries = Entries::new();
    for write in (0..count).map(IdempotentWrite::new) {
        assert_eq!(execute(&mut entries, &write), write.expected_response(), "{write:?}");
    }
    entries
}

/// Counts the violations in a history of `count` acknowledged writes that ends with `entries`.
fn violations(count: u64, entries: &Entries) -> usize {
    let operation = |session, step: u64, kind| {
        let invoked = Duration::from_secs(2 * step + 1);
        Operation { session, invoked, ended: invoked + Duration::from_secs(1), kind }
    };
    let mut operations = Vec::new();
    for write in (0..count).map(IdempotentWrite::new) {
        let outcome = WriteOutcome::Acknowledged(write.expected_response().1.into_iter().collect());
        let kind =
            OperationKind::Write(WriteOperation { keys: vec![write.key.clone()], content: write.content(), outcome });
        operations.push(operation(0, write.number, kind));
    }
    let keys = (0..IDEMPOTENT_KEYS).map(|number| IdempotentWrite::new(number).key);
    let observed = keys.map(|key| (key.clone(), entries.get(&key).copied())).collect();
    operations.push(operation(
        1,
        count,
        OperationKind::Read(ReadOperation { guarantee: ReadGuarantee::Latest, observed }),
    ));
    history::check(&operations, &CheckOptions { grace_period: Duration::ZERO, min_counts: OperationCounts::default() })
        .len()
}

/// Returns one key's write at each step of its cycle.
fn one_cycle() -> impl Iterator<Item = IdempotentWrite> {
    (0..=LAST_VERSION.unsigned_abs()).map(|round| IdempotentWrite::new(round * IDEMPOTENT_KEYS))
}

#[test]
fn correct_server_passes() {
    let count = IDEMPOTENT_KEYS * 20;
    assert_eq!(violations(count, &entries_after(count)), 0);
    let is_conditional = |write: &IdempotentWrite| write.precondition(String::new()).is_some();
    assert!(one_cycle().any(|write| write.content().is_none() && is_conditional(&write)));
    assert!(one_cycle().any(|write| !is_conditional(&write)));
}

#[test]
fn lost_write_is_detected() {
    for write in one_cycle() {
        assert_eq!(violations(write.number + 1, &entries_after(write.number)), 1, "{write:?}");
    }
}

#[test]
fn repeated_conditional_write_is_detected() {
    for write in one_cycle() {
        let mut entries = entries_after(write.number + 1);
        let is_detected = execute(&mut entries, &write) != write.expected_response();
        // Repeating an unconditional write immediately changes nothing.
        assert_eq!(is_detected, write.precondition(String::new()).is_some(), "{write:?}");
        assert_eq!(violations(write.number + 1, &entries), 0, "{write:?}");
    }
}

#[test]
fn delayed_duplicate_is_detected() {
    for write in one_cycle() {
        let count = write.number + 1 + IDEMPOTENT_KEYS;
        let mut entries = entries_after(count);
        let (status, _) = execute(&mut entries, &write);
        assert!(status == 412 || violations(count, &entries) > 0, "{write:?}");
    }
}

#[test]
fn sequential_keys_are_reused_for_puts_and_deletes() {
    assert_eq!(sequential_write(0), ("written-0".to_owned(), Some(0)));
    assert_eq!(sequential_write(3), ("written-3".to_owned(), None));
    assert_eq!(sequential_write(SEQUENTIAL_KEYS + 3), ("written-3".to_owned(), Some(SEQUENTIAL_KEYS + 3)));
}
