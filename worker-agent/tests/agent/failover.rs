//! Tests a failover in a group of three real agents and PostgreSQL servers. The test plays the
//! catalog leader.
//!
//! The primary and its agent are killed. The most advanced standby is promoted and has every
//! acknowledged write. The old primary then restarts, discards its unreplicated write and rejoins
//! as a standby.
//!
//! A group's *generation* is its failover epoch. A standby is *fenced* once it has stopped
//! streaming and has replayed all of its WAL.
#![allow(clippy::unwrap_used)]

use crate::support::{CLUSTER, SECRET, WorkerFixture, collection, desired_state, request, signal};
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::internal::replication::{
    GroupPhase, MemberReport, PostgresState, ReplicaId, ReplicationState, STATE_UPDATE_PATH, StateUpdate,
};
use atoll_proto::{CatalogVersion, Generation, WorkerId};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const INSERT: &str = "insert into s0001_g1.memories (namespace, key, embedding, version, created_at, updated_at)
    values ('n', $1, '[1,2,3]', 1, now(), now())";

/// Stands in for the catalog leader. It sends the replication state to every member periodically
/// and stores each member's latest report.
#[derive(Clone)]
struct FakeCatalog {
    state: Arc<Mutex<ReplicationState>>,
    reports: Arc<Mutex<BTreeMap<WorkerId, MemberReport>>>,
}

impl FakeCatalog {
    fn start(state: ReplicationState, fixtures: &BTreeMap<WorkerId, WorkerFixture>) -> Self {
        let catalog = Self { state: Arc::new(Mutex::new(state)), reports: Arc::default() };
        let address = |fixture: &WorkerFixture| PostgresAddress {
            host: "127.0.0.1".to_owned(),
            port: fixture.postgres_port,
            database: "atoll".to_owned(),
        };
        let servers: BTreeMap<_, _> = fixtures.iter().map(|(worker, fixture)| (*worker, address(fixture))).collect();
        for (worker, fixture) in fixtures {
            let (catalog, servers, worker) = (catalog.clone(), servers.clone(), *worker);
            let url = format!("http://127.0.0.1:{}{STATE_UPDATE_PATH}", fixture.agent_port);
            tokio::spawn(async move {
                loop {
                    let state = catalog.state.lock().unwrap().clone();
                    let (cluster_id, servers) = (CLUSTER.to_owned(), servers.clone());
                    let update = StateUpdate {
                        cluster_id,
                        worker,
                        state,
                        based_on: None,
                        servers,
                        leader_confirmed: true,
                        timing: Default::default(),
                    };
                    let body = serde_json::to_vec(&update).unwrap();
                    match request::send("PUT", &url, Some(SECRET), Some(body)).await {
                        Some((200, body)) => {
                            catalog.reports.lock().unwrap().insert(worker, serde_json::from_slice(&body).unwrap());
                        }
                        Some(_) | None => {
                            catalog.reports.lock().unwrap().remove(&worker);
                        }
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            });
        }
        catalog
    }

    /// Modifies the replication state and returns its new version.
    fn update_state(&self, modify: impl FnOnce(&mut ReplicationState)) -> CatalogVersion {
        let mut state = self.state.lock().unwrap();
        modify(&mut state);
        state.changed_at = CatalogVersion(state.changed_at.0 + 1);
        state.changed_at
    }

    async fn wait_for<T>(
        &self,
        description: &str,
        check: impl Fn(&BTreeMap<WorkerId, MemberReport>) -> Option<T>,
    ) -> T {
        let started_at = Instant::now();
        while started_at.elapsed() < WAIT_TIMEOUT {
            let found = check(&self.reports.lock().unwrap());
            if let Some(found) = found {
                println!("{description}: after {} ms", started_at.elapsed().as_millis());
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("timed out waiting for: {description}\n{:#?}", self.reports.lock().unwrap());
    }

    /// Waits until all `workers` stream from `primary`, and returns their replica IDs.
    async fn wait_until_following(&self, workers: &[WorkerId], primary: WorkerId) -> BTreeSet<ReplicaId> {
        let is_following = |report: &&MemberReport| report.server == PostgresState::Following { worker: primary };
        self.wait_for(&format!("{workers:?} follow {primary}"), |reports| {
            let replicas =
                workers.iter().map(|worker| reports.get(worker).filter(is_following).map(|report| report.replica));
            replicas.collect()
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_is_promoted_and_old_primary_rejoins_as_standby() {
    let [first, second, third] = [11, 12, 13].map(WorkerId);
    let (mut fixtures, mut agents) = (BTreeMap::new(), BTreeMap::new());
    for worker in [first, second, third] {
        let fixture = WorkerFixture::new(&format!("group{worker}")).await;
        fixture.coordinator.set_worker(worker, worker == first);
        fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
        agents.insert(worker, fixture.start_agent());
        fixtures.insert(worker, fixture);
    }
    fixtures[&first].wait_until_applied(&agents[&first], 2).await;

    // Create the group with the first worker's replica as its primary.
    let url = format!("{}{STATE_UPDATE_PATH}", agents[&first].url);
    let (code, body) = request::send("GET", &url, Some(SECRET), None).await.unwrap();
    assert_eq!(code, 200, "{}", String::from_utf8_lossy(&body));
    let initial_report: MemberReport = serde_json::from_slice(&body).unwrap();
    assert_eq!((initial_report.generation, initial_report.server), (Generation(0), PostgresState::Primary));
    let workers = fixtures.keys().copied().collect();
    let catalog = FakeCatalog::start(
        ReplicationState::initial(initial_report.replica, workers, 2, CatalogVersion(10)),
        &fixtures,
    );
    let logs = LogsOnFailure::new(&fixtures);
    let standbys = catalog.wait_until_following(&[second, third], first).await;

    // Add the standbys to the synchronous set. Each write now waits for one of them.
    let version = catalog.update_state(|state| {
        state.in_sync.extend(&standbys);
        state.synchronous_set.extend(&standbys);
    });
    let both_caught_up = |reports: &BTreeMap<WorkerId, MemberReport>| {
        let report = reports.get(&first)?;
        (report.synchronous_set_version == Some(version) && report.caught_up == standbys).then_some(())
    };
    catalog.wait_for("both standbys have caught up", both_caught_up).await;
    let client = fixtures[&first].connect_as_coordinator().await;
    for row in 0..20 {
        client.execute(INSERT, &[&format!("acknowledged {row}")]).await.unwrap();
    }

    // A base backup changes the standby's system identifier, so its agent must report the new one.
    let system_id = |worker: WorkerId| {
        let registrations = fixtures[&worker].coordinator.registrations();
        registrations.last().unwrap().server_info.system_identifier.clone()
    };
    let has_primary_system_id = |_: &_| (system_id(second) == system_id(first)).then_some(());
    fixtures[&second]
        .wait_for_status(
            &agents[&second],
            "the standby registers with the primary's system identifier",
            has_primary_system_id,
        )
        .await;

    // Suspend the WAL senders and commit a row that exists only on the primary.
    let owner = fixtures[&first].owner_options().connect(Duration::from_secs(5)).await.unwrap();
    let senders = owner.query("list WAL senders", "select pid from pg_stat_replication", &[]).await.unwrap();
    let senders: Vec<u32> = senders.iter().map(|row| row.get::<_, i32>(0).try_into().unwrap()).collect();
    assert_eq!(senders.len(), 2);
    senders.iter().for_each(|pid| signal(*pid, Signal::STOP));
    client.batch_execute("set synchronous_commit = local").await.unwrap();
    client.execute(INSERT, &[&"only here"]).await.unwrap();
    let postmaster = agents[&first].status().await.unwrap().postgres_pid.unwrap();
    agents.remove(&first).unwrap().kill();
    signal(postmaster, Signal::KILL);
    senders.iter().for_each(|pid| signal(*pid, Signal::KILL));
    let started_at = Instant::now();

    // The fenced standbys report their WAL positions. Promote the most advanced one.
    catalog.update_state(|state| {
        state.generation = Generation(2);
        state.phase = GroupPhase::Fencing { preferred: None };
    });
    let is_fenced =
        |report: &MemberReport| report.generation == Generation(2) && report.server == PostgresState::Detached;
    let (_, candidate) = catalog
        .wait_for("both standbys are fenced", |reports| {
            let fenced: Vec<_> = reports.values().filter(|report| is_fenced(report)).collect();
            (fenced.len() == 2).then(|| fenced.iter().map(|report| (report.position, report.replica)).max().unwrap())
        })
        .await;
    let old_connection = fixtures[&candidate.worker].connect_as_coordinator().await;
    old_connection.batch_execute("select 1").await.unwrap();
    catalog.update_state(|state| state.phase = GroupPhase::Promoting { candidate });
    let is_promoted = |report: &MemberReport| {
        report.server == PostgresState::Primary
            && report.position.is_some_and(|position| position.generation == Generation(2))
    };
    let candidate_promoted = |reports: &BTreeMap<WorkerId, MemberReport>| {
        reports.get(&candidate.worker).filter(|report| is_promoted(report)).map(|_| ())
    };
    catalog.wait_for("the candidate recorded the generation", candidate_promoted).await;
    // Simulate a standby that was interrupted as it began to follow the new primary: it has the new
    // timeline's history file, but none of that timeline's WAL.
    let other_standby = if candidate.worker == second { third } else { second };
    let history_file = |worker: WorkerId| fixtures[&worker].data_dir().join("pg_wal/00000002.history");
    std::fs::write(history_file(other_standby), std::fs::read(history_file(candidate.worker)).unwrap()).unwrap();
    let version = catalog.update_state(|state| {
        state.primary = candidate;
        state.phase = GroupPhase::Steady;
    });
    let candidate_serving = |reports: &BTreeMap<WorkerId, MemberReport>| {
        let report = reports.get(&candidate.worker)?;
        (report.synchronous_set_version == Some(version) && report.caught_up.len() == 1).then_some(())
    };
    catalog.wait_for("the new primary serves", candidate_serving).await;
    println!("from crash to recovery: {} ms", started_at.elapsed().as_millis());
    assert!(old_connection.batch_execute("select 1").await.is_err(), "promotion must terminate existing connections");
    let client = fixtures[&candidate.worker].connect_as_coordinator().await;
    assert_eq!(read_keys(&client).await.len(), 20, "exactly the acknowledged rows must survive");
    client.execute(INSERT, &[&"acknowledged later"]).await.unwrap();
    let fixture = &fixtures[&candidate.worker];
    fixture
        .wait_for_status(&agents[&candidate.worker], "the new primary reports a visible LSN", |status| {
            status.visible_lsn
        })
        .await;

    // The old primary is still an in-sync replica, so it may not discard data until the catalog
    // allows a repair.
    agents.insert(first, fixtures[&first].start_agent());
    let needs_repair = |reports: &BTreeMap<WorkerId, MemberReport>| {
        let report = reports.get(&first)?;
        (report.needs_repair && report.server == PostgresState::Detached).then_some(report.replica)
    };
    let old_primary = catalog.wait_for("the old primary needs repair", needs_repair).await;
    assert_eq!(old_primary, initial_report.replica);
    catalog.update_state(|state| state.repairing = Some(old_primary));
    assert_eq!(catalog.wait_until_following(&[first], candidate.worker).await, [old_primary].into());
    let started_at = Instant::now();
    let client = fixtures[&first].connect_as_coordinator().await;
    while read_keys(&client).await.len() != 21 {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{:?}", read_keys(&client).await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(!read_keys(&client).await.contains("only here"));
    logs.disarm();
    agents.into_values().for_each(crate::support::RunningAgent::stop);
}

async fn read_keys(client: &tokio_postgres::Client) -> BTreeSet<String> {
    let rows = client.query("select key from s0001_g1.memories", &[]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

/// Prints the agents' logs when dropped, unless `disarm` has set the flag after the test passed.
struct LogsOnFailure<'a>(&'a BTreeMap<WorkerId, WorkerFixture>, bool);

impl<'a> LogsOnFailure<'a> {
    fn new(fixtures: &'a BTreeMap<WorkerId, WorkerFixture>) -> Self {
        Self(fixtures, false)
    }

    fn disarm(mut self) {
        self.1 = true;
    }
}

impl Drop for LogsOnFailure<'_> {
    fn drop(&mut self) {
        for (worker, fixture) in self.0.iter().filter(|_| !self.1) {
            println!("--- worker {worker}\n{}", fixture.log());
        }
    }
}
