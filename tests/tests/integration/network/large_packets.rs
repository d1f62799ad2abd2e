//! Verifies links that drop only large packets, as a wrong MTU does.

use super::fixture::{self, TIMEOUT, peers_of};
use cluster_tests::ClusterOptions;
use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::{moves, reshard, standbys};
use cluster_tests::faults::injectors::coordinator_name;
use cluster_tests::faults::injectors::network::Packets;
use cluster_tests::support::poll;
use futures::future::join_all;
use serde_json::json;
use std::time::Instant;

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn group_fails_over_if_no_wal_reaches_its_standbys() {
    fixture::run(ClusterOptions::new("network_stalled_wal").replicas(3).short_deadline(), async |fixture| {
        let client = fixture.cluster.client();
        let primary = standbys::primary(&client, "g1").await;
        let path = entry_path("c", &fixture.namespaces["g1"], "k");

        let started_at = Instant::now();
        fixture.network.drop_between(&[&primary], &["w1", "w2", "w3", "w4", "w5", "w6"], Packets::Large);
        poll::until("a large write to succeed", TIMEOUT, async || {
            let response = client.put(&path, &json!({"vector": [1, 2], "value": "x".repeat(1_500)})).await;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;

        println!("writes resumed after {:.1?}", started_at.elapsed());
        assert_ne!(standbys::primary(&client, "g1").await, primary);
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn leader_reports_its_links_and_relays_a_move() {
    fixture::run(ClusterOptions::new("network_leader_mtu"), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let client = fixture.cluster.client_for(peers_of(leader)[0]);
        let (shard, _) = moves::shard_of(&client, "c", &fixture.namespaces["g1"]).await;

        fixture.network.drop_between(&[&coordinator_name(leader)], &["w1", "w2"], Packets::Large);
        reshard::wait_until_done(&client, moves::start(&client, shard, "g2").await).await;

        fixture.wait_until_not_ready(leader, "cannot").await;
        let findings = findings::list(&fixture.cluster.client_for(leader)).await;
        assert!(findings.iter().any(|finding| finding["severity"] == "error"), "{findings:?}");
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn leader_whose_large_log_entries_reach_no_follower_is_replaced() {
    fixture::run(ClusterOptions::new("network_leader_entries_mtu"), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let [first, second] = peers_of(leader).map(coordinator_name);
        fixture.network.drop_between(&[&coordinator_name(leader)], &[&first, &second], Packets::Large);

        // Concurrent changes share one large message. The old leader's responses do not matter.
        let settings = json!({"dimensions": 2});
        let old_leader = fixture.cluster.client_for(leader);
        join_all((0..12).map(async |number| old_leader.put(&format!("/v1/collections/m{number}"), &settings).await))
            .await;

        let follower = fixture.cluster.client_for(peers_of(leader)[0]);
        poll::until("a change to commit", TIMEOUT, async || {
            let response = follower.put("/v1/collections/later", &settings).await;
            if response.status < 300 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn follower_that_receives_only_heartbeats_is_reported_and_not_ready() {
    fixture::run(ClusterOptions::new("network_follower_mtu"), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let [follower, _] = peers_of(leader);
        let client = fixture.cluster.client_for(leader);
        fixture.network.drop_between(&[&coordinator_name(follower)], &[&coordinator_name(leader)], Packets::Large);

        // Concurrent changes share one large message.
        let create = async |number| {
            client.put(&format!("/v1/collections/m{number}"), &json!({"dimensions": 2})).await.expect(201)
        };
        join_all((0..12).map(create)).await;

        fixture.wait_until_not_ready(follower, "missed catalog changes").await;
        findings::wait_for(&fixture.cluster.client_for(follower), "coordinator-down", &[]).await;
    });
}
