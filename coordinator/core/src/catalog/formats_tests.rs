//! What stands on disks in an earlier format is read as it was meant. For each format `formats/` has a log and the catalog that it led to, as a
//! program of that format wrote them.
//!
//! These files are never edited: disks are not, either. With a new [`FORMAT`] comes a new pair, see [`write_the_files_of_this_format`].

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::testing::{init_replicated, member};
use crate::failover::Change;
use crate::moves::{Advance, Cleanup};
use crate::rebalance::{ShardMove, Wish};
use atoll_proto::admin::GroupState;
use atoll_proto::agent::RegisterWorker;
use atoll_proto::group::{Disk, Incarnation, Stamp};
use atoll_proto::key::KeyAccess;
use atoll_proto::key_namespaces::KeyNamespaces;
use atoll_proto::moves::MovePhase;
use atoll_proto::rebalance::{BalanceBy, RebalancePolicy};
use atoll_proto::{Distribution, Durability, IndexProfile, IndexScope, IndexSettings, Metric, VectorType};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The first one of which there are files.
const FIRST: u32 = 11;
/// One [`CommandEnvelope`] a line.
const LOG: &str = "commands.jsonl";
const CATALOG: &str = "catalog.json";

#[test]
fn logs_and_catalogs_of_earlier_formats_are_read_as_they_were_meant() {
    for format in FIRST..=FORMAT {
        let mut replayed = Catalog { format, ..Catalog::default() };
        for (index, line) in (1..).zip(text(format, LOG).lines()) {
            replayed.apply(index, read::<CommandEnvelope>(line).command);
        }
        assert_eq!(replayed, read::<Catalog>(&text(format, CATALOG)), "format {format}");
    }
}

#[test]
fn every_command_and_every_change_of_a_group_has_a_line_in_the_newest_log() {
    let log: Vec<Value> = text(FORMAT, LOG).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let named = |place: &str| -> BTreeSet<String> {
        log.iter().filter_map(|line| Some(line.pointer(place)?.as_str()?.to_owned())).collect()
    };
    assert_eq!(named("/command/do"), variants::<Command>("do"));
    assert_eq!(named("/command/change/change"), variants::<Change>("change"));
}

/// Writes the two files of today's format, after a line for whatever is new was added to [`history`]:
/// `cargo test -p atoll-core --lib write_the_files_of_this_format -- --ignored`. Files that are there stay as they are.
#[test]
#[ignore = "writes into the sources, once for each format"]
fn write_the_files_of_this_format() {
    let History { catalog, log } = history();
    let lines = log.iter().map(|envelope| serde_json::to_string(envelope).unwrap() + "\n");
    for (name, text) in [(LOG, lines.collect()), (CATALOG, serde_json::to_string_pretty(&catalog).unwrap() + "\n")] {
        let path = path(FORMAT, name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = File::create_new(&path);
        let mut file = file.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        file.write_all(text.as_bytes()).unwrap();
    }
}

fn path(format: u32, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/catalog/formats/{format}.{name}"))
}

fn text(format: u32, name: &str) -> String {
    let path = path(format, name);
    let text = std::fs::read_to_string(&path);
    text.unwrap_or_else(|error| panic!("{}: {error}; see write_the_files_of_this_format", path.display()))
}

/// Reads what an earlier program wrote. All that it said is to be said still when it is written again: such a program may have to read that.
fn read<T: Serialize + DeserializeOwned>(text: &str) -> T {
    let read: T = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let (before, now): (Value, _) = (serde_json::from_str(text).unwrap(), serde_json::to_value(&read).unwrap());
    assert!(says(&now, &before), "{before} is written as {now}");
    read
}

/// Whether one says all that the other does: fields may have been added.
fn says(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            other.iter().all(|(field, other)| one.get(field).is_some_and(|one| says(one, other)))
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| says(one, other))
        }
        _ => one == other,
    }
}

/// What the tag of an enum may be: serde tells whoever comes with another one.
fn variants<T: DeserializeOwned>(tag: &str) -> BTreeSet<String> {
    let Err(error) = serde_json::from_value::<T>(json!({tag: "?"})) else { panic!("nothing is called that") };
    error.to_string().split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

/// A log, and the catalog after it.
#[derive(Default)]
struct History {
    catalog: Catalog,
    log: Vec<CommandEnvelope>,
}

impl History {
    /// Goes on with a command that has an effect, if any of its kind has; gives the number of its entry.
    fn then(&mut self, command: Command) -> u64 {
        let index = self.log.len() as u64 + 1;
        self.log.push(CommandEnvelope::new(command.clone()));
        let before = self.catalog.clone();
        let outcome = self.catalog.apply(index, command.clone());
        assert!(self.catalog != before || command == Command::CatchUp, "{command:?}: {outcome:?}");
        index
    }
}

/// Every command, with other values than those that are taken where a field is missing.
fn history() -> History {
    let mut history = History::default();
    history.then(init_replicated(4, 2, 2));
    for (name, group) in [("a1", "a"), ("a2", "a"), ("b1", "b"), ("b2", "b")] {
        history.then(Command::RegisterWorker(member(name, group)));
    }
    history.then(Command::SettleCollection { id: CollectionId(1), changed_at: CatalogVersion(1) });
    let another = |number: u64| {
        let [http, internal] = [7700, 7750].map(|port| format!("http://127.0.0.1:{}", port + number));
        Command::AddCoordinator { http, internal }
    };
    history.then(another(1));
    let id = CoordinatorId(history.then(another(2)));
    history.then(Command::RemoveCoordinator { id });
    let (a, b) = (GroupId(2), GroupId(4));
    change_groups(&mut history, a);
    move_shards(&mut history, a, b);
    carry_plans_out(&mut history, a, b);
    make_keys(&mut history);
    let settings = CollectionSettings {
        dimensions: Some(3),
        metric: Metric::L2,
        vector_type: VectorType::Float16,
        distribution: Distribution::Reference,
        durability: Durability::Local,
        index: IndexSettings { profile: IndexProfile::Speed, scope: IndexScope::Both },
        ttl_seconds: Some(60),
    };
    let collection = CollectionId(history.then(Command::PutCollection { name: "notes".parse().unwrap(), settings }));
    let behind = Command::CopiesBehind { collection, groups: BTreeSet::from([b]) };
    let noted_at = CatalogVersion(history.then(behind.clone()));
    history.then(Command::CopyWhole { collection, group: b, noted_at });
    history.then(behind);
    history.then(Command::DropCollection { id: CollectionId(1) });
    history.then(Command::CatchUp);
    // Last, for the numbers of what follows are no indexes.
    history.then(Command::PassVersions { past: CatalogVersion(1_000) });
    history
}

/// The group's workers are the entries 2 and 3. Another group comes and goes.
fn change_groups(history: &mut History, id: GroupId) {
    let [first, second] = [2, 3].map(|worker| Disk { worker: WorkerId(worker), incarnation: Incarnation(1) });
    let both = BTreeSet::from([first, second]);
    let stamp = Stamp { incarnation: second.incarnation, count: 3, lot: u64::MAX };
    for change in [
        Change::Vote { voters: both.clone(), held_by: both },
        Change::Stamp { stamps: vec![(second.worker, stamp)], keeps_version: true },
        Change::List { listed: BTreeSet::from([first]) },
        Change::Mend { disk: Some(second) },
        Change::HandOver { to: second },
        Change::Fence { wish: Some(second) },
        Change::Promote { candidate: second },
        Change::Activate,
        Change::AcceptLoss { survivor: first },
    ] {
        let decided_at = history.catalog.groups[&id].record.as_ref().unwrap().changed_at;
        history.then(Command::ChangeGroup { id, decided_at, change });
    }
    let worker = RegisterWorker { follows: true, ..member("c1", "c") };
    let id = GroupId(history.then(Command::RegisterWorker(worker)));
    history.then(Command::SetGroupState { id, state: GroupState::Draining });
    history.then(Command::RemoveGroup { id, lost: true });
}

/// Shards 0 and 2 are the first group's, 1 and 3 the other's.
fn move_shards(history: &mut History, a: GroupId, b: GroupId) {
    let start = Command::StartMove { token: "by hand".to_owned(), shard: ShardId(0), to: b, max_write_pause_ms: 700 };
    let id = MoveId(history.then(start));
    let error = Some("e".to_owned());
    let brings = Advance {
        write_pause_ms: Some(5),
        rows: Some(6),
        subscription: Some(7),
        error,
        beside_references: true,
        next_generation: true,
    };
    let decided_at = CatalogVersion(id.0);
    history.then(Command::AdvanceMove { id, decided_at, to: MovePhase::Preparing, brings });
    let decided_at = CatalogVersion(history.then(Command::CancelMove { id }));
    history.then(Command::NoteCleaned { id, decided_at, cleanup: Cleanup::Copy });
    let moves = vec![ShardMove { shard: ShardId(1), from: b, to: a }];
    let planned_at = history.catalog.version;
    history.then(Command::ApplyPlan { plan_id: "by hand".to_owned(), planned_at, parallel: 2, moves });
    history.then(Command::SteerRebalance { wish: Wish::Cancel });
}

fn carry_plans_out(history: &mut History, a: GroupId, b: GroupId) {
    let policy = RebalancePolicy {
        enabled: true,
        by: BalanceBy::Rows,
        threshold: 0.25,
        schedule: "30 3 * * 1".to_owned(),
        max_parallel_moves: 2,
        window_minutes: Some(90),
        empties_ephemeral: true,
    };
    history.then(Command::SetRebalancePolicy { policy, now_s: 1_000_000 });
    let moves =
        [(1, b, a), (2, a, b), (3, b, a)].map(|(shard, from, to)| ShardMove { shard: ShardId(shard), from, to });
    let (plan_id, planned_at) = ("by schedule".to_owned(), history.catalog.version);
    let plan = Some(ScheduledPlan { plan_id, planned_at, moves: moves.to_vec() });
    let due_s = 2_000_000;
    let run_began_at = CatalogVersion(history.then(Command::FollowSchedule { due_s, now_s: due_s + 10, plan }));
    history.then(Command::BeginPlannedMove { run_began_at, place: 0 });
    history.then(Command::SkipPlannedMove { run_began_at, place: 1 });
    history.then(Command::HoldScheduledRun { run_began_at, until_s: due_s + 90 * 60 });
    history.then(Command::RewindSchedule { now_s: 1_500_000 });
}

fn make_keys(history: &mut History) {
    let [admin, writer, recovered] = [1, 2, 3].map(KeyId::of);
    let key = |access| ApiKey {
        name: "somebody".to_owned(),
        access,
        namespaces: KeyNamespaces::default(),
        digest: KeyDigest([0xa5; 32]),
        created_s: 100,
        expires_s: None,
    };
    let namespaces = serde_json::from_value(json!(["a:*", "b"])).unwrap();
    let of_some = ApiKey { namespaces, expires_s: Some(200), ..key(KeyAccess::Write) };
    history.then(Command::CreateKey { by: None, id: admin, key: key(KeyAccess::Admin) });
    history.then(Command::CreateKey { by: Some(admin), id: writer, key: of_some });
    history.then(Command::RecoverKey { id: recovered, key: key(KeyAccess::Admin) });
    history.then(Command::RemoveKey { by: admin, id: recovered, open: true });
}
