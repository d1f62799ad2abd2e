//! Verifies that a coordinator is unready only if another one would serve better.

use super::fixture::{self, Fixture, TIMEOUT, peers_of};
use cluster_tests::ClusterOptions;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::{moves, reshard, standbys};
use cluster_tests::faults::injectors::coordinator_name;
use cluster_tests::faults::injectors::network::Packets;
use cluster_tests::support::poll;
use serde_json::json;
use std::time::{Duration, Instant};

/// Exceeds the time in which coordinators detect a fault and compare it.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(15);

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn faults_that_affect_all_coordinators_leave_one_ready() {
    fixture::run(ClusterOptions::new("network_shared_faults").short_deadline(), async |fixture| {
        fixture.network.partition(&["w1"]);
        assert_ready_set_becomes(fixture, &[1, 2, 3]).await;

        fixture.network.cut("coordinator-2", "w2");
        assert_ready_set_becomes(fixture, &[1, 3]).await;

        // Each coordinator lacks a primary that another one can use. The third still has both agents.
        fixture.network.heal();
        fixture.network.cut("coordinator-1", "w1");
        fixture.network.cut("coordinator-2", "w2");
        fixture.network.close_postgres_port("coordinator-3", "w1");
        assert_ready_set_becomes(fixture, &[3]).await;

        // Coordinators that lack only the agents still serve every write.
        fixture.network.heal();
        fixture.network.drop_between(&["w1", "w2"], &["coordinator-1", "coordinator-2"], Packets::AgentPort);
        fixture.network.close_postgres_port("coordinator-3", "w1");
        assert_ready_set_becomes(fixture, &[1, 2]).await;
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn coordinator_that_misses_a_move_or_a_switchover_is_not_ready() {
    fixture::run(ClusterOptions::new("network_missed_changes").replicas(3), async |fixture| {
        for is_move in [false, true] {
            let leader = fixture.cluster.leader().await;
            let [follower, _] = peers_of(leader);
            let client = fixture.cluster.client_for(leader);
            let namespace = &fixture.namespaces["g1"];

            // The leader accepts a move only once its own status poll shows the new primary's standbys.
            standbys::wait_until_healthy(&client).await;

            for peer in peers_of(follower) {
                fixture.network.cut(&coordinator_name(follower), &coordinator_name(peer));
            }
            if is_move {
                let (shard, _) = moves::shard_of(&client, "c", namespace).await;
                reshard::wait_until_done(&client, moves::start(&client, shard, "g2").await).await;
            } else {
                let standby = fixture.standby("g1").await;
                client.post("/v1/admin/groups/g1/failover", &json!({"to": standby})).await.expect(200);
                standbys::wait_for_primary(&client, "g1", &standby).await;
            }
            fixture.wait_until_not_ready(follower, "missed catalog changes").await;

            fixture.network.heal();
            fixture.cluster.wait_until_ready(follower).await;
            standbys::wait_until_healthy(&fixture.cluster.client_for(follower)).await;
            fixture.cluster.client_for(follower).get(&entry_path("c", namespace, "k")).await.expect(200);
        }
    });
}

/// Asserts that some coordinator is ready throughout, and that finally exactly `expected` are.
async fn assert_ready_set_becomes(fixture: &Fixture, expected: &[u16]) {
    let started_at = Instant::now();

    poll::until("readiness to converge", TIMEOUT, async || {
        let mut ready = Vec::new();
        for number in 1..=3 {
            if fixture.cluster.client_for(number).get("/readyz").await.status == 200 {
                ready.push(number);
            }
        }
        assert!(!ready.is_empty(), "no coordinator is ready");

        let has_converged = ready == expected && started_at.elapsed() >= OBSERVATION_WINDOW;
        if has_converged { Ok(()) } else { Err(format!("{ready:?} are ready")) }
    })
    .await;
}
