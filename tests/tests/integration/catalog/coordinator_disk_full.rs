//! Verifies that a coordinator exits with a clear error when its disk is full, and that it has
//! every acknowledged catalog change after a restart.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::small_disk::SmallDisk;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;
use std::time::Duration;

const COORDINATOR: &str = "coordinator-1";
/// Problem details that mean that the catalog committed a change, although the request timed out.
const COMMITTED_DETAILS: [&str; 2] = ["the change is recorded", "the change was applied"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to mount a disk"]
async fn coordinator_exits_on_full_disk_and_loses_no_change() {
    let disk = SmallDisk::mount(16);
    let options =
        ClusterOptions { workers: 1, shards: 1, ..ClusterOptions::new("coordinator_disk_full").short_deadline() };
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    cluster.kill(cluster.layout().coordinators[0].pid).await;
    disk.move_directory(&cluster.dev_dir().join(COORDINATOR));
    cluster.start_member(COORDINATOR);
    cluster.wait_until_ready(1).await;

    let mut acknowledged = vec!["/v1/collections/before".to_owned()];
    client.put(&acknowledged[0], &json!({"dimensions": 2})).await.expect(201);
    disk.fill_leaving(1);
    findings::wait_for(&client, "disk-filling", &["this coordinator"]).await;
    let filler = disk.fill();
    let write_until_failure = async {
        for i in 0..1_000 {
            let path = format!("/v1/collections/c{i}");
            let response = client.request(Method::PUT, &path).json(&json!({"dimensions": 2})).try_send().await;
            match response {
                // The coordinator is exiting. The change was committed, was not made, or has an
                // unknown outcome.
                Ok(response) if [503, 504].contains(&response.status) => {
                    let text = response.text();
                    acknowledged.extend(COMMITTED_DETAILS.iter().any(|detail| text.contains(detail)).then_some(path));
                    return true;
                }
                Ok(response) => response.expect(201),
                Err(_) => return true,
            };
            acknowledged.push(path);
        }
        false
    };
    assert!(write_until_failure.await, "1,000 changes succeeded on a full disk");
    let status = cluster.wait_for_exit(COORDINATOR).await;
    assert!(!status.success(), "the coordinator exited with {status}");
    let log = std::fs::read_to_string(cluster.dev_dir().join("logs").join(format!("{COORDINATOR}.log"))).unwrap();
    assert!(log.lines().any(|line| line.contains("\"ERROR\"") && line.contains("No space left on device")), "{log}");

    std::fs::remove_file(filler).unwrap();
    cluster.start_member(COORDINATOR);
    cluster.wait_until_ready(1).await;
    println!("{} changes were acknowledged before the disk was full", acknowledged.len());
    for path in acknowledged {
        client.get(&path).await.expect(200);
    }
    poll::until("a new collection to be created", Duration::from_secs(30), async || {
        let response = client.put("/v1/collections/after", &json!({"dimensions": 2})).await;
        if [200, 201].contains(&response.status) { Ok(()) } else { Err(response.text()) }
    })
    .await;
    // Log lines that this test allows. openraft may report the stopped writer, because a failed log
    // write drops its waiters just before the process aborts.
    let expected = [
        "No space left on device",
        "the Raft log writer has stopped",
        "the coordinator is unreachable",
        "the agent is not responding",
        r#""code":"shard-unavailable""#,
        r#""code":"no-leader""#,
        r#""code":"write-outcome-unknown""#,
    ];
    cluster.finish(&expected).await;
}
