//! Verifies the times and the score parts of hits, and searches that prefer recent entries.

#![allow(clippy::unwrap_used)]

use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::{SharedCluster, TestClient};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_memory_overtakes_a_slightly_better_old_one() {
    let cluster = SharedCluster::join().await;
    let client = cluster.client();
    let collection = cluster.create_collection("recency", &json!({"dimensions": 2, "text_index": {}})).await;

    for (key, value, vector, day) in [
        ("paris", "Ada lives in Paris", [1.0, 0.0], "2020-01-01"),
        ("berlin", "Ada lives in Berlin, she says", [1.0, 0.3], "2020-01-08"),
        ("unrelated", "tea at four", [0.1, 1.0], "2020-01-08"),
    ] {
        let entry = json!({"namespace": "n", "key": key, "value": value, "vector": vector,
            "metadata": {"day": day, "topic": &value[..3]}});
        keyword::post(&client, &collection, "entries", &json!({"entries": [entry]})).await.expect(200);
    }

    let by_vector = json!({"vector": [1, 0], "namespaces": ["n"], "include": ["updated_at"]});
    let hybrid = with(&by_vector, json!({"text": "where does Ada live?"}));
    let by_keyword = with(&hybrid, json!({"vector": null}));
    for body in [&by_vector, &by_keyword, &hybrid] {
        check_recency(&client, &collection, body).await;
    }

    let best = keyword::search(&client, &collection, &hybrid).await["hits"][0].take();
    assert_eq!(best["score"], 1.0);
    assert_eq!(best["score_parts"], json!({"vector": 0.5, "keyword": 0.5, "recency": null}));

    let ids = json!({"ids": [{"namespace": "n", "key": "paris"}]});
    let stored = keyword::post(&client, &collection, "entries/get", &ids).await.expect(200).json();
    for time in ["created_at", "updated_at"] {
        assert_eq!(best[time].as_str().unwrap(), stored["entries"][0][time]);
    }

    check_changed_entry(&client, &collection, &by_vector).await;
    check_invalid_options(&client, &collection, &by_vector).await;
    cluster.finish();
}

async fn check_recency(client: &TestClient, collection: &str, body: &Value) {
    let search = async |options: Value| keyword::search(client, collection, &with(body, options)).await;

    // This also fills the cache, which must not serve the searches with recency.
    let plain = search(json!({})).await;
    assert_eq!(keys(&plain)[..2], ["paris", "berlin"], "{body}");

    let by_day = json!({"recency": {"field": "metadata.day", "weight": 0.8}});
    let response = search(by_day.clone()).await;
    assert_eq!(keys(&response)[..2], ["berlin", "paris"], "{response}");
    assert_eq!(response["cache"], "bypass");

    // The older entry is one half-life behind, so it loses half of the weight.
    let relevance = plain["hits"][0]["score"].as_f64().unwrap();
    let paris = &response["hits"][1];
    assert!((paris["score"].as_f64().unwrap() - 0.6 * relevance).abs() < 1e-9, "{paris}");
    assert!((paris["score_parts"]["recency"].as_f64().unwrap() + 0.4 * relevance).abs() < 1e-9, "{paris}");
    assert_eq!(response["hits"][0]["score"], plain["hits"][1]["score"]);
    assert!(paris["metadata"].is_null(), "the metadata was not requested");

    let grouped = search(with(&by_day, json!({"group_by": "metadata.topic"}))).await;
    assert!(keys(&grouped)[0] == "berlin" && !keys(&grouped).contains(&"paris"), "{grouped}");

    let above = search(with(&by_day, json!({"min_score": 0.65 * relevance}))).await;
    assert_eq!(keys(&above), ["berlin"], "{above}");

    let explained = with(&with(body, by_day), json!({"analyze": true}));
    let explained = keyword::post(client, collection, "search/explain", &explained).await.expect(200).json();
    assert_eq!(explained["answer"]["hits"], response["hits"]);
}

/// A change renews `updated_at`, but not `created_at`.
async fn check_changed_entry(client: &TestClient, collection: &str, body: &Value) {
    let update =
        json!({"namespace": "n", "filter": {"must": [{"field": "key", "eq": "berlin"}]}, "patch": {"tags": ["t"]}});
    keyword::post(client, collection, "entries/update", &update).await.expect(200);

    for (field, best) in [("created_at", "unrelated"), ("updated_at", "berlin")] {
        let recency = json!({"recency": {"field": field, "half_life_seconds": 1e-6, "weight": 1}});
        assert_eq!(keys(&keyword::search(client, collection, &with(body, recency)).await)[0], best);
    }
}

async fn check_invalid_options(client: &TestClient, collection: &str, body: &Value) {
    for (member, value) in [("field", json!("day")), ("half_life_seconds", json!(0)), ("weight", json!(1.1))] {
        let body = with(body, json!({"recency": {member: value}}));
        let problem = keyword::post(client, collection, "search", &body).await.expect_problem(422, "validation-failed");
        assert_eq!(problem["errors"][0]["pointer"], format!("/recency/{member}"));
    }
}

fn keys(response: &Value) -> Vec<&str> {
    response["hits"].as_array().unwrap().iter().map(|hit| hit["key"].as_str().unwrap()).collect()
}
