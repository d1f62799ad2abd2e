//! Compares random keyword searches with a brute-force BM25, and hybrid searches with a fusion of
//! two separate searches. The documents are short and have few distinct words, so many scores tie.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::bm25::{self, Document, Match};
use cluster_tests::data::oracle::hit_ids;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::fixtures::quantized;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const ENTRIES: usize = 2_000;
const SHARDS: u16 = 3;
const SEARCHES_PER_PASS: usize = 80;
/// Earlier words are more frequent.
const WORDS: [&str; 12] = ["the", "fox", "owl", "ant", "yak", "bee", "elk", "cod", "ram", "hen", "gnu", "pig"];
const VECTOR: [f32; 4] = [0.5, -0.25, 1.0, 0.0];
/// The number of each ranking's hits that a hybrid search fuses.
const FUSED_DEPTH: usize = 100;

/// Members of a search request, and the equivalent test of a document.
type Restriction = (Value, fn(&Document) -> bool);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_and_hybrid_searches_match_the_reference() {
    let options = ClusterOptions { shards: SHARDS, ..ClusterOptions::new("text_differential").workers(2) };
    let cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    let settings = json!({"dimensions": VECTOR.len(), "text_index": {"language": "simple"}});
    client.put("/v1/collections/c", &settings).await.expect(201);
    let mut rng = SeededRng::new(11);
    let mut entries: Vec<Value> = (0..ENTRIES).map(|number| entry(number, &mut rng)).collect();
    let lines: String = entries.iter().map(|entry| format!("{entry}\n")).collect();
    assert_eq!(client.import("c", lines).await["written"], ENTRIES);
    keyword::wait_until_indexed(&client, "c", "fox").await;
    check_random_searches(&client, &bm25::documents(&entries), &mut rng).await;
    check_explain(&client, &bm25::documents(&entries)).await;
    check_fusion(&client).await;
    check_batch(&client).await;

    // The indexes now lack updates, inserts and deletes.
    quantized::pause(&cluster).await;
    let (updated, inserted) = (ENTRIES - 100..ENTRIES, ENTRIES..ENTRIES + 50);
    entries.truncate(updated.start);
    let written: Vec<Value> = updated.chain(inserted).map(|number| entry(number, &mut rng)).collect();
    keyword::post(&client, "c", "entries", &json!({"entries": written})).await.expect(200);
    entries.extend(written);
    let ids: Vec<Value> =
        entries.drain(..150).map(|entry| json!({"namespace": entry["namespace"], "key": entry["key"]})).collect();
    keyword::post(&client, "c", "entries/delete", &json!({"ids": ids})).await.expect(200);
    check_random_searches(&client, &bm25::documents(&entries), &mut rng).await;
    quantized::resume(&cluster);
    cluster.finish(&[]).await;
}

fn entry(number: usize, rng: &mut SeededRng) -> Value {
    let namespace = match number % 101 {
        0 => "tiny".to_owned(),
        _ => format!("{}:{}", ["a", "b"][number % 2], number / 2 % 4),
    };
    let value = match rng.below(20) {
        0 => Value::Null,
        1 => json!("?!"),
        _ => json!(random_text(5, rng)),
    };
    let vector = (rng.below(10) > 0).then(|| rng.vector(VECTOR.len()));
    let mut metadata = json!({"percent": rng.below(100), "even": rng.below(2) == 0});
    if rng.below(10) > 0 {
        metadata["doc"] = json!(rng.below(30));
    }
    let tags = [if rng.below(100) == 0 { "rare" } else { "common" }];
    json!({"namespace": namespace, "key": format!("k{number}"), "value": value, "vector": vector,
        "metadata": metadata, "tags": tags})
}

fn random_text(max_words: usize, rng: &mut SeededRng) -> String {
    let count = 1 + rng.below(max_words);
    let words: Vec<&str> = (0..count).map(|_| WORDS[rng.below(WORDS.len()).min(rng.below(WORDS.len()))]).collect();
    words.join(" ")
}

fn scopes() -> [Restriction; 7] {
    [
        (json!({"all": true}), |_| true),
        (json!({"all": true, "exclude": ["a:1", "tiny"]}), |document| !["a:1", "tiny"].contains(&&*document.namespace)),
        (json!({"prefix": "a:"}), |document| document.namespace.starts_with("a:")),
        (json!({"prefix": "b:", "exclude": ["b:0"]}), |document| ["b:1", "b:2", "b:3"].contains(&&*document.namespace)),
        (json!({"namespaces": ["a:2"]}), |document| document.namespace == "a:2"),
        (json!({"namespaces": ["tiny"]}), |document| document.namespace == "tiny"),
        (json!({"namespaces": ["a:0", "b:3", "absent"]}), |document| ["a:0", "b:3"].contains(&&*document.namespace)),
    ]
}

/// Returns no filter, 5 filters that the attribute index evaluates, and 1 that it cannot.
fn filters() -> [Restriction; 7] {
    fn percent(document: &Document) -> u64 {
        document.entry["metadata"]["percent"].as_u64().unwrap()
    }
    let must = |condition: Value| json!({"filter": {"must": [condition]}});
    [
        (json!({}), |_| true),
        (must(json!({"field": "metadata.even", "eq": true})), |document| document.entry["metadata"]["even"] == true),
        (must(json!({"field": "tags", "eq": "rare"})), |document| document.entry["tags"][0] == "rare"),
        (must(json!({"field": "metadata.percent", "range": {"lt": 70}})), |document| percent(document) < 70),
        (must(json!({"field": "metadata.percent", "range": {"lt": 2}})), |document| percent(document) < 2),
        (must(json!({"field": "metadata.doc", "ne": 3})), |document| document.entry["metadata"]["doc"] != 3),
        (must(json!({"field": "value", "contains": "owl"})), |document| {
            document.entry["value"].as_str().unwrap().contains("owl")
        }),
    ]
}

async fn check_random_searches(client: &TestClient, documents: &[Document], rng: &mut SeededRng) {
    let (scopes, filters) = (scopes(), filters());
    let mut indexed_searches = 0;
    for number in 0..SEARCHES_PER_PASS {
        let (scope, is_in_scope) = &scopes[number % scopes.len()];
        let (filter, passes) = &filters[if rng.below(3) == 0 { 0 } else { rng.below(filters.len()) }];
        let text = random_text(4, rng) + if rng.below(5) == 0 { " unknown" } else { "" };
        let (k, offset) = ([1, 3, 10, 40][rng.below(4)], [0, 0, 2, 25][rng.below(4)]);
        let mut body = json!({"mode": "keyword", "text": text, "k": k, "offset": offset, "include": []});
        body = with(&with(&body, scope.clone()), filter.clone());
        let mut expected = bm25::rank(documents.iter().filter(|document| is_in_scope(document)), &text);
        expected.retain(|found| passes(found.document));
        if rng.below(4) == 0 {
            let min_score = [1.0, 2.0, 3.0][rng.below(3)];
            body["min_score"] = json!(min_score);
            expected.retain(|found| found.score >= min_score);
        }
        if rng.below(3) == 0 {
            let (group_by, size) = (["namespace", "metadata.doc"][rng.below(2)], 1 + rng.below(3));
            body = with(&body, json!({"group_by": group_by, "group_size": size}));
            limit_groups(&mut expected, group_by, size);
        }
        let expected: Vec<Match<'_>> = expected.into_iter().skip(offset).take(k).collect();

        let response = keyword::search(client, "c", &body).await;
        assert_eq!(bm25::compare(&response, &expected), Ok(()), "{body}");
        assert_eq!(response["short_reason"].is_null(), expected.len() == k, "{body}: {response}");
        assert_eq!(response["cache"], "bypass");
        assert!(hits(&response).iter().all(|hit| hit["distance"].is_null()), "{response}");
        indexed_searches += usize::from(response["plan"]["strategies"]["text_index"] != 0);

        let exact = keyword::search(client, "c", &with(&body, json!({"exact": true}))).await;
        assert_eq!(exact["hits"], response["hits"], "{body}");
        let strategies = &exact["plan"]["strategies"];
        assert!(strategies["text_index"] == 0 && (expected.is_empty() || strategies["exact"] != 0), "{exact}");
    }
    assert!(indexed_searches >= SEARCHES_PER_PASS / 5, "only {indexed_searches} searches used a text index");
}

/// Keeps the first `size` matches of each group.
fn limit_groups(matches: &mut Vec<Match<'_>>, group_by: &str, size: usize) {
    let pointer = format!("/{}", group_by.replace('.', "/"));
    let mut counts = BTreeMap::<String, usize>::new();
    matches.retain(|found| {
        let Some(group) = found.document.entry.pointer(&pointer) else { return true };
        let count = counts.entry(group.to_string()).or_default();
        *count += 1;
        *count <= size
    });
}

async fn check_explain(client: &TestClient, documents: &[Document]) {
    let keyword_search = json!({"mode": "keyword", "text": "owl fox owl", "all": true});
    let hybrid_search = with(&keyword_search, json!({"mode": "hybrid", "vector": VECTOR, "target_recall": 1.0}));
    for (body, modes) in [(keyword_search, &["keyword"][..]), (hybrid_search, &["vector", "keyword"][..])] {
        let searched = keyword::search(client, "c", &body).await;
        for (analyze, pg_plan) in [(false, false), (false, true), (true, false), (true, true)] {
            let body = with(&body, json!({"analyze": analyze, "pg_plan": pg_plan}));
            let explained = keyword::post(client, "c", "search/explain", &body).await.expect(200).json();
            let shards = explained["shards"].as_array().unwrap();
            assert_eq!(shards.len(), modes.len() * usize::from(SHARDS), "{explained}");
            for (position, shard) in shards.iter().enumerate() {
                assert_eq!(shard["mode"], modes[position / usize::from(SHARDS)], "{explained}");
                assert_eq!((shard["run"].is_object(), shard["pg_plan"].is_object()), (analyze, pg_plan), "{shard}");
            }
            assert_eq!(explained["plan"]["strategies"]["text_index"], SHARDS, "{explained}");
            let (statistics, phases) = (&explained["keyword"], explained["phases"].as_array().unwrap());
            assert_eq!(phases.iter().any(|phase| phase["phase"] == "statistics"), analyze, "{explained}");
            if !analyze {
                assert!(statistics.is_null() && explained["answer"].is_null(), "{explained}");
                continue;
            }
            assert_eq!(explained["answer"]["hits"], searched["hits"]);
            assert_eq!(statistics["documents"], documents.len(), "{statistics}");
            let terms = statistics["terms"].as_array().unwrap().iter();
            let actual: Vec<Value> = terms.map(|term| json!([term["term"], term["documents"]])).collect();
            assert_eq!(actual, ["fox", "owl"].map(|term| json!([term, bm25::rank(documents, term).len()])));
        }
    }
}

async fn check_fusion(client: &TestClient) {
    let filter = json!({"must": [{"field": "metadata.even", "eq": true}]});
    let like = &hit_ids(&keyword::search(client, "c", &json!({"vector": VECTOR, "all": true})).await)[0];
    let mut keyword_only_hits = 0;
    // The first members apply to both rankings, and the second ones only to the fused ranking.
    for (shared, fused) in [
        (json!({"all": true}), json!({})),
        (json!({"all": true, "exact": true}), json!({"fusion": {"method": "score"}, "k": 30})),
        (json!({"prefix": "a:", "filter": filter}), json!({"fusion": {"vector_weight": 0.2}, "offset": 5})),
        (json!({"namespaces": ["b:1"]}), json!({"fusion": {"method": "score", "vector_weight": 0.8}})),
        (json!({"all": true}), json!({"k": 50, "offset": 100})),
        (json!({"all": true}), json!({"fusion": {"vector_weight": 0.7}, "k": 100, "offset": 200})),
        (json!({"all": true}), json!({"fusion": {"method": "score"}, "min_score": 0.437, "k": 100})),
        (json!({"all": true}), json!({"group_by": "metadata.doc"})),
    ] {
        let shared = with(&shared, json!({"target_recall": 1.0}));
        let (k, offset) = (fused["k"].as_u64().unwrap_or(10) as usize, fused["offset"].as_u64().unwrap_or(0) as usize);
        let (text, single) = ("owl elk gnu", with(&shared, json!({"k": (offset + k).max(FUSED_DEPTH)})));
        let by_vector = keyword::search(client, "c", &with(&single, json!({"vector": VECTOR}))).await;
        let by_keyword = keyword::search(client, "c", &with(&single, json!({"mode": "keyword", "text": text}))).await;
        let mut expected = fuse(hits(&by_vector), hits(&by_keyword), &fused["fusion"]);
        expected.retain(|hit| score(hit) >= fused["min_score"].as_f64().unwrap_or(0.0));
        if fused["group_by"].is_string() {
            let mut groups = Vec::new();
            expected.retain(|hit| {
                let group = &hit["metadata"]["doc"];
                let is_first = group.is_null() || !groups.contains(group);
                groups.push(group.clone());
                is_first
            });
        }
        let expected: Vec<Value> = expected.into_iter().skip(offset).take(k).collect();

        let body = with(&with(&shared, fused), json!({"mode": "hybrid", "text": text, "vector": VECTOR}));
        let response = keyword::search(client, "c", &body).await;
        assert!(!expected.is_empty() && hits(&response).len() == expected.len(), "{body}: {response}");
        for (hit, expected) in hits(&response).iter().zip(&expected) {
            assert!((score(hit) - score(expected)).abs() < 1e-9, "{body}: {hit} instead of {expected}");
            let scores = json!({"score": hit["score"], "score_parts": hit["score_parts"]});
            assert_eq!(*hit, with(expected, scores), "{body}");

            let parts: f64 = hit["score_parts"].as_object().unwrap().values().filter_map(Value::as_f64).sum();
            assert!((0.0..=1.0).contains(&score(hit)) && (score(hit) - parts).abs() < 1e-12, "{body}: {hit}");
            keyword_only_hits += usize::from(hit["distance"].is_null());
        }
    }
    assert!(keyword_only_hits > 0);

    // The best 100 hits of each ranking hold fewer groups than exist.
    let grouped = json!({"all": true, "group_by": "metadata.doc", "k": 100, "vector": VECTOR, "exact": true});
    let groups = hits(&keyword::search(client, "c", &grouped).await).len();
    let response = keyword::search(client, "c", &with(&grouped, json!({"mode": "hybrid", "text": "yak"}))).await;
    assert_eq!(hits(&response).len(), groups, "{response}");

    // Neither ranking may return the entry that `like` names.
    let body = json!({"mode": "hybrid", "text": WORDS.join(" "), "like": {"namespace": like.0, "key": like.1},
        "namespaces": [like.0], "k": 1_000, "include": []});
    let found = hit_ids(&keyword::search(client, "c", &body).await);
    assert!(!found.is_empty() && !found.contains(like), "{like:?}: {found:?}");
}

/// Returns the hits of both rankings with their fused scores, best first. A hit keeps its distance
/// from the vector ranking. A position beyond the fused depth adds nothing, but is a lower bound of
/// the score, which is modelled only for reciprocal ranks.
fn fuse(by_vector: &[Value], by_keyword: &[Value], fusion: &Value) -> Vec<Value> {
    let vector_weight = fusion["vector_weight"].as_f64().unwrap_or(0.5);
    let mut fused = BTreeMap::<(&str, &str), Value>::new();
    let rankings = [(by_vector, vector_weight), (by_keyword, 1.0 - vector_weight)];

    for (ranking, weight) in rankings {
        let ranking = &ranking[..ranking.len().min(FUSED_DEPTH)];
        let (best, worst) = (score(&ranking[0]), score(ranking.last().unwrap()));
        for (position, hit) in ranking.iter().enumerate() {
            let contribution = if fusion["method"] == "score" {
                weight * ((score(hit) - worst) / (best - worst)).max(1e-12)
            } else {
                weight * (61.0 / (61.0 + position as f64))
            };
            let id = (hit["namespace"].as_str().unwrap(), hit["key"].as_str().unwrap());
            let sum = fused.entry(id).or_insert_with(|| with(hit, json!({"score": 0.0})));
            sum["score"] = json!(score(sum) + contribution);
        }
    }

    for (ranking, weight) in rankings {
        for (position, hit) in ranking.iter().enumerate().skip(FUSED_DEPTH) {
            let id = (hit["namespace"].as_str().unwrap(), hit["key"].as_str().unwrap());
            let best = fused.entry(id).or_insert_with(|| with(hit, json!({"score": 0.0})));
            best["score"] = json!(score(best).max(weight * (61.0 / (61.0 + position as f64))));

            if !hit["distance"].is_null() {
                best["distance"] = hit["distance"].clone();
            }
        }
    }

    // The sort is stable, so ties stay ordered by namespace and key.
    let mut fused: Vec<Value> = fused.into_values().collect();
    fused.sort_by(|a, b| score(b).total_cmp(&score(a)));
    fused
}

async fn check_batch(client: &TestClient) {
    let searches = [
        json!({"mode": "keyword", "text": "yak", "all": true}),
        json!({"mode": "hybrid", "text": "yak", "vector": VECTOR, "prefix": "b:", "exact": true}),
        json!({"mode": "keyword", "all": true}),
    ];
    let batch = keyword::post(client, "c", "search/batch", &json!({"searches": searches})).await.expect(200).json();
    for (position, search) in searches[..2].iter().enumerate() {
        assert_eq!(batch["answers"][position]["answer"]["hits"], keyword::search(client, "c", search).await["hits"]);
    }
    assert_eq!(batch["answers"][2]["problem"]["errors"][0]["pointer"], "/text", "{batch}");
}

fn hits(response: &Value) -> &[Value] {
    response["hits"].as_array().unwrap()
}

fn score(hit: &Value) -> f64 {
    hit["score"].as_f64().unwrap()
}
