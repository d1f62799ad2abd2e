//! Verifies that the shipped HAProxy configuration routes clients around a partitioned zone.

#![allow(clippy::unwrap_used)]

use super::fixture::{self, TIMEOUT, peers_of};
use cluster_tests::cluster::standbys;
use cluster_tests::faults::injectors::coordinator_name;
use cluster_tests::support::programs;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use std::fs::File;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

const HAPROXY_CONFIG: &str = include_str!("../../../../deploy/haproxy.cfg");
/// The port is free, because the test has its own network namespace.
const HAPROXY_ADDRESS: &str = "127.0.0.1:7700";
const CLIENTS: u16 = 4;
const PARTITION_DURATION: Duration = Duration::from_secs(120);
/// Requests may fail only if they are sent this soon after the start of the partition.
const DETECTION_WINDOW: Duration = Duration::from_secs(10);

/// A running HAProxy. Dropping it kills the process.
struct Haproxy(Child);

/// The zone has the leader, the primary of one group and a standby of the other.
#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn clients_are_served_while_a_zone_is_partitioned_and_returns() {
    fixture::run(ClusterOptions::new("network_haproxy").replicas(3).short_deadline(), async |fixture| {
        let _haproxy = Haproxy::start(&fixture.cluster);
        let balancer = TestClient::new(&format!("http://{HAPROXY_ADDRESS}"));
        let clients: Vec<_> = (0..CLIENTS).map(|number| fixture.start_client(balancer.clone(), number)).collect();
        for client in &clients {
            client.wait_for_successes(50, TIMEOUT).await;
        }

        let leader = fixture.cluster.leader().await;
        let survivor = fixture.cluster.client_for(peers_of(leader)[0]);
        let primary = standbys::primary(&survivor, "g1").await;
        let standby = fixture.standby("g2").await;

        let partitioned_at = Instant::now();
        fixture.network.partition(&[&coordinator_name(leader), &primary, &standby]);
        tokio::time::sleep(PARTITION_DURATION).await;
        assert_ne!(standbys::primary(&survivor, "g1").await, primary);

        fixture.network.heal();
        fixture.cluster.wait_until_ready(leader).await;
        standbys::wait_until_healthy(&survivor).await;

        let mut requests = Vec::new();
        for client in clients {
            client.wait_for_successes(200, TIMEOUT).await;
            requests.extend(client.stop().await);
        }

        let failed = requests.iter().filter(|request| request.sent_at > partitioned_at && !request.succeeded());
        let mut failures: Vec<_> = failed.map(|request| (request.sent_at - partitioned_at, &request.body)).collect();
        failures.sort();
        println!("{} of {} requests failed, the last: {:?}", failures.len(), requests.len(), failures.last());

        failures.retain(|(sent_after, _)| *sent_after > DETECTION_WINDOW);
        assert!(failures.is_empty(), "{failures:#?}");
    });
}

impl Haproxy {
    /// Changes only the addresses in the configuration.
    fn start(cluster: &Cluster) -> Self {
        let mut config = HAPROXY_CONFIG.replace("bind :7700", &format!("bind {HAPROXY_ADDRESS}"));
        for (number, coordinator) in (1..).zip(cluster.layout().coordinators) {
            let host = format!("{}:7700", coordinator_name(number));
            config = config.replace(&host, coordinator.http.trim_start_matches("http://"));
        }

        let path = cluster.scratch_dir().join("haproxy.cfg");
        std::fs::write(&path, config).unwrap();

        let log = File::create(path.with_extension("log")).unwrap();
        Self(Command::new(programs::require("haproxy")).arg("-f").arg(path).stdout(log).spawn().unwrap())
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
