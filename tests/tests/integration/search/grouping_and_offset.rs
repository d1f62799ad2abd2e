//! Verifies `group_by` and `offset` with every strategy, on documents whose chunks span shards.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::oracle::hit_ids;
use cluster_tests::fixtures::quantized;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

/// Enough for each shard to get an HNSW index.
const ROWS: usize = 4_000;
/// The nearest rows are all chunks of one document.
const LARGE_DOCUMENT_ROWS: usize = 600;
const QUERY: [f32; 2] = [0.0, 0.0];
const INDEX_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grouped_and_paged_searches_are_complete_with_every_strategy() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("grouping_and_offset").workers(1) };
    let cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    let lines: String = (0..ROWS).map(|row| format!("{}\n", entry(row))).collect();
    for kind in ["none", "quantized", "hnsw"] {
        let settings = json!({"dimensions": 2, "metric": "l2", "index": {"kind": kind}});
        client.put(&format!("/v1/collections/{kind}_index"), &settings).await.expect(201);
        assert_eq!(client.import(&format!("{kind}_index"), lines.clone()).await["written"], ROWS);
    }
    check_searches(&client, "none_index").await;
    quantized::wait_until_indexed(&client, "quantized_index", &QUERY).await;
    check_searches(&client, "quantized_index").await;
    poll::until("HNSW scans to serve a search with many groups", INDEX_TIMEOUT, async || {
        let body = json!({"vector": QUERY, "all": true, "ef": 200, "group_by": "metadata.missing", "cache": "bypass"});
        let response = client.post("/v1/collections/hnsw_index/search", &body).await.expect(200).json();
        if response["plan"]["strategies"]["hnsw"] == 2 { Ok(()) } else { Err(response.to_string()) }
    })
    .await;
    check_searches(&client, "hnsw_index").await;
    cluster.finish(&[]).await;
}

/// Returns the entry that is `row`-th nearest to the query.
fn entry(row: usize) -> Value {
    let metadata = match row {
        ..LARGE_DOCUMENT_ROWS if row.is_multiple_of(2) => json!({"doc": 1}),
        ..LARGE_DOCUMENT_ROWS => json!({"doc": 1.0}),
        600 | 601 => json!({"other": 1}),
        602 | 603 => json!({"doc": null}),
        604..610 => json!({"doc": "1"}),
        _ => json!({"doc": row / 10}),
    };
    json!({"namespace": format!("n{}", row % 16), "key": row.to_string(), "vector": [row, 0], "metadata": metadata})
}

async fn check_searches(client: &TestClient, collection: &str) {
    let (doc, fewer) = ("metadata.doc", Some("fewer_matches"));
    let cases: [(Value, &[usize], Option<&str>); 10] = [
        (json!({"group_by": doc}), &[0, 600, 601, 602, 603, 604, 610, 620, 630, 640], None),
        (json!({"group_by": doc, "include": []}), &[0, 600, 601, 602, 603, 604, 610, 620, 630, 640], None),
        (json!({"group_by": doc, "group_size": 2}), &[0, 1, 600, 601, 602, 603, 604, 605, 610, 611], None),
        (json!({"group_by": doc, "k": 3, "offset": 5}), &[604, 610, 620], None),
        (json!({"group_by": doc, "min_score": 0.01}), &[0], Some("min_score")),
        (json!({"group_by": "metadata.missing", "k": 3}), &[0, 1, 2], None),
        (json!({"group_by": "namespace", "offset": 14}), &[14, 15], fewer),
        (json!({"group_by": "namespace", "offset": 20}), &[], fewer),
        (json!({"k": 3}), &[0, 1, 2], None),
        (json!({"k": 3, "offset": 3}), &[3, 4, 5], None),
    ];
    for (mut body, rows, short_reason) in cases {
        // `ef` forces an HNSW scan. The other index kinds ignore it.
        (body["vector"], body["all"], body["ef"]) = (json!(QUERY), json!(true), json!(200));
        body["target_recall"] = json!(1.0);
        let response = client.post(&format!("/v1/collections/{collection}/search"), &body).await.expect(200).json();
        let found: Vec<usize> = hit_ids(&response).iter().map(|(_, key)| key.parse().unwrap()).collect();
        if response["plan"]["strategies"]["hnsw"] == 0 {
            assert_eq!(found, rows, "{collection} {body}");
        } else {
            // An HNSW index can miss any row, but the hits must still obey the limits.
            assert!(found.len() == rows.len() && found.is_sorted(), "{collection} {body}: {found:?}");
            let in_large_document = found.iter().filter(|row| **row < LARGE_DOCUMENT_ROWS).count();
            let expected = rows.iter().filter(|row| **row < LARGE_DOCUMENT_ROWS).count();
            assert_eq!(in_large_document, expected, "{collection} {body}: {found:?}");
        }
        assert_eq!(response["short_reason"].as_str(), short_reason, "{collection} {body}");
        assert_eq!(response["complete"], true, "{collection} {body}");
        let has_metadata = |hit: &Value| hit["metadata"].is_object() == body["include"].is_null();
        assert!(response["hits"].as_array().unwrap().iter().all(has_metadata), "{body}: {response}");
    }
}
