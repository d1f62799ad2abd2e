//! Tests of `diagnose` on whole clusters.

#![allow(clippy::unwrap_used)]

use super::*;

fn worker(name: &str) -> WorkerHealth {
    WorkerHealth {
        unplaced_schemas: Vec::new(),
        emptied_schemas: Vec::new(),
        name: name.to_owned(),
        group: "g".to_owned(),
        is_standby: false,
        is_lost_primary: false,
        up: true,
        pgvector: "0.8.5".to_owned(),
        config_problem: None,
        blocked_collections: Vec::new(),
        issues: Vec::new(),
        statistics_age_seconds: Some(9),
        move_capabilities: None,
        disk: None,
        indexes: WorkerIndexes::default(),
    }
}

fn healthy() -> ClusterHealth {
    ClusterHealth {
        unexpired_api_keys: 8_999,
        has_leader: true,
        groups: (2, 2),
        placed_shards: (12, 12),
        workers: vec![worker("w1"), worker("w2")],
        shard_rows: vec![(0, 100), (1, 90_000), (2, 80_000)],
        ..ClusterHealth::default()
    }
}

fn codes(cluster: &ClusterHealth) -> Vec<FindingCode> {
    let findings = diagnose(cluster);
    assert!(findings.iter().all(|finding| !finding.action.is_empty() && !finding.subject.is_empty()));
    assert!(findings.is_sorted_by_key(|finding| finding.severity));
    findings.into_iter().map(|finding| finding.code).collect()
}

#[test]
fn healthy_cluster_has_no_findings() {
    assert_eq!(codes(&healthy()), []);
    assert_eq!(
        codes(&ClusterHealth { has_leader: true, ..ClusterHealth::default() }),
        [],
        "an empty cluster is healthy too"
    );
}

#[test]
fn accepting_a_loss_is_suggested_only_with_a_leader() {
    let member = |name: &str| MemberHealth { name: name.to_owned(), in_sync: true, ..MemberHealth::default() };
    let group = GroupHealth { write_quorum: 2, members: vec![member("w1"), member("w2")], ..GroupHealth::default() };

    for has_leader in [true, false] {
        let findings = diagnose(&ClusterHealth { has_leader, replicated_groups: vec![group.clone()], ..healthy() });
        let finding = findings.iter().find(|finding| finding.code == FindingCode::NoPrimary).unwrap();

        assert_eq!(finding.action.contains("accept-loss"), has_leader, "{finding:?}");
        assert_eq!(finding.detail.contains("cannot tell"), !has_leader, "{finding:?}");
    }
}

#[test]
fn catalog_problems_are_reported() {
    let down = vec![(2, "http://b".to_owned())];
    for (cluster, code) in [
        (ClusterHealth { has_leader: false, ..healthy() }, FindingCode::NoLeader),
        (ClusterHealth { unexpired_api_keys: 9_000, ..healthy() }, FindingCode::ApiKeysNearLimit),
        (ClusterHealth { coordinators_down: down, ..healthy() }, FindingCode::CoordinatorDown),
        (ClusterHealth { groups: (1, 2), placed_shards: (0, 12), ..healthy() }, FindingCode::NotPlaced),
        (ClusterHealth { placed_shards: (11, 12), ..healthy() }, FindingCode::NotPlaced),
        (
            ClusterHealth { unconverged_collections: vec![("c".to_owned(), CollectionState::Creating)], ..healthy() },
            FindingCode::CollectionNotConverged,
        ),
    ] {
        assert_eq!(codes(&cluster), [code]);
    }
}

#[test]
fn fewer_groups_after_placement_is_not_reported() {
    assert_eq!(codes(&ClusterHealth { groups: (2, 3), placed_shards: (12, 12), ..healthy() }), []);
}

#[test]
fn worker_problems_are_reported() {
    let worker_codes = |worker: WorkerHealth| codes(&ClusterHealth { workers: vec![worker], ..healthy() });
    let pgvector = |version: &str| worker_codes(WorkerHealth { pgvector: version.to_owned(), ..worker("w") });
    assert_eq!(pgvector("0.8.4"), []);
    assert_eq!(pgvector("0.8.10"), []);
    assert_eq!(pgvector("0.9"), []);
    for old in ["0.8.3", "0.9-dev", ""] {
        assert_eq!(pgvector(old), [FindingCode::PgvectorOld], "{old}");
    }
    let misconfigured = WorkerHealth { config_problem: Some("fsync is off".to_owned()), ..worker("w") };
    assert_eq!(worker_codes(misconfigured), [FindingCode::WorkerMisconfigured]);
    let stale = WorkerHealth { statistics_age_seconds: Some(601), ..worker("w") };
    assert_eq!(worker_codes(stale.clone()), [FindingCode::StatisticsStale]);
    assert_eq!(
        worker_codes(WorkerHealth { up: false, ..stale }),
        [FindingCode::WorkerDown],
        "stale statistics are not reported for a worker that is down"
    );
}

fn shortfall(filtered: bool) -> RecallShortfall {
    RecallShortfall {
        collection: "c".to_owned(),
        profile: SearchProfile::Speed,
        filtered,
        target_recall: 0.95,
        recall: 0.8,
    }
}

#[test]
fn recall_finding_distinguishes_filtered_searches() {
    let cluster = ClusterHealth { recall_shortfalls: vec![shortfall(false), shortfall(true)], ..healthy() };
    let findings = diagnose(&cluster);
    let suffix = "with profile speed have an estimated recall of 0.800, below the target of 0.95";
    assert_eq!(findings[0].detail, format!("searches {suffix}"));
    assert_eq!(findings[1].detail, format!("filtered searches {suffix}"));
}

#[test]
fn data_findings_are_sorted_by_severity() {
    let shortfall = shortfall(false);
    let cluster = ClusterHealth {
        recall_shortfalls: vec![shortfall],
        shard_rows: vec![(0, 100), (1, 200_000), (2, 100), (3, 100)],
        workers: vec![WorkerHealth { up: false, ..worker("w") }],
        ..healthy()
    };
    let expected = [FindingCode::WorkerDown, FindingCode::RecallBelowTarget, FindingCode::ShardSkew];
    assert_eq!(codes(&cluster), expected);
    let detail = diagnose(&cluster).remove(1).detail;
    assert_eq!(detail, "searches with profile speed have an estimated recall of 0.800, below the target of 0.95");
    let small = ClusterHealth { shard_rows: vec![(0, 0), (1, 40_000), (2, 0), (3, 0)], ..healthy() };
    assert_eq!(codes(&small), [], "skew among small shards is not reported");
}

#[test]
fn stuck_moves_and_pending_cleanup_are_reported() {
    let shard_move = |attempts, is_terminal| MoveHealth { id: 12, shard: 7, attempts, stall: None, is_terminal };
    assert_eq!(codes(&ClusterHealth { moves: vec![shard_move(2, false)], ..healthy() }), []);
    let both = vec![shard_move(3, false), shard_move(0, true)];
    let expected = [FindingCode::MoveStuck, FindingCode::MoveCleanupPending];
    assert_eq!(codes(&ClusterHealth { moves: both, ..healthy() }), expected);

    let waiting = |seconds| {
        let stall = Some(MoveStall { wait_reason: "blocked by a transaction".to_owned(), seconds });
        diagnose(&ClusterHealth { moves: vec![MoveHealth { stall, ..shard_move(0, false) }], ..healthy() })
    };
    assert_eq!(waiting(299), []);
    assert_eq!(waiting(300)[0].detail, "move 12 of shard 7 has made no progress for 5 min: blocked by a transaction");
}

#[test]
fn coordinator_with_a_stalled_catalog_claims_no_lost_primary() {
    let cluster =
        ClusterHealth { is_behind_workers: true, replicated_groups: vec![GroupHealth::default()], ..healthy() };

    assert!(diagnose(&cluster)[0].detail.contains("cannot tell"));
}

#[test]
fn replaced_primary_is_not_called_a_standby_while_it_is_down() {
    let detail = |is_lost_primary| {
        let mut findings = Vec::new();
        check_worker(&WorkerHealth { up: false, is_standby: true, is_lost_primary, ..worker("w") }, &mut findings);
        findings.remove(0).detail
    };

    assert!(detail(true).contains("it was the primary until a failover"));
    assert!(detail(false).contains("it is a standby"));
}
