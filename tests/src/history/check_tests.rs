//! Verifies that the checker detects each kind of violation and accepts valid histories.

use super::*;

const GRACE_WINDOW: Duration = Duration::from_secs(10);

/// Builds a history of sequential operations, each of which lasts 1 s. Writes belong to session 1.
#[derive(Default)]
struct HistoryBuilder {
    operations: Vec<Operation>,
    clock_s: u64,
}

impl HistoryBuilder {
    fn add(mut self, session: u64, kind: OperationKind) -> Self {
        self.clock_s += 2;
        let (invoked, ended) = (Duration::from_secs(self.clock_s), Duration::from_secs(self.clock_s + 1));
        self.operations.push(Operation { session, invoked, ended, kind });
        self
    }

    fn wait(mut self, duration: Duration) -> Self {
        self.clock_s += duration.as_secs();
        self
    }

    /// Makes the last operation concurrent with the previous one, by giving both the same start
    /// time.
    fn overlapping(mut self) -> Self {
        let index = self.operations.len() - 1;
        self.operations[index].invoked = self.operations[index - 1].invoked;
        self
    }

    fn write(self, keys: &[&str], content: Option<u64>, outcome: WriteOutcome) -> Self {
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        self.add(1, OperationKind::Write(WriteOperation { keys, content, outcome }))
    }

    /// Adds an acknowledged write of `content` to the key `k`, whose response reported `version`.
    fn put(self, content: u64, version: i64) -> Self {
        self.write(&["k"], Some(content), WriteOutcome::Acknowledged(vec![version]))
    }

    fn unknown_put(self, content: u64) -> Self {
        self.write(&["k"], Some(content), WriteOutcome::Unknown)
    }

    fn delete(self) -> Self {
        self.write(&["k"], None, WriteOutcome::Acknowledged(Vec::new()))
    }

    fn batch(self, content: u64) -> Self {
        self.write(&["a", "b"], Some(content), WriteOutcome::Acknowledged(vec![1, 1]))
    }

    /// Adds a read. Each key maps to its content and version, or to `None` if it is absent.
    fn read(self, session: u64, guarantee: ReadGuarantee, observed: &[(&str, Option<(u64, i64)>)]) -> Self {
        let observed = observed.iter().map(|(key, observed)| {
            let observed = observed.map(|(content, version)| ObservedValue { content, version });
            ((*key).to_owned(), observed)
        });
        self.add(session, OperationKind::Read(ReadOperation { guarantee, observed: observed.collect() }))
    }

    /// Adds a `Latest` read of `k` that returns this content and version, or no entry.
    fn final_read(self, observed: Option<(u64, i64)>) -> Self {
        self.read(9, ReadGuarantee::Latest, &[("k", observed)])
    }

    fn kinds(self) -> Vec<ViolationKind> {
        let options = CheckOptions { grace_period: GRACE_WINDOW, min_counts: OperationCounts::default() };
        check(&self.operations, &options).into_iter().map(|violation| violation.kind).collect()
    }

    #[track_caller]
    fn assert_valid(self) {
        assert_eq!(self.kinds(), []);
    }
}

fn history() -> HistoryBuilder {
    HistoryBuilder::default()
}

#[test]
fn missing_acknowledged_write_is_reported_as_lost() {
    history().put(1, 1).final_read(Some((1, 1))).assert_valid();
    assert_eq!(history().put(1, 1).final_read(None).kinds(), [ViolationKind::LostWrite]);
    assert_eq!(history().put(1, 1).put(2, 2).final_read(Some((1, 1))).kinds(), [ViolationKind::LostWrite]);
    history().delete().put(1, 1).delete().final_read(None).assert_valid();
    assert_eq!(history().delete().put(1, 1).final_read(None).kinds(), [ViolationKind::LostWrite]);
}

#[test]
fn concurrent_operations_may_apply_in_either_order() {
    history().put(1, 2).put(2, 1).overlapping().final_read(Some((1, 2))).assert_valid();
    history().put(1, 1).put(2, 2).overlapping().final_read(Some((2, 2))).assert_valid();
    history().put(1, 1).delete().overlapping().final_read(Some((1, 1))).assert_valid();
    history().put(1, 1).final_read(None).overlapping().assert_valid();
}

#[test]
fn unknown_write_may_commit_only_within_the_grace_period() {
    history().put(1, 1).unknown_put(2).final_read(Some((1, 1))).assert_valid();
    history().put(1, 1).unknown_put(2).final_read(Some((2, 2))).assert_valid();
    history().put(1, 1).unknown_put(2).wait(GRACE_WINDOW).final_read(Some((1, 1))).assert_valid();
    history().unknown_put(1).put(2, 2).final_read(Some((1, 1))).assert_valid();
    assert_eq!(
        history().unknown_put(1).wait(GRACE_WINDOW).put(2, 2).final_read(Some((1, 1))).kinds(),
        [ViolationKind::LostWrite]
    );
    let unknown_delete = |builder: HistoryBuilder| builder.write(&["k"], None, WriteOutcome::Unknown);
    unknown_delete(history().put(1, 1)).final_read(None).assert_valid();
    assert_eq!(
        unknown_delete(history()).wait(GRACE_WINDOW).put(1, 1).final_read(None).kinds(),
        [ViolationKind::LostWrite]
    );
}

#[test]
fn reappearing_entry_is_reported_as_a_lost_delete() {
    history().put(1, 1).delete().final_read(None).assert_valid();
    assert_eq!(history().put(1, 1).delete().final_read(Some((1, 1))).kinds(), [ViolationKind::LostDelete]);
    history().put(1, 1).delete().put(2, 1).final_read(Some((2, 1))).assert_valid();
}

#[test]
fn unwritten_or_rejected_value_is_reported() {
    let eventual_read =
        |builder: HistoryBuilder, observed| builder.read(2, ReadGuarantee::Eventual, &[("k", Some(observed))]).kinds();
    assert_eq!(eventual_read(history().put(1, 1), (7, 1)), [ViolationKind::Phantom]);
    assert_eq!(eventual_read(history(), (1, 1)), [ViolationKind::Phantom]);
    let rejected = history().write(&["k"], Some(3), WriteOutcome::Rejected);
    assert_eq!(eventual_read(rejected, (3, 1)), [ViolationKind::RejectedWriteVisible]);
    assert_eq!(eventual_read(history().put(1, 1).put(2, 2), (1, 1)), [], "an eventual read may be stale");
}

#[test]
fn partially_visible_batch_is_reported() {
    let read_batch =
        |builder: HistoryBuilder, a, b| builder.read(2, ReadGuarantee::Eventual, &[("a", a), ("b", b)]).kinds();
    assert_eq!(read_batch(history().batch(1), Some((1, 1)), Some((1, 1))), []);
    assert_eq!(read_batch(history().batch(1), None, None), []);
    assert_eq!(read_batch(history().batch(1), Some((1, 1)), None), [ViolationKind::PartialBatch]);
    assert_eq!(
        read_batch(history().batch(1).batch(2), Some((1, 1)), Some((2, 1))),
        [ViolationKind::VersionOrder, ViolationKind::VersionOrder, ViolationKind::PartialBatch]
    );
    let unknown_batch = history().write(&["a", "b"], Some(1), WriteOutcome::Unknown);
    assert_eq!(read_batch(unknown_batch, None, Some((1, 1))), [ViolationKind::PartialBatch]);
    let single_key_read = history().batch(1).read(2, ReadGuarantee::Eventual, &[("a", Some((1, 1)))]);
    single_key_read.assert_valid();
}

#[test]
fn versions_that_contradict_the_write_order_are_reported() {
    assert_eq!(history().put(1, 1).put(2, 1).kinds(), [ViolationKind::VersionOrder], "two primaries");
    assert_eq!(history().put(1, 2).put(2, 1).kinds(), [ViolationKind::VersionOrder]);
    assert_eq!(
        history().put(1, 1).put(2, 1).overlapping().kinds(),
        [ViolationKind::VersionOrder],
        "concurrent writes also need distinct versions"
    );
    history().put(1, 2).put(2, 1).overlapping().assert_valid();
    history().put(1, 4).delete().put(2, 1).assert_valid();
    history().put(1, 4).write(&["k"], None, WriteOutcome::Unknown).put(2, 1).assert_valid();
    assert_eq!(history().delete().put(1, 4).put(2, 1).kinds(), [ViolationKind::VersionOrder]);
    let wrong_version = history().put(1, 1).read(2, ReadGuarantee::Eventual, &[("k", Some((1, 2)))]);
    assert_eq!(wrong_version.kinds(), [ViolationKind::VersionOrder], "the read's version differs from the write's");
}

#[test]
fn skipped_version_is_reported_as_a_duplicate_write() {
    assert_eq!(history().put(1, 1).put(2, 3).kinds(), [ViolationKind::DuplicateWrite]);
    assert_eq!(
        history().put(1, 1).unknown_put(2).put(3, 4).kinds(),
        [ViolationKind::DuplicateWrite],
        "an unknown write explains only one version"
    );
    history().put(1, 1).unknown_put(2).put(3, 3).assert_valid();
    history().put(1, 1).unknown_put(2).put(3, 2).assert_valid();
    history().unknown_put(1).put(2, 2).put(3, 3).assert_valid();
    history().put(1, 1).put(2, 3).put(3, 2).overlapping().assert_valid();
    history().put(1, 1).delete().put(2, 3).assert_valid();
    assert_eq!(
        history().put(1, 9).delete().put(2, 1).put(3, 3).kinds(),
        [ViolationKind::DuplicateWrite],
        "after the entry was recreated"
    );
    assert_eq!(history().put(1, 1).put(2, 2).put(3, 4).kinds(), [ViolationKind::DuplicateWrite]);
}

#[test]
fn session_must_read_its_own_writes() {
    let own_read =
        |builder: HistoryBuilder, observed| builder.read(1, ReadGuarantee::Session, &[("k", observed)]).kinds();
    assert_eq!(own_read(history().put(1, 1).put(2, 2), Some((2, 2))), []);
    assert_eq!(own_read(history().put(1, 1).put(2, 2), Some((1, 1))), [ViolationKind::ReadYourWrites]);
    assert_eq!(own_read(history().put(1, 1), None), [ViolationKind::ReadYourWrites]);
    assert_eq!(own_read(history().put(1, 1).delete(), Some((1, 1))), [ViolationKind::ReadYourWrites]);
    assert_eq!(own_read(history().put(1, 1).unknown_put(2), Some((1, 1))), []);
    assert_eq!(
        own_read(history().unknown_put(1).put(2, 2), Some((1, 3))),
        [],
        "the unknown write may have committed late"
    );
    let other_session = history().put(1, 1).put(2, 2).read(2, ReadGuarantee::Session, &[("k", Some((1, 1)))]);
    other_session.assert_valid();
}

#[test]
fn session_reads_must_be_monotonic() {
    let read_twice = |builder: HistoryBuilder, first, second| {
        builder
            .read(2, ReadGuarantee::Session, &[("k", first)])
            .read(2, ReadGuarantee::Session, &[("k", second)])
            .kinds()
    };
    assert_eq!(read_twice(history().put(1, 1).put(2, 2), Some((1, 1)), Some((2, 2))), []);
    assert_eq!(
        read_twice(history().put(1, 1).put(2, 2), Some((2, 2)), Some((1, 1))),
        [ViolationKind::NonMonotonicRead]
    );
    assert_eq!(read_twice(history().put(1, 1), Some((1, 1)), None), [ViolationKind::NonMonotonicRead]);
    assert_eq!(read_twice(history().put(1, 1).delete(), Some((1, 1)), None), []);
    assert_eq!(
        read_twice(history().put(1, 1).unknown_put(2), Some((2, 2)), Some((1, 1))),
        [],
        "the newer write was never acknowledged"
    );
    let concurrent = history().put(1, 2).put(2, 1).overlapping();
    assert_eq!(
        read_twice(concurrent, Some((1, 2)), Some((2, 1))),
        [ViolationKind::NonMonotonicRead],
        "versions order concurrent writes"
    );
}

#[test]
fn primary_reads_honour_the_session_but_do_not_advance_its_token() {
    let newer_then_older = |first, second| {
        let written = history().put(1, 1).put(2, 2);
        written.read(2, first, &[("k", Some((2, 2)))]).read(2, second, &[("k", Some((1, 1)))]).kinds()
    };
    assert_eq!(newer_then_older(ReadGuarantee::Primary, ReadGuarantee::Session), []);
    assert_eq!(newer_then_older(ReadGuarantee::Primary, ReadGuarantee::Primary), [ViolationKind::NonMonotonicRead]);
    assert_eq!(newer_then_older(ReadGuarantee::Session, ReadGuarantee::Primary), [ViolationKind::NonMonotonicRead]);
    let own_write_missed = history().put(1, 1).put(2, 2).read(1, ReadGuarantee::Primary, &[("k", Some((1, 1)))]);
    assert_eq!(own_write_missed.kinds(), [ViolationKind::ReadYourWrites]);
}

#[test]
fn history_with_too_few_operations_is_reported() {
    let min_counts =
        OperationCounts { upserts: 1, deletes: 1, batches: 1, session_reads: 1, eventual_reads: 1, final_entries: 1 };
    let options = CheckOptions { grace_period: GRACE_WINDOW, min_counts };
    let kinds = |builder: HistoryBuilder| {
        check(&builder.operations, &options).into_iter().map(|violation| violation.kind).collect::<Vec<_>>()
    };
    assert_eq!(kinds(history()), [ViolationKind::TooFewOperations; 6]);
    let unacknowledged = history().unknown_put(1).read(2, ReadGuarantee::Latest, &[("k", None)]);
    assert_eq!(kinds(unacknowledged), [ViolationKind::TooFewOperations; 6], "no write was acknowledged");
    let enough = history().put(1, 1).delete().batch(2).read(2, ReadGuarantee::Session, &[]).read(
        2,
        ReadGuarantee::Eventual,
        &[],
    );
    assert_eq!(kinds(enough.read(2, ReadGuarantee::Latest, &[("a", Some((2, 1))), ("b", Some((2, 1)))])), []);
}

#[test]
fn compaction_preserves_the_allowed_final_states() {
    let allows = |build: fn() -> HistoryBuilder, content: Option<u64>| {
        let options = CheckOptions { grace_period: Duration::ZERO, min_counts: OperationCounts::default() };
        let passes = |builder: HistoryBuilder| {
            check(&builder.final_read(content.map(|content| (content, 0))).operations, &options).is_empty()
        };
        let mut compacted = build();
        compact(&mut compacted.operations);
        let allowed = passes(build());
        assert_eq!(passes(compacted), allowed, "{content:?}");
        allowed
    };
    fn acknowledged() -> HistoryBuilder {
        history().unknown_put(9).write(&["k"], Some(1), WriteOutcome::Acknowledged(Vec::new()))
    }
    fn with_unknown_writes() -> HistoryBuilder {
        acknowledged().write(&["k"], None, WriteOutcome::Unknown).unknown_put(3)
    }
    let contents = [None, Some(1), Some(2), Some(3), Some(9)];
    assert_eq!(contents.map(|content| allows(history, content)), [true, false, false, false, false]);
    assert_eq!(contents.map(|content| allows(acknowledged, content)), [false, true, false, false, false]);
    assert_eq!(contents.map(|content| allows(with_unknown_writes, content)), [true, true, false, true, false]);
    assert_eq!(
        contents.map(|content| allows(|| with_unknown_writes().delete(), content)),
        [true, false, false, false, false]
    );
}

#[test]
fn bounded_read_may_miss_only_recent_writes() {
    let read_after = |seconds, observed| {
        let writes = history().put(1, 1).put(2, 2).wait(Duration::from_secs(seconds));
        writes.read(2, ReadGuarantee::Bounded(Duration::from_secs(5)), &[("k", observed)]).kinds()
    };

    assert_eq!(read_after(4, Some((1, 1))), []);
    assert_eq!(read_after(5, Some((1, 1))), [ViolationKind::StaleRead]);
    assert_eq!(read_after(5, None), [ViolationKind::StaleRead]);
    assert_eq!(read_after(5, Some((2, 2))), []);
}
