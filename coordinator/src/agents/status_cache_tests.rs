//! Tests for the values that the status cache derives from a polling round.

#![allow(clippy::unwrap_used)]

use super::*;
use atoll_core::catalog::{Catalog, CatalogCommand, ReshardedShard, testing};
use atoll_proto::internal::agent::NamespaceRows;
use atoll_proto::internal::replication::{
    Incarnation, MemberReport, MemberStatus, PostgresState, ReplicaId, WalPosition as LogPosition,
};
use atoll_proto::{CatalogVersion, CollectionSettings, Generation, Lsn};

const WORKERS: [WorkerId; 2] = [WorkerId(2), WorkerId(3)];

/// Returns a routing table with 2 workers, 4 shards and 1 collection.
fn routing_table() -> RoutingTable {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 2));
    for WorkerId(number) in WORKERS {
        catalog.apply(number, CatalogCommand::RegisterWorker(testing::worker(&format!("w{number}"))));
    }
    let settings = CollectionSettings::memory_entries();
    catalog.apply(4, CatalogCommand::PutCollection { name: notes(), settings });
    RoutingTable::new(Arc::new(catalog), None)
}

fn notes() -> CollectionName {
    "notes".parse().unwrap()
}

/// Returns an entry that reports `rows` for every shard, including shards that its group does not
/// own.
fn entry(rows: u64, stats_age_seconds: Option<u64>, postgres_up: bool) -> AgentStatusEntry {
    let tables = (0..4).map(|shard| TableStats {
        shard: Some(ShardId(shard)),
        generation: Some(routing_table().catalog.placements[&ShardId(shard)].generation),
        collection: notes(),
        rows,
        bytes: 1,
        vector_index_bytes: 0,
        reclaimable_bytes: 0,
        hnsw_ready: false,
        large_namespaces: vec![NamespaceRows { namespace: "large".to_owned(), rows }].into(),
    });
    let status = AgentStatus {
        name: "w".parse().unwrap(),
        worker: Some(WORKERS[0]),
        instance_id: None,
        postgres_up,
        server_info: None,
        move_capabilities: None,
        postgres_pid: None,
        standby_problem: None,
        issues: Vec::new(),
        unplaced_schemas: Vec::new(),
        emptied_schemas: Vec::new(),
        data_dir: None,
        applied_version: None,
        partial_apply: None,
        apply_error: None,
        bytes: 0,
        tables: tables.collect(),
        tables_id: None,
        idempotency_bytes: BTreeMap::new(),
        stats_age_seconds,
        query_loads: BTreeMap::new(),
        quantized_indexes: Vec::new(),
        text_indexes: Vec::new(),
        indexes_id: None,
        builds: Vec::new(),
        stats_pending: false,
        moves: Vec::new(),
        visible_lsn: postgres_up.then_some(Lsn(rows)),
        member: None,
        disk: None,
        memory_bytes: None,
        archive: None,
    };
    AgentStatusEntry {
        status: Some(status.into()),
        last_seen_at: Some(Instant::now()),
        error: None,
        failure_logged: false,
        streak: 1,
    }
}

fn cache(agents: BTreeMap<WorkerId, AgentStatusEntry>) -> AgentStatusCache {
    let latest = Arc::new(RwLock::new(Arc::new(PollRound::new(
        Instant::now(),
        agents,
        &routing_table(),
        &PollRound::default(),
    ))));
    AgentStatusCache {
        latest,
        started_at: Instant::now(),
        _poll_task: Arc::new(AbortOnDropHandle::new(tokio::spawn(async {}))),
    }
}

#[tokio::test]
async fn shard_row_count_comes_from_its_owner() {
    let cache = cache(BTreeMap::from([(WORKERS[0], entry(5_000, Some(1), true)), (WORKERS[1], entry(7, None, true))]));
    for route in routing_table().shards() {
        let expected = if route.group == GroupId(WORKERS[0].0) { 5_000 } else { 7 };
        assert_eq!(cache.rows(Some(route.shard), &notes()), Some(expected));
    }
    assert_eq!(cache.rows(None, &notes()), None);
}

#[tokio::test]
async fn reference_collection_size_comes_from_first_group() {
    let copy = |rows| {
        let base = entry(rows, None, true);
        let table = |table: &TableStats| TableStats { shard: None, ..table.clone() };
        let tables = |status: &AgentStatus| status.tables.iter().take(1).map(table).collect();
        let status = base.status.map(|status| AgentStatus { tables: tables(&status), ..(*status).clone() }.into());
        AgentStatusEntry { status, ..base }
    };
    let cache = cache(BTreeMap::from([(WORKERS[0], copy(5_000)), (WORKERS[1], copy(7))]));
    assert_eq!(cache.rows(None, &notes()), Some(5_000));
}

#[test]
fn shard_keeps_previous_stats_until_its_owner_reports() {
    let agents = BTreeMap::from([(WORKERS[0], entry(5_000, Some(1), true)), (WORKERS[1], entry(7, None, true))]);
    let before = PollRound::new(Instant::now(), agents.clone(), &routing_table(), &PollRound::default());
    let mut without_status = agents;
    without_status.insert(WORKERS[0], AgentStatusEntry { status: None, ..entry(0, None, true) });
    let after = PollRound::new(Instant::now(), without_status, &routing_table(), &before);
    assert_eq!(after.tables.len(), 4);
    assert!(after.tables.iter().all(|(key, table)| table.rows == before.tables[key].rows));
    let empty_routing = RoutingTable::new(Arc::new(Catalog::default()), None);
    assert!(PollRound::new(Instant::now(), BTreeMap::new(), &empty_routing, &before).tables.is_empty());
}

#[test]
fn resharded_shard_has_no_stats_until_its_new_schema_is_counted() {
    let agents = BTreeMap::from(WORKERS.map(|worker| (worker, entry(5_000, Some(1), true))));
    let before = PollRound::new(Instant::now(), agents.clone(), &routing_table(), &PollRound::default());
    let (mut catalog, shard) = (Catalog::clone(&routing_table().catalog), ShardId(0));
    catalog.version.0 += 1;
    catalog.placements.get_mut(&shard).unwrap().generation.0 += 2;
    let resharded = ReshardedShard { range: catalog.shard_range(shard), changed_at: catalog.version };
    catalog.layout.resharded.insert(shard, resharded);
    let after = PollRound::new(Instant::now(), agents, &RoutingTable::new(Arc::new(catalog), None), &before);
    assert_eq!(after.tables.keys().map(|(shard, _)| shard.unwrap().0).collect::<Vec<_>>(), [1, 2, 3]);
}

#[tokio::test]
async fn small_namespaces_are_bounded_by_remaining_rows() {
    let mut table = TableStats {
        shard: Some(ShardId(0)),
        generation: None,
        collection: notes(),
        rows: 10_000,
        bytes: 1,
        vector_index_bytes: 0,
        reclaimable_bytes: 0,
        hnsw_ready: false,
        large_namespaces: vec![
            NamespaceRows { namespace: "large".to_owned(), rows: 5_000 },
            NamespaceRows { namespace: "below".to_owned(), rows: LARGE_NAMESPACE_ROWS - 1 },
        ]
        .into(),
    };
    let names = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect::<Vec<Namespace>>();
    let fifty: Vec<Namespace> = (0..50).map(|i| format!("small-{i}").parse().unwrap()).collect();
    let rows = |table: &TableStats, shard: Option<ShardId>, namespaces: &[Namespace]| {
        let tables = BTreeMap::from([((table.shard, notes()), table.clone())]);
        let latest = Arc::new(RwLock::new(Arc::new(PollRound { tables, ..PollRound::default() })));
        let cache = AgentStatusCache {
            latest,
            started_at: Instant::now(),
            _poll_task: Arc::new(AbortOnDropHandle::new(tokio::spawn(async {}))),
        };
        cache.max_namespace_rows(shard, &notes(), namespaces)
    };
    let shard = table.shard;
    assert_eq!(rows(&table, shard, &names(&["large"])), Some(5_000));
    assert_eq!(rows(&table, shard, &names(&["small"])), Some(LARGE_NAMESPACE_ROWS));
    assert_eq!(rows(&table, shard, &names(&["below", "small", "small"])), Some(2 * LARGE_NAMESPACE_ROWS));
    assert_eq!(rows(&table, shard, &fifty), Some(5_000), "small namespaces are bounded by the remaining rows");
    assert_eq!(rows(&table, shard, &[fifty, names(&["large"])].concat()), Some(10_000));
    assert_eq!(rows(&table, None, &names(&["small"])), None);
    table.shard = None;
    assert_eq!(
        rows(&table, None, &names(&["small"])),
        Some(LARGE_NAMESPACE_ROWS),
        "a reference collection has no shard"
    );
}

#[tokio::test]
async fn worker_is_up_only_if_agent_and_postgres_are_up() {
    let timed_out = AgentStatusEntry {
        error: Some(Arc::new(CallError::Timeout { url: "http://a".to_owned() })),
        ..entry(1, None, true)
    };
    let up_states = |entry_under_test: AgentStatusEntry| {
        let cache = cache(BTreeMap::from([(WORKERS[0], entry_under_test)]));
        (cache.is_up(WORKERS[0]), cache.was_up_recently(WORKERS[0]))
    };
    assert_eq!(up_states(entry(1, None, true)), (true, true));
    assert_eq!(up_states(entry(1, None, false)), (false, false), "the agent reports that PostgreSQL is down");
    let mut unregistered = entry(1, None, true);
    Arc::make_mut(unregistered.status.as_mut().unwrap()).worker = None;
    assert_eq!(up_states(unregistered), (false, false), "an unregistered agent has taken over the address");
    assert_eq!(up_states(timed_out.clone()), (true, true), "a single timeout is tolerated");
    let last_seen_ago = |age| AgentStatusEntry { last_seen_at: Instant::now().checked_sub(age), ..timed_out.clone() };
    assert_eq!(up_states(last_seen_ago(TIMEOUT_GRACE_WINDOW)), (false, true));
    assert_eq!(up_states(last_seen_ago(RECENT_STATUS_WINDOW + Duration::from_secs(1))), (false, false));
    let connection_error = CallError::Unreachable { url: "http://a".to_owned(), source: "connection refused".into() };
    let unreachable = AgentStatusEntry { error: Some(Arc::new(connection_error)), ..entry(1, None, true) };
    assert_eq!(up_states(unreachable), (false, true), "the agent refuses connections");
    let cache = cache(BTreeMap::from([(WORKERS[0], timed_out)]));
    assert!(cache.status(WORKERS[0]).is_some(), "the last status stays cached");
    assert!(!cache.is_up(WORKERS[1]) && !cache.was_up_recently(WORKERS[1]), "the worker has not been polled yet");
}

#[test]
fn poll_failure_warns_once_except_for_brief_timeouts() {
    let timeout = || CallError::Timeout { url: String::new() };
    let healthy = entry(1, None, true);
    let timed_out_once = AgentStatusEntry { error: Some(Arc::new(timeout())), ..healthy.clone() };
    let hung = AgentStatusEntry { last_seen_at: Some(Instant::now() - WARNING_THRESHOLD), ..timed_out_once.clone() };
    let logged = AgentStatusEntry { failure_logged: true, ..hung.clone() };
    assert_eq!(
        [&healthy, &timed_out_once, &hung, &logged].map(|previous| should_warn(previous, &timeout())),
        [false, false, true, false]
    );
    let server_error = CallError::UnexpectedResponse { url: String::new(), status: 500 };
    assert_eq!(
        [&healthy, &timed_out_once, &logged].map(|previous| should_warn(previous, &server_error)),
        [true, true, false]
    );
}

#[test]
fn visible_positions_omit_primaries_that_failed_the_poll() {
    let timed_out =
        AgentStatusEntry { error: Some(Arc::new(CallError::Timeout { url: String::new() })), ..entry(7, None, true) };
    let agents = BTreeMap::from([(WORKERS[0], entry(5_000, None, true)), (WORKERS[1], timed_out)]);
    let position = GroupPosition { generation: Generation(1), lsn: Lsn(5_000) };
    assert_eq!(visible_positions(&agents, &routing_table()), [(GroupId(WORKERS[0].0), position)]);
}

/// Returns an entry for a primary in generation 1 whose standby lags by 7 bytes and 5 seconds. The
/// member report is `age_ms` old.
fn primary(age_ms: u64) -> AgentStatusEntry {
    let replica = ReplicaId { worker: WORKERS[0], incarnation: Incarnation(1) };
    let position = LogPosition { generation: Generation(1), lsn: Lsn(9) };
    let report =
        MemberReport { age_ms, ..MemberReport::new(replica, Generation(1), PostgresState::Primary, Some(position)) };
    let member = Some(MemberStatus {
        report,
        lags: BTreeMap::from([(WORKERS[1], ReplayLag { bytes: 7, ms: 5_000, staleness_ms: Some(5_000) })]),
    });
    let base = entry(0, None, true);
    let status = base.status.map(|status| AgentStatus { member, ..(*status).clone() }.into());
    AgentStatusEntry { status, ..base }
}

#[tokio::test]
async fn has_primary_requires_a_recent_report() {
    let replica = |incarnation| ReplicaId { worker: WORKERS[0], incarnation: Incarnation(incarnation) };
    let group = |replica| ReplicationState::initial(replica, WORKERS.into(), 2, CatalogVersion(2));
    let cache = |entry| cache(BTreeMap::from([(WORKERS[0], entry)]));
    let healthy = cache(primary(0));
    assert!(healthy.has_primary(&group(replica(1))) && healthy.is_up_in_sync(&group(replica(1)), WORKERS[0]));
    assert_eq!(healthy.replay_lags(WORKERS[0])[&WORKERS[1]].bytes, 7);
    assert!(
        !healthy.has_primary(&group(replica(2))) && !healthy.is_up_in_sync(&group(replica(2)), WORKERS[0]),
        "the replica is a different incarnation"
    );
    let fencing = ReplicationState { phase: GroupPhase::Fencing { preferred: None }, ..group(replica(1)) };
    assert!(!healthy.has_primary(&fencing));
    let hung = cache(primary(MAX_REPORT_AGE_MS));
    assert!(!hung.has_primary(&group(replica(1))) && hung.replay_lags(WORKERS[0]).is_empty());
    let error = Some(Arc::new(CallError::Timeout { url: String::new() }));
    let timed_out_once = AgentStatusEntry { error, ..primary(0) };
    assert!(cache(timed_out_once.clone()).has_primary(&group(replica(1))));
    let timed_out =
        cache(AgentStatusEntry { last_seen_at: Instant::now().checked_sub(TIMEOUT_GRACE_WINDOW), ..timed_out_once });
    assert!(!timed_out.has_primary(&group(replica(1))) && timed_out.last_seen_seconds_ago(WORKERS[0]) == Some(2));
    assert_eq!(
        (timed_out.unresponsive_seconds(WORKERS[0]), timed_out.unresponsive_seconds(WORKERS[1])),
        (2, 0),
        "polling has only just started"
    );
}

#[tokio::test(start_paused = true)]
async fn standby_staleness_grows_until_the_primary_reports_again() {
    let cache = cache(BTreeMap::new());
    let is_stale = |max_seconds| cache.is_standby_stale(WORKERS[1], Duration::from_secs(max_seconds));
    let poll = |entry| {
        let round =
            PollRound::new(Instant::now(), BTreeMap::from([(WORKERS[0], entry)]), &routing_table(), &cache.round());
        *cache.latest.write().unwrap() = Arc::new(round);
    };
    assert!(is_stale(u64::MAX), "no primary has reported the standby");

    let reported = primary(0);
    poll(reported.clone());
    assert!(is_stale(4) && !is_stale(5));

    tokio::time::advance(Duration::from_secs(2)).await;
    assert!(is_stale(6) && !is_stale(7), "the status age adds to the lag");

    tokio::time::advance(Duration::from_secs(20)).await;
    poll(AgentStatusEntry { error: Some(Arc::new(CallError::Timeout { url: String::new() })), ..reported });
    assert!(is_stale(26) && !is_stale(27), "an unreachable primary may still accept writes");

    poll(primary(9_000));
    assert!(is_stale(8) && !is_stale(9), "a hung server's agent repeats an old report");

    poll(primary(0));
    assert!(!is_stale(5));
}

#[tokio::test(start_paused = true)]
async fn delay_of_a_status_adds_to_the_standby_staleness() {
    let polled_at = Instant::now();
    tokio::time::advance(POLL_TIMEOUT).await;

    let agents = BTreeMap::from([(WORKERS[0], primary(0))]);
    let round = PollRound::new(polled_at, agents, &routing_table(), &PollRound::default());
    assert_eq!(round.caught_up_at[&WORKERS[1]].elapsed(), Duration::from_secs(5) + POLL_TIMEOUT);
}

#[tokio::test]
async fn reachability_requires_a_stable_streak_and_a_recent_round() {
    let reachability = |streak, age| {
        let reachable = AgentStatusEntry { streak, ..entry(1, None, true) };
        let unreachable =
            AgentStatusEntry { error: Some(Arc::new(CallError::Timeout { url: String::new() })), ..reachable.clone() };
        let agents = BTreeMap::from([(WORKERS[0], reachable), (WORKERS[1], unreachable)]);
        let round = PollRound { agents, polled_at: Instant::now().checked_sub(age), ..PollRound::default() };
        AgentStatusCache { latest: Arc::new(RwLock::new(Arc::new(round))), ..cache(BTreeMap::new()) }.reachability()
    };
    assert_eq!(
        reachability(MIN_STABLE_ROUNDS, Duration::ZERO),
        AgentReachability { reachable: [WORKERS[0]].into(), unreachable: [WORKERS[1]].into() }
    );
    assert_eq!(reachability(MIN_STABLE_ROUNDS - 1, Duration::ZERO), AgentReachability::default());
    assert_eq!(reachability(MIN_STABLE_ROUNDS, STALE_ROUND_THRESHOLD), AgentReachability::default());
}
