//! Verifies counts by field, within one shard and across shards.

#![allow(clippy::unwrap_used)]

use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::{SharedCluster, TestClient};
use serde_json::{Value, json};

/// Enough to cover every shard.
const NAMESPACES: usize = 40;
/// More than one shard of the shared cluster returns in a pass.
const UNIQUE_VALUES: usize = 13_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_are_scalars_and_elements_of_arrays() {
    let cluster = SharedCluster::join().await;
    let client = cluster.client();
    let collection = cluster.create_collection("facets", &json!({"dimensions": null})).await;

    let values = json!(["en", "en", ["en", "de", "en"], "de", 1, 1.0, "1", true, "", null, {"a": 1}, [[2], null], []]);
    let mut entries = vec![json!({"namespace": "n", "key": "without", "tags": ["x", "y"]})];
    for (number, value) in values.as_array().unwrap().iter().enumerate() {
        entries
            .push(json!({"namespace": "n", "key": number.to_string(), "metadata": {"a": {"b": value}}, "tags": ["x"]}));
    }
    keyword::post(&client, &collection, "entries", &json!({"entries": entries})).await.expect(200);

    for scope in [json!({"namespace": "n"}), json!({"all": true})] {
        let groups = async |options: Value| count_groups(&client, &collection, &with(&scope, options)).await;

        let expected = json!([["en", 3], [1, 2], ["de", 2], [true, 1], ["", 1], ["1", 1]]);
        assert_eq!(groups(json!({"group_by": "metadata.a.b"})).await, expected);
        assert_eq!(groups(json!({"group_by": "metadata.a.b", "limit": 1})).await, json!([["en", 3]]));
        assert_eq!(groups(json!({"group_by": "metadata.absent"})).await, json!([]));
        assert_eq!(groups(json!({"group_by": "namespace"})).await, json!([["n", 14]]));

        let filter = json!({"must": [{"field": "key", "in": ["0", "without"]}]});
        assert_eq!(groups(json!({"group_by": "tags", "filter": filter})).await, json!([["x", 2], ["y", 1]]));
    }

    for (body, pointer) in [
        (json!({"group_by": "lang"}), "/group_by"),
        (json!({"limit": 5}), "/limit"),
        (json!({"group_by": "tags", "limit": 0}), "/limit"),
        (json!({"group_by": "tags", "limit": 1_001}), "/limit"),
    ] {
        let response = keyword::post(&client, &collection, "entries/count", &body).await;
        assert_eq!(response.expect_problem(422, "validation-failed")["errors"][0]["pointer"], pointer, "{body}");
    }

    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_group_is_found_although_it_leads_on_no_shard() {
    let cluster = SharedCluster::join().await;
    let client = cluster.client();
    let collection = cluster.create_collection("spread_facets", &json!({"dimensions": null})).await;

    let mut lines = Vec::new();
    let mut add = |namespace: usize, value: Value| {
        let key = lines.len().to_string();
        lines.push(json!({"namespace": format!("n{namespace}"), "key": key, "metadata": {"v": value}}).to_string());
    };

    for namespace in 0..NAMESPACES {
        // This value is the last in order, so only the last pass counts it.
        add(namespace, json!("z"));
        for _ in 0..30 {
            add(namespace, json!(format!("local{namespace:02}")));
        }
    }
    for first in (0..UNIQUE_VALUES).step_by(1_000) {
        add(0, (first..first + 1_000).map(|number| format!("u{number}")).collect());
    }
    assert_eq!(client.import(&collection, lines.join("\n")).await["written"], lines.len());

    let body = json!({"group_by": "metadata.v", "limit": 2});
    assert_eq!(count_groups(&client, &collection, &body).await, json!([["z", NAMESPACES], ["local00", 30]]));

    let response = keyword::post(&client, &collection, "entries/count", &body).await.expect(200).json();
    assert_eq!(response["count"], lines.len());

    cluster.finish();
}

/// Returns the value and the count of each group.
async fn count_groups(client: &TestClient, collection: &str, body: &Value) -> Value {
    let response = keyword::post(client, collection, "entries/count", body).await.expect(200).json();
    response["groups"].as_array().unwrap().iter().map(|group| json!([group["value"], group["count"]])).collect()
}
