//! The only coordinator is lost, and a copy of its folder goes on alone. Servers have gone on since that copy was made: nothing that they hold
//! is lost by it.

#![allow(clippy::unwrap_used)]

use cluster_tests::group_faults::{coordinator, coordinator_name};
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::moves::{begin, shard_of, wait_for_phase, wait_nothing_left, wait_over};
use cluster_tests::processes::{copy_tree, program};
use cluster_tests::standbys::{self, PRIMARY_LOSS, group, holds, stamps_drawn, takes_over, whole, write};
use cluster_tests::{Client, Cluster, ClusterOptions, CommandLine, poll, sql};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
/// Of a coordinator that is asked before it leads.
const STARTING: &str = r#""code":"no-leader""#;

/// The old catalog knows the shard in its new place for a copy that is under way, and such a one goes when its move is given up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_that_was_open_then_leaves_its_shard_alone() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("goes_on_from_the_middle_of_a_move") };
    let mut cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let mut acknowledged = BTreeSet::new();
    write(&client, "c", &mut acknowledged).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();

    std::fs::write(cluster.pauses().join("warm"), "").unwrap();
    let id = begin(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;
    let copy = copy_catalog(&mut cluster).await;
    std::fs::remove_file(cluster.pauses().join("warm")).unwrap();
    assert_eq!(wait_over(&client, id).await["phase"], "done");
    wait_nothing_left(&cluster, &client).await;

    cluster.kill(coordinator(&cluster, 1)).await;
    go_on_from(&mut cluster, &copy).await;
    CommandLine::new(client.base()).run(&["move", "cancel", &id.to_string()]).await.expect(0);
    assert_eq!(wait_over(&client, id).await["phase"], "cancelled");
    let kept = sql::rows(&target.dsn, &format!("select key from s{shard:04}_g2.c")).await;
    assert_eq!(BTreeSet::from_iter(kept), acknowledged);

    until_unplaced_rows_are_told(&client, true).await;
    let lines = format!(
        "select jsonb_build_object('namespace', namespace, 'key', key, 'value', value, 'vector', embedding::text::jsonb)::text
           from s{shard:04}_g2.c"
    );
    let lines = sql::rows(&target.dsn, &lines).await.join("\n");
    assert_eq!(client.import("c", lines).await["failed"], 0);
    holds(&client, "c", &acknowledged).await;
    sql::rows(&target.owner_dsn(), &format!("drop schema s{shard:04}_g2 cascade")).await;
    until_unplaced_rows_are_told(&client, false).await;
    cluster.finish(&[STARTING]).await;
}

async fn until_unplaced_rows_are_told(client: &Client, is_so: bool) {
    poll::until("findings to say whether rows lie where nobody looks", PATIENCE, async || {
        let findings = client.get("/v1/admin/findings").await.expect(200).text();
        if findings.contains("rows-unplaced") == is_so { Ok(()) } else { Err(findings) }
    })
    .await;
}

/// The old catalog knows none of the disks' stamps, nor who is in sync by now. So it chooses nobody, and an operator does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_goes_on_with_the_longest_log() {
    let options = ClusterOptions::new("goes_on_with_standbys").workers(3).replicas(3);
    let mut cluster = Cluster::start(options.environment("ATOLL__FAILOVER__STAMP_SECONDS", "1")).await;
    let (client, workers) = (cluster.client(), cluster.layout().workers);
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    whole(&client).await;
    let stamps_beyond = async |before: Vec<u64>, by: u64| {
        poll::until("more stamps", PATIENCE, async || {
            let now: Vec<u64> = workers.iter().map(stamps_drawn).collect();
            let is_so = now.iter().zip(&before).all(|(now, before)| *now >= before + by);
            if is_so { Ok(()) } else { Err(format!("{before:?}, {now:?}")) }
        })
        .await;
    };
    stamps_beyond(vec![0; 3], 1).await;
    let copy = copy_catalog(&mut cluster).await;
    stamps_beyond(workers.iter().map(stamps_drawn).collect(), 2).await;
    whole(&client).await;
    let mut acknowledged = BTreeSet::new();
    write(&client, "c", &mut acknowledged).await;
    let primary = standbys::primary(&client, "g1").await;

    cluster.kill(coordinator(&cluster, 1)).await;
    // It would stop by itself after some seconds.
    cluster.kill_worker(workers.iter().find(|worker| worker.name == primary).unwrap()).await;
    go_on_from(&mut cluster, &copy).await;
    poll::until("a fence", PATIENCE, async || {
        let group = group(&client, "g1").await;
        if group["phase"] == "fencing" { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    cluster.start_member(&primary);
    poll::until("all disks to count for nothing, and to say how far they are", PATIENCE, async || {
        let group = group(&client, "g1").await;
        let mut members = group["members"].as_array().unwrap().iter();
        let is_so = members.all(|member| member["restored"] == true && member["position"].is_object());
        if is_so { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    let atoll = CommandLine::new(client.base());
    atoll.run(&["group", "accept-loss", "g1", "--survivor", &primary, "--yes"]).await.expect(0);
    takes_over(&client, "g1", &primary).await;
    whole(&client).await;
    write(&client, "c", &mut acknowledged).await;
    holds(&client, "c", &acknowledged).await;
    cluster
        .finish(&[&["this data was put back to an earlier state", STARTING][..], &PRIMARY_LOSS, &WORKER_LOSS].concat())
        .await;
}

/// Copies the coordinator's folder while it does not run.
async fn copy_catalog(cluster: &mut Cluster) -> PathBuf {
    let copy = cluster.scratch().join("catalog");
    cluster.kill(coordinator(cluster, 1)).await;
    copy_tree(&cluster.folder().join(coordinator_name(1)), &copy);
    cluster.start_member(&coordinator_name(1));
    cluster.wait_ready(1).await;
    copy
}

/// As operations.md has it: once with `--go-on-alone`, and then as ever.
async fn go_on_from(cluster: &mut Cluster, copy: &Path) {
    let (name, client) = (coordinator_name(1), cluster.client());
    std::fs::remove_dir_all(cluster.folder().join(&name)).unwrap();
    std::fs::rename(copy, cluster.folder().join(&name)).unwrap();
    let mut alone = tokio::process::Command::new(program("atoll"));
    alone.args(["serve", "--go-on-alone", "--stop-on-stdin-eof", "--config"]);
    alone.arg(cluster.folder().join("config").join(format!("{name}.toml")));
    let mut alone = alone.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let atoll = CommandLine::new(client.base());
    let leads = async || {
        poll::until("it to lead", PATIENCE, async || {
            let listed = atoll.run(&["coordinator", "list"]).await;
            if listed.code == 0 && listed.out.contains("leader") { Ok(()) } else { Err(listed.out + &listed.err) }
        })
        .await;
    };
    leads().await;
    // To wait closes its standard input.
    assert!(tokio::time::timeout(PATIENCE, alone.wait()).await.unwrap().unwrap().success());
    cluster.start_member(&name);
    leads().await;
}
