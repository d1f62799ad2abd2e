//! Kills the follower, the source and a worker on a seeded schedule while a table is being written.
//!
//! `ATOLL_FOLLOW_KILLS` sets the number of kills, and `ATOLL_FOLLOW_SEED` selects another schedule.

#![allow(clippy::unwrap_used)]

use super::fixture::{BY_TENANT, Fixture, WAIT_TIMEOUT};
use cluster_tests::ClusterOptions;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::support::poll;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio_postgres::NoTls;

const DEFAULT_KILLS: u64 = 6;
const INITIAL_ROWS: usize = 200;
/// Most rows change only once or twice, so a later change rarely hides a lost one.
const ID_RANGE: usize = 300;
const TENANTS: usize = 5;
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// PostgreSQL stores a vector of this size out of line, and omits it from an update that keeps it.
const RANDOM_VECTOR: &str = "array(select random() from generate_series(1, 1536) where n = n)::vector";

/// The warnings that a coordinator and an agent log while a killed worker recovers.
const EXPECTED_LOGS: [&str; 11] = [
    "the agent is not responding",
    "killing leftover processes of a dead PostgreSQL server",
    r#""code":"shard-unavailable""#,
    r#""code":"write-outcome-unknown""#,
    r#""code":"deadline-exceeded""#,
    "failed to write a batch to a shard",
    "import ended early",
    "PostgreSQL exited unexpectedly, restarting",
    "desired state not applied",
    "the agent could not apply the desired state; will retry",
    "PostgreSQL is unavailable",
];

#[derive(Debug, Clone, Copy)]
enum Victim {
    Follower,
    Source,
    Worker,
}

#[derive(Default)]
struct Writer {
    commits: AtomicUsize,
    should_stop: AtomicBool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_and_collection_are_equal_after_random_kills() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let seed = setting("ATOLL_FOLLOW_SEED", 1);
    let mut rng = SeededRng::new(seed);

    let mut fixture = Fixture::start(ClusterOptions::new("follow_faults").workers(2)).await;
    fixture.create_collection("docs", 1_536).await;
    fixture
        .sql(&format!(
            "create table docs (id int primary key, tenant text not null, content text, embedding vector(1536), rank int);
            create unique index docs_identity on docs (tenant, id);
            alter table docs replica identity using index docs_identity;
            insert into docs select n, 't' || n % {TENANTS}, 'initial', {RANDOM_VECTOR} from generate_series(1, {INITIAL_ROWS}) n"
        ))
        .await;

    let writer = Arc::new(Writer::default());
    let writing = tokio::spawn(Arc::clone(&writer).run(fixture.source.dsn("atoll"), SeededRng::new(!seed)));
    let mut follower = fixture.follow("docs", &BY_TENANT);
    follower.wait_for_log("the slot retains").await;

    let mut victims = Vec::new();
    for _ in 0..setting("ATOLL_FOLLOW_KILLS", DEFAULT_KILLS) {
        if victims.is_empty() {
            victims = vec![Victim::Follower, Victim::Source, Victim::Worker];
        }
        let victim = victims.swap_remove(rng.below(victims.len()));
        let commits_during_outage = rng.below(20);
        println!("killing: {victim:?}");

        match victim {
            Victim::Follower => {
                drop(follower);
                writer.wait_for_commits(commits_during_outage).await;
                follower = fixture.follow("docs", &BY_TENANT);
                follower.wait_for_log("added to tags").await;
            }
            Victim::Source => {
                fixture.source.kill().await;
                fixture.source.start();
            }
            Victim::Worker => restart_worker(&mut fixture, rng.below(2), &writer, commits_during_outage).await,
        }

        // Otherwise the next kill comes while the follower is still recovering.
        if rng.below(3) > 0 {
            fixture.wait_for_slot("docs").await;
        }
        writer.wait_for_commits(1 + rng.below(30)).await;

        // A new copy would hide a lost change.
        let log = follower.log();
        assert!(!log.contains("comparing all rows") && !log.contains("because the slot"), "{log}");
    }

    writer.should_stop.store(true, Ordering::Relaxed);
    writing.await.unwrap();
    fixture.sql("checkpoint").await;
    fixture.wait_for_slot("docs").await;
    fixture.wait_until_equal("docs").await;
    println!("both sides are equal after {} transactions", writer.commits.load(Ordering::Relaxed));

    follower.stop().await;
    fixture.finish(&EXPECTED_LOGS).await;
}

async fn restart_worker(fixture: &mut Fixture, index: usize, writer: &Writer, commits_during_outage: usize) {
    let cluster = &mut fixture.cluster;
    let name = format!("w{}", index + 1);
    let worker = cluster.layout().workers.remove(index);

    let find_postmaster = async || cluster.postmaster(&worker).ok_or_else(|| "not running".to_owned());
    let postmaster = poll::until("the worker's server", WAIT_TIMEOUT, find_postmaster).await;
    let agent = cluster.spawned_pid(&name).unwrap_or(worker.agent_pid);
    cluster.kill_together(&[agent], &[postmaster]).await;

    writer.wait_for_commits(commits_during_outage).await;
    cluster.start_member(&name);
}

impl Writer {
    /// Runs random transactions, and reconnects whenever the source is killed.
    async fn run(self: Arc<Self>, dsn: String, mut rng: SeededRng) {
        while !self.should_stop.load(Ordering::Relaxed) {
            tokio::time::sleep(WRITE_INTERVAL).await;
            let Ok((client, connection)) = tokio_postgres::connect(&dsn, NoTls).await else { continue };
            tokio::spawn(connection);

            while !self.should_stop.load(Ordering::Relaxed) {
                match client.batch_execute(&random_transaction(&mut rng)).await {
                    Ok(()) => self.commits.fetch_add(1, Ordering::Relaxed),
                    Err(error) if error.code().is_some_and(|code| !code.code().starts_with("57")) => {
                        panic!("{error:?}")
                    }
                    Err(_) => break,
                };
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        }
    }

    async fn wait_for_commits(&self, commits: usize) {
        let goal = self.commits.load(Ordering::Relaxed) + commits;
        let check =
            async || if self.commits.load(Ordering::Relaxed) >= goal { Ok(()) } else { Err("too few".to_owned()) };
        poll::until("the writer's commits", WAIT_TIMEOUT, check).await;
    }
}

/// Half of the transactions commit asynchronously, so a crash of the source can undo visible rows.
fn random_transaction(rng: &mut SeededRng) -> String {
    let mut statements = vec![format!("set local synchronous_commit = {}", ["on", "off"][rng.below(2)])];

    for _ in 0..=rng.below(2) {
        let id = rng.below(ID_RANGE);
        let other = rng.below(ID_RANGE);
        let tenant = format!("'t{}'", rng.below(TENANTS));
        let vector = format!("(select {RANDOM_VECTOR} from generate_series(1, 1) n)");

        statements.push(match rng.below(7) {
            0 | 1 => format!("insert into docs values ({id}, {tenant}, 'inserted', {vector}) on conflict do nothing"),
            2 => format!("update docs set content = 'text {other}', rank = {other} where id = {id}"),
            3 => format!("update docs set embedding = {vector} where id = {id}"),
            4 => format!("update docs set tenant = {tenant} where id = {id}"),
            5 => format!(
                "update docs set id = {other} where id = {id} and not exists (select from docs where id = {other})"
            ),
            _ => format!("delete from docs where id = {id}"),
        });
    }

    statements.join("; ")
}
