//! Verifies search results against a brute-force oracle. Exact searches must match it, and
//! approximate searches must reach the recall of their profile. Also covers filters, grouping,
//! response fields, ties, distance metrics and `float16` vectors.

#![allow(clippy::unwrap_used)]

use atoll_proto::Metric;
use cluster_tests::data::oracle::{Neighbour, hit_ids};
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::data::{oracle, wordnet};
use cluster_tests::fixtures::quantized;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const SEARCH_PATH: &str = "/v1/collections/memory_entries/search";
const QUERY_COUNT: usize = 40;
const K: usize = 10;

/// A query that is either a stored entry (`like`) or a vector near one.
#[derive(Clone)]
struct TestQuery {
    vector: Vec<f32>,
    like: Option<(String, String)>,
    namespace: String,
}

/// The namespaces that a search covers.
#[derive(Clone)]
enum QueryScope {
    Namespaces(Vec<String>),
    Prefix(&'static str),
    All,
}

impl QueryScope {
    fn contains(&self, entry: &SampleEntry) -> bool {
        match self {
            Self::Namespaces(namespaces) => namespaces.contains(&entry.namespace),
            Self::Prefix(prefix) => entry.namespace.starts_with(prefix),
            Self::All => true,
        }
    }

    fn apply_to(&self, body: &mut Value) {
        match self {
            Self::Namespaces(namespaces) => body["namespaces"] = json!(namespaces),
            Self::Prefix(prefix) => body["prefix"] = json!(prefix),
            Self::All => body["all"] = json!(true),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_results_match_the_brute_force_oracle() {
    let entries = wordnet::full_dataset().unwrap_or_else(wordnet::sample);
    let options = ClusterOptions { shards: 3, ..ClusterOptions::new("search_correctness").workers(3) };
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let summary = client.import("memory_entries", wordnet::ndjson(&entries)).await;
    assert_eq!(
        (summary["done"].as_bool(), summary["written"].as_u64()),
        (Some(true), Some(entries.len() as u64)),
        "{summary}"
    );
    quantized::wait_until_indexed(&client, "memory_entries", &entries[0].vector).await;

    profiles_reach_their_recall(&client, &entries).await;
    filters_select_matching_entries(&client, &entries).await;
    min_score_exclude_and_grouping_apply(&client, &entries).await;
    like_entry_does_not_use_a_result_slot(&client, &entries).await;
    large_and_empty_results_are_correct(&client, &entries).await;
    responses_have_the_requested_fields(&client, &entries).await;
    ties_are_ordered_by_namespace_and_key(&client).await;
    other_metrics_match_the_oracle(&client).await;
    float16_duplicates_are_found_at_distance_zero(&client).await;
    cluster.finish(&[]).await;
}

async fn profiles_reach_their_recall(client: &TestClient, entries: &[SampleEntry]) {
    let queries = generate_queries(entries);
    let namespaces: Vec<String> =
        entries.iter().map(|entry| entry.namespace.clone()).collect::<BTreeSet<_>>().into_iter().collect();
    for profile in ["exact", "accuracy", "speed"] {
        let mut recalls = Vec::new();
        for scope_kind in ["own", "five", "prefix", "all"] {
            let searches = stream::iter(queries.iter().enumerate()).map(|(i, query)| {
                let scope = match scope_kind {
                    "own" => QueryScope::Namespaces(vec![query.namespace.clone()]),
                    "five" => QueryScope::Namespaces(
                        (0..5).map(|n| namespaces[(i + n * 7) % namespaces.len()].clone()).collect(),
                    ),
                    "prefix" => QueryScope::Prefix("noun.a"),
                    _ => QueryScope::All,
                };
                measure_recall(client, entries, query, scope, profile)
            });
            let query_recalls: Vec<f64> = searches.buffer_unordered(4).collect().await;
            let mean = query_recalls.iter().sum::<f64>() / query_recalls.len() as f64;
            recalls.push((scope_kind, mean));
        }
        let min_recall = match profile {
            "exact" => 1.0,
            "accuracy" => 0.99,
            _ => 0.95,
        };
        println!("{profile}: recall@{K} {recalls:.4?}");
        assert!(
            recalls.iter().all(|(_, recall)| *recall >= min_recall),
            "{profile}: recall@{K} {recalls:?} is below {min_recall}"
        );
    }
}

/// Generates queries that alternate between stored entries and vectors near a stored entry.
fn generate_queries(entries: &[SampleEntry]) -> Vec<TestQuery> {
    let mut rng = SeededRng::new(7);
    (0..QUERY_COUNT)
        .map(|i| {
            let entry = &entries[rng.below(entries.len())];
            let namespace = entry.namespace.clone();
            if i % 2 == 0 {
                let like = Some((entry.namespace.clone(), entry.key.clone()));
                return TestQuery { vector: entry.vector.clone(), like, namespace };
            }
            let vector = entry.vector.iter().map(|x| x + 0.02 * rng.unit()).collect();
            TestQuery { vector, like: None, namespace }
        })
        .collect()
}

/// Returns the fraction of the true neighbors that a search finds. An `exact` search must match the
/// oracle.
async fn measure_recall(
    client: &TestClient,
    entries: &[SampleEntry],
    query: &TestQuery,
    scope: QueryScope,
    profile: &str,
) -> f64 {
    let mut body = json!({"k": K, "include": []});
    scope.apply_to(&mut body);
    match &query.like {
        Some((namespace, key)) => body["like"] = json!({"namespace": namespace, "key": key}),
        None => body["vector"] = json!(query.vector),
    }
    match profile {
        "exact" => body["exact"] = json!(true),
        profile => body["profile"] = json!(profile),
    }
    let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
    let is_query = |entry: &SampleEntry| {
        query.like.as_ref().is_some_and(|(namespace, key)| *namespace == entry.namespace && *key == entry.key)
    };
    let truth =
        oracle::nearest(Metric::Cosine, &query.vector, entries, K, |entry| scope.contains(entry) && !is_query(entry));
    assert_eq!(response["complete"], true, "{response}");
    assert_eq!(hits(&response).len(), truth.len(), "too few hits: {response}");
    if profile == "exact" {
        assert_hits_match(&response, &truth);
    }
    let found: BTreeSet<(String, String)> = hit_ids(&response).into_iter().collect();
    let found_count =
        truth.iter().filter(|neighbor| found.contains(&(neighbor.namespace.clone(), neighbor.key.clone()))).count();
    if truth.is_empty() { 1.0 } else { found_count as f64 / truth.len() as f64 }
}

async fn filters_select_matching_entries(client: &TestClient, entries: &[SampleEntry]) {
    let query = &entries[17].vector;
    let offset = |entry: &SampleEntry| entry.metadata["offset"].as_u64().unwrap();
    let first_lemma = entries[5].metadata["lemmas"][0].clone();
    type Predicate<'a> = Box<dyn Fn(&SampleEntry) -> bool + 'a>;
    let cases: Vec<(Value, Predicate<'_>)> = vec![
        (json!({"must": [{"field": "metadata.pos", "eq": "v"}]}), Box::new(|e| e.metadata["pos"] == "v")),
        (json!({"must": [{"field": "tags", "any": ["v", "r"]}]}), Box::new(|e| e.tags[0] == "v" || e.tags[0] == "r")),
        (json!({"must": [{"field": "tags", "all": ["n", "v"]}]}), Box::new(|_| false)),
        (
            json!({"must": [{"field": "metadata.offset", "range": {"gte": 1_000_000, "lt": 2_000_000}}]}),
            Box::new(|e| (1_000_000..2_000_000).contains(&offset(e))),
        ),
        (json!({"must": [{"field": "key", "prefix": "n-02"}]}), Box::new(|e| e.key.starts_with("n-02"))),
        (
            json!({"must_not": [{"field": "metadata.pos", "in": ["n", "v"]}]}),
            Box::new(|e| e.tags[0] != "n" && e.tags[0] != "v"),
        ),
        (json!({"must": [{"field": "metadata.nothing", "exists": true}]}), Box::new(|_| false)),
        (json!({"must_not": [{"field": "metadata.nothing", "exists": true}]}), Box::new(|_| true)),
        (json!({"must": [{"field": "metadata.lemmas", "any": [first_lemma]}]}), {
            let lemma = first_lemma.clone();
            Box::new(move |e| e.metadata["lemmas"].as_array().unwrap().contains(&lemma))
        }),
        (
            json!({"must": [{"field": "metadata.offset", "eq": offset(&entries[9])}]}),
            Box::new(|e| offset(e) == offset(&entries[9])),
        ),
        (
            json!({"should": [{"field": "metadata.pos", "eq": "r"},
                              {"filter": {"must": [{"field": "metadata.pos", "ne": "n"},
                                                   {"field": "key", "range": {"lt": "v-01"}}]}}]}),
            Box::new(|e| e.tags[0] == "r" || (e.tags[0] != "n" && e.key.as_str() < "v-01")),
        ),
    ];
    for (filter, predicate) in cases {
        let matches = entries.iter().filter(|entry| predicate(entry)).count();
        let truth = oracle::nearest(Metric::Cosine, query, entries, K, &predicate);
        let exact = json!({"vector": query, "all": true, "filter": filter, "exact": true, "include": []});
        assert_hits_match(&client.post(SEARCH_PATH, &exact).await.expect(200).json(), &truth);
        let indexed = json!({"vector": query, "all": true, "filter": filter, "include": ["metadata", "tags"]});
        let response = client.post(SEARCH_PATH, &indexed).await.expect(200).json();
        assert_eq!(hits(&response).len(), K.min(matches), "{filter}: {response}");
        let short_reason = if matches < K { json!("fewer_matches") } else { Value::Null };
        assert_eq!(response["short_reason"], short_reason, "{filter}");
        for (namespace, key) in hit_ids(&response) {
            let entry = entries.iter().find(|entry| entry.namespace == namespace && entry.key == key).unwrap();
            assert!(predicate(entry), "{namespace} {key} does not match {filter}");
        }
    }
}

async fn min_score_exclude_and_grouping_apply(client: &TestClient, entries: &[SampleEntry]) {
    let query = &entries[40].vector;
    let all = oracle::nearest(Metric::Cosine, query, entries, entries.len(), |_| true);

    // A threshold between the fourth and the fifth neighbor.
    let min_score = 1.0 - (all[3].distance + all[4].distance) / 2.0;
    let body = json!({"vector": query, "all": true, "min_score": min_score, "include": []});
    let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
    assert_hits_match(&response, &all[..4]);
    assert_eq!(response["short_reason"], "min_score");

    let excluded = [all[0].namespace.clone(), all[2].namespace.clone()];
    let truth = oracle::nearest(Metric::Cosine, query, entries, K, |e| !excluded.contains(&e.namespace));
    let body = json!({"vector": query, "all": true, "exclude": excluded, "exact": true, "include": []});
    assert_hits_match(&client.post(SEARCH_PATH, &body).await.expect(200).json(), &truth);

    for per_namespace in [1, 2] {
        let truth = oracle::cap_per_namespace(&all, per_namespace, K);
        let body =
            json!({"vector": query, "all": true, "group_by": "namespace", "group_size": per_namespace, "include": []});
        assert_hits_match(&client.post(SEARCH_PATH, &body).await.expect(200).json(), &truth);
    }

    // Search one namespace, then two, that are far from the query.
    let far = &all[all.len() - 1].namespace;
    let other = all.iter().rev().map(|neighbor| &neighbor.namespace).find(|namespace| *namespace != far).unwrap();
    for namespaces in [vec![far], vec![far, other]] {
        let mut truth: Vec<Neighbour> = Vec::new();
        for namespace in &namespaces {
            truth.extend(all.iter().filter(|neighbor| neighbor.namespace == **namespace).take(30).cloned());
        }
        truth.sort_by(|a, b| a.distance.total_cmp(&b.distance));
        for (k, include) in [(60, json!([])), (100, json!(["value"]))] {
            let body = json!({
                "vector": query, "namespaces": namespaces, "group_by": "namespace", "group_size": 30, "k": k,
                "include": include
            });
            assert_hits_match(&client.post(SEARCH_PATH, &body).await.expect(200).json(), &truth);
        }
    }
}

/// The `like` entry counts neither toward the candidates nor toward its namespace's
/// `group_size`.
async fn like_entry_does_not_use_a_result_slot(client: &TestClient, entries: &[SampleEntry]) {
    for entry in [&entries[40], &entries[77]] {
        let is_query = |candidate: &SampleEntry| candidate.namespace == entry.namespace && candidate.key == entry.key;
        let all =
            oracle::nearest(Metric::Cosine, &entry.vector, entries, entries.len(), |candidate| !is_query(candidate));
        for per_namespace in [1, 2] {
            let truth = oracle::cap_per_namespace(&all, per_namespace, K);
            let like = json!({"namespace": entry.namespace, "key": entry.key});
            let body =
                json!({"like": like, "all": true, "group_by": "namespace", "group_size": per_namespace, "include": []});
            assert_hits_match(&client.post(SEARCH_PATH, &body).await.expect(200).json(), &truth);
        }
    }
}

async fn large_and_empty_results_are_correct(client: &TestClient, entries: &[SampleEntry]) {
    let query = &entries[99].vector;
    let truth = oracle::nearest(Metric::Cosine, query, entries, 1_000, |_| true);
    let body = json!({"vector": query, "all": true, "k": 1_000, "exact": true, "include": []});
    assert_hits_match(&client.post(SEARCH_PATH, &body).await.expect(200).json(), &truth);
    let body = json!({"vector": query, "all": true, "k": 1_000, "profile": "speed", "include": []});
    let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
    assert_eq!((hits(&response).len(), &response["short_reason"]), (1_000, &Value::Null));

    for scope in [json!({"namespaces": ["nobody", "no-one"]}), json!({"prefix": "unused-prefix"})] {
        let mut body = json!({"vector": query});
        body.as_object_mut().unwrap().extend(scope.as_object().unwrap().clone());
        let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
        assert_eq!(response["hits"], json!([]));
        assert_eq!((&response["complete"], &response["short_reason"]), (&json!(true), &json!("fewer_matches")));
    }
    let body = json!({"like": {"namespace": "nobody", "key": "k"}, "all": true});
    client.post(SEARCH_PATH, &body).await.expect_problem(404, "entry-not-found");
    // The `like` entry may be outside the scope of the search.
    let entry = &entries[99];
    let body = json!({
        "like": {"namespace": entry.namespace, "key": entry.key}, "prefix": "verb.", "exact": true, "include": []
    });
    let truth = oracle::nearest(Metric::Cosine, query, entries, K, |e| e.namespace.starts_with("verb."));
    assert_hits_match(&client.post(SEARCH_PATH, &body).await.expect(200).json(), &truth);
}

async fn responses_have_the_requested_fields(client: &TestClient, entries: &[SampleEntry]) {
    let entry = &entries[3];
    let find =
        |include: Value| json!({"vector": entry.vector, "namespaces": [entry.namespace], "k": 1, "include": include});
    let all = client.post(SEARCH_PATH, &find(json!(["value", "metadata", "tags", "vector"]))).await.expect(200).json();
    let hit = &hits(&all)[0];
    assert_eq!((&hit["namespace"], &hit["key"]), (&json!(entry.namespace), &json!(entry.key)));
    assert_eq!((&hit["value"], &hit["tags"]), (&json!(entry.value), &json!(entry.tags)));
    assert_eq!(hit["metadata"], Value::Object(entry.metadata.clone()));
    let vector: Vec<f32> = serde_json::from_value(hit["vector"].clone()).unwrap();
    assert_eq!(vector, entry.vector);
    assert_eq!(hit["version"], 1);
    assert!((hit["score"].as_f64().unwrap() + hit["distance"].as_f64().unwrap() - 1.0).abs() < 1e-12);
    for (field, others) in [("value", ["metadata", "tags", "vector"]), ("tags", ["value", "metadata", "vector"])] {
        let response = client.post(SEARCH_PATH, &find(json!([field]))).await.expect(200).json();
        assert_eq!(hits(&response)[0][field], hit[field]);
        for other in others {
            assert_eq!(hits(&response)[0].get(other), Some(&Value::Null), "{other} must be present and null");
        }
    }
    let repeated_include =
        json!({"vector": entry.vector, "namespaces": [entry.namespace], "k": 1, "include": vec!["tags"; 1_700]});
    let response = client.post(SEARCH_PATH, &repeated_include).await.expect(200).json();
    assert_eq!((&hits(&response)[0]["tags"], &hits(&response)[0]["value"]), (&hit["tags"], &Value::Null));
    // The base64 form of a vector gives the same hits as the array form.
    let bytes: Vec<u8> = entry.vector.iter().flat_map(|x| x.to_le_bytes()).collect();
    let b64 = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes);
    let body = json!({"vector": {"b64": b64}, "namespaces": [entry.namespace], "k": 1});
    assert_eq!(hit_ids(&client.post(SEARCH_PATH, &body).await.expect(200).json()), hit_ids(&all));

    let body = json!({"vector": entry.vector, "all": true, "explain": true, "profile": "speed"});
    let explained = client.post(SEARCH_PATH, &body).await.expect(200).json();
    let shards = explained["explain"]["shards"].as_array().unwrap();
    assert_eq!(shards.len(), 3);
    for (i, shard) in shards.iter().enumerate() {
        assert_eq!((&shard["shard"], &shard["strategy"]), (&json!(i), &json!("quantized")), "{shard}");
        assert!(shard["generation"].as_u64() >= Some(1) && shard["run"]["ms"].is_f64(), "{shard}");
    }
    let sum = |field: &str| shards.iter().map(|shard| shard["run"][field].as_u64().unwrap()).sum::<u64>();
    assert_eq!((sum("scanned"), sum("tail_rows"), sum("hits")), (entries.len() as u64, 0, 10), "{explained}");
    assert!(sum("fetched") <= sum("refined") && sum("refined") < sum("scanned") / 4, "{explained}");
    assert_eq!(
        (&explained["plan"]["candidates"], &explained["plan"]["strategies"]["quantized"]),
        (&json!(sum("fetched")), &json!(3))
    );
    let phases: Vec<&Value> =
        explained["explain"]["phases"].as_array().unwrap().iter().map(|phase| &phase["phase"]).collect();
    assert_eq!(phases[..4], ["plan", "candidates", "fetch", "rerank"]);
    assert_eq!(all["explain"], Value::Null);
    assert_eq!(explained["plan"]["profile"], "speed");
    let body = json!({"vector": entry.vector, "all": true, "profile": "speed", "target_recall": 0.99, "ef": 77});
    let plan = client.post(SEARCH_PATH, &body).await.expect(200).json()["plan"].clone();
    assert_eq!((&plan["ef"], &plan["profile"]), (&Value::Null, &Value::Null), "`ef` applies only to HNSW");

    let searches = json!({"searches": [
        find(json!([])), {"vector": [1.0], "all": true}, {"like": {"namespace": "nobody", "key": "k"}, "all": true},
        find(json!(["value"])),
    ]});
    let response = client.post(&format!("{SEARCH_PATH}/batch"), &searches).await.expect(200).json();
    let results = response["answers"].as_array().unwrap();
    assert_eq!(results.len(), 4);
    assert_eq!(hit_ids(&results[0]["answer"]), hit_ids(&all));
    assert_eq!(results[1]["problem"]["errors"][0]["pointer"], "/vector", "{response}");
    assert_eq!(results[2]["problem"]["code"], "entry-not-found");
    assert_eq!(results[3]["answer"]["hits"][0]["value"], json!(entry.value));
}

async fn ties_are_ordered_by_namespace_and_key(client: &TestClient) {
    client.put("/v1/collections/ties", &json!({"dimensions": 3})).await.expect(201);
    let mut entries = Vec::new();
    for namespace in ["t-9", "t-1", "t-5"] {
        for key in ["b", "a", "ä", "B"] {
            entries.push(json!({"namespace": namespace, "key": key, "vector": [0.5, 0.25, 1.0]}));
        }
    }
    client.post("/v1/collections/ties/entries", &json!({"entries": entries})).await.expect(200);
    let mut expected: Vec<(String, String)> = entries
        .iter()
        .map(|entry| (entry["namespace"].as_str().unwrap().to_owned(), entry["key"].as_str().unwrap().to_owned()))
        .collect();
    expected.sort();
    for (exact, vector) in [(true, [1.0, 0.5, 2.0]), (false, [0.1, 0.9, 0.3])] {
        for k in [12, 5] {
            let body = json!({"vector": vector, "all": true, "k": k, "exact": exact});
            let response = client.post("/v1/collections/ties/search", &body).await.expect(200).json();
            assert_eq!(hit_ids(&response), expected[..k], "ties must be ordered bytewise by namespace and key");
        }
    }
}

async fn other_metrics_match_the_oracle(client: &TestClient) {
    let mut rng = SeededRng::new(3);
    for (name, metric, vector_type) in [
        ("by_l2", Metric::L2, "float32"),
        ("by_dot", Metric::Dot, "float32"),
        ("halves", Metric::Cosine, "float16"),
        ("halves_by_l2", Metric::L2, "float16"),
    ] {
        let settings = json!({"dimensions": 16, "metric": metric, "vector_type": vector_type});
        client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);
        let entries: Vec<SampleEntry> = (0..300)
            .map(|i| {
                // Round to `float16`, so that the oracle has exactly the stored values.
                let vector = round_to_f16(&rng.vector(16));
                SampleEntry {
                    namespace: format!("n{}", i % 7),
                    key: format!("k{i}"),
                    value: String::new(),
                    metadata: Default::default(),
                    tags: vec![],
                    vector,
                }
            })
            .collect();
        let summary = client.import(name, wordnet::ndjson(&entries)).await;
        assert_eq!(summary["written"], 300, "{summary}");
        for _ in 0..5 {
            let query = rng.vector(16);
            let body = json!({"vector": query, "all": true, "k": 20});
            let response = client.post(&format!("/v1/collections/{name}/search"), &body).await.expect(200).json();
            // Workers compute distances in the precision of the column.
            let rounded_query = if vector_type == "float16" { round_to_f16(&query) } else { query };
            let truth = oracle::nearest(metric, &rounded_query, &entries, 20, |_| true);
            assert_hits_match(&response, &truth);
            for hit in hits(&response) {
                let (score, distance) = (hit["score"].as_f64().unwrap(), hit["distance"].as_f64().unwrap());
                let expected = match metric {
                    Metric::Cosine => 1.0 - distance,
                    Metric::Dot => -distance,
                    Metric::L2 => 1.0 / (1.0 + distance),
                };
                assert!((score - expected).abs() < 1e-9, "{hit}");
            }
            // `min_score` is inclusive.
            let mut body = body;
            body["min_score"] = hits(&response)[7]["score"].clone();
            let with_min_score = client.post(&format!("/v1/collections/{name}/search"), &body).await.expect(200).json();
            assert_eq!(hit_ids(&with_min_score), hit_ids(&response)[..8], "{}", body["min_score"]);
        }
    }
}

fn round_to_f16(vector: &[f32]) -> Vec<f32> {
    vector.iter().map(|x| half::f16::from_f32(*x).to_f32()).collect()
}

/// Searching for the original vector finds its rounded copies at distance 0, even if there are more
/// duplicates than a shard returns candidates.
async fn float16_duplicates_are_found_at_distance_zero(client: &TestClient) {
    client
        .put("/v1/collections/duplicates", &json!({"dimensions": 3, "metric": "l2", "vector_type": "float16"}))
        .await
        .expect(201);
    let entry = |i: u32| json!({"namespace": "n", "key": format!("k{i}"), "vector": [0.1, 0.2, 0.7]});
    let entries: Vec<Value> = (0..40).map(entry).collect();
    client.post("/v1/collections/duplicates/entries", &json!({"entries": entries})).await.expect(200);
    let body = json!({"vector": [0.1, 0.2, 0.7], "all": true, "k": 10});
    let response = client.post("/v1/collections/duplicates/search", &body).await.expect(200).json();
    assert!(hits(&response).len() == 10 && hits(&response).iter().all(|hit| hit["distance"] == 0.0), "{response}");
}

fn hits(response: &Value) -> &Vec<Value> {
    response["hits"].as_array().unwrap_or_else(|| panic!("no hits: {response}"))
}

#[track_caller]
fn assert_hits_match(response: &Value, truth: &[Neighbour]) {
    let expected: Vec<(String, String)> =
        truth.iter().map(|neighbor| (neighbor.namespace.clone(), neighbor.key.clone())).collect();
    assert_eq!(hit_ids(response), expected);
    for (hit, neighbor) in hits(response).iter().zip(truth) {
        let distance = hit["distance"].as_f64().unwrap();
        assert!((distance - neighbor.distance).abs() < 1e-6, "distance {distance}, expected {}", neighbor.distance);
    }
}
