//! Verifies that losing the Raft leader does not affect clients of the other coordinators, and that
//! catalog changes resume quickly.
//!
//! With two of three coordinators down, the last one still serves searches and entry writes, but
//! rejects catalog changes.

#![allow(clippy::unwrap_used)]

use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator, longest_gap};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The longest allowed gap between successful requests, far above any seen on two slow cores.
const MAX_GAP: Duration = Duration::from_secs(5);
/// The longest that catalog changes may be unavailable after the leader fails.
const MAX_CATALOG_DOWNTIME: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss_does_not_interrupt_searches_or_writes() {
    let mut cluster = Cluster::start(ClusterOptions::new("leader_loss").workers(2).coordinators(3)).await;
    let first = cluster.client();
    first.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    for number in [2, 3] {
        cluster.client_for(number).wait_until_active("c").await;
    }
    let leader = cluster.leader().await;
    let followers: Vec<u16> = (1..=3).filter(|number| *number != leader).collect();
    let writer = TrafficGenerator::start(cluster.client_for(followers[0]), |client, number| {
        let path = format!("/v1/collections/c/namespaces/n{}/entries/{number}", number % 30);
        client.request(Method::PUT, &path).json(&json!({"vector": [1, number, 1]}))
    });
    let searcher = TrafficGenerator::start(cluster.client_for(followers[1]), |client, number| {
        client.request(Method::POST, "/v1/collections/c/search").json(&json!({"vector": [1, number, 2], "all": true}))
    });
    for traffic in [&writer, &searcher] {
        traffic.wait_for_successes(50, Duration::from_secs(60)).await;
    }

    let pid = cluster.layout().coordinators[usize::from(leader - 1)].pid;
    cluster.kill(pid).await;
    let killed_at = Instant::now();
    let survivor = cluster.client_for(followers[0]);
    poll::until("a new collection to be created", MAX_CATALOG_DOWNTIME, async || {
        let put = survivor.request(Method::PUT, "/v1/collections/created_after_kill").header("x-timeout-ms", "9000");
        let response = put.json(&json!({"dimensions": 2})).send().await;
        if [200, 201].contains(&response.status) { Ok(()) } else { Err(response.text()) }
    })
    .await;
    println!("created a collection {:.1} s after the leader was killed", killed_at.elapsed().as_secs_f64());
    assert!(killed_at.elapsed() < MAX_CATALOG_DOWNTIME);
    for traffic in [&writer, &searcher] {
        traffic.wait_for_successes(50, Duration::from_secs(60)).await;
    }
    let written = writer.stop().await;
    let write_count = written.len();
    assert_uninterrupted("writer", &written);
    assert_uninterrupted("searcher", &searcher.stop().await);
    assert_eq!(survivor.export("c", None).await.len(), write_count);

    // The killed coordinator catches up automatically after a restart.
    cluster.start_member(&format!("coordinator-{leader}"));
    cluster.wait_until_ready(leader).await;
    let restarted = cluster.client_for(leader);
    poll::until("the restarted coordinator to catch up", Duration::from_secs(20), async || {
        let (new, old) = (cluster_info(&restarted).await, cluster_info(&survivor).await);
        if new["catalog_version"] == old["catalog_version"] && new["leader"] == old["leader"] {
            Ok(())
        } else {
            Err(format!("{new} {old}"))
        }
    })
    .await;
    restarted.wait_until_active("created_after_kill").await;
    let search = json!({"vector": [1, 7, 2], "all": true, "k": 50});
    let mut results = Vec::new();
    for client in [&restarted, &survivor] {
        results.push(client.post("/v1/collections/c/search", &search).await.expect(200).json()["hits"].clone());
    }
    assert_eq!(results[0], results[1]);
    assert_eq!(results[0].as_array().unwrap().len(), 50);
    isolated_leader_reports_no_leader(&cluster).await;
    hung_leader_is_bypassed(&cluster).await;
    last_coordinator_keeps_serving(&mut cluster).await;
    // Agents warn about a dead coordinator before they try the next one. A coordinator that resumes
    // after SIGSTOP warns about requests that timed out in the meantime.
    let expected = [
        "\"target\":\"openraft::",
        "the coordinator is unreachable",
        "not registered",
        "is not responding",
        r#""code":"no-leader""#,
    ];
    cluster.finish(&expected).await;
}

/// A leader under SIGSTOP keeps its connections open but never responds. A follower that forwarded
/// a change to it must retry with the new leader.
async fn hung_leader_is_bypassed(cluster: &Cluster) {
    let leader = cluster.leader().await;
    let follower = if leader == 1 { 2 } else { 1 };
    let name = format!("coordinator-{leader}");
    let pid = cluster.spawned_pid(&name).unwrap_or(cluster.layout().coordinators[usize::from(leader - 1)].pid);
    let follower = cluster.client_for(follower);
    signal(pid, Signal::STOP);
    let stopped_at = Instant::now();
    let put = follower.request(Method::PUT, "/v1/collections/created_during_hang").header("x-timeout-ms", "40000");
    let response = put.json(&json!({"dimensions": 2})).send().await;
    let elapsed = stopped_at.elapsed();
    signal(pid, Signal::CONT);
    assert!(
        [200, 201].contains(&response.status) && elapsed < MAX_CATALOG_DOWNTIME,
        "{elapsed:?}: {}",
        response.text()
    );
    println!("created a collection {:.1} s after the leader was stopped", elapsed.as_secs_f64());
    cluster.client_for(leader).wait_until_active("created_during_hang").await;
}

/// A leader without followers does not step down, but cannot commit, so it must report `no-leader`.
async fn isolated_leader_reports_no_leader(cluster: &Cluster) {
    let leader = cluster.leader().await;
    let client = cluster.client_for(leader);
    let pid = |number: u16| {
        let original_pid = cluster.layout().coordinators[usize::from(number - 1)].pid;
        cluster.spawned_pid(&format!("coordinator-{number}")).unwrap_or(original_pid)
    };
    let followers: Vec<u32> = (1..=3).filter(|number| *number != leader).map(pid).collect();
    for (stop_or_continue, is_isolated) in [(Signal::STOP, true), (Signal::CONT, false)] {
        followers.iter().for_each(|pid| signal(*pid, stop_or_continue));
        poll::until("the no-leader finding to appear or clear", Duration::from_secs(60), async || {
            let findings = client.get("/v1/admin/findings").await.expect(200).text();
            if findings.contains("no-leader") == is_isolated { Ok(()) } else { Err(findings) }
        })
        .await;
        assert!(!is_isolated || client.metric("atoll_raft_leader").await == 0);
    }
    // The resumed followers may start an election. It has ended once all coordinators have applied
    // a new change.
    poll::until("a new collection to be created", Duration::from_secs(60), async || {
        let response = client.put("/v1/collections/created_by_all", &json!({"dimensions": 2})).await;
        if [200, 201].contains(&response.status) { Ok(()) } else { Err(response.text()) }
    })
    .await;
    for number in 1..=3 {
        cluster.client_for(number).wait_until_active("created_by_all").await;
    }
}

/// Kills the leader and one follower, so that the remaining coordinator has no leader.
async fn last_coordinator_keeps_serving(cluster: &mut Cluster) {
    let leader = cluster.leader().await;
    let last = if leader == 1 { 2 } else { 1 };
    let killed: Vec<u16> = (1..=3).filter(|number| *number != last).collect();
    let client = cluster.client_for(last);
    client.wait_until_active("created_after_kill").await;
    let stored = client.export("c", None).await.len();
    let layout = cluster.layout();
    for number in &killed {
        let name = format!("coordinator-{number}");
        let pid = cluster.spawned_pid(&name).unwrap_or(layout.coordinators[usize::from(number - 1)].pid);
        cluster.kill(pid).await;
    }

    poll::until("the last coordinator to report no leader", Duration::from_secs(20), async || {
        let info = cluster_info(&client).await;
        if info["leader"].is_null() { Ok(()) } else { Err(info.to_string()) }
    })
    .await;
    for collection in ["never_created", "c"] {
        let settings = json!({"dimensions": 3, "ttl_seconds": 7});
        let put = client.request(Method::PUT, &format!("/v1/collections/{collection}")).header("x-timeout-ms", "1000");
        put.json(&settings).send().await.expect_problem(503, "no-leader");
    }
    let drop = client.request(Method::DELETE, "/v1/collections/c").header("x-timeout-ms", "1000");
    drop.send().await.expect_problem(503, "no-leader");

    let path = |i: usize| format!("/v1/collections/c/namespaces/alone{i}/entries/k");
    for i in 0..30 {
        client.put(&path(i), &json!({"vector": [1, i, 3], "value": "written without a leader"})).await.expect(201);
        let search = json!({"vector": [1, i, 3], "namespaces": [format!("alone{i}")]});
        let found = client.post("/v1/collections/c/search", &search).await.expect(200).json();
        assert_eq!(found["hits"][0]["value"], "written without a leader", "{found}");
    }
    client.patch(&path(0), &json!({"value": "changed"})).await.expect(200);
    assert_eq!(client.get(&path(0)).await.expect(200).json()["value"], "changed");
    client.delete(&path(0)).await.expect(200);
    let all = json!({"vector": [1, 1, 1], "all": true, "k": 20});
    let found = client.post("/v1/collections/c/search", &all).await.expect(200).json();
    assert_eq!((&found["complete"], found["hits"].as_array().unwrap().len()), (&json!(true), 20));
    assert_eq!(client.export("c", None).await.len(), stored + 29);

    // A second coordinator restores the quorum, so catalog changes succeed again.
    cluster.start_member(&format!("coordinator-{}", killed[0]));
    cluster.wait_until_ready(killed[0]).await;
    poll::until("a new collection to be created", Duration::from_secs(60), async || {
        let response = client.put("/v1/collections/created_by_two", &json!({"dimensions": 2})).await;
        if [200, 201].contains(&response.status) { Ok(()) } else { Err(response.text()) }
    })
    .await;
    client.get("/v1/collections/never_created").await.expect_problem(404, "collection-not-found");
}

fn assert_uninterrupted(label: &str, requests: &[RequestRecord]) {
    let failed: Vec<&RequestRecord> = requests.iter().filter(|request| !request.succeeded()).take(3).collect();
    assert!(failed.is_empty(), "{label}: {failed:#?}");
    let gap = longest_gap(requests);
    println!("{label}: {} requests, longest gap {} ms", requests.len(), gap.as_millis());
    assert!(gap < MAX_GAP, "{label}: nothing succeeded for {gap:?}");
}

async fn cluster_info(client: &TestClient) -> Value {
    client.get("/v1/admin/cluster").await.expect(200).json()
}
