//! Verifies that an unreachable group is reported, and that it harms no other group.

use super::fixture::{self, TIMEOUT, assert_no_failures, peers_of};
use cluster_tests::ClusterOptions;
use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::standbys;
use cluster_tests::faults::injectors::coordinator_name;
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::TrafficGenerator;
use http::Method;
use serde_json::json;
use std::time::Instant;

/// The fault is injected first without clients, and then while their requests hang.
#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn closed_postgres_port_is_reported_by_doctor_and_readiness() {
    fixture::run(ClusterOptions::new("network_closed_port").short_deadline(), async |fixture| {
        let client = fixture.cluster.client();
        let bystanders = fixture.start_clients([2, 3]);

        for writer_count in [0, 8] {
            let start_writer = |writer: u32| {
                let path = entry_path("c", &fixture.namespaces["g1"], &writer.to_string());
                TrafficGenerator::start(client.clone(), move |client, number| {
                    client.request(Method::PUT, &path).json(&json!({"vector": [1, number]}))
                })
            };
            let writers: Vec<TrafficGenerator> = (0..writer_count).map(start_writer).collect();

            let closed_at = Instant::now();
            fixture.network.close_postgres_port("coordinator-1", "w1");
            for writer in &writers {
                writer.wait_for_failure_since(closed_at, TIMEOUT).await;
            }
            findings::wait_for(&client, "worker-unreachable", &["w1"]).await;
            fixture.wait_until_not_ready(1, "PostgreSQL of worker w1").await;
            findings::wait_for(&fixture.cluster.client_for(2), "coordinator-partitioned", &["worker w1"]).await;

            fixture.network.heal();
            for writer in writers {
                writer.wait_for_successes(1, TIMEOUT).await;
                writer.stop().await;
            }
            fixture.cluster.wait_until_ready(1).await;
        }

        assert_no_failures(bystanders).await;
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn write_with_an_idempotency_key_needs_only_its_own_group() {
    fixture::run(ClusterOptions::new("network_keyed_writes").short_deadline(), async |fixture| {
        let client = fixture.cluster.client();
        fixture.network.partition(&["w1"]);

        let lost = client.get(&entry_path("c", &fixture.namespaces["g1"], "k")).await;
        assert!(matches!(lost.status, 503 | 504), "{}", lost.text());

        for number in 0..30 {
            let path = entry_path("c", &fixture.namespaces["g2"], &number.to_string());
            let keyed = |method: Method| {
                let key = format!("{method}-{number}");
                client.request(method, &path).header("idempotency-key", key)
            };

            keyed(Method::PUT).json(&json!({"vector": [1, 2]})).send().await.expect(201);
            keyed(Method::PATCH).json(&json!({"value": "v"})).send().await.expect(200);
            keyed(Method::DELETE).send().await.expect(200);
        }
    });
}

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn group_switches_over_once_no_coordinator_can_use_its_primary() {
    fixture::run(ClusterOptions::new("network_unusable_primary").replicas(3).short_deadline(), async |fixture| {
        let leader = fixture.cluster.leader().await;
        let [second, last] = peers_of(leader);
        let client = fixture.cluster.client_for(last);
        let primary = standbys::primary(&client, "g1").await;

        for number in [leader, second] {
            fixture.network.close_postgres_port(&coordinator_name(number), &primary);
            fixture.wait_until_not_ready(number, "cannot use the PostgreSQL").await;
        }
        assert_eq!(standbys::primary(&client, "g1").await, primary, "one coordinator still serves the group");

        let closed_at = Instant::now();
        fixture.network.close_postgres_port(&coordinator_name(last), &primary);
        poll::until("a write to succeed", TIMEOUT, async || {
            let response =
                client.put(&entry_path("c", &fixture.namespaces["g1"], "k"), &json!({"vector": [3, 4]})).await;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;
        println!("writes resumed after {:.1?}", closed_at.elapsed());
    });
}
