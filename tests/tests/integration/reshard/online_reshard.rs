//! Verifies that a cluster with standbys grows from 4 to 16 shards, isolates a tenant, spreads a
//! namespace and undoes both, while clients write and read. No request fails, no entry is lost or
//! duplicated, exact searches always equal those of a single table, and nothing is left behind.

#![allow(clippy::unwrap_used)]

use super::clients::{Model, Writer, import_until, parse_model, read_until};
use super::data::{self, COLLECTION, LARGE, TENANT};
use atoll_proto::api::moves::{MoveInfo, MoveKind, MoveList, MovePhase};
use cluster_tests::cluster::reshard::{self, ReshardRequest, namespace_shards, placements};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

const COORDINATORS: u16 = 3;
const REPLICAS: u16 = 2;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);

/// The shards of each namespace.
type NamespaceShards = BTreeMap<String, Vec<u64>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_is_resharded_under_load_without_failed_requests() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("online_reshard").without_cache() };
    let cluster = Cluster::start(options.coordinators(COORDINATORS).workers(2 * REPLICAS).replicas(REPLICAS)).await;
    let client = cluster.client();
    standbys::wait_until_healthy_with(&client, REPLICAS).await;
    let loaded = data::load(&client).await;
    let coordinators: Vec<TestClient> = (1..=COORDINATORS).map(|number| cluster.client_for(number)).collect();
    for coordinator in &coordinators {
        coordinator.wait_until_active(COLLECTION).await;
    }
    // Eventual searches return the loaded entries only once the standbys have replayed them.
    wait_for_rows_on_all_replicas(&cluster, loaded.len()).await;

    let stop = Cell::new(false);
    let operator = async {
        split_into_16_shards(&client).await;
        dedicate_shards_and_undo(&client).await;
        stop.set(true);
    };
    let (first, second, imported, (), ()) = tokio::join!(
        Box::pin(Writer::new(&coordinators, 1).run(&stop)),
        Box::pin(Writer::new(&coordinators, 2).run(&stop)),
        Box::pin(import_until(&stop, &coordinators)),
        Box::pin(read_until(&stop, &coordinators, &loaded)),
        Box::pin(operator),
    );

    let mut expected: Model =
        loaded.into_iter().map(|entry| ((entry.namespace, entry.key), (entry.value, 1))).collect();
    expected.extend(first.into_iter().chain(second).chain(imported));
    let stored = parse_model(&data::stored_entries(&client).await);
    for id in expected.keys().chain(stored.keys()) {
        assert_eq!(stored.get(id), expected.get(id), "{id:?}");
    }
    wait_for_rows_on_all_replicas(&cluster, expected.len()).await;
    reshard::wait_for_cleanup(&cluster, &client).await;

    let jobs = jobs(&client).await;
    assert!(jobs.len() == 16 && jobs.iter().all(|job| job.phase == MovePhase::Done), "{jobs:#?}");
    let mut pauses_ms: Vec<_> = jobs.iter().map(|job| job.write_pause_ms.unwrap()).collect();
    pauses_ms.sort_unstable();
    println!("write pause of 16 jobs: median {} ms, maximum {} ms", pauses_ms[8], pauses_ms[15]);
    // openraft logs warnings while the coordinators join.
    cluster.finish(&[r#""target":"openraft::"#]).await;
}

async fn split_into_16_shards(client: &TestClient) {
    let (initial, before) = (placements(client).await, shards_by_namespace(client).await);
    let other_group = &initial.values().find(|shard| shard.group != initial[&1].group).unwrap().group;
    // The first split stays on its server, and the second does not.
    for (shard, to) in [(0, &initial[&0].group), (1, other_group)] {
        let job = ReshardRequest::split(shard).to(to).run(client).await;
        let groups: Vec<&String> = job.targets.iter().map(|target| &target.group).collect();
        assert_eq!((job.kind, groups), (MoveKind::Split, vec![&initial[&shard].group, to]));
    }
    let halfway = shards_by_namespace(client).await;
    assert_only_split_shards_lost_namespaces(client, &before, &halfway).await;

    run_command(client, &["shard", "resize", "--shards", "16", "--yes"]).await;
    assert_eq!(placements(client).await.len(), 16);
    assert_only_split_shards_lost_namespaces(client, &halfway, &shards_by_namespace(client).await).await;
}

/// Asserts that some namespaces have changed shards, each to one that was split off its old shard.
async fn assert_only_split_shards_lost_namespaces(
    client: &TestClient,
    before: &NamespaceShards,
    after: &NamespaceShards,
) {
    assert_ne!(before, after);
    let jobs = jobs(client).await;
    let parent_of = |job: &MoveInfo| (u64::from(job.targets[1].shard.0), u64::from(job.shard.0));
    let parents: BTreeMap<u64, u64> = jobs.iter().map(parent_of).collect();
    for (namespace, shards) in after {
        let mut ancestors = std::iter::successors(Some(shards[0]), |shard| parents.get(shard).copied());
        assert!(ancestors.any(|shard| before[namespace] == [shard]), "{namespace} is on {shards:?}: {parents:?}");
    }
}

async fn dedicate_shards_and_undo(client: &TestClient) {
    let shared = shards_by_namespace(client).await;
    run_command(client, &["namespace", "isolate", TENANT]).await;
    ReshardRequest::spread(LARGE, 4).run(client).await;
    let (shards, mut expected) = (placements(client).await, shared.clone());
    for (namespace, count) in [(TENANT, 1), (LARGE, 4)] {
        let dedicated = shards.values().filter(|shard| shard.namespace.as_deref() == Some(namespace));
        let dedicated: Vec<u64> = dedicated.map(|shard| shard.shard).collect();
        assert_eq!(dedicated.len(), count, "{shards:#?}");
        expected.insert(namespace.to_owned(), dedicated);
    }
    assert_eq!(shards_by_namespace(client).await, expected);

    assert_eq!(ReshardRequest::spread(LARGE, 1).run(client).await.kind, MoveKind::Merge);
    run_command(client, &["namespace", "spread", TENANT, "--shards", "1"]).await;
    assert_eq!(shards_by_namespace(client).await, shared);
    assert_eq!(placements(client).await.len(), 16);
}

/// Runs an `atoll` command that starts jobs and waits for them.
async fn run_command(client: &TestClient, arguments: &[&str]) {
    let pause = format!("--max-write-pause-ms={}", reshard::MAX_WRITE_PAUSE_MS);
    let arguments = [arguments, &[pause.as_str()]].concat();
    CommandLine::new(client.base_url()).with_timeout(COMMAND_TIMEOUT).run(&arguments).await.expect(0);
}

async fn shards_by_namespace(client: &TestClient) -> NamespaceShards {
    let mut all = NamespaceShards::new();
    for namespace in data::namespaces() {
        let shards = namespace_shards(client, COLLECTION, &namespace).await;
        all.insert(namespace, shards);
    }
    all
}

async fn jobs(client: &TestClient) -> Vec<MoveInfo> {
    serde_json::from_value::<MoveList>(client.get("/v1/admin/moves").await.expect(200).json()).unwrap().moves
}

/// Waits until the shard tables of all servers together hold each of `entries` once per replica.
async fn wait_for_rows_on_all_replicas(cluster: &Cluster, entries: usize) {
    let shards = placements(&cluster.client()).await;
    poll::until("all replicas to hold their rows", REPLAY_TIMEOUT, async || {
        let mut rows = 0;
        for worker in cluster.layout().workers {
            let owned = shards.values().filter(|shard| shard.group == worker.group);
            let queries: String =
                owned.map(|shard| format!("select count(*) from {}.{COLLECTION};", shard.schema)).collect();
            let counts = sql::try_rows(&worker.socket_dsn(), &queries).await?;
            rows += counts.iter().map(|count| count.parse::<usize>().unwrap()).sum::<usize>();
        }
        if rows == entries * usize::from(REPLICAS) { Ok(()) } else { Err(format!("{rows} rows for {entries} entries")) }
    })
    .await;
}
