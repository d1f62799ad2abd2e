//! Verifies that a group changes its number of workers under load: without a failed request, and without
//! a lost write if a process is killed at each step.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandLine;
use cluster_tests::api::findings;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, group, is_healthy, primary, wait_for_primary,
};
use cluster_tests::faults::injectors::{Failpoint, coordinator_name, coordinator_pid, kill_workers};
use cluster_tests::fixtures::fourth_worker::write_worker_config;
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const DIMENSIONS: usize = 768;
const GROUP_PATH: &str = "/v1/admin/groups/g1";
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Each size, and the failpoints before the leader's steps towards it.
const RESIZES: [(u16, &[&str]); 3] = [
    (3, &["group-begin_resize", "group-set_in_sync", "group-set_synchronous_quorum", "group-raise_write_quorum"]),
    (2, &["group-begin_resize", "group-set_synchronous_set", "group-set_in_sync", "group-remove_worker"]),
    (1, &["group-set_synchronous_quorum", "group-set_in_sync", "group-remove_worker"]),
];

/// A new agent is rejected until its group has a vacancy, and a removed one is rejected permanently.
const RESIZE_LOGS: [&str; 3] = ["registration rejected", "the agent is not responding", "PostgreSQL is unavailable"];
const KILL_LOGS: [&str; 7] = [
    r#""code":"no-leader""#,
    r#""target":"openraft::"#,
    r#""code":"not-enough-replicas""#,
    r#""code":"shard-unavailable""#,
    "the coordinator is unreachable",
    "failed to commit a replication state change",
    "not registered",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Leader,
    Primary,
    Standby,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_grows_to_3_and_shrinks_to_2_and_1_without_a_failed_request() {
    let mut fixture = Fixture::start("replica_count", 1).await;
    let client = fixture.cluster.client();
    let atoll = CommandLine::new(client.base_url());
    invalid_requests_change_nothing(&client).await;

    let writers = fixture.start_writers();
    let searcher = TrafficGenerator::start(client.clone(), |client, number| {
        let consistency = ["primary", "session", "eventual"][number as usize % 3];
        let body = json!({"vector": vector(number), "all": true, "consistency": consistency, "cache": "bypass"});
        client.request(Method::POST, "/v1/collections/c/search").json(&body)
    });

    let output = atoll.run(&["group", "set-replicas", "g1", "3", "--no-wait"]).await.expect(0);
    output.expect_stdout(&["changing to 3 workers; its write quorum is 1"]);
    fixture.start_standbys();
    assert_eq!(atoll.json(&["group", "set-replicas", "g1", "3"]).await["write_quorum"], 2);
    assert!(fixture.synchronous_standby_names().await.starts_with("ANY 1 (w"));
    wait_for_progress(&writers).await;

    let output = atoll.run(&["group", "set-replicas", "g1", "2", "--remove", "w2"]).await.expect(0);
    output.expect_stderr(&["removed worker w2"]);
    assert_eq!(group(&client, "g1").await["in_sync"], json!(["w1", "w3"]));
    findings::wait_for_none(&client).await;
    wait_for_progress(&writers).await;

    assert_eq!(atoll.json(&["group", "set-replicas", "g1", "1"]).await["write_quorum"], 1);
    kill_workers(&mut fixture.cluster, &[&fixture.workers[1], &fixture.workers[2]]).await;
    wait_for_progress(&writers).await;

    let mut records = stop_writers(writers).await;
    let acknowledged = acknowledged_keys(&records);
    records.push(searcher.stop().await);
    let failed: Vec<&RequestRecord> = records.iter().flatten().filter(|record| !record.succeeded()).collect();
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(group(&client, "g1").await["generation"], 1, "the primary never changed");

    assert_no_lost_writes(&client, "c", &acknowledged).await;
    fixture.cluster.finish(&RESIZE_LOGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grown_group_survives_the_loss_of_its_first_worker_and_hands_over_to_remove_its_primary() {
    let mut fixture = Fixture::start("replica_count_loss", 1).await;
    let client = fixture.cluster.client();
    let writers = fixture.start_writers();
    wait_for_progress(&writers).await;

    fixture.request_size(json!({"replicas": 3})).await;
    fixture.start_standbys();
    fixture.wait_for_size(3).await;

    kill_workers(&mut fixture.cluster, &[&fixture.workers[0]]).await;
    wait_for_progress(&writers).await;
    fixture.request_size(json!({"replicas": 2})).await;
    fixture.wait_for_size(2).await;

    let leaving = primary(&client, "g1").await;
    fixture.request_size(json!({"replicas": 1, "remove": [leaving]})).await;
    fixture.wait_for_size(1).await;
    wait_for_primary(&client, "g1", if leaving == "w2" { "w3" } else { "w2" }).await;
    wait_for_progress(&writers).await;

    fixture.finish(writers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_killed_at_each_step_loses_no_write() {
    resize_with_kills(Fixture::start("replica_count_leader", 3).await, Victim::Leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_killed_at_each_step_loses_no_write() {
    resize_with_kills(Fixture::start("replica_count_primary", 1).await, Victim::Primary).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_killed_at_each_step_loses_no_write() {
    resize_with_kills(Fixture::start("replica_count_standby", 1).await, Victim::Standby).await;
}

async fn invalid_requests_change_nothing(client: &TestClient) {
    for body in [json!({"replicas": 0}), json!({"replicas": 6}), json!({"replicas": 3, "remove": ["w9"]})] {
        client.request(Method::PATCH, GROUP_PATH).json(&body).send().await.expect_problem(422, "validation-failed");
    }

    let only_copy = json!({"replicas": 3, "remove": ["w1"]});
    client.request(Method::PATCH, GROUP_PATH).json(&only_copy).send().await.expect_problem(422, "validation-failed");
    assert_eq!(group(client, "g1").await["replicas"], 1);
}

/// Kills the victim before each step is proposed, and restarts it after the proposal has been released.
async fn resize_with_kills(mut fixture: Fixture, victim: Victim) {
    let writers = fixture.start_writers();
    wait_for_progress(&writers).await;
    fixture.start_standbys();

    for (replicas, steps) in RESIZES {
        let mut next = Some(Failpoint::arm(&fixture.cluster, steps[0]));
        fixture.request_size(json!({"replicas": replicas})).await;

        let mut remaining = steps[1..].iter();
        while let Some(failpoint) = next {
            failpoint.wait_until_reached(WAIT_TIMEOUT).await.unwrap();
            let name = fixture.kill(victim).await;
            println!("to {replicas} replicas: killed {name} at {failpoint:?}");

            next = remaining.next().map(|step| Failpoint::arm(&fixture.cluster, step));
            failpoint.release();
            fixture.cluster.start_member(&name);
        }

        // The leader reports a killed standby as healthy for a moment. If the standby then left the
        // synchronous set, the next resize would skip steps.
        if victim == Victim::Standby {
            fixture.wait_for_streaming_standbys(replicas - 1).await;
        }
        fixture.wait_for_size(replicas).await;
        wait_for_progress(&writers).await;
    }

    fixture.finish(writers).await;
}

/// A cluster whose group `g1` has only `w1` at first.
struct Fixture {
    cluster: Cluster,
    /// `w1` to `w3`. Only the names and data directories of the last two are valid.
    workers: Vec<WorkerLayout>,
}

impl Fixture {
    async fn start(name: &'static str, coordinators: u16) -> Self {
        let cluster = Cluster::start(ClusterOptions::new(name).workers(1).coordinators(coordinators)).await;
        cluster.client().put("/v1/collections/c", &json!({"dimensions": DIMENSIONS})).await.expect(201);

        let mut workers = cluster.layout().workers;
        for number in [2, 3] {
            write_worker_config(&cluster, number, "g1");
            let name = format!("w{number}");
            let data_dir = cluster.dev_dir().join(&name).join("postgres");
            workers.push(WorkerLayout { name, data_dir, ..workers[0].clone() });
        }

        Self { cluster, workers }
    }

    fn start_standbys(&mut self) {
        self.cluster.start_member("w2");
        self.cluster.start_member("w3");
    }

    /// Starts 2 clients that write new keys, without idempotency keys.
    fn start_writers(&self) -> Vec<TrafficGenerator> {
        let start = |writer: u64| {
            let client = self.cluster.client();
            TrafficGenerator::start_with(move |number| {
                let client = client.clone();
                async move {
                    // The pause leaves CPU time for the servers.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    let path = format!("/v1/collections/c/namespaces/n{}/entries/{writer}-{number}", number % 50);
                    client.request(Method::PUT, &path).json(&json!({"vector": vector(number)})).try_send().await
                }
            })
        };
        vec![start(0), start(1)]
    }

    async fn request_size(&self, body: Value) {
        self.cluster.client().request(Method::PATCH, GROUP_PATH).json(&body).send().await.expect(200);
    }

    async fn fetch_group(&self) -> Result<Value, String> {
        let response = self.cluster.client().request(Method::GET, "/v1/admin/groups").try_send().await?;
        if response.status == 200 { Ok(response.json()["groups"][0].clone()) } else { Err(response.text()) }
    }

    async fn wait_for_size(&self, replicas: u16) {
        poll::until("the group to reach its size", WAIT_TIMEOUT, async || {
            let group = self.fetch_group().await?;
            let has_size = group["resizing"] == false && group["write_quorum"] == replicas / 2 + 1;
            if has_size && is_healthy(&group, replicas) { Ok(()) } else { Err(group.to_string()) }
        })
        .await;
    }

    /// Waits until `w1` streams its WAL to at least `count` standbys.
    async fn wait_for_streaming_standbys(&self, count: u16) {
        poll::until("the standbys to stream", WAIT_TIMEOUT, async || {
            let query = "select application_name from pg_stat_replication where state = 'streaming'";
            let names = sql::try_rows(&self.workers[0].owner_dsn(), query).await?;
            if names.len() >= usize::from(count) { Ok(()) } else { Err(format!("{names:?}")) }
        })
        .await;
    }

    async fn synchronous_standby_names(&self) -> String {
        sql::rows(&self.workers[0].owner_dsn(), "show synchronous_standby_names").await.concat()
    }

    /// Kills a coordinator, or a worker's agent and PostgreSQL. Returns its name.
    async fn kill(&mut self, victim: Victim) -> String {
        if victim == Victim::Leader {
            let leader = self.cluster.leader().await;
            self.cluster.kill(coordinator_pid(&self.cluster, leader)).await;
            return coordinator_name(leader);
        }

        let group = self.fetch_group().await.unwrap();
        let members = group["members"].as_array().unwrap();
        let role = if victim == Victim::Primary { "primary" } else { "standby" };
        // Before the resize begins, the standbys are not members yet.
        let member = members.iter().find(|member| member["role"] == role);
        let name = member.map_or("w2", |member| member["worker"].as_str().unwrap());

        let worker = self.workers.iter().find(|worker| worker.name == name).unwrap();
        kill_workers(&mut self.cluster, &[worker]).await;
        name.to_owned()
    }

    async fn finish(self, writers: Vec<TrafficGenerator>) {
        let acknowledged = acknowledged_keys(&stop_writers(writers).await);
        assert_no_lost_writes(&self.cluster.client(), "c", &acknowledged).await;
        println!("{} acknowledged writes survived", acknowledged.len());

        self.cluster.finish(&[&RESIZE_LOGS[..], &KILL_LOGS, &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
    }
}

fn vector(seed: u64) -> Vec<u64> {
    (1..=DIMENSIONS as u64).map(|dimension| 1 + (seed + 1) * dimension % 97).collect()
}

async fn wait_for_progress(writers: &[TrafficGenerator]) {
    for writer in writers {
        writer.wait_for_successes(20, WAIT_TIMEOUT).await;
    }
}

/// Returns each writer's requests.
async fn stop_writers(writers: Vec<TrafficGenerator>) -> Vec<Vec<RequestRecord>> {
    futures::future::join_all(writers.into_iter().map(TrafficGenerator::stop)).await
}

fn acknowledged_keys(records: &[Vec<RequestRecord>]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for (writer, records) in records.iter().enumerate() {
        let acknowledged = records.iter().filter(|record| record.succeeded());
        keys.extend(acknowledged.map(|record| format!("{writer}-{}", record.number)));
    }
    keys
}
