//! The disk of a worker is put back to an earlier state, as a snapshot of its machine would. It holds less than the worker has confirmed since:
//! it takes no part in choosing a primary, and is copied anew when there is one. Where no other is left, an operator may go on with it.

#![allow(clippy::unwrap_used)]

use cluster_tests::command_line::CommandLine;
use cluster_tests::group_faults;
use cluster_tests::layout::WorkerPlace;
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::processes::copy_tree;
use cluster_tests::standbys::{
    self, PRIMARY_LOSS, group, group_file, holds, in_sync, stamps_drawn, takes_over, whole, write,
};
use cluster_tests::{Client, Cluster, ClusterOptions, poll};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_a_restored_disk() {
    let options = ClusterOptions::new("finds_a_restored_disk").coordinators(3).workers(3).replicas(3);
    let mut cluster = Cluster::start(options.environment("ATOLL__FAILOVER__STAMP_SECONDS", "1")).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    whole(&client).await;
    let mut acknowledged = BTreeSet::new();

    // Nobody else who is there has the last writes, and it would be enough to choose a primary, were it what it was.
    let all = |worker: &WorkerPlace| worker.data_dir.parent().unwrap().to_owned();
    let [primary, standby, other] = put_back(&mut cluster, &client, all, &mut acknowledged).await;
    cluster.start_member(&other);
    until_restored(&client, &standby).await;
    let found = client.get("/v1/admin/findings").await.expect(200).text();
    assert!(found.contains("disk-restored"), "{found}");
    cluster.start_member(&primary);
    whole(&client).await;
    assert_eq!(times_copied(&cluster, &standby), 2, "when it joined, and now");
    holds(&client, "c", &acknowledged).await;

    // The others never come back, as far as anybody knows. And of the disk it is only PostgreSQL's data, as from a backup.
    let kept = acknowledged.clone();
    let data = |worker: &WorkerPlace| worker.data_dir.clone();
    let [primary, standby, other] = put_back(&mut cluster, &client, data, &mut acknowledged).await;
    until_restored(&client, &standby).await;
    // Who writes meanwhile learns that there is no primary, and not that anything moves.
    let late = client.request(Method::PUT, "/v1/collections/c/namespaces/n/entries/late");
    let late = late.header("x-timeout-ms", "500").json(&json!({"vector": [1, 1, 1]})).send().await;
    late.expect_problem(503, "shard-unavailable");
    let atoll = CommandLine::new(client.base());
    let accept = ["group", "accept-loss", "g1", "--survivor", &standby, "--yes"];
    atoll.run(&accept).await.expect(0);
    takes_over(&client, "g1", &standby).await;
    cluster.start_member(&primary);
    cluster.start_member(&other);
    whole(&client).await;
    holds(&client, "c", &kept).await;
    let mut all = acknowledged.clone();
    write(&client, "c", &mut all).await;
    let since = all.difference(&acknowledged).cloned();
    let acknowledged = kept.into_iter().chain(since).collect();
    holds(&client, "c", &acknowledged).await;

    // A backup that brought the data alone.
    let primary = standbys::primary(&client, "g1").await;
    let copied = times_copied(&cluster, &primary);
    kill(&mut cluster, &primary).await;
    std::fs::remove_file(group_file(&place(&cluster, &primary))).unwrap();
    cluster.start_member(&primary);
    poll::until("it is copied anew", PATIENCE, async || {
        let now = times_copied(&cluster, &primary);
        if now == copied + 1 { Ok(()) } else { Err(format!("{copied}, {now}")) }
    })
    .await;
    whole(&client).await;
    holds(&client, "c", &acknowledged).await;
    cluster
        .finish(
            &[
                &[
                    "this data was put back to an earlier state",
                    "\"target\":\"openraft::",
                    r#""code":"shard-unavailable""#,
                ][..],
                &PRIMARY_LOSS,
                &WORKER_LOSS,
            ]
            .concat(),
        )
        .await;
}

/// Writes what only the primary and one standby have, stops all three workers, and starts the standby on the disk that it had before. Gives the
/// primary, that standby and the other one.
async fn put_back(
    cluster: &mut Cluster,
    client: &Client,
    what: impl Fn(&WorkerPlace) -> PathBuf,
    acknowledged: &mut BTreeSet<String>,
) -> [String; 3] {
    let primary = standbys::primary(client, "g1").await;
    let standbys = place_of_others(cluster, &primary);
    let [standby, other] = [&standbys[0], &standbys[1]].map(|place| place.name.clone());
    write(client, "c", acknowledged).await;
    let folder = what(&standbys[0]);
    let snapshot = cluster.scratch().join("snapshot");
    kill(cluster, &standby).await;
    copy_tree(&folder, &snapshot);
    let drawn = stamps_drawn(&standbys[0]);
    cluster.start_member(&standby);
    whole(client).await;
    poll::until("stamps that the snapshot does not know", PATIENCE, async || {
        let now = stamps_drawn(&standbys[0]);
        if now >= drawn + 2 { Ok(()) } else { Err(format!("{drawn}, {now}")) }
    })
    .await;
    kill(cluster, &other).await;
    in_sync(client, "g1", 2).await;
    write(client, "c", acknowledged).await;
    kill(cluster, &primary).await;
    kill(cluster, &standby).await;
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(&snapshot, &folder).unwrap();
    cluster.start_member(&standby);
    [primary, standby, other]
}

fn place_of_others(cluster: &Cluster, primary: &str) -> Vec<WorkerPlace> {
    cluster.layout().workers.into_iter().filter(|worker| worker.name != primary).collect()
}

fn place(cluster: &Cluster, name: &str) -> WorkerPlace {
    cluster.layout().workers.into_iter().find(|worker| worker.name == name).unwrap()
}

/// Kills a worker, whoever started it.
async fn kill(cluster: &mut Cluster, name: &str) {
    let place = place(cluster, name);
    group_faults::kill(cluster, &[&place]).await;
}

async fn until_restored(client: &Client, worker: &str) {
    poll::until("it is known to be restored", PATIENCE, async || {
        let group = group(client, "g1").await;
        let mut members = group["members"].as_array().unwrap().iter();
        let is_so = members.any(|member| member["worker"] == worker && member["restored"] == true);
        if is_so { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
}

fn times_copied(cluster: &Cluster, worker: &str) -> usize {
    let log = std::fs::read_to_string(cluster.folder().join("logs").join(format!("{worker}.log"))).unwrap();
    log.matches("\"act\":\"BaseBackup").count()
}
