//! What a round of answers is turned into.

#![allow(clippy::unwrap_used)]

use super::*;
use atoll_core::catalog::{Catalog, Command, testing};
use atoll_proto::agent::NamespaceRows;
use atoll_proto::group::{Disk, Incarnation, Position as LogPosition, Report, Server};
use atoll_proto::{CatalogVersion, CollectionSettings, Generation, Lsn};

const WORKERS: [WorkerId; 2] = [WorkerId(2), WorkerId(3)];

/// Two workers that share four shards, and a collection.
fn view() -> RoutingTable {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 2));
    for WorkerId(number) in WORKERS {
        catalog.apply(number, Command::RegisterWorker(testing::worker(&format!("w{number}"))));
    }
    let settings = CollectionSettings::memory_entries();
    catalog.apply(4, Command::PutCollection { name: notes(), settings });
    RoutingTable::new(Arc::new(catalog), None)
}

fn notes() -> CollectionName {
    "notes".parse().unwrap()
}

/// An agent that reports `rows` in every shard, whether its group owns it or not.
fn record(rows: u64, stats_age_seconds: Option<u64>, postgres_up: bool) -> AgentRecord {
    let tables = (0..4).map(|shard| TableStats {
        shard: Some(ShardId(shard)),
        collection: notes(),
        rows,
        bytes: 1,
        vector_index_bytes: 0,
        graphs: Vec::new(),
        shard_graph: false,
        crowded: Vec::new(),
        large_namespaces: vec![NamespaceRows { namespace: "large".to_owned(), rows }],
    });
    let status = AgentStatus {
        name: "w".parse().unwrap(),
        worker: Some(WORKERS[0]),
        process: None,
        postgres_up,
        facts: None,
        move_facts: None,
        postgres_pid: None,
        standby_refusal: None,
        issues: Vec::new(),
        unplaced: Vec::new(),
        emptied: Vec::new(),
        data_dir: None,
        applied: None,
        apply_error: None,
        bytes: 0,
        tables: tables.collect(),
        stats_age_seconds,
        builds: Vec::new(),
        counting: false,
        moves: Vec::new(),
        settled: postgres_up.then_some(Lsn(rows)),
        member: None,
        disk: None,
    };
    AgentRecord { status: Some(status.into()), answered_at: Some(Instant::now()), error: None, told: false, rounds: 1 }
}

fn board(agents: BTreeMap<WorkerId, AgentRecord>) -> AgentBoard {
    let last = Arc::new(RwLock::new(Arc::new(Round::new(agents, &view(), &Round::default()))));
    AgentBoard { last, began: Instant::now(), _asking: Arc::new(AbortOnDropHandle::new(tokio::spawn(async {}))) }
}

#[tokio::test]
async fn rows_are_those_of_the_owner() {
    let board =
        board(BTreeMap::from([(WORKERS[0], record(5_000, Some(1), true)), (WORKERS[1], record(7, None, true))]));
    for route in view().shards() {
        let expected = if route.group == GroupId(WORKERS[0].0) { 5_000 } else { 7 };
        assert_eq!(board.rows(Some(route.shard), &notes()), Some(expected));
    }
    assert_eq!(board.rows(None, &notes()), None);
}

#[tokio::test]
async fn a_reference_collection_has_the_size_of_its_first_copy() {
    let copy = |rows| {
        let before = record(rows, None, true);
        let table = |table: &TableStats| TableStats { shard: None, ..table.clone() };
        let tables = |status: &AgentStatus| status.tables.iter().take(1).map(table).collect();
        let status = before.status.map(|status| AgentStatus { tables: tables(&status), ..(*status).clone() }.into());
        AgentRecord { status, ..before }
    };
    let board = board(BTreeMap::from([(WORKERS[0], copy(5_000)), (WORKERS[1], copy(7))]));
    assert_eq!(board.rows(None, &notes()), Some(5_000));
}

#[tokio::test]
async fn graphs_come_with_the_rows_of_their_namespaces() {
    let before = record(5_000, None, true);
    let graphs = ["large", "new", "no name"].map(str::to_owned).to_vec();
    let table = |table: &TableStats| {
        let graphs = graphs.clone();
        TableStats { shard: None, graphs, shard_graph: true, ..table.clone() }
    };
    let tables = |status: &AgentStatus| status.tables.iter().map(table).collect();
    let status = before.status.map(|status| AgentStatus { tables: tables(&status), ..(*status).clone() }.into());
    let board = board(BTreeMap::from([(WORKERS[0], AgentRecord { status, ..before })]));
    let rows = [("large", 5_000), ("new", LARGE_NAMESPACE_ROWS)];
    let rows = rows.map(|(name, rows)| (Namespace::parse(name).unwrap(), rows));
    assert_eq!(board.graphs(None, &notes()), (rows.to_vec(), true));
    assert_eq!(board.graphs(Some(ShardId(0)), &notes()), (Vec::new(), false), "there is no such table");
}

#[test]
fn a_shard_that_moved_has_what_it_had_until_its_owner_tells() {
    let agents = BTreeMap::from([(WORKERS[0], record(5_000, Some(1), true)), (WORKERS[1], record(7, None, true))]);
    let before = Round::new(agents.clone(), &view(), &Round::default());
    let mut silent = agents;
    silent.insert(WORKERS[0], AgentRecord { status: None, ..record(0, None, true) });
    let after = Round::new(silent, &view(), &before);
    assert_eq!(after.tables.len(), 4);
    assert!(after.tables.iter().all(|(key, table)| table.rows == before.tables[key].rows));
    let gone = RoutingTable::new(Arc::new(Catalog::default()), None);
    assert!(Round::new(BTreeMap::new(), &gone, &before).tables.is_empty());
}

#[tokio::test]
async fn small_namespaces_share_what_the_large_ones_leave() {
    let mut table = TableStats {
        shard: Some(ShardId(0)),
        collection: notes(),
        rows: 10_000,
        bytes: 1,
        vector_index_bytes: 0,
        graphs: Vec::new(),
        shard_graph: false,
        crowded: Vec::new(),
        large_namespaces: vec![
            NamespaceRows { namespace: "large".to_owned(), rows: 5_000 },
            NamespaceRows { namespace: "below".to_owned(), rows: LARGE_NAMESPACE_ROWS - 1 },
        ],
    };
    let names = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect::<Vec<Namespace>>();
    let fifty: Vec<Namespace> = (0..50).map(|i| format!("small-{i}").parse().unwrap()).collect();
    let rows = |table: &TableStats, shard: Option<ShardId>, namespaces: &[Namespace]| {
        let tables = BTreeMap::from([((table.shard, notes()), table.clone())]);
        let last = Arc::new(RwLock::new(Arc::new(Round { tables, ..Round::default() })));
        let board = AgentBoard {
            last,
            began: Instant::now(),
            _asking: Arc::new(AbortOnDropHandle::new(tokio::spawn(async {}))),
        };
        board.rows_of(shard, &notes(), namespaces)
    };
    let shard = table.shard;
    assert_eq!(rows(&table, shard, &names(&["large"])), Some(5_000));
    assert_eq!(rows(&table, shard, &names(&["small"])), Some(LARGE_NAMESPACE_ROWS));
    assert_eq!(rows(&table, shard, &names(&["below", "small", "small"])), Some(2 * LARGE_NAMESPACE_ROWS));
    assert_eq!(rows(&table, shard, &fifty), Some(5_000), "they can't have more than the rest");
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
async fn up_needs_the_agent_and_its_server() {
    let silent = AgentRecord {
        error: Some(Arc::new(CallError::Deadline { url: "http://a".to_owned() })),
        ..record(1, None, true)
    };
    let one_is_up = |one: AgentRecord| {
        let board = board(BTreeMap::from([(WORKERS[0], one)]));
        (board.is_up(WORKERS[0]), board.was_up_lately(WORKERS[0]))
    };
    assert_eq!(one_is_up(record(1, None, true)), (true, true));
    assert_eq!(one_is_up(record(1, None, false)), (false, false), "the agent says that its server is down");
    let mut refused = record(1, None, true);
    Arc::make_mut(refused.status.as_mut().unwrap()).worker = None;
    assert_eq!(one_is_up(refused), (false, false), "a new agent at its address, which was not let in");
    assert_eq!(one_is_up(silent.clone()), (true, true), "one late answer");
    let silent_for = |time| AgentRecord { answered_at: Instant::now().checked_sub(time), ..silent.clone() };
    assert_eq!(one_is_up(silent_for(LATE_MAX)), (false, true));
    assert_eq!(one_is_up(silent_for(LATELY + Duration::from_secs(1))), (false, false));
    let refused = CallError::Unreachable { url: "http://a".to_owned(), source: "connection refused".into() };
    let gone = AgentRecord { error: Some(Arc::new(refused)), ..record(1, None, true) };
    assert_eq!(one_is_up(gone), (false, true), "nobody is there any more");
    let board = board(BTreeMap::from([(WORKERS[0], silent)]));
    assert!(board.status(WORKERS[0]).is_some(), "the last answer is kept");
    assert!(!board.is_up(WORKERS[1]) && !board.was_up_lately(WORKERS[1]), "nobody has asked it yet");
}

#[test]
fn one_late_answer_is_no_news_and_any_other_silence_is_told_once() {
    let late = || CallError::Deadline { url: String::new() };
    let well = record(1, None, true);
    let was_late = AgentRecord { error: Some(Arc::new(late())), ..well.clone() };
    let told = AgentRecord { told: true, ..was_late.clone() };
    assert_eq!([&well, &was_late, &told].map(|known| is_news(known, &late())), [false, true, false]);
    let refused = CallError::Unexpected { url: String::new(), status: 500 };
    assert_eq!([&well, &was_late, &told].map(|known| is_news(known, &refused)), [true, true, false]);
}

#[test]
fn positions_are_those_that_primaries_said_in_this_round() {
    let silent =
        AgentRecord { error: Some(Arc::new(CallError::Deadline { url: String::new() })), ..record(7, None, true) };
    let agents = BTreeMap::from([(WORKERS[0], record(5_000, None, true)), (WORKERS[1], silent)]);
    let position = Position { generation: Generation(1), lsn: Lsn(5_000) };
    assert_eq!(positions(&agents, &view()), [(GroupId(WORKERS[0].0), position)]);
}

/// A primary of the first generation whose standby lies 7 bytes and 5 seconds behind, as its agent saw it so long ago.
fn primary(age_ms: u64) -> AgentRecord {
    let disk = Disk { worker: WORKERS[0], incarnation: Incarnation(1) };
    let position = LogPosition { generation: Generation(1), lsn: Lsn(9) };
    let report = Report { age_ms, ..Report::bare(disk, Generation(1), Server::Primary, Some(position)) };
    let member = Some(MemberSeen { report, lags: BTreeMap::from([(WORKERS[1], Lag { bytes: 7, ms: 5_000 })]) });
    let before = record(0, None, true);
    let status = before.status.map(|status| AgentStatus { member, ..(*status).clone() }.into());
    AgentRecord { status, ..before }
}

#[tokio::test]
async fn a_primary_serves_while_its_agent_has_just_seen_it() {
    let disk = |incarnation| Disk { worker: WORKERS[0], incarnation: Incarnation(incarnation) };
    let group = |disk| GroupRecord::founded(disk, WORKERS.into(), 2, CatalogVersion(2));
    let board = |record| board(BTreeMap::from([(WORKERS[0], record)]));
    let well = board(primary(0));
    assert!(well.has_primary(&group(disk(1))) && well.is_up_in_sync(&group(disk(1)), WORKERS[0]));
    assert_eq!(well.lags(WORKERS[0])[&WORKERS[1]].bytes, 7);
    assert!(!well.has_primary(&group(disk(2))) && !well.is_up_in_sync(&group(disk(2)), WORKERS[0]), "other data");
    let fencing = GroupRecord { phase: Phase::Fencing { wish: None }, ..group(disk(1)) };
    assert!(!well.has_primary(&fencing));
    let hung = board(primary(SEEN_MS_MAX));
    assert!(!hung.has_primary(&group(disk(1))) && hung.lags(WORKERS[0]).is_empty());
    let error = Some(Arc::new(CallError::Deadline { url: String::new() }));
    let late = AgentRecord { error, ..primary(0) };
    assert!(board(late.clone()).has_primary(&group(disk(1))));
    let silent = board(AgentRecord { answered_at: Instant::now().checked_sub(LATE_MAX), ..late });
    assert!(!silent.has_primary(&group(disk(1))) && silent.heard_seconds_ago(WORKERS[0]) == Some(2));
    assert_eq!((silent.silent_seconds(WORKERS[0]), silent.silent_seconds(WORKERS[1])), (2, 0), "it was just begun");
}

#[tokio::test]
async fn what_a_primary_said_of_its_standbys_holds_for_a_while() {
    let is_too_old = |record, seconds_max| {
        let board = board(BTreeMap::from([(WORKERS[0], record)]));
        board.is_too_old(WORKERS[0], WORKERS[1], Duration::from_secs(seconds_max))
    };
    let said = |seconds_ago| {
        let answered_at = Instant::now().checked_sub(Duration::from_secs(seconds_ago));
        AgentRecord { answered_at, ..primary(0) }
    };
    assert!(!is_too_old(said(0), 6) && is_too_old(said(2), 6), "the age of its word counts");
    let silent = |seconds_ago| {
        let error = Some(Arc::new(CallError::Deadline { url: String::new() }));
        AgentRecord { error, ..said(seconds_ago) }
    };
    assert!(is_too_old(silent(0), 4) && is_too_old(silent(4), 4), "one late answer is no excuse");
    assert!(!is_too_old(silent(4), 6), "it may be dead, and nothing be written");
    assert!(!is_too_old(silent(6), 4) && !is_too_old(primary(6_000), 4), "nobody knows any more");
}

#[tokio::test]
async fn a_row_is_no_larger_for_its_copies_in_graphs() {
    let before = record(10, None, true);
    let table = |table: &TableStats| TableStats { bytes: 60_000, vector_index_bytes: 40_000, ..table.clone() };
    let tables = |status: &AgentStatus| status.tables.iter().map(table).collect();
    let status = before.status.map(|status| AgentStatus { tables: tables(&status), ..(*status).clone() }.into());
    let record = AgentRecord { status, ..before };
    let board = board(WORKERS.into_iter().map(|worker| (worker, record.clone())).collect());
    assert_eq!(board.row_bytes(Some(ShardId(0)), &notes()), Some(2_000));
}

#[tokio::test]
async fn only_what_has_been_so_for_a_while_and_still_is_counts_as_heard_or_lost() {
    let reach = |rounds, ago| {
        let heard = AgentRecord { rounds, ..record(1, None, true) };
        let lost = AgentRecord { error: Some(Arc::new(CallError::Deadline { url: String::new() })), ..heard.clone() };
        let agents = BTreeMap::from([(WORKERS[0], heard), (WORKERS[1], lost)]);
        let round = Round { agents, asked_at: Instant::now().checked_sub(ago), ..Round::default() };
        AgentBoard { last: Arc::new(RwLock::new(Arc::new(round))), ..board(BTreeMap::new()) }.reach()
    };
    assert_eq!(reach(STEADY_ROUNDS, Duration::ZERO), Reach { heard: [WORKERS[0]].into(), lost: [WORKERS[1]].into() });
    assert_eq!(reach(STEADY_ROUNDS - 1, Duration::ZERO), Reach::default());
    assert_eq!(reach(STEADY_ROUNDS, ROUND_OLD_AFTER), Reach::default());
}
