//! Backward compatibility tests for the on-disk formats.
//!
//! For each format, `formats/` holds a command log and the resulting catalog, as written by a
//! binary of that format. Never edit these fixtures, because they stand for data on users' disks.
//! When [`FORMAT`] increases, add a new pair with [`generate_format_fixtures`].

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::embedding::reembed::{NewModel, ReembedStep};
use crate::catalog::testing::{init_replicated, member, restore_command, two_groups};
use crate::failover::ReplicationChange;
use crate::moves::{CleanupItem, PhaseResult};
use crate::rebalance::{RequestedRunState, ShardMove};
use atoll_proto::api::admin::{GroupState, WorkerLocation};
use atoll_proto::api::api_key::KeyAccess;
use atoll_proto::api::key_scope::KeyNamespaces;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::api::rebalance::{BalanceBy, RebalancePolicy};
use atoll_proto::api::text::{TextIndexSettings, TextLanguage};
use atoll_proto::internal::agent::WorkerRegistration;
use atoll_proto::internal::catalog_history::TimelineId;
use atoll_proto::internal::replication::{GroupSize, Incarnation, ReplicaId, RestoreNonce};
use atoll_proto::internal::sql_access::ScramVerifier;
use atoll_proto::internal::wal_report::{WalReading, WalReport};
use atoll_proto::{Distribution, Durability, IndexKind, IndexProfile, IndexSettings, Metric, VectorType};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The oldest format that has fixtures.
const FIRST_FORMAT: u32 = 1;
/// Holds one [`CommandEnvelope`] per line.
const LOG_FILE: &str = "commands.jsonl";
const CATALOG_FILE: &str = "catalog.json";

#[test]
fn log_of_every_format_replays_to_its_catalog() {
    for format in FIRST_FORMAT..=FORMAT {
        let mut replayed = Catalog { format, ..Catalog::default() };
        for (index, line) in (1..).zip(read_fixture(format, LOG_FILE).lines()) {
            replayed.apply(index, parse_lossless::<CommandEnvelope>(line).command);
        }
        assert_eq!(replayed, parse_lossless::<Catalog>(&read_fixture(format, CATALOG_FILE)), "format {format}");
    }
}

#[test]
fn newest_log_covers_every_command_and_group_change() {
    let log: Vec<Value> =
        read_fixture(FORMAT, LOG_FILE).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let tags_at = |pointer: &str| -> BTreeSet<String> {
        log.iter().filter_map(|line| Some(line.pointer(pointer)?.as_str()?.to_owned())).collect()
    };
    assert_eq!(tags_at("/command/do"), variants::<CatalogCommand>("do"));
    assert_eq!(tags_at("/command/change/change"), variants::<ReplicationChange>("change"));
}

/// Writes the fixtures of the current format. Never overwrites existing files.
///
/// Add any new commands to `build_sample_log`, then run:
/// `cargo test -p atoll-core --lib generate_format_fixtures -- --ignored`
#[test]
#[ignore = "writes into the source tree; run once per format"]
fn generate_format_fixtures() {
    let LogBuilder { catalog, log } = build_sample_log();
    let lines = log.iter().map(|envelope| serde_json::to_string(envelope).unwrap() + "\n");
    for (name, text) in
        [(LOG_FILE, lines.collect()), (CATALOG_FILE, serde_json::to_string_pretty(&catalog).unwrap() + "\n")]
    {
        let path = fixture_path(FORMAT, name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = File::create_new(&path);
        let mut file = file.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        file.write_all(text.as_bytes()).unwrap();
    }
}

fn fixture_path(format: u32, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/catalog/formats/{format}.{name}"))
}

fn read_fixture(format: u32, name: &str) -> String {
    let path = fixture_path(format, name);
    let text = std::fs::read_to_string(&path);
    text.unwrap_or_else(|error| panic!("{}: {error}; see generate_format_fixtures", path.display()))
}

/// Parses a fixture and checks that serializing it again preserves every field, because an older
/// binary may have to read the result.
fn parse_lossless<T: Serialize + DeserializeOwned>(text: &str) -> T {
    let parsed: T = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let (original, rewritten): (Value, _) =
        (serde_json::from_str(text).unwrap(), serde_json::to_value(&parsed).unwrap());
    assert!(is_superset(&rewritten, &original), "{original} was serialized again as {rewritten}");
    parsed
}

/// Returns whether `superset` equals `subset`, apart from additional object fields.
fn is_superset(superset: &Value, subset: &Value) -> bool {
    match (superset, subset) {
        (Value::Object(superset), Value::Object(subset)) => subset
            .iter()
            .all(|(field, subset)| superset.get(field).is_some_and(|superset| is_superset(superset, subset))),
        (Value::Array(superset), Value::Array(subset)) => {
            superset.len() == subset.len()
                && superset.iter().zip(subset).all(|(superset, subset)| is_superset(superset, subset))
        }
        _ => superset == subset,
    }
}

/// Returns an enum's tag values, which serde lists in its error for an unknown tag.
fn variants<T: DeserializeOwned>(tag: &str) -> BTreeSet<String> {
    let Err(error) = serde_json::from_value::<T>(json!({tag: "?"})) else { panic!("an unknown tag was accepted") };
    error.to_string().split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

/// A command log and the catalog that it produces.
#[derive(Default)]
struct LogBuilder {
    catalog: Catalog,
    log: Vec<CommandEnvelope>,
}

impl LogBuilder {
    /// Appends and applies a command, asserts that it had an effect, and returns its log index.
    fn push(&mut self, command: CatalogCommand) -> u64 {
        let index = self.log.len() as u64 + 1;
        self.log.push(CommandEnvelope::new(command.clone()));
        let before = self.catalog.clone();
        let outcome = self.catalog.apply(index, command.clone());
        assert!(self.catalog != before || command == CatalogCommand::CatchUp, "{command:?}: {outcome:?}");
        index
    }
}

/// Builds a log that contains every command, with non-default values so that a lost field shows.
fn build_sample_log() -> LogBuilder {
    let mut builder = LogBuilder::default();
    builder.push(init_replicated(4, 2, 2));
    for (name, group) in [("a1", "a"), ("a2", "a"), ("b1", "b"), ("b2", "b")] {
        builder.push(CatalogCommand::RegisterWorker(WorkerRegistration { archives: true, ..member(name, group) }));
    }
    builder.push(CatalogCommand::MarkCollectionConverged { id: CollectionId(1), changed_at: CatalogVersion(1) });
    let add_coordinator = |port_offset: u64| {
        let [http, internal] = [7700, 7750].map(|port| format!("http://127.0.0.1:{}", port + port_offset));
        CatalogCommand::AddCoordinator { http, internal }
    };
    builder.push(add_coordinator(1));
    let id = CoordinatorId(builder.push(add_coordinator(2)));
    let (http, internal) = ("http://127.0.0.3:7700".to_owned(), "http://127.0.0.3:7750".to_owned());
    builder.push(CatalogCommand::SetCoordinatorAddresses { id, http, internal });
    builder.push(CatalogCommand::RemoveCoordinator { id });
    let (a, b) = (GroupId(2), GroupId(4));
    change_groups(&mut builder, a);
    move_shards(&mut builder, a, b);
    run_scheduled_rebalance(&mut builder, a, b);
    reshard(&mut builder, a);
    manage_keys(&mut builder);
    manage_sql_logins(&mut builder);
    let settings = CollectionSettings {
        dimensions: Some(3),
        metric: Metric::L2,
        vector_type: VectorType::Float16,
        distribution: Distribution::Reference,
        durability: Durability::Local,
        text_index: Some(TextIndexSettings { language: TextLanguage::German, ..TextIndexSettings::default() }),
        embedder: Some("minilm".to_owned()),
        index: IndexSettings {
            kind: IndexKind::Hnsw,
            profile: IndexProfile::Speed,
            reindex_schedule: Some("0 3 * * 0".to_owned()),
        },
        ttl_seconds: Some(60),
        model: None,
        namespace_quota: None,
    };
    let collection =
        CollectionId(builder.push(CatalogCommand::PutCollection { name: "notes".parse().unwrap(), settings }));
    builder.push(CatalogCommand::ReindexCollection { id: collection });
    let mark_stale = CatalogCommand::MarkCopiesStale { collection, groups: BTreeSet::from([b]) };
    let marked_at = CatalogVersion(builder.push(mark_stale.clone()));
    builder.push(CatalogCommand::MarkCopyInSync { collection, group: b, marked_at });
    builder.push(mark_stale);
    for alias in ["live", "old"] {
        builder.push(CatalogCommand::PutAlias { name: alias.parse().unwrap(), collection: "notes".parse().unwrap() });
    }
    builder.push(CatalogCommand::RemoveAlias { name: "old".parse().unwrap() });
    builder.push(CatalogCommand::DropCollection { id: CollectionId(1) });
    builder.push(CatalogCommand::CatchUp);
    // These commands have no effect on this catalog, so the log only fixes their encoding.
    let recover = CatalogCommand::RecoverCatalog {
        decided_at: CatalogVersion(0),
        catalog: Box::default(),
        taken_over: vec![MoveId(7)],
    };
    builder.log.push(CommandEnvelope { timeline: Some(TimelineId(5)), ..CommandEnvelope::new(recover) });
    builder.log.push(CommandEnvelope::new(restore_command(&two_groups(&["a", "b"]), 3)));
    // Groups with standbys ignore these commands, so the log only fixes their encoding.
    let reading = WalReading { timeline: 2, lsn: atoll_proto::Lsn(3), unix_ms: 4 };
    let report = WalReport { first: reading, latest: reading };
    builder.log.push(CommandEnvelope::new(CatalogCommand::RecordWal { group: a, report }));
    builder.log.push(CommandEnvelope::new(CatalogCommand::AcknowledgeLoss { group: a }));
    // No collection has this ID, so the log only fixes these commands' encoding.
    let settings = CollectionSettings::memory_entries();
    let expected = Box::new(settings.clone());
    builder.log.push(CommandEnvelope::new(CatalogCommand::UpdateCollection {
        id: CollectionId(0),
        expected,
        settings,
    }));
    let model = NewModel { embedder: "e".to_owned(), model: "m".to_owned(), dimensions: 3 };
    let job = CollectionId(0);
    for step in [
        ReembedStep::Start { collection: job, model, allow_missing_vectors: true },
        ReembedStep::Report { job, progress: Default::default() },
        ReembedStep::Switch { job },
        ReembedStep::Finish { job },
        ReembedStep::Cancel { collection: job },
    ] {
        builder.log.push(CommandEnvelope::new(CatalogCommand::Reembed { step }));
    }
    // The collection exists with other settings, so the command is rejected.
    let name = builder.catalog.collections.values().next().unwrap().name.clone();
    let settings = CollectionSettings { dimensions: Some(11), ..CollectionSettings::memory_entries() };
    builder.log.push(CommandEnvelope::new(CatalogCommand::CreateCollection { name, settings }));
    // No command with a version may follow, because versions differ from log indexes afterwards.
    builder.push(CatalogCommand::SkipVersions { past: CatalogVersion(1_000) });
    let liveness = Liveness {
        leader: Some(CoordinatorId(1)),
        down_coordinators: [CoordinatorId(7)].into(),
        down_workers: [WorkerId(4)].into(),
    };
    let record = CommandEnvelope::new(CatalogCommand::RecordLiveness { liveness: liveness.clone() });
    builder.log.push(CommandEnvelope { unix_ms: Some(8), ..record });
    builder.catalog.events.liveness = liveness;
    builder
}

/// Applies every kind of change to the group of workers 2 and 3, then adds and removes a group.
fn change_groups(builder: &mut LogBuilder, id: GroupId) {
    let [first, second] = [2, 3].map(|worker| ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) });
    let both = BTreeSet::from([first, second]);
    let nonce = RestoreNonce { incarnation: second.incarnation, count: 3, random: u64::MAX };
    for change in [
        ReplicationChange::SetInSync { in_sync: both.clone(), caught_up: both.clone() },
        ReplicationChange::RecordNonces { nonces: vec![(second.worker, nonce)] },
        ReplicationChange::SetSynchronousSet { replicas: BTreeSet::from([first]) },
        ReplicationChange::AllowRepair { replica: Some(second) },
        ReplicationChange::HandOver { to: second },
        ReplicationChange::FenceAll { replicas: both },
        ReplicationChange::Fence { preferred: Some(second) },
        ReplicationChange::Promote { candidate: second },
        ReplicationChange::Activate,
        ReplicationChange::AcceptLoss { survivor: first },
        ReplicationChange::Activate,
        ReplicationChange::RequestSize { size: GroupSize { replicas: 1, leaving: [second.worker].into() } },
        ReplicationChange::BeginResize,
        ReplicationChange::SetSynchronousQuorum { quorum: 1 },
        ReplicationChange::RaiseWriteQuorum { caught_up: BTreeSet::from([first]) },
        ReplicationChange::RemoveWorker { worker: second.worker },
    ] {
        let decided_at = builder.catalog.groups[&id].replication.as_ref().unwrap().changed_at;
        builder.push(CatalogCommand::ChangeGroup { id, decided_at, change });
    }
    builder.push(CatalogCommand::ResizeGroup { id, primary: first, size: GroupSize::of(3) });
    let worker = member("c1", "c");
    let location = WorkerLocation { host: "h".to_owned(), zone: Some("z".to_owned()) };
    let worker =
        WorkerRegistration { follows_primary: true, location, pooler: Some(worker.postgres.clone()), ..worker };
    let id = GroupId(builder.push(CatalogCommand::RegisterWorker(worker)));
    builder.push(CatalogCommand::SetGroupState { id, state: GroupState::Draining });
    builder.push(CatalogCommand::RemoveGroup { id, lost: true });
}

/// Expects shards 0 and 2 on group `a`, and shards 1 and 3 on group `b`.
fn move_shards(builder: &mut LogBuilder, a: GroupId, b: GroupId) {
    let start =
        CatalogCommand::StartMove { token: "manual".to_owned(), shard: ShardId(0), to: b, max_write_pause_ms: 700 };
    let id = MoveId(builder.push(start));
    let error = Some("e".to_owned());
    let phase_result = PhaseResult { write_pause_ms: Some(5), rows: Some(6), error };
    let decided_at = CatalogVersion(id.0);
    builder.push(CatalogCommand::AdvanceMove { id, decided_at, to: MovePhase::Preparing, phase_result });
    let decided_at = CatalogVersion(builder.push(CatalogCommand::CancelMove { id }));
    builder.push(CatalogCommand::CompleteCleanup { id, decided_at, cleanup: CleanupItem::Copy });
    let moves = vec![ShardMove { shard: ShardId(1), from: b, to: a }];
    let planned_at = builder.catalog.version;
    builder.push(CatalogCommand::ApplyPlan { plan_id: "manual".to_owned(), planned_at, parallel: 2, moves });
    builder.push(CatalogCommand::RequestRunState { requested: RequestedRunState::Cancel });
}

fn run_scheduled_rebalance(builder: &mut LogBuilder, a: GroupId, b: GroupId) {
    let policy = RebalancePolicy {
        enabled: true,
        by: BalanceBy::Rows,
        threshold: 0.25,
        schedule: "30 3 * * 1".to_owned(),
        max_parallel_moves: 2,
        window_minutes: Some(90),
        max_shard_bytes: 20 << 30,
    };
    builder.push(CatalogCommand::SetRebalancePolicy { policy, now_s: 1_000_000 });
    let moves =
        [(1, b, a), (2, a, b), (3, b, a)].map(|(shard, from, to)| ShardMove { shard: ShardId(shard), from, to });
    let (plan_id, planned_at) = ("scheduled".to_owned(), builder.catalog.version);
    let plan = Some(ScheduledPlan { plan_id, planned_at, moves: moves.to_vec() });
    let due_s = 2_000_000;
    let run_began_at = CatalogVersion(builder.push(CatalogCommand::FireSchedule { due_s, now_s: due_s + 10, plan }));
    builder.push(CatalogCommand::BeginPlannedMove { run_began_at, move_index: 0 });
    builder.push(CatalogCommand::SkipPlannedMove { run_began_at, move_index: 1 });
    builder.push(CatalogCommand::PauseScheduledRun { run_began_at, until_s: due_s + 90 * 60 });
    builder.push(CatalogCommand::RewindSchedule { now_s: 1_500_000 });
}

/// Runs a spread to its end, and then requests each other kind of resharding job and cancels it.
fn reshard(builder: &mut LogBuilder, to: GroupId) {
    use MovePhase::{CatchingUp, Cleaning, Copying, Done, Fencing, Indexing, Preparing, Switching, Verifying};
    let start = |token: &str, request| CatalogCommand::StartReshard {
        token: token.to_owned(),
        request,
        max_write_pause_ms: 700,
    };
    let advance = |builder: &mut LogBuilder, id: MoveId, to: MovePhase| {
        let decided_at = builder.catalog.moves[&id].changed_at;
        let phase_result = PhaseResult { rows: (to == CatchingUp).then_some(6), ..PhaseResult::default() };
        builder.push(CatalogCommand::AdvanceMove { id, decided_at, to, phase_result });
    };
    // Shards 0 and 1 have open moves.
    let shard_map = builder.catalog.shard_map(None);
    let namespace_on = |shard| -> atoll_proto::Namespace {
        let mut names = (0..1_000).map(|number| format!("tenant-{number}"));
        names.find(|name| shard_map.ring_shard_of(name) == Some(ShardId(shard))).unwrap().parse().unwrap()
    };
    let id = MoveId(builder.push(start("spread", ReshardRequest::Spread { namespace: namespace_on(2), shards: 2 })));
    for phase in [Preparing, Copying, Indexing, CatchingUp, Verifying, CatchingUp, Fencing, Switching, Cleaning, Done] {
        advance(builder, id, phase);
    }
    for (token, request) in [
        ("isolate", ReshardRequest::Isolate { namespace: namespace_on(3), to: Some(to) }),
        ("split", ReshardRequest::Split { shard: ShardId(3), to: Some(to) }),
    ] {
        let id = MoveId(builder.push(start(token, request)));
        builder.push(CatalogCommand::CancelMove { id });
        advance(builder, id, MovePhase::Cancelled);
    }
}

fn manage_sql_logins(builder: &mut LogBuilder) {
    let verifier = ScramVerifier("SCRAM-SHA-256$4096:salt$stored:server".to_owned());
    let login = SqlLogin { verifier, created_s: 100, expires_s: Some(200) };
    for name in ["ada", "bob"] {
        builder.push(CatalogCommand::PutSqlLogin { name: name.parse().unwrap(), login: login.clone() });
    }
    builder.push(CatalogCommand::RemoveSqlLogin { name: "bob".parse().unwrap() });
}

fn manage_keys(builder: &mut LogBuilder) {
    let [admin, writer, recovered] = [1, 2, 3].map(KeyId::from_u64);
    let key = |access| ApiKey {
        name: "alice".to_owned(),
        access,
        namespaces: KeyNamespaces::default(),
        digest: KeyDigest([0xa5; 32]),
        created_s: 100,
        expires_s: None,
        rate_limit: None,
    };
    let namespaces = serde_json::from_value(json!(["a:*", "b"])).unwrap();
    let rate_limit = serde_json::from_value(json!({"requests_per_second": 50, "burst": 200})).unwrap();
    let scoped = ApiKey { namespaces, expires_s: Some(200), rate_limit, ..key(KeyAccess::Write) };
    builder.push(CatalogCommand::CreateKey { caller: None, id: admin, key: key(KeyAccess::Admin) });
    builder.push(CatalogCommand::CreateKey { caller: Some(admin), id: writer, key: scoped });
    builder.push(CatalogCommand::RecoverKey { id: recovered, key: key(KeyAccess::Admin) });
    builder.push(CatalogCommand::RemoveKey { caller: admin, id: recovered, open: true });
}
