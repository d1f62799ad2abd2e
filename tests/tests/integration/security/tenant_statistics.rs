//! Verifies that other tenants' writes change nothing that a restricted API key can read: scores,
//! term statistics, row counts in explanations, groups, lists, counts and index statuses.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::keys::create;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::fixtures::quantized;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

/// Fewer than a search's `k`, so that the work of a scan does not depend on the order of the rows.
const OWN_ENTRIES: usize = 30;
const FOREIGN_ENTRIES: usize = 1_500;
const VECTOR: [f32; 3] = [1.0, 0.0, 0.0];
/// The restricted key uses the collection `c` through this alias.
const ALIAS: &str = "live";
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_tenants_do_not_affect_the_responses_to_a_restricted_key() {
    // With one shard, all tenants share a table and its indexes.
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("tenant_statistics").workers(1) };
    let cluster = Cluster::start(options.short_intervals()).await;
    let anonymous = cluster.client();
    let operator = anonymous.with_key(&create(&anonymous, "admin", &[]).await);
    let tenant = anonymous.with_key(&create(&operator, "write", &["own:*"]).await);
    operator.put("/v1/collections/c", &json!({"dimensions": 3, "text_index": {}})).await.expect(201);
    operator.put(&format!("/v1/aliases/{ALIAS}"), &json!({"collection": "c"})).await.expect(200);
    import(&operator, &["own:1", "own:2"], OWN_ENTRIES, "red fox").await;
    wait_until_counted_and_indexed(&operator, OWN_ENTRIES).await;
    let before = observe(&tenant).await;

    // The names sort directly before and after the tenant's prefix.
    quantized::pause(&cluster).await;
    import(&operator, &["own", "own;", "foreign"], FOREIGN_ENTRIES, "red secret").await;
    assert_unchanged(&before, &observe(&tenant).await);
    quantized::resume(&cluster);
    wait_until_counted_and_indexed(&operator, OWN_ENTRIES + FOREIGN_ENTRIES).await;
    assert_unchanged(&before, &observe(&tenant).await);

    check_forbidden_scopes(&tenant).await;
    let update = json!({"namespace": "own:1", "filter": {"must": [{"field": "key", "prefix": "k"}]},
        "patch": {"tags": ["mine"]}});
    let updated = keyword::post(&tenant, ALIAS, "entries/update", &update).await.expect(200).json();
    let tagged = json!({"filter": {"must": [{"field": "tags", "eq": "mine"}]}});
    let counted = keyword::post(&operator, "c", "entries/count", &tagged).await.expect(200).json();
    assert_eq!(json!([updated["updated"], counted["count"]]), json!([OWN_ENTRIES / 2, OWN_ENTRIES / 2]));
    cluster.finish(&[]).await;
}

/// Writes entries whose keys, vectors and groups are the same for every tenant.
async fn import(operator: &TestClient, namespaces: &[&str], count: usize, text: &str) {
    let mut rng = SeededRng::new(1);
    let line = |number: usize| {
        let entry = json!({"namespace": namespaces[number % namespaces.len()], "key": format!("k{number}"),
            "value": format!("{text}{}", " hen".repeat(number % 3)), "vector": rng.vector(3),
            "metadata": {"doc": number % 5}});
        format!("{entry}\n")
    };
    assert_eq!(operator.import("c", (0..count).map(line).collect::<String>()).await["written"], count);
}

async fn wait_until_counted_and_indexed(operator: &TestClient, rows: usize) {
    keyword::wait_until_indexed(operator, "c", "red").await;
    poll::until("the planner to know the row count", TIMEOUT, async || {
        let response = quantized::wait_until_indexed(operator, "c", &VECTOR).await;
        if quantized::shards(&response)[0]["rows"] == rows { Ok(()) } else { Err(response.to_string()) }
    })
    .await;
}

/// Returns pairs of a request and the part of its response that must not depend on other tenants.
async fn observe(tenant: &TestClient) -> Vec<(Value, Value)> {
    let mut observations = Vec::new();
    let keyword_search = json!({"mode": "keyword", "text": "red fox hen secret", "k": 100, "explain": true});
    let hybrid_search = with(&keyword_search, json!({"mode": "hybrid", "vector": VECTOR, "target_recall": 1.0}));
    for search in [&keyword_search, &hybrid_search] {
        let body = with(search, json!({"prefix": "own:"}));
        let response = keyword::search(tenant, ALIAS, &body).await;
        assert_eq!(response["hits"].as_array().unwrap().len(), OWN_ENTRIES, "{response}");
        assert_eq!(response["explain"]["keyword"]["documents"], OWN_ENTRIES, "{response}");
        observations.push((body, without_timings(response)));

        // The planner may choose another strategy for these searches when the table has grown.
        for extra in [
            json!({"namespaces": ["own:1"]}),
            json!({"namespaces": ["own:absent"]}),
            json!({"prefix": "own:", "exclude": ["own:2"], "exact": true}),
            json!({"prefix": "own:", "group_by": "metadata.doc", "k": 3, "offset": 1}),
            json!({"prefix": "own:", "filter": {"must": [{"field": "metadata.doc", "eq": 1}]}}),
        ] {
            let body = with(search, extra);
            let response = keyword::search(tenant, ALIAS, &body).await;
            let shards = quantized::shards(&response).iter();
            let estimates: Vec<Value> =
                shards.map(|shard| json!([shard["rows"], shard["exact_cost_us"], shard["index_cost_us"]])).collect();
            let statistics = &response["explain"]["keyword"];
            observations.push((body, json!([response["hits"], response["short_reason"], statistics, estimates])));
        }
    }
    for (endpoint, body) in [
        ("entries/count", json!({"prefix": "own:"})),
        ("entries/count", json!({"namespaces": ["own:1", "own:absent"]})),
        ("entries/count", json!({"prefix": "own:", "group_by": "metadata.doc"})),
        ("entries/count", json!({"prefix": "own:", "group_by": "namespace"})),
        ("entries/list", json!({"prefix": "own:", "order": "metadata.doc:desc", "limit": OWN_ENTRIES})),
    ] {
        let response = keyword::post(tenant, ALIAS, endpoint, &body).await.expect(200).json();
        observations.push((body, response));
    }
    let list = tenant.get("/v1/collections").await.expect(200).json();
    let listed = list["collections"].as_array().unwrap().iter().find(|info| info["name"] == "c").unwrap();
    for info in [listed, &tenant.get(&format!("/v1/collections/{ALIAS}")).await.expect(200).json()] {
        let status = &info["text_index_status"];
        assert!(status["state"].is_string(), "{info}");
        assert!([&info["entries"], &status["indexed_entries"], &status["bytes"]].iter().all(|n| n.is_null()), "{info}");
    }
    observations
}

/// Removes the timings of an explained search, and the warnings that are derived from them.
fn without_timings(mut response: Value) -> Value {
    (response["timings"], response["catalog_version"]) = (Value::Null, Value::Null);
    let explain = &mut response["explain"];
    explain["phases"] = Value::Null;
    for shard in explain["shards"].as_array_mut().unwrap() {
        shard["run"] = with(&shard["run"], json!({"started_ms": null, "queued_ms": null, "ms": null}));
    }
    let timing_codes = ["shard_slow", "connections_short", "deadline_close"];
    let warnings = explain["warnings"].as_array_mut().unwrap();
    warnings.retain(|warning| !timing_codes.contains(&warning["code"].as_str().unwrap()));
    response
}

fn assert_unchanged(before: &[(Value, Value)], after: &[(Value, Value)]) {
    for ((request, before), (_, after)) in before.iter().zip(after) {
        assert_eq!(before, after, "{request}");
    }
}

async fn check_forbidden_scopes(tenant: &TestClient) {
    let assert_forbidden = async |endpoint: &str, body: Value| {
        for collection in ["c", ALIAS] {
            keyword::post(tenant, collection, endpoint, &body).await.expect_problem(403, "forbidden");
        }
    };
    let keyword_search = json!({"mode": "keyword", "text": "secret"});
    let hybrid_search = with(&keyword_search, json!({"mode": "hybrid", "vector": VECTOR}));
    for scope in [json!({"all": true}), json!({"prefix": "own"}), json!({"namespaces": ["own:1", "foreign"]})] {
        for endpoint in ["search", "search/explain"] {
            assert_forbidden(endpoint, with(&scope, keyword_search.clone())).await;
            assert_forbidden(endpoint, with(&scope, hybrid_search.clone())).await;
        }
        assert_forbidden("entries/list", scope.clone()).await;
        assert_forbidden("entries/count", scope).await;
    }
    assert_forbidden("entries/count", json!({})).await;
    assert_forbidden("entries/count", json!({"group_by": "namespace"})).await;
    assert_forbidden("search/explain", with(&keyword_search, json!({"prefix": "own:", "pg_plan": true}))).await;
    let like = json!({"mode": "hybrid", "prefix": "own:", "like": {"namespace": "foreign", "key": "k2"}});
    assert_forbidden("search", with(&keyword_search, like)).await;
    let filter = json!({"must": [{"field": "key", "prefix": "k"}]});
    assert_forbidden("entries/update", json!({"namespace": "foreign", "filter": filter, "patch": {"tags": []}})).await;
}
