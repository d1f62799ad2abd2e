//! Verifies filters on an entry's value in every request that takes a filter.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::oracle::sorted_keys;
use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::fixtures::quantized;
use cluster_tests::{SharedCluster, TestClient};
use serde_json::{Value, json};

const VECTOR: [f32; 2] = [1.0, 0.0];
/// These values differ only after the start that the agent's index stores.
const APPROVED: &str = "the refund for the order from last spring was approved";
const DENIED: &str = "the refund for the order from last spring was denied";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_filters_apply_to_searches_lists_counts_updates_and_deletes() {
    let cluster = SharedCluster::join().await;
    let client = cluster.client();
    let settings = json!({"dimensions": VECTOR.len(), "text_index": {"fields": ["metadata.kind"]}});
    let collection = cluster.create_collection("values", &settings).await;

    let values = [
        ("approved", Some(APPROVED)),
        ("city", Some("New York")),
        ("denied", Some(DENIED)),
        ("empty", Some("")),
        ("null", None),
        ("percent", Some("100% new")),
    ];
    let entries = values.map(|(key, value)| {
        json!({"namespace": "n", "key": key, "value": value, "vector": VECTOR, "metadata": {"kind": "note"}})
    });
    keyword::post(&client, &collection, "entries", &json!({"entries": entries})).await.expect(200);
    quantized::wait_until_indexed(&client, &collection, &VECTOR).await;
    keyword::wait_until_indexed(&client, &collection, "note").await;

    check_reads(&client, &collection).await;
    check_writes(&client, &collection).await;
    cluster.finish();
}

async fn check_reads(client: &TestClient, collection: &str) {
    for (operator, keys) in [
        (json!({"eq": "New York"}), vec!["city"]),
        (json!({"eq": "new york"}), vec![]),
        (json!({"eq": ""}), vec!["empty"]),
        (json!({"eq": APPROVED}), vec!["approved"]),
        (json!({"ne": APPROVED}), vec!["city", "denied", "empty", "null", "percent"]),
        (json!({"in": [DENIED, "New York", "other"]}), vec!["city", "denied"]),
        (json!({"not_in": [DENIED, ""]}), vec!["approved", "city", "null", "percent"]),
        (json!({"prefix": "the refund"}), vec!["approved", "denied"]),
        (json!({"prefix": DENIED.strip_suffix("nied").unwrap()}), vec!["denied"]),
        (json!({"contains": "approved"}), vec!["approved"]),
        (json!({"contains": "%"}), vec!["percent"]),
        (json!({"exists": true}), vec!["approved", "city", "denied", "empty", "percent"]),
        (json!({"exists": false}), vec!["null"]),
    ] {
        let scoped = json!({"all": true, "filter": value_filter(operator)});
        let page = keyword::post(client, collection, "entries/list", &scoped).await.expect(200).json();
        assert_eq!(sorted_keys(&page["entries"]), keys, "{scoped}");

        let counted = keyword::post(client, collection, "entries/count", &scoped).await.expect(200).json();
        assert_eq!(counted["count"], keys.len(), "{scoped}");

        for query in [json!({"vector": VECTOR}), json!({"mode": "keyword", "text": "note"})] {
            for exact in [false, true] {
                let body = with(&with(&scoped, query.clone()), json!({"exact": exact}));
                let response = keyword::search(client, collection, &body).await;
                assert_eq!(sorted_keys(&response["hits"]), keys, "{body}");
            }
        }
    }
}

async fn check_writes(client: &TestClient, collection: &str) {
    let list = async |filter: Value| {
        let body = json!({"namespace": "n", "filter": filter});
        sorted_keys(&keyword::post(client, collection, "entries/list", &body).await.expect(200).json()["entries"])
    };

    let refunds = value_filter(json!({"contains": "refund"}));
    let update = json!({"namespace": "n", "filter": refunds, "patch": {"tags": ["refund"]}});
    assert_eq!(keyword::post(client, collection, "entries/update", &update).await.expect(200).json()["updated"], 2);
    assert_eq!(list(json!({"must": [{"field": "tags", "eq": "refund"}]})).await, ["approved", "denied"]);

    let vacuous = json!({"namespace": "n", "filter": value_filter(json!({"contains": ""}))});
    keyword::post(client, collection, "entries/delete", &vacuous).await.expect(422);

    for operator in [json!({"eq": DENIED}), json!({"exists": false}), json!({"prefix": "100%"})] {
        let delete = json!({"namespace": "n", "filter": value_filter(operator)});
        let response = keyword::post(client, collection, "entries/delete", &delete).await.expect(200).json();
        assert_eq!(response["deleted"], 1, "{delete}");
    }
    assert_eq!(list(Value::Null).await, ["approved", "city", "empty"]);
}

fn value_filter(operator: Value) -> Value {
    json!({"must": [with(&json!({"field": "value"}), operator)]})
}
