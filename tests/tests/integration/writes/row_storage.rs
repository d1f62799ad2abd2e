//! Verifies which columns PostgreSQL stores out of line, in its TOAST tables.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::sql;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::{Value, json};

const NAMESPACE: &str = "7c9e6679-7425-40de-944b-e07fc1f90ae7";
const KEY: &str = "3f2504e0-4f89-41d3-9a0c-0305e82c3301";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_tags_and_small_metadata_stay_in_the_row() {
    let cluster = Cluster::start(ClusterOptions::new("row_storage_inline").shards(1)).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();

    for (vector_type, max_inline_dimensions) in [("float32", 1_500), ("float16", 3_000)] {
        for dimensions in [384, 768, 1_024, max_inline_dimensions, max_inline_dimensions + 1, 16_000] {
            let name = format!("{vector_type}_{dimensions}");
            let settings = json!({"dimensions": dimensions, "vector_type": vector_type, "index": {"kind": "none"}});
            client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);

            // The second entry's value is too long for its row.
            let written = entry(KEY, dimensions, 100);
            let imported = entry(&KEY.to_uppercase(), dimensions, 3_000);
            client.post(&format!("/v1/collections/{name}/entries"), &json!({"entries": [written]})).await.expect(200);
            client.import(&name, imported.to_string()).await;

            let vectors = if dimensions > max_inline_dimensions { 2 } else { 0 };
            let out_of_line = toast_ids(&dsn, &format!("s0000_g1.{name}")).await;
            assert_eq!(out_of_line.len(), vectors + 1, "only vectors and the long value may leave the rows of {name}");
        }
    }

    cluster.finish(&[]).await;
}

/// Returns the IDs of a table's out-of-line values. A value that is written again gets a new ID.
async fn toast_ids(dsn: &str, table: &str) -> Vec<String> {
    let find_toast = format!("select reltoastrelid::regclass from pg_class where oid = '{table}'::regclass");
    let toast = sql::rows(dsn, &find_toast).await.remove(0);

    sql::rows(dsn, &format!("select distinct chunk_id from {toast} order by 1")).await
}

/// Returns an entry with 500 bytes of metadata.
fn entry(key: &str, dimensions: usize, value_bytes: usize) -> Value {
    json!({
        "namespace": NAMESPACE,
        "key": key,
        "value": random_text(value_bytes),
        "metadata": {"source": random_text(500)},
        "tags": [NAMESPACE, KEY],
        "vector": vec![1; dimensions],
    })
}

/// Returns the same incompressible text for the same length.
fn random_text(bytes: usize) -> String {
    let mut rng = SeededRng::new(7);
    let components = rng.vector(bytes).into_iter();
    components.map(|component| char::from(b'a' + (component.to_bits() % 26) as u8)).collect()
}
