//! An agent that was told "ok" six hundred times still finds what else it was told: entries that share a vector shut a graph's walk in, so
//! every entry is looked at, in place of the walk or after it. Where there is no time for that, the answer says so.

#![allow(clippy::unwrap_used)]

use cluster_tests::seeded::Seeded;
use cluster_tests::wordnet::{self, Sample};
use cluster_tests::{Client, Cluster, ClusterOptions, poll, sql};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const DIMENSIONS: usize = 32;
/// Copies of one vector: enough to hide others, and only enough to fill a walk's candidates.
const CROWD: usize = 600;
const FEW: usize = 60;
const NEAR: usize = 20;
const OTHERS: usize = 2_000;
const SEARCH: &str = "/v1/collections/said/search";
/// Counting, building and waiting until searches have heard of it.
const PATIENCE: Duration = Duration::from_secs(90);
/// The distance as ever, but 2 ms later: a walk asks for that of what it gives, and who looks at every entry for that of each.
const SLOWLY: &str = "
    create or replace function public.cosine_distance(public.vector, public.vector) returns float8
        language plpgsql immutable strict cost 1 as
        $$ begin
            perform pg_sleep(0.002);
            return 1 - public.inner_product($1, $2) / (public.vector_norm($1) * public.vector_norm($2));
        end $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_what_many_alike_hide() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("finds_what_many_alike_hide").workers(1) };
    let cluster = Cluster::start(options.uncached()).await;
    let client = cluster.client();
    client.put("/v1/collections/said", &json!({"dimensions": DIMENSIONS})).await.expect(201);
    let (chat, talk, notes) = (entries("chat", CROWD, 1), entries("talk", FEW, 2), entries("notes", 0, 3));
    for entries in [&chat, &talk, &notes] {
        let done = client.import("said", wordnet::ndjson(entries)).await;
        assert_eq!(done["written"].as_u64(), Some(entries.len() as u64), "{done}");
    }
    a_crowded_graph_is_not_walked(&client, &chat).await;
    a_walk_that_ends_among_copies_is_not_trusted(&client, &talk).await;
    the_graph_is_walked_when_its_crowd_has_gone(&client, &chat).await;
    the_same_goes_for_a_graph_over_a_shard(&client, &chat).await;
    sql::rows(&cluster.layout().workers[0].owner_dsn(), SLOWLY).await;
    a_short_answer_says_what_it_lacks(&client, &talk).await;
    cluster.finish(&[]).await;
}

async fn a_crowded_graph_is_not_walked(client: &Client, chat: &[Sample]) {
    let told =
        poll::until("the crowd to be noticed", PATIENCE, async || crowded(client).await.ok_or_else(String::new)).await;
    assert!(told.contains(" in chat, and "), "{told}");
    for entry in chat.iter().filter(|entry| entry.key.starts_with("near")) {
        for k in [1, 10] {
            let alone = search(client, &json!(["chat"]), entry, k).await;
            assert_eq!(alone["plan"]["strategies"]["exact"], 1, "{alone}");
            for answer in [alone, search(client, &json!(["chat", "talk"]), entry, k).await] {
                assert_eq!(answer["hits"][0]["key"], json!(entry.key), "k {k}: {answer}");
            }
        }
    }
    let body = json!({"namespaces": ["chat"], "vector": chat[0].vector, "explain": true});
    let answer = client.post(SEARCH, &body).await.expect(200).json();
    assert!(warns(&answer, "graph_crowded") && !warns(&answer, "graph_missing"), "{answer}");
}

/// As it may in a graph whose crowd is too small a part of it, or was not noticed yet. Searched alone, and with another graph that gives enough.
async fn a_walk_that_ends_among_copies_is_not_trusted(client: &Client, talk: &[Sample]) {
    for namespace in ["talk", "notes"] {
        wait_for_walks(client, namespace, one(talk, "other")).await;
    }
    let near = one(talk, "near");
    for namespaces in [json!(["talk"]), json!(["talk", "notes"])] {
        let answer = search(client, &namespaces, near, 10).await;
        assert_eq!(answer["hits"][0]["key"], json!(near.key), "{namespaces}: {answer}");
        assert_eq!(answer["plan"]["strategies"]["exact_fallback"], 1, "{namespaces}: {answer}");
    }
    let body = json!({"namespaces": ["talk"], "vector": near.vector, "analyze": true, "pg_plan": true});
    let told = client.post(&format!("{SEARCH}/explain"), &body).await.expect(200).json();
    let shard = &told["shards"][0];
    assert_eq!((&shard["strategy"], &shard["run"]["fallback_timed_out"]), (&json!("exact_fallback"), &json!(false)));
    let plan = &shard["pg_plan"];
    assert!(plan.is_object() && !plan.to_string().contains("_ns_"), "the plan is that of what answered: {told}");
    // What is looked for most is what was said most: the graph has that at once.
    let answer = search(client, &json!(["talk"]), one(talk, "alike"), 10).await;
    assert_eq!(answer["plan"]["strategies"]["hnsw"], 1, "{answer}");
    assert!(answer["hits"].as_array().unwrap().iter().all(|hit| hit["value"] == "ok"), "{answer}");
}

async fn the_graph_is_walked_when_its_crowd_has_gone(client: &Client, chat: &[Sample]) {
    delete_copies(client, "said", chat).await;
    wait_for_walks(client, "chat", one(chat, "other")).await;
    assert_eq!(crowded(client).await, None);
}

async fn the_same_goes_for_a_graph_over_a_shard(client: &Client, chat: &[Sample]) {
    let settings = json!({"dimensions": DIMENSIONS, "index": {"scope": "shard"}});
    client.put("/v1/collections/heard", &settings).await.expect(201);
    let done = client.import("heard", wordnet::ndjson(chat)).await;
    assert_eq!(done["written"].as_u64(), Some(chat.len() as u64), "{done}");
    let search = async |entry: &Sample| {
        let body = json!({"all": true, "vector": entry.vector, "explain": true});
        client.post("/v1/collections/heard/search", &body).await.expect(200).json()
    };
    let told =
        poll::until("the crowd to be noticed", PATIENCE, async || crowded(client).await.ok_or_else(String::new)).await;
    assert!(told.contains(" in shard 0 as a whole, and "), "{told}");
    for entry in chat.iter().filter(|entry| entry.key.starts_with("near")) {
        let answer = search(entry).await;
        assert_eq!(answer["hits"][0]["key"], json!(entry.key), "{answer}");
        assert!(answer["plan"]["strategies"]["exact"] == 1 && warns(&answer, "graph_crowded"), "{answer}");
    }

    delete_copies(client, "heard", chat).await;
    let answer = poll::until("searches to walk", PATIENCE, async || {
        let answer = search(one(chat, "other")).await;
        if answer["plan"]["strategies"]["exact"] == 0 { Ok(answer) } else { Err(answer["plan"].to_string()) }
    })
    .await;
    assert!(!warns(&answer, "graph_crowded"), "{answer}");
}

/// Nothing but the entry itself is so near. To look at all takes 4 s at least.
async fn a_short_answer_says_what_it_lacks(client: &Client, talk: &[Sample]) {
    let hidden = one(talk, "near");
    let body = json!({"namespaces": ["talk"], "vector": hidden.vector, "k": 10, "min_score": 0.99, "explain": true});
    for (timeout_ms, complete, short_reason) in [("4000", false, "deadline"), ("60000", true, "min_score")] {
        let search = client.request(Method::POST, SEARCH).header("X-Timeout-Ms", timeout_ms).json(&body);
        let answer = search.send().await.expect(200).json();
        let told = (&answer["complete"], &answer["short_reason"]);
        assert_eq!(told, (&json!(complete), &json!(short_reason)), "in {timeout_ms} ms: {answer}");
        assert_eq!(answer["explain"]["shards"][0]["run"]["fallback_timed_out"], !complete, "{answer}");
        assert!(!complete || answer["hits"][0]["key"] == json!(hidden.key), "{answer}");
    }
}

/// All but one.
async fn delete_copies(client: &Client, collection: &str, entries: &[Sample]) {
    let copies = entries.iter().filter(|entry| entry.key.starts_with("alike")).skip(1);
    let ids: Vec<Value> = copies.map(|entry| json!({"namespace": entry.namespace, "key": entry.key})).collect();
    client.post(&format!("/v1/collections/{collection}/entries/delete"), &json!({"ids": ids})).await.expect(200);
}

fn warns(answer: &Value, code: &str) -> bool {
    answer["explain"]["warnings"].as_array().unwrap().iter().any(|warning| warning["code"] == code)
}

async fn wait_for_walks(client: &Client, namespace: &str, far: &Sample) {
    poll::until("searches to walk", PATIENCE, async || {
        let strategies = search(client, &json!([namespace]), far, 10).await["plan"]["strategies"].take();
        if strategies["exact"] == 0 { Ok(()) } else { Err(format!("{namespace}: {strategies}")) }
    })
    .await;
}

/// What the finding about crowded graphs says, if there is one.
async fn crowded(client: &Client) -> Option<String> {
    let list = client.get("/v1/admin/findings").await.expect(200).json();
    let found = list["findings"].as_array().unwrap().iter().find(|finding| finding["code"] == "graph-crowded")?;
    found["detail"].as_str().map(str::to_owned)
}

fn one<'a>(entries: &'a [Sample], kind: &str) -> &'a Sample {
    entries.iter().find(|entry| entry.key.starts_with(kind)).unwrap()
}

async fn search(client: &Client, namespaces: &Value, entry: &Sample, k: usize) -> Value {
    let body = json!({"namespaces": namespaces, "vector": entry.vector, "k": k});
    client.post(SEARCH, &body).await.expect(200).json()
}

/// So many with one vector, some around it, and others anywhere, mixed.
fn entries(namespace: &str, alike: usize, seed: u64) -> Vec<Sample> {
    let mut chance = Seeded::new(seed);
    let ok = unit(chance.vector(DIMENSIONS));
    let mut entries = Vec::new();
    for i in 0..alike {
        // A crowd comes in eight lengths, which are all the same to a graph for cosine.
        let length = if alike == CROWD { f32::from(1_u8 << (i % 8)) } else { 1.0 };
        entries.push(entry(namespace, format!("alike{i}"), "ok", ok.iter().map(|x| x * length).collect()));
    }
    for i in 0..NEAR {
        let aside = unit(chance.vector(DIMENSIONS));
        let vector = ok.iter().zip(aside).map(|(x, y)| x + 0.35 * y).collect();
        entries.push(entry(namespace, format!("near{i}"), "nearly the same", vector));
    }
    for i in 0..OTHERS {
        entries.push(entry(namespace, format!("other{i}"), "something else", chance.vector(DIMENSIONS)));
    }
    let mut mixed = Vec::with_capacity(entries.len());
    while !entries.is_empty() {
        mixed.push(entries.swap_remove(chance.below(entries.len())));
    }
    mixed
}

fn unit(vector: Vec<f32>) -> Vec<f32> {
    let length = vector.iter().map(|x| x * x).sum::<f32>().sqrt();
    vector.into_iter().map(|x| x / length).collect()
}

fn entry(namespace: &str, key: String, value: &str, vector: Vec<f32>) -> Sample {
    Sample {
        namespace: namespace.to_owned(),
        key,
        value: value.to_owned(),
        metadata: serde_json::Map::new(),
        tags: Vec::new(),
        vector,
    }
}
