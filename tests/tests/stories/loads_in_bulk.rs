//! A namespace with a graph gets many times its rows in one import. Its graph goes meanwhile and comes back, every row is found as
//! soon as it is written, and a coordinator that dies in the middle leaves nobody without a graph. So it is with a graph over a shard, and
//! with every copy of a reference collection.

#![allow(clippy::unwrap_used)]

use atoll_proto::Metric;
use cluster_tests::command_line::{CommandLine, argument};
use cluster_tests::oracle::Neighbour;
use cluster_tests::slow_import::SlowImport;
use cluster_tests::wordnet::{self, Sample};
use cluster_tests::{Client, Cluster, ClusterOptions, oracle, poll, sql};
use serde_json::{Value, json};
use std::time::Duration;

const SEARCH: &str = "/v1/collections/memory_entries/search";
const NAMESPACE: &str = "grows";
const BEFORE: usize = 1_000;
/// Two batches: enough to be a load.
const LOADED: usize = 2_000;
const K: usize = 10;
const PATIENCE: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loads_in_bulk() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("loads_in_bulk").workers(1).uncached() };
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let (client, command_line) = (cluster.client(), CommandLine::new(cluster.client().base()));
    let entries: Vec<Sample> =
        wordnet::sample().into_iter().map(|entry| Sample { namespace: NAMESPACE.to_owned(), ..entry }).collect();
    let (loaded, whole) = (truths(&entries[..BEFORE + LOADED]), truths(&entries));
    let file = cluster.scratch().join("before.jsonl");
    std::fs::write(&file, wordnet::ndjson(&entries[..BEFORE])).unwrap();
    command_line.run(&["import", argument(&file), "--wait-for-graphs"]).await.expect(0);
    assert_eq!(namespace(&client).await["tier"], "graph");
    wait_for_graph(&cluster, "_ns_", true).await;

    let import = SlowImport::begin(&client, "memory_entries");
    for part in entries[BEFORE..BEFORE + LOADED].chunks(500) {
        import.send(wordnet::ndjson(part)).await;
    }
    wait_for_graph(&cluster, "_ns_", false).await;
    let seen = poll::until("the load to be told of", PATIENCE, async || {
        let seen = namespace(&client).await;
        if seen["build"]["state"] == "loading" && seen["tier"] == "exact" { Ok(seen) } else { Err(seen.to_string()) }
    })
    .await;
    assert_eq!(seen["count"].as_u64(), Some((BEFORE + LOADED) as u64), "{seen}");
    answers_are_true(&client, &loaded).await;
    let recall_without_graph = recall(&client, &loaded, false).await;
    assert_eq!(recall_without_graph, 1.0, "there is nothing but a scan");
    command_line.run(&["status"]).await.expect(0).prints(&["1 when its import ends"]);

    let coordinator = cluster.layout().coordinators.remove(0);
    cluster.kill(coordinator.pid).await;
    assert!(import.end().await.is_err(), "nobody says that it is done");
    cluster.start_member("coordinator-1");
    cluster.wait_ready(1).await;
    answers_are_true(&client, &loaded).await;
    wait_for_graph(&cluster, "_ns_", true).await;

    // Sent again, as a whole: what is there already is no load, the rest is.
    std::fs::write(&file, wordnet::ndjson(&entries)).unwrap();
    let run = command_line.run(&["import", argument(&file), "--wait-for-graphs"]).await.expect(0);
    run.prints(&["5000 rows written"]);
    assert_eq!(namespace(&client).await["tier"], "graph");
    let recall = recall(&client, &whole, false).await;
    assert!(recall >= 0.95, "recall {recall}");
    answers_are_true(&client, &whole).await;
    a_graph_over_the_shard_makes_way_too(&cluster, &command_line, &entries).await;
    ends_with_its_collection(&client).await;
    cluster.finish(&["the agent does not answer", "not registered"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_copy_of_a_reference_collection_loads_in_bulk() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("loads_copies_in_bulk").workers(2).uncached() };
    let cluster = Cluster::start(options).await;
    let (client, command_line) = (cluster.client(), CommandLine::new(cluster.client().base()));
    client.put("/v1/collections/copied", &json!({"dimensions": 384, "distribution": "reference"})).await.expect(201);
    client.wait_until_active("copied").await;
    let entries: Vec<Sample> =
        wordnet::sample().into_iter().map(|entry| Sample { namespace: NAMESPACE.to_owned(), ..entry }).collect();
    let file = cluster.scratch().join("before.jsonl");
    std::fs::write(&file, wordnet::ndjson(&entries[..BEFORE])).unwrap();
    command_line.run(&["import", argument(&file), "--collection", "copied", "--wait-for-graphs"]).await.expect(0);
    for worker in cluster.layout().workers {
        assert_eq!(sql::rows(&worker.dsn, &graphs_named("_ns_")).await, ["t"], "it was waited for on {}", worker.name);
    }

    let import = SlowImport::begin(&client, "copied");
    for part in entries[BEFORE..BEFORE + LOADED].chunks(500) {
        import.send(wordnet::ndjson(part)).await;
    }
    wait_for_graph(&cluster, "_ns_", false).await;
    import.send(wordnet::ndjson(&entries[BEFORE + LOADED..][..100])).await;
    assert_eq!(import.end().await.unwrap()["written"], LOADED + 100);
    wait_for_graph(&cluster, "_ns_", true).await;
    for worker in cluster.layout().workers {
        let rows = sql::rows(&worker.dsn, "select count(*) from atoll_reference.copied").await;
        assert_eq!(rows, [(BEFORE + LOADED + 100).to_string()]);
    }
    cluster.finish(&[]).await;
}

async fn a_graph_over_the_shard_makes_way_too(cluster: &Cluster, command_line: &CommandLine, entries: &[Sample]) {
    let client = cluster.client();
    client.put("/v1/collections/whole", &json!({"dimensions": 384, "index": {"scope": "shard"}})).await.expect(201);
    client.wait_until_active("whole").await;
    let graphs = async || sql::rows(&cluster.layout().workers[0].dsn, &graphs_named("_whole_hnsw")).await;
    assert!(graphs().await.is_empty(), "the first rows go into none");
    let file = cluster.scratch().join("whole.jsonl");
    std::fs::write(&file, wordnet::ndjson(&entries[..BEFORE])).unwrap();
    command_line.run(&["import", argument(&file), "--collection", "whole", "--wait-for-graphs"]).await.expect(0);
    assert_eq!(graphs().await, ["t"], "it was waited for, and the empty shard has none");

    let import = SlowImport::begin(&client, "whole");
    for part in entries[BEFORE..BEFORE + LOADED].chunks(500) {
        import.send(wordnet::ndjson(part)).await;
    }
    wait_for_graph(cluster, "_whole_hnsw", false).await;
    let like = &entries[BEFORE + LOADED - 1];
    let search = async || {
        let body = json!({"vector": like.vector, "all": true, "include": []});
        let answer = client.post("/v1/collections/whole/search", &body).await.expect(200).json();
        assert_eq!((&answer["hits"][0]["key"], &answer["complete"]), (&json!(like.key), &json!(true)), "{answer}");
        answer["plan"]["strategies"].clone()
    };
    search().await;
    assert_eq!(import.end().await.unwrap()["written"], LOADED);
    wait_for_graph(cluster, "_whole_hnsw", true).await;
    poll::until("searches to walk it", PATIENCE, async || match search().await {
        strategies if strategies["hnsw"] == 1 => Ok(()),
        strategies => Err(strategies.to_string()),
    })
    .await;
}

/// What is made anew under the name of a dropped collection gets none of its entries.
async fn ends_with_its_collection(client: &Client) {
    let (path, line) = ("/v1/collections/anew", "{\"namespace\":\"n\",\"key\":\"k\",\"vector\":[1,2,3]}\n");
    let anew = async || {
        client.put(path, &json!({"dimensions": 3})).await.expect(201);
        client.wait_until_active("anew").await;
    };
    anew().await;
    let import = SlowImport::begin(client, "anew");
    import.send(line).await;
    import.answered().await;
    client.delete(path).await.expect(200);
    anew().await;
    let last = import.end().await.unwrap();
    assert_eq!((&last["written"], &last["problem"]["code"]), (&json!(0), &json!("collection-not-found")), "{last}");
    let search = json!({"vector": [1, 2, 3], "all": true});
    let found = client.post("/v1/collections/anew/search", &search).await.expect(200).json();
    assert_eq!(found["hits"], json!([]), "{found}");
}

async fn namespace(client: &Client) -> Value {
    client.get(&format!("/v1/collections/memory_entries/namespaces/{NAMESPACE}")).await.expect(200).json()
}

/// Exact answers miss nothing, whatever becomes of the graph.
async fn answers_are_true(client: &Client, truths: &[(&Sample, Vec<Neighbour>)]) {
    assert_eq!(recall(client, truths, true).await, 1.0);
}

fn truths(stored: &[Sample]) -> Vec<(&Sample, Vec<Neighbour>)> {
    oracle::answers_to_some(Metric::Cosine, stored, K)
}

async fn recall(client: &Client, truths: &[(&Sample, Vec<Neighbour>)], exact: bool) -> f64 {
    let mut found = 0;
    for (query, truth) in truths {
        let body = json!({"vector": query.vector, "namespaces": [NAMESPACE], "k": K, "include": [], "exact": exact});
        let answer = client.post(SEARCH, &body).await.expect(200).json();
        let hits = answer["hits"].as_array().unwrap();
        found += truth.iter().filter(|one| hits.iter().any(|hit| hit["key"] == one.key.as_str())).count();
    }
    found as f64 / (truths.len() * K) as f64
}

/// The statement that says of each index whose name begins so whether it is whole.
fn graphs_named(beginning: &str) -> String {
    format!(
        "select indisvalid from pg_index join pg_class on oid = indexrelid where starts_with(relname, '{beginning}')"
    )
}

/// Until every worker has one whole graph whose name begins so, or none at all.
async fn wait_for_graph(cluster: &Cluster, beginning: &str, wanted: bool) {
    let statement = &graphs_named(beginning);
    poll::until(if wanted { "the graph" } else { "the graph to go" }, PATIENCE, async || {
        let expected: &[&str] = if wanted { &["t"] } else { &[] };
        for worker in cluster.layout().workers {
            let graphs = sql::rows(&worker.dsn, statement).await;
            if graphs != expected {
                return Err(format!("{graphs:?} on {}", worker.name));
            }
        }
        Ok(())
    })
    .await;
}
