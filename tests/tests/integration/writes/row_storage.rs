//! Verifies which columns PostgreSQL stores out of line, in its TOAST tables, and when it writes them again.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::sql;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unchanged_out_of_line_columns_are_not_written_again() {
    let cluster = Cluster::start(ClusterOptions::new("row_storage_rewrite").workers(2).shards(2)).await;
    let client = cluster.client();
    let dsns: Vec<String> = cluster.layout().workers.iter().map(WorkerLayout::owner_dsn).collect();

    let collections = [("sharded", "hash", "float32", 1_536, 1), ("copied", "reference", "float16", 3_072, 2)];
    for (name, distribution, vector_type, dimensions, copies) in collections {
        let settings = json!({
            "dimensions": dimensions, "vector_type": vector_type, "distribution": distribution, "ttl_seconds": 600,
        });
        client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);

        let mut entry = entry(KEY, dimensions, 10_000);
        entry["metadata"] = json!({"source": random_text(10_000)});
        write(&client, name, WriteKind::Batch, &entry).await;

        let mut previous = StoredRow::read_copies(&dsns, name).await;
        assert_eq!(previous.len(), copies);

        // Each kind of write changes the tags, and then only renews the TTL.
        for kind in WriteKind::ALL.into_iter().flat_map(|kind| [kind, kind]) {
            entry["tags"] = json!([format!("{kind:?}")]);
            write(&client, name, kind, &entry).await;

            let current = StoredRow::read_copies(&dsns, name).await;
            for (before, after) in previous.iter().zip(&current) {
                assert_ne!(after.writer, before.writer, "{kind:?} did not write to {name}");
                assert_eq!(after.toast_ids, before.toast_ids, "{kind:?} rewrote a column of {name}");
            }
            previous = current;
        }

        // A vector that differs is still written.
        for (component, kind) in [(2.0, WriteKind::Put), (3.0, WriteKind::Patch)] {
            entry["vector"][0] = json!(component);
            write(&client, name, kind, &entry).await;

            let stored = client.export(name, None).await;
            assert_eq!(stored[0]["vector"][0].as_f64(), Some(component), "{kind:?} to {name}");
        }
    }

    cluster.finish(&[]).await;
}

#[derive(Debug, Clone, Copy)]
enum WriteKind {
    Put,
    PutWithoutVector,
    ConditionalPut,
    Patch,
    PatchOfTags,
    Batch,
    Import,
}

impl WriteKind {
    const ALL: [Self; 7] = [
        Self::Put,
        Self::PutWithoutVector,
        Self::ConditionalPut,
        Self::Patch,
        Self::PatchOfTags,
        Self::Batch,
        Self::Import,
    ];
}

async fn write(client: &TestClient, collection: &str, kind: WriteKind, entry: &Value) {
    let path = entry_path(collection, NAMESPACE, KEY);
    let fields = |names: &[&str]| -> Value { names.iter().map(|name| (*name, entry[name].clone())).collect() };
    let content = fields(&["value", "metadata", "tags", "vector"]);

    let response = match kind {
        WriteKind::Put => client.put(&path, &content).await,
        WriteKind::PutWithoutVector => client.put(&path, &fields(&["value", "metadata", "tags"])).await,
        WriteKind::ConditionalPut => {
            client.request(Method::PUT, &path).header("if-match", "*").json(&content).send().await
        }
        WriteKind::Patch => client.patch(&path, &content).await,
        WriteKind::PatchOfTags => client.patch(&path, &fields(&["tags"])).await,
        WriteKind::Batch => {
            client.post(&format!("/v1/collections/{collection}/entries"), &json!({"entries": [entry]})).await
        }
        WriteKind::Import => {
            client.import(collection, entry.to_string()).await;
            return;
        }
    };
    response.expect(200);
}

/// The physical state of a collection's only row on one server.
#[derive(Debug)]
struct StoredRow {
    /// The ID of the last transaction that wrote the row.
    writer: String,
    /// The IDs of the value, the metadata and the vector in the TOAST table.
    toast_ids: Vec<String>,
}

impl StoredRow {
    async fn read_copies(dsns: &[String], collection: &str) -> Vec<Self> {
        let find_tables = format!("select oid::regclass from pg_class where relname = '{collection}'");

        let mut copies = Vec::new();
        for dsn in dsns {
            for table in sql::rows(dsn, &find_tables).await {
                let Some(writer) = sql::rows(dsn, &format!("select written from {table}")).await.pop() else {
                    continue;
                };

                let toast_ids = toast_ids(dsn, &table).await;
                assert_eq!(toast_ids.len(), 3, "a large column of {table} is stored in the row");

                copies.push(Self { writer, toast_ids });
            }
        }
        copies
    }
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
