//! Helpers for tests of vector indexes.

use crate::TestClient;
use crate::data::seeded::SeededRng;
use crate::support::poll;
use serde_json::{Value, json};
use std::time::Duration;

const INDEX_TIMEOUT: Duration = Duration::from_secs(120);

/// Lists the names of a server's HNSW indexes, valid or not.
pub const HNSW_INDEXES_SQL: &str = "select relname from pg_class join pg_am on pg_am.oid = relam where amname = 'hnsw'";

/// Waits until a collection's index is ready, and returns the collection.
pub async fn wait_until_ready(client: &TestClient, collection: &str) -> Value {
    poll::until("the index to be ready", INDEX_TIMEOUT, async || {
        let info = client.get(&format!("/v1/collections/{collection}")).await.expect(200).json();
        if info["index_status"]["state"] == "ready" { Ok(info) } else { Err(info.to_string()) }
    })
    .await
}

/// Returns NDJSON for the keys `k0`, `k1`, ... of one namespace, with seeded random vectors.
pub fn random_entries(namespace: &str, rows: usize, dimensions: usize) -> String {
    let mut rng = SeededRng::new(7);
    let entry = |i| json!({"namespace": namespace, "key": format!("k{i}"), "vector": rng.vector(dimensions)});
    (0..rows).map(entry).map(|entry| format!("{entry}\n")).collect()
}
