//! Verifies that the leader's tasks continue while it has its Raft majority and cannot reach the workers.

use super::fixture::{self, Fixture, TIMEOUT, assert_no_failures, peers_of};
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::{moves, recovery, sql};
use cluster_tests::faults::injectors::{Failpoint, coordinator_name};
use cluster_tests::support::poll;
use cluster_tests::{ClusterOptions, CommandLine};
use http::Method;
use serde_json::json;

/// The steps at which the links break. The agent executes the step, and its response is lost.
const CUT_POINTS: [&str; 4] = ["after-retire_schema", "after-fence", "after-take_over", "warm"];

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn move_fails_no_request_if_the_leader_loses_its_links_at_any_step() {
    fixture::run(ClusterOptions::new("network_leader_move").short_deadline(), async |fixture| {
        for (cut_point, target) in CUT_POINTS.into_iter().zip(["g2", "g1"].into_iter().cycle()) {
            let leader = fixture.cluster.leader().await;
            let client = fixture.cluster.client_for(peers_of(leader)[0]);
            let (shard, _) = moves::shard_of(&client, "c", &fixture.namespaces["g1"]).await;
            let clients = fixture.start_clients(peers_of(leader));

            let failpoint = Failpoint::arm(&fixture.cluster, cut_point);
            let id = moves::start(&client, shard, target).await;
            assert_eq!(failpoint.wait_until_reached(TIMEOUT).await, Ok(()));
            cut_from_workers(fixture, leader);
            failpoint.release();

            let job = reshard::wait_until_done(&client, id).await;
            println!("{cut_point}: write pause {:?} ms", job.write_pause_ms);
            moves::wait_for_cleanup(&fixture.cluster, &client).await;
            assert_no_failures(clients).await;
            assert_eq!(fixture.cluster.leader().await, leader, "an election must not be the reason for the success");

            fixture.network.heal();
            fixture.cluster.wait_until_ready(leader).await;
        }
    });
}

/// Each change finds that its previous relay has lost a link too.
#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn split_and_collection_change_use_any_relay_that_works() {
    fixture::run(ClusterOptions::new("network_leader_relays"), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let [first, second] = peers_of(leader);

        for (relay, broken_relay) in [(first, second), (second, first)] {
            let client = fixture.cluster.client_for(relay);
            fixture.network.heal();
            cut_from_workers(fixture, leader);
            fixture.network.drop_packets("w1", &coordinator_name(broken_relay));
            fixture.cluster.wait_until_ready(relay).await;

            client.put(&format!("/v1/collections/new{relay}"), &json!({"dimensions": 2})).await.expect(201);

            let entries = client.export("c", None).await.len();
            ReshardRequest::split(0).to("g2").run(&client).await;
            reshard::wait_for_cleanup(&fixture.cluster, &client).await;
            assert_eq!(client.export("c", None).await.len(), entries);
        }

        assert_eq!(fixture.cluster.leader().await, leader, "an election must not be the reason for the success");
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn coordinator_without_links_to_the_workers_creates_a_restore_point() {
    fixture::run(ClusterOptions::new("network_restore_point").archived(), async |fixture| {
        recovery::wait_until_archived(&fixture.cluster.client()).await;

        let leader = fixture.cluster.leader().await;
        let client = fixture.cluster.client_for(leader);
        cut_from_workers(fixture, leader);

        let request = client.request(Method::POST, "/v1/admin/archive/restore-points").header("x-timeout-ms", "60000");
        let response = request.json(&json!({"name": "partitioned"})).send().await;
        assert!(response.status < 300, "{}", response.text());
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn stale_reference_copy_is_repaired_without_the_leaders_link() {
    fixture::run(ClusterOptions::new("network_leader_repair"), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let client = fixture.cluster.client_for(leader);
        client.put("/v1/collections/r", &json!({"distribution": "reference"})).await.expect(201);

        // The oldest group has the first shard and the authoritative copy.
        let shards = reshard::placements(&client).await;
        let mut workers = fixture.cluster.layout().workers;
        workers.retain(|worker| worker.group != shards[&0].group);

        fixture.network.cut(&coordinator_name(leader), &workers[0].name);
        client.put(&entry_path("r", "n", "k"), &json!({"value": "v"})).await.expect(201);

        poll::until("the copy's repair", TIMEOUT, async || {
            let rows = sql::rows(&workers[0].dsn, "select value from atoll_reference.r").await;
            if rows == ["v"] { Ok(()) } else { Err(format!("{rows:?}")) }
        })
        .await;
        assert_eq!(fixture.cluster.leader().await, leader, "an election must not be the reason for the success");
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn scheduled_rebalance_runs_without_the_leaders_links() {
    fixture::run(ClusterOptions::new("network_leader_schedule"), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let client = fixture.cluster.client_for(peers_of(leader)[0]);
        let (shard, _) = moves::shard_of(&client, "c", &fixture.namespaces["g1"]).await;
        let id = moves::start(&client, shard, "g2").await;
        reshard::wait_until_done(&client, id).await;

        cut_from_workers(fixture, leader);
        fixture.wait_until_not_ready(leader, "this one cannot").await;
        let enable = ["rebalance", "policy", "--enable", "--schedule", "* * * * *", "--by", "count"];
        CommandLine::new(client.base_url()).run(&enable).await.expect(0);

        poll::until("a shard to return to g1", 2 * TIMEOUT, async || {
            let shards = reshard::placements(&client).await;
            if shards.values().any(|shard| shard.group == "g1") { Ok(()) } else { Err("g1 is empty".to_owned()) }
        })
        .await;
        moves::wait_for_cleanup(&fixture.cluster, &client).await;
        assert_eq!(fixture.cluster.leader().await, leader, "an election must not be the reason for the success");
    });
}

fn cut_from_workers(fixture: &Fixture, coordinator: u16) {
    for worker in ["w1", "w2"] {
        fixture.network.cut(&coordinator_name(coordinator), worker);
    }
}
