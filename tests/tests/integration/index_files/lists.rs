//! Verifies that an agent builds, updates, saves and removes a collection's inverted lists, and that
//! searches stay right meanwhile.

use super::fixture::{Fixture, TIMEOUT};
use atoll_proto::Metric;
use cluster_tests::api::keys;
use cluster_tests::data::oracle;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet::{self, SampleEntry};
use cluster_tests::fixtures::keyword::with;
use cluster_tests::fixtures::quantized;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

const PATH: &str = "/v1/collections/wide";
/// Slightly more than the fewest rows that get lists.
const ROWS: usize = 17_000;
const DIMENSIONS: usize = 24;
const CLUSTERS: usize = 300;
const QUERIES: usize = 30;
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_follow_the_collection_and_survive_restarts_and_damage() {
    let mut fixture = Fixture::start("index_files_lists", 1).await;
    let client = fixture.client.clone();
    let mut rng = SeededRng::new(1);
    client.put(PATH, &json!({"dimensions": DIMENSIONS})).await.expect(201);

    // Without searches, the build waits for the last merge, so no further build follows.
    let mut entries = import(&client, &mut rng, 0..ROWS).await;
    let first_file = wait_for_list_file(&fixture, None).await;
    wait_until_searches_save(&client, &entries).await;

    let accurate = search(&client, &entries[0].vector, json!({"profile": "accuracy"})).await;
    assert_eq!((&run(&accurate)["scanned"], &run(&accurate)["probed_lists"]), (&json!(ROWS), &Value::Null));

    fixture.wait_until_saved().await;
    fixture.kill_agent().await;
    fixture.start_agent();
    wait_until_searches_save(&client, &entries).await;
    assert_eq!(list_files(&fixture), std::slice::from_ref(&first_file), "the lists were built again");

    // These rows replace stored ones, and searches find them before the lists have them.
    let replaced = import(&client, &mut rng, 0..ROWS / 8).await;
    entries.splice(..ROWS / 8, replaced);
    measure_scanned(&client, &entries).await;
    wait_for_list_file(&fixture, Some(&first_file)).await;
    wait_until_searches_save(&client, &entries).await;

    let damaged_file = truncate_list_file(&fixture).await;
    measure_scanned(&client, &entries).await;
    wait_for_list_file(&fixture, Some(&damaged_file)).await;
    wait_until_searches_save(&client, &entries).await;

    let operator = client.with_key(&keys::create(&client, "admin", &[]).await);
    let tenant = client.with_key(&keys::create(&operator, "read", &["n*"]).await);
    let scope = json!({"prefix": "n"});
    assert!(run(&search(&operator, &entries[0].vector, scope.clone()).await)["probed_lists"].is_u64());

    let restricted = search(&tenant, &entries[0].vector, scope).await;
    for figure in ["scanned", "refined", "probed_lists"] {
        assert!(run(&restricted)[figure].is_null(), "{restricted}");
    }

    operator.delete(PATH).await.expect(200);
    poll::until("the lists to be removed", TIMEOUT, async || {
        let files = list_files(&fixture);
        if files.is_empty() { Ok(()) } else { Err(format!("{files:?}")) }
    })
    .await;
    fixture.finish(&["rebuilding damaged inverted lists"]).await;
}

/// PostgreSQL reads these tables in 2 round trips, but the agent must probe its lists only once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_tables_of_a_worker_share_their_probes() {
    let cluster = Cluster::start(ClusterOptions::new("index_files_shared_lists").workers(1).shards(32)).await;
    let client = cluster.client();
    client.put(PATH, &json!({"dimensions": DIMENSIONS})).await.expect(201);

    // Some of each table's rows stay in its buffer.
    let entries = import(&client, &mut SeededRng::new(1), 0..ROWS + 32 * 256).await;

    poll::until("all shards to use the same probes", BUILD_TIMEOUT, async || {
        let response = search(&client, &entries[0].vector, json!({"profile": "balanced"})).await;
        let probes: Vec<_> = quantized::shards(&response).iter().map(|shard| &shard["run"]["probed_lists"]).collect();
        let is_shared = probes[0].is_u64() && probes.iter().all(|count| *count == probes[0]);

        if is_shared { Ok(()) } else { Err(format!("{probes:?}")) }
    })
    .await;

    measure_scanned(&client, &entries).await;
    cluster.finish(&[]).await;
}

fn clustered(rng: &mut SeededRng) -> Vec<f32> {
    let centre = SeededRng::new(rng.below(CLUSTERS) as u64 + 1).vector(DIMENSIONS);

    centre.into_iter().map(|value| value + 0.5 * rng.unit()).collect()
}

async fn import(client: &TestClient, rng: &mut SeededRng, keys: Range<usize>) -> Vec<SampleEntry> {
    let entry = |key: usize| SampleEntry {
        namespace: format!("n{}", key % 1_000),
        key: key.to_string(),
        value: String::new(),
        metadata: serde_json::Map::new(),
        tags: Vec::new(),
        vector: clustered(rng),
    };
    let entries: Vec<SampleEntry> = keys.map(entry).collect();

    assert_eq!(client.import("wide", wordnet::ndjson(&entries)).await["written"], entries.len());
    entries
}

async fn search(client: &TestClient, vector: &[f32], options: Value) -> Value {
    let mut request = with(&quantized::request(vector), options);
    if request["prefix"].is_string() {
        request.as_object_mut().unwrap().remove("all");
    }

    client.post(&format!("{PATH}/search"), &request).await.expect(200).json()
}

/// Returns the statistics of the first shard.
fn run(response: &Value) -> &Value {
    &quantized::shards(response)[0]["run"]
}

/// Asserts the recall of some searches, and returns the mean number of codes that they scanned in the first shard.
async fn measure_scanned(client: &TestClient, entries: &[SampleEntry]) -> usize {
    let mut rng = SeededRng::new(2);
    let mut found = 0;
    let mut scanned = 0;

    for _ in 0..QUERIES {
        let query = clustered(&mut rng);
        let response = search(client, &query, json!({"profile": "balanced"})).await;
        let hits = oracle::hit_ids(&response);
        assert_eq!(hits.len(), 10, "{response}");

        let nearest = oracle::nearest(Metric::Cosine, &query, entries, 10, |_| true);
        found += nearest.iter().filter(|neighbour| hits.iter().any(|(_, key)| *key == neighbour.key)).count();
        scanned += run(&response)["scanned"].as_u64().map_or(ROWS, |codes| codes as usize);
    }

    assert!(found * 100 >= 97 * 10 * QUERIES, "{found} neighbours");
    scanned / QUERIES
}

async fn wait_until_searches_save(client: &TestClient, entries: &[SampleEntry]) {
    poll::until("a search to use the lists", BUILD_TIMEOUT, async || {
        let response = client.post(&format!("{PATH}/search"), &quantized::request(&entries[0].vector)).await;
        let is_ready = response.status == 200 && run(&response.json())["probed_lists"].is_u64();

        if is_ready { Ok(()) } else { Err(response.text()) }
    })
    .await;

    // The lists can still lack the newest segments.
    poll::until("searches to scan a fifth of the rows", BUILD_TIMEOUT, async || {
        let scanned = measure_scanned(client, entries).await;
        if scanned <= ROWS / 5 { Ok(()) } else { Err(format!("{scanned} codes")) }
    })
    .await;
}

/// Waits until the directory has one file of lists other than `previous`, and returns it.
async fn wait_for_list_file(fixture: &Fixture, previous: Option<&PathBuf>) -> PathBuf {
    poll::until("a new file of lists", BUILD_TIMEOUT, async || match &list_files(fixture)[..] {
        [file] if Some(file) != previous => Ok(file.clone()),
        files => Err(format!("{files:?}")),
    })
    .await
}

/// Truncates the current file of lists, and returns it. A further update can remove a file at any time.
async fn truncate_list_file(fixture: &Fixture) -> PathBuf {
    poll::until("a file of lists to truncate", BUILD_TIMEOUT, async || {
        let path = wait_for_list_file(fixture, None).await;
        let truncated = std::fs::File::options().write(true).open(&path).and_then(|file| file.set_len(1_000));

        truncated.map(|()| path).map_err(|error| error.to_string())
    })
    .await
}

fn list_files(fixture: &Fixture) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(fixture.index_directory()).unwrap().map(|entry| entry.unwrap().path());

    paths.filter(|path| path.extension().is_some_and(|extension| extension == "lists")).collect()
}
