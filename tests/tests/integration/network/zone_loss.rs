//! Verifies a coordinator that is partitioned together with one standby of each group.

use super::fixture::{self, Fixture, TIMEOUT, assert_no_failures, peers_of};
use cluster_tests::ClusterOptions;
use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::standbys;
use cluster_tests::faults::injectors::coordinator_name;
use cluster_tests::support::poll;
use serde_json::json;
use std::time::Duration;

const MAX_STALENESS: Duration = Duration::from_secs(2);
const LONG_STALENESS: Duration = Duration::from_hours(1);

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn partitioned_coordinator_is_not_ready_and_claims_no_lost_primary() {
    fixture::run(ClusterOptions::new("network_zone_health").replicas(3).short_deadline(), async |fixture| {
        let [follower, _] = peers_of(fixture.cluster.leader().await);
        let others = peers_of(follower);
        let generations = fixture.generations(follower).await;
        let clients = fixture.start_clients(others);

        partition_zone(fixture, follower).await;
        fixture.wait_until_not_ready(follower, "neither a leader nor the primary").await;

        let client = fixture.cluster.client_for(follower);
        findings::wait_for(&client, "no-leader", &[]).await;
        findings::wait_for(&client, "no-primary", &["cannot tell", "g1"]).await;
        let report = client.get("/v1/admin/findings").await.text();
        assert!(!report.contains("accept-loss"), "{report}");

        for number in others {
            fixture.cluster.client_for(number).get("/readyz").await.expect(200);
        }

        fixture.network.heal();
        fixture.cluster.wait_until_ready(follower).await;
        standbys::wait_until_healthy(&fixture.cluster.client_for(others[0])).await;

        assert_no_failures(clients).await;
        assert_eq!(fixture.generations(others[0]).await, generations);
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn staleness_bound_holds_behind_a_partition() {
    fixture::run(ClusterOptions::new("network_zone_staleness").replicas(3).short_deadline(), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let [follower, _] = peers_of(leader);
        let client = fixture.cluster.client_for(follower);
        let namespace = &fixture.namespaces["g1"];
        standbys::wait_until_healthy(&client).await;

        let search = async |max_staleness: Duration| {
            let body = json!({
                "vector": [1, 2], "namespaces": [namespace], "consistency": "eventual",
                "max_staleness_ms": max_staleness.as_millis() as u64,
            });
            client.post("/v1/collections/c/search", &body).await
        };
        let wait_for_hits = async |max_staleness: Duration, hits: usize| {
            poll::until("the search to succeed", TIMEOUT, async || {
                let response = search(max_staleness).await;
                let found = response.json()["hits"].as_array().map(Vec::len);
                if found == Some(hits) { Ok(()) } else { Err(response.text()) }
            })
            .await;
        };

        partition_zone(fixture, follower).await;
        fixture.cluster.client_for(leader).delete(&entry_path("c", namespace, "k")).await.expect(200);
        tokio::time::sleep(MAX_STALENESS).await;

        for _ in 0..5 {
            // The zone's standby still has the entry, and serves a client that accepts its staleness.
            wait_for_hits(LONG_STALENESS, 1).await;

            let response = search(MAX_STALENESS).await;
            assert!(matches!(response.status, 503 | 504), "{}", response.text());
        }

        fixture.network.heal();
        wait_for_hits(MAX_STALENESS, 0).await;
    });
}

async fn partition_zone(fixture: &Fixture, coordinator: u16) {
    let first = fixture.standby("g1").await;
    let second = fixture.standby("g2").await;

    fixture.network.partition(&[&coordinator_name(coordinator), &first, &second]);
}
