//! Verifies the locks, cutovers and connections that a partition interrupts.

use super::fixture::{self, TIMEOUT};
use cluster_tests::ClusterOptions;
use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::cluster::{moves, reshard, standbys};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::faults::injectors::network::Packets;
use cluster_tests::support::poll;
use futures::future::join_all;
use http::Method;
use serde_json::json;
use std::time::{Duration, Instant};

const COORDINATORS: [&str; 3] = ["coordinator-1", "coordinator-2", "coordinator-3"];
/// The server's keepalives close a connection after 60 s.
const LONG_PARTITION: Duration = Duration::from_secs(65);
/// Selects the sessions that hold or wait for a reference collection's writer lock.
const WRITER_LOCKS_SQL: &str = "select pid from pg_locks where classid = x'61746f6c'::int and objsubid = 2";

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn coordinator_that_vanishes_during_a_patch_fails_no_other_writer() {
    fixture::run(ClusterOptions::new("network_vanished_patch").short_deadline(), async |fixture| {
        let client = fixture.cluster.client();
        let dsn = fixture.cluster.layout().workers[0].owner_dsn();
        let path = entry_path("c", &fixture.namespaces["g1"], "k");
        let (shard, _) = moves::shard_of(&client, "c", &fixture.namespaces["g1"]).await;

        // The patch gets its row lock only after the partition has started.
        let holder = SqlSession::open(&dsn).await;
        holder.run(&format!("begin; select from s{shard:04}_g1.c for update")).await;

        let other_writer = async {
            wait_for_session(&dsn, "wait_event_type = 'Lock' and query_start < now() - interval '150 ms'").await;
            fixture.network.cut("coordinator-1", "w1");
            holder.run("commit").await;
            wait_for_session(&dsn, "state = 'idle in transaction' and backend_xid is not null").await;

            fixture.cluster.client_for(2).put(&path, &json!({"vector": [3, 4]})).await
        };
        let patch = json!({"value": "v"});
        let (patched, written) = tokio::join!(client.patch(&path, &patch), other_writer);

        patched.expect(504);
        written.expect(200);
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn cutover_that_loses_its_leader_fails_no_request_at_the_default_deadline() {
    fixture::run(ClusterOptions::new("network_cutover_election").default_deadline(), async |fixture| {
        for (cut_point, target) in [("after-fence", "g2"), ("after-retire_schema", "g1"), ("after-take_over", "g2")] {
            let leader = fixture.cluster.leader().await;
            let client = fixture.cluster.client_for(fixture::peers_of(leader)[0]);
            let (shard, _) = moves::shard_of(&client, "c", &fixture.namespaces["g1"]).await;
            let clients = fixture.start_clients(fixture::peers_of(leader));

            let failpoint = Failpoint::arm(&fixture.cluster, cut_point);
            let id = moves::start(&client, shard, target).await;
            assert_eq!(failpoint.wait_until_reached(TIMEOUT).await, Ok(()));
            fixture.network.partition(&[COORDINATORS[usize::from(leader) - 1]]);
            failpoint.release();

            reshard::wait_until_done(&client, id).await;
            moves::wait_for_cleanup(&fixture.cluster, &client).await;
            fixture::assert_no_failures(clients).await;

            fixture.network.heal();
            fixture.cluster.wait_until_ready(leader).await;
        }
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn doctor_names_a_shard_whose_cutover_no_coordinator_can_undo() {
    fixture::run(ClusterOptions::new("network_unusable_shard"), async |fixture| {
        let client = fixture.cluster.client();
        let (shard, _) = moves::shard_of(&client, "c", &fixture.namespaces["g1"]).await;

        let failpoint = Failpoint::arm(&fixture.cluster, "after-retire_schema");
        let id = moves::start(&client, shard, "g2").await;
        assert_eq!(failpoint.wait_until_reached(TIMEOUT).await, Ok(()));
        fixture.network.drop_between(&["w1"], &COORDINATORS, Packets::AgentPort);
        failpoint.release();

        let finding = findings::wait_for(&client, "shard-unavailable", &[&format!("shard {shard} ")]).await;
        assert_eq!(finding["severity"], "error");

        fixture.network.heal();
        reshard::wait_until_done(&client, id).await;
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn idle_connections_from_before_a_long_partition_fail_no_write() {
    fixture::run(ClusterOptions::new("network_idle_connections"), async |fixture| {
        let client = fixture.cluster.client();
        let path = entry_path("c", &fixture.namespaces["g1"], "k");
        let write = async |_| client.patch(&path, &json!({"value": "v"})).await.expect(200);
        join_all((0..8).map(write)).await;

        fixture.network.close_postgres_port("coordinator-1", "w1");
        tokio::time::sleep(LONG_PARTITION).await;
        fixture.network.heal();

        join_all((0..8).map(write)).await;
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn group_accepts_writes_again_after_losing_its_quorum() {
    fixture::run(ClusterOptions::new("network_lost_quorum").replicas(2).short_deadline(), async |fixture| {
        let client = fixture.cluster.client();
        let path = entry_path("c", &fixture.namespaces["g1"], "k");

        fixture.network.cut(&standbys::primary(&client, "g1").await, &fixture.standby("g1").await);
        tokio::time::sleep(LONG_PARTITION / 3).await;
        findings::wait_for(&client, "writes-blocked", &["g1"]).await;

        fixture.network.heal();
        let healed_at = Instant::now();
        standbys::wait_until_healthy_with(&client, 2).await;
        client.put(&path, &json!({"vector": [3, 4]})).await.expect(200);
        println!("writes resumed after {:.1?}", healed_at.elapsed());
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn partitioned_reference_writer_neither_blocks_nor_overwrites_the_next() {
    check_lost_writer_lock("network_reference_lock", LockLoss::Partition);
}

/// The link returns before the first writer gives up on the secondary copy.
#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn late_statement_of_a_reference_writer_overwrites_nothing() {
    check_lost_writer_lock("network_reference_late", LockLoss::Termination);
}

enum LockLoss {
    Partition,
    Termination,
}

/// The first writer waits for the secondary copy when it loses the lock, and reaches that copy again later.
fn check_lost_writer_lock(cluster_name: &'static str, loss: LockLoss) {
    fixture::run(ClusterOptions::new(cluster_name), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let [follower, _] = fixture::peers_of(leader);

        // The oldest group has the first shard and the authoritative copy.
        let shards = reshard::placements(&fixture.cluster.client()).await;
        let mut workers = fixture.cluster.layout().workers;
        workers.sort_by_key(|worker| shards[&0].group != worker.group);

        let write = async |coordinator, value: &str, timeout_ms: &str| {
            let client = fixture.cluster.client_for(coordinator);
            let request = client.request(Method::PUT, &entry_path("r", "n", "k")).header("x-timeout-ms", timeout_ms);
            request.json(&json!({"value": value})).send().await
        };
        let wait_for_value = async |worker: usize, value: &str| {
            poll::until("the copy's value", TIMEOUT, async || {
                let rows = sql::rows(&workers[worker].dsn, "select value from atoll_reference.r").await;
                if rows == [value] { Ok(()) } else { Err(format!("{rows:?}")) }
            })
            .await;
        };

        let client = fixture.cluster.client_for(follower);
        client.put("/v1/collections/r", &json!({"distribution": "reference"})).await.expect(201);
        write(follower, "initial", "10000").await.expect(201);

        let name = COORDINATORS[usize::from(follower) - 1];
        fixture.network.cut(name, &workers[1].name);
        let next_writer = async {
            wait_for_value(0, "old").await;
            tokio::time::sleep(Duration::from_millis(500)).await;
            match loss {
                LockLoss::Partition => fixture.network.cut(name, &workers[0].name),
                LockLoss::Termination => {
                    let terminate =
                        format!("select pg_terminate_backend(pid)::text from ({WRITER_LOCKS_SQL}) as locks");
                    assert_eq!(sql::rows(&workers[0].owner_dsn(), &terminate).await, ["true"]);
                }
            }

            write(leader, "new", "5000").await.expect(200);
            fixture.network.heal();
        };
        tokio::join!(Box::pin(write(follower, "old", "30000")), Box::pin(next_writer));

        wait_for_value(0, "new").await;
        wait_for_value(1, "new").await;
    });
}

/// The first writer has a long deadline, and keeps a connection to the lock's server.
#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn partly_partitioned_reference_writer_fails_no_other_writer() {
    fixture::run(ClusterOptions::new("network_reference_waiters").default_deadline(), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let [follower, _] = fixture::peers_of(leader);
        let client = fixture.cluster.client_for(follower);
        client.put("/v1/collections/r", &json!({"distribution": "reference"})).await.expect(201);

        // The oldest group has the first shard and the authoritative copy.
        let shards = reshard::placements(&client).await;
        let mut workers = fixture.cluster.layout().workers;
        workers.sort_by_key(|worker| shards[&0].group != worker.group);

        let path = entry_path("r", "n", "k");
        let entry = json!({"value": "v".repeat(5_000)});
        client.put(&path, &entry).await.expect(201);

        for (worker, packets) in [(&workers[1], Packets::ServerPort), (&workers[0], Packets::Large)] {
            fixture.network.drop_between(&[&worker.name], &[COORDINATORS[usize::from(follower) - 1]], packets);

            let first_writer = client.request(Method::PUT, &path).header("x-timeout-ms", "30000").json(&entry).send();
            let next_writer = async {
                let holds_lock = format!("pid in ({WRITER_LOCKS_SQL}) and xact_start < now() - interval '200 ms'");
                wait_for_session(&workers[0].owner_dsn(), &holds_lock).await;

                fixture.cluster.client_for(leader).put(&path, &entry).await.expect(200);
                fixture.network.heal();
            };
            tokio::join!(Box::pin(first_writer), Box::pin(next_writer));
        }
    });
}

async fn wait_for_session(dsn: &str, condition: &str) {
    let query = format!("select pid::text from pg_stat_activity where application_name = 'atoll' and {condition}");

    poll::until(condition, TIMEOUT, async || {
        if sql::rows(dsn, &query).await.is_empty() { Err("no session".to_owned()) } else { Ok(()) }
    })
    .await;
}
