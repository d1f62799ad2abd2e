//! Verifies that losing the Raft leader on a busy machine harms no group.

#![allow(clippy::unwrap_used)]

use super::fixture::{self, Fixture, TIMEOUT, assert_no_failures, peers_of};
use cluster_tests::ClusterOptions;
use cluster_tests::faults::injectors::{coordinator_name, coordinator_pid};
use cluster_tests::support::poll;
use std::sync::Arc;
use std::time::Duration;

const LOSSES: usize = 30;
const BUSY_LOOPS: usize = 2;
/// Longer than the primaries' lease, and than every threshold of the failure detection.
const LOSS_DURATION: Duration = Duration::from_secs(5);

#[test]
#[ignore = "is sensitive to load, and needs root; .ci/full runs it"]
fn leader_loss_fails_no_request_and_starts_no_failover() {
    fixture::run(ClusterOptions::new("network_leader_loss").replicas(3).short_deadline(), async |fixture| {
        let generations = fixture.generations(1).await;
        let _busy_loops = start_busy_loops();

        for loss in 0..LOSSES {
            let leader = wait_for_agreed_leader(fixture, &[1, 2, 3], None).await;
            let survivors = peers_of(leader);
            let clients = fixture.start_clients(survivors);

            let is_kill = loss % 2 == 1;
            println!("loss {loss}: coordinator {leader}, killed: {is_kill}");
            if is_kill {
                let pid = coordinator_pid(&fixture.cluster, leader);
                fixture.cluster.kill(pid).await;
            } else {
                fixture.network.partition(&[&coordinator_name(leader)]);
            }

            tokio::time::sleep(LOSS_DURATION).await;
            wait_for_agreed_leader(fixture, &survivors, Some(leader)).await;

            if is_kill {
                fixture.cluster.start_member(&coordinator_name(leader));
            } else {
                fixture.network.heal();
            }
            fixture.cluster.wait_until_ready(leader).await;
            wait_for_agreed_leader(fixture, &[1, 2, 3], None).await;

            assert_no_failures(clients).await;
            assert_eq!(fixture.generations(survivors[0]).await, generations, "a group has failed over");
        }
    });
}

/// Waits until the `coordinators` name the same leader, other than `lost`, and returns its number.
async fn wait_for_agreed_leader(fixture: &Fixture, coordinators: &[u16], lost: Option<u16>) -> u16 {
    let layout = fixture.cluster.layout();

    poll::until("the coordinators to agree on a leader", TIMEOUT, async || {
        let mut leaders = Vec::new();
        for number in coordinators {
            let cluster = fixture.cluster.client_for(*number).get("/v1/admin/cluster").await.json();
            let position = layout.coordinators.iter().position(|coordinator| cluster["leader"] == coordinator.id);
            leaders.push(position.map(|position| position as u16 + 1));
        }

        leaders.dedup();
        match leaders[..] {
            [Some(leader)] if Some(leader) != lost => Ok(leader),
            _ => Err(format!("{leaders:?}")),
        }
    })
    .await
}

/// Keeps threads busy until the result is dropped.
fn start_busy_loops() -> Arc<()> {
    let guard = Arc::new(());

    for _ in 0..BUSY_LOOPS {
        let guard = Arc::downgrade(&guard);
        std::thread::spawn(move || {
            while guard.strong_count() > 0 {
                std::hint::spin_loop();
            }
        });
    }

    guard
}
