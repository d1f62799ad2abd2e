//! Compares the estimates of `atoll plan` with the sizes that a loaded cluster reports.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::wordnet;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::{Value, json};
use std::time::Duration;

/// The largest permitted error, as a fraction of the measured size.
const TOLERANCE: f64 = 0.2;
/// The number of shards that the planner chooses for a small collection.
const SHARDS: u16 = 4;
const NAMESPACES: usize = 200;

/// A collection's settings and size.
struct Shape {
    name: &'static str,
    entries: usize,
    dimensions: usize,
    vector_type: &'static str,
    index_kind: &'static str,
    text_index: bool,
}

const INLINE: Shape = Shape {
    name: "inline",
    entries: 5_000,
    dimensions: 384,
    vector_type: "float32",
    index_kind: "quantized",
    text_index: false,
};

const SHAPES: [Shape; 5] = [
    INLINE,
    Shape { name: "long_inline", entries: 3_000, dimensions: 768, ..INLINE },
    Shape { name: "toasted_vector", entries: 2_000, dimensions: 1_536, ..INLINE },
    // Every shard needs 1,000 rows to get an HNSW index.
    Shape { name: "hnsw", entries: 6_000, dimensions: 256, vector_type: "float16", index_kind: "hnsw", ..INLINE },
    Shape { name: "keyword", index_kind: "none", text_index: true, ..INLINE },
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn estimates_match_a_loaded_cluster() {
    let cluster = Cluster::start(ClusterOptions { shards: SHARDS, ..ClusterOptions::new("capacity").workers(1) }).await;
    let atoll = CommandLine::new(cluster.client().base_url());
    let sample = wordnet::sample();
    let (mut report, mut is_accurate) = (String::new(), true);
    for shape in &SHAPES {
        let entries: Vec<Value> = (0..shape.entries).map(|number| entry(shape, &sample, number)).collect();
        let plan = plan(&atoll, shape, &entries).await;
        assert_eq!(plan["shards"], SHARDS, "{plan}");
        let info = load(&cluster, shape, &entries).await;
        let (index, index_bytes) = match (shape.text_index, shape.index_kind) {
            (true, _) => ("index_file_bytes", &info["text_index_status"]["bytes"]),
            (false, "hnsw") => ("hnsw_bytes", &info["index_status"]["bytes"]),
            (false, _) => ("index_file_bytes", &info["index_status"]["bytes"]),
        };

        // A collection's `bytes` cover only PostgreSQL.
        let planned = |field: &str| plan["data"][field].as_f64().unwrap();
        let postgres_bytes = planned("disk_bytes") - planned("index_file_bytes");
        let comparisons = [("postgres_bytes", postgres_bytes, &info["bytes"]), (index, planned(index), index_bytes)];

        for (field, predicted, measured) in comparisons {
            let measured = measured.as_f64().unwrap();
            let error = predicted / measured - 1.0;
            is_accurate &= error.abs() <= TOLERANCE;
            report +=
                &format!("{} {field}: predicted {predicted}, measured {measured}, error {error:+.3}\n", shape.name);
        }
    }
    println!("{report}");
    assert!(is_accurate, "an estimate has an error above {TOLERANCE}:\n{report}");
    cluster.finish(&[]).await;
}

#[tokio::test]
async fn plan_needs_no_cluster() {
    let atoll = CommandLine::new("http://127.0.0.1:1");
    let output = atoll.run(&["plan", "--entries", "100M", "--dimensions", "768"]).await.expect(0);
    output.expect_stdout(&["34 shards on 1 group", "index files", "scan cache", "Assumptions:"]);
    let output = atoll.run(&["plan", "--entries", "1k", "--dimensions", "3", "--writes-per-second", "1000"]).await;
    output.expect(0).expect_stdout(&["idempotency records", "1000 writes per second"]);
    let output = atoll.run(&["plan", "--entries", "1k", "--dimensions", "3000", "--index-kind", "hnsw"]).await;
    output.expect(2).expect_stderr(&["float16"]);
}

/// Returns an entry with English text. Its vector has short components, which parse quickly.
fn entry(shape: &Shape, sample: &[wordnet::SampleEntry], number: usize) -> Value {
    let source = &sample[number % sample.len()];
    let components = source.vector.iter().cycle().skip(number / sample.len()).take(shape.dimensions);
    let vector: Vec<i32> = components.map(|component| (component * 100.0) as i32).collect();
    json!({
        "namespace": format!("tenant-{:04}", number % NAMESPACES),
        "key": format!("document-{number:08}"),
        "value": source.value,
        "metadata": {"source": "wordnet", "position": number, "category": source.namespace},
        "vector": vector,
    })
}

/// Runs `atoll plan` with the average sizes of `entries`.
async fn plan(atoll: &CommandLine, shape: &Shape, entries: &[Value]) -> Value {
    let Shape { entries: count, dimensions, vector_type, index_kind, .. } = shape;
    let mut command = format!(
        "plan --entries {count} --dimensions {dimensions} --vector-type {vector_type} --index-kind {index_kind}"
    );
    for field in ["namespace", "key", "value", "metadata"] {
        let bytes = |entry: &Value| entry[field].as_str().map_or_else(|| entry[field].to_string().len(), str::len);
        command += &format!(" --{field}-bytes {}", entries.iter().map(bytes).sum::<usize>() / count);
    }
    let arguments: Vec<&str> = command.split(' ').chain(shape.text_index.then_some("--text-index")).collect();
    atoll.json(&arguments).await
}

/// Loads a collection, and returns its description once all entries are counted and indexed.
async fn load(cluster: &Cluster, shape: &Shape, entries: &[Value]) -> Value {
    let (client, path) = (cluster.client(), format!("/v1/collections/{}", shape.name));
    let mut settings =
        json!({"dimensions": shape.dimensions, "vector_type": shape.vector_type, "index": {"kind": "none"}});
    client.put(&path, &settings).await.expect(201);
    let lines: String = entries.iter().map(|entry| format!("{entry}\n")).collect();
    assert_eq!(client.import(shape.name, lines).await["written"], shape.entries);

    // Index after the import. The number of segments, each with its own dictionary of terms, then
    // depends less on timing.
    settings["index"]["kind"] = json!(shape.index_kind);
    if shape.text_index {
        settings["text_index"] = json!({"language": "english"});
    }
    client.put(&path, &settings).await.expect(200);
    let status = if shape.text_index { "text_index_status" } else { "index_status" };
    let mut previous_sizes = None;
    poll::until("all entries to be counted and indexed", Duration::from_secs(180), async || {
        let info = client.get(&path).await.expect(200).json();
        let is_indexed = info[status]["state"] == "ready" && info[status]["indexed_entries"] == shape.entries;
        let is_ready = is_indexed && info["entries"] == shape.entries;
        // The first response with a ready HNSW index can have sizes from before the last build.
        let sizes = is_ready.then(|| [info["bytes"].clone(), info[status]["bytes"].clone()]);
        let is_stable = is_ready && sizes == previous_sizes;
        previous_sizes = sizes;
        if is_stable { Ok(info) } else { Err(info.to_string()) }
    })
    .await
}
