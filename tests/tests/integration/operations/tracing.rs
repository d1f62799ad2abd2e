//! Verifies the traces that a coordinator exports with OTLP.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::fixtures::embedding_server::{EmbeddingServer, Reply};
use cluster_tests::fixtures::otlp_collector::{ExportedSpan, OtlpCollector};
use cluster_tests::fixtures::quantized::{self, SEARCH_PATH, near};
use cluster_tests::support::poll;
use cluster_tests::support::processes::{signal, wait_for_exit};
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const PARENT_ID: &str = "00f067aa0ba902b7";
/// Part of the keys, namespaces, values and texts that must not be exported.
const PRIVATE: &str = "private";
const EXPORT_FAILED_LOG: &str = "failed to export traces";
const TIMEOUT: Duration = Duration::from_secs(60);

const WRITE_TRACE: u8 = 1;
const SEARCH_TRACE: u8 = 2;
const READ_TRACE: u8 = 3;
const EXPORT_TRACE: u8 = 4;
const UNSAMPLED_TRACE: u8 = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sampled_requests_export_a_span_for_each_phase_and_worker() {
    let collector = OtlpCollector::start().await;
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("tracing") }
        .workers(2)
        .env("ATOLL__TRACING__OTLP_ENDPOINT", collector.url())
        .env("ATOLL__TRACING__SAMPLE_RATIO", "0")
        // Only the shutdown exports, so the spans are then known to be complete.
        .env("OTEL_BSP_SCHEDULE_DELAY", "3600000")
        .env("RUST_LOG", "info,openraft=error,deadpool=error,atoll_coordinator::http::middleware=debug");
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    quantized::create(&client).await;

    let search = json!({"vector": near(), "all": true, "k": 3});
    post(&client, SEARCH_PATH, &sampled(SEARCH_TRACE), &search).await.expect(200);
    let unsampled = format!("00-{}-{PARENT_ID}-00", trace_id(UNSAMPLED_TRACE));
    post(&client, SEARCH_PATH, &unsampled, &search).await.expect(200);
    let entry =
        |n: u32| json!({"namespace": format!("{PRIVATE}{n}"), "key": PRIVATE, "value": PRIVATE, "vector": near()});
    let batch = json!({"entries": (0..64).map(entry).collect::<Value>()});
    post(&client, "/v1/collections/c/entries", &sampled(WRITE_TRACE), &batch).await.expect(200);
    let read_path = entry_path("c", &format!("{PRIVATE}0"), PRIVATE);
    for (path, trace) in [(read_path.as_str(), READ_TRACE), ("/v1/collections/c/export", EXPORT_TRACE)] {
        client.request(Method::GET, path).header("traceparent", sampled(trace)).send().await.expect(200);
    }

    let pid = cluster.layout().coordinators[0].pid;
    signal(pid, Signal::TERM);
    wait_for_exit(&[pid]).await;
    let spans = collector.spans();
    let traces: BTreeSet<String> = spans.iter().map(|span| span.trace_id.clone()).collect();
    assert_eq!(traces, BTreeSet::from([WRITE_TRACE, SEARCH_TRACE, READ_TRACE, EXPORT_TRACE].map(trace_id)));
    assert!(spans.iter().all(|span| !span.is_error && span.event_count == 0), "{spans:#?}");
    assert!(!format!("{spans:?}").contains(PRIVATE), "{spans:#?}");

    let search_paths = [
        "search",
        "search/cache",
        "search/plan",
        "search/candidates",
        "search/candidates/agent candidates",
        "search/fetch",
        "search/fetch/postgres fetch",
        "search/rerank",
    ];
    assert_tree(&spans, SEARCH_TRACE, "POST /v1/collections/{c}/search", &search_paths);
    assert_tree(&spans, WRITE_TRACE, "POST /v1/collections/{c}/entries", &["write", "write/postgres write"]);
    let entry_route = "GET /v1/collections/{c}/namespaces/{ns}/entries/{key}";
    assert_tree(&spans, READ_TRACE, entry_route, &["read", "read/postgres read"]);
    // An export runs in a task of its own.
    assert_tree(&spans, EXPORT_TRACE, "GET /v1/collections/{c}/export", &["postgres export"]);
    for name in ["agent candidates", "postgres fetch", "postgres write", "postgres export"] {
        assert_calls_cover_the_cluster(&cluster, &spans, name);
    }
    assert_log_has_trace_ids_of_sampled_requests(&cluster);

    cluster.start_member("coordinator-1");
    cluster.wait_until_ready(1).await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_request_is_exported_and_a_dead_collector_fails_no_request() {
    let (collector, embedder) = (OtlpCollector::start().await, EmbeddingServer::start().await);
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("tracing_failures") }
        .workers(1)
        .env("ATOLL__EMBEDDERS__PETS__URL", embedder.url())
        .env("ATOLL__EMBEDDERS__PETS__MODEL", "pet-model")
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url())
        .env("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20token")
        .env("OTEL_SERVICE_NAME", "vectors")
        .env("OTEL_BSP_SCHEDULE_DELAY", "50");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3, "embedder": "pets"})).await.expect(201);

    embedder.script(&[Reply::Status(401)]);
    let response = post(&client, SEARCH_PATH, "00-malformed", &json!({"text": PRIVATE, "all": true})).await.expect(502);
    let server = poll::until("the search's span", TIMEOUT, async || {
        let found = collector.spans().into_iter().find(|span| span.name == "POST /v1/collections/{c}/search");
        found.ok_or_else(|| format!("{:?}", collector.spans()))
    })
    .await;
    assert!(server.is_error && server.parent_id.is_empty(), "{server:#?}");
    assert_eq!(server.attributes["http.response.status_code"], "502");
    assert_eq!(server.attributes["error.type"], response.code());
    assert_eq!(server.attributes["service.name"], "vectors");
    assert_eq!(server.authorization, "Bearer token");
    let spans = collector.spans();
    assert!(spans.iter().any(|span| span.name == "embed" && span.trace_id == server.trace_id), "{spans:#?}");
    assert!(!format!("{spans:?}").contains(PRIVATE), "{spans:#?}");

    drop(collector);
    let search = json!({"vector": [1, 0, 0], "all": true});
    poll::until("a warning about the collector", TIMEOUT, async || {
        client.post(SEARCH_PATH, &search).await.expect(200);
        if coordinator_log(&cluster).contains(EXPORT_FAILED_LOG) { Ok(()) } else { Err("no warning".to_owned()) }
    })
    .await;
    for _ in 0..100 {
        client.post(SEARCH_PATH, &search).await.expect(200);
    }
    assert_eq!(coordinator_log(&cluster).matches(EXPORT_FAILED_LOG).count(), 1);
    cluster.finish(&[EXPORT_FAILED_LOG, "request failed"]).await;
}

fn trace_id(trace: u8) -> String {
    format!("{trace:032x}")
}

/// Returns a `traceparent` header with the `sampled` flag.
fn sampled(trace: u8) -> String {
    format!("00-{}-{PARENT_ID}-01", trace_id(trace))
}

async fn post(client: &TestClient, path: &str, traceparent: &str, body: &Value) -> TestResponse {
    client.request(Method::POST, path).header("traceparent", traceparent).json(body).send().await
}

fn coordinator_log(cluster: &Cluster) -> String {
    std::fs::read_to_string(cluster.dev_dir().join("logs/coordinator-1.log")).unwrap()
}

/// Asserts that a trace has the server span `name` under the client's span, and below it exactly
/// the `expected` paths of span names.
#[track_caller]
fn assert_tree(spans: &[ExportedSpan], trace: u8, name: &str, expected: &[&str]) {
    let spans: Vec<&ExportedSpan> = spans.iter().filter(|span| span.trace_id == trace_id(trace)).collect();
    let server = spans.iter().find(|span| span.parent_id == PARENT_ID).unwrap();
    assert_eq!((server.name.as_str(), server.kind), (name, "SPAN_KIND_SERVER"));
    let attribute = |key: &str| server.attributes[key].as_str();
    assert_eq!(name.split_once(' '), Some((attribute("http.request.method"), attribute("http.route"))));
    assert_eq!((attribute("http.response.status_code"), attribute("service.name")), ("200", "atoll"));

    let mut paths = BTreeSet::new();
    for mut span in spans.iter().filter(|span| span.id != server.id) {
        let mut path = span.name.clone();
        while span.parent_id != server.id {
            span = spans.iter().find(|parent| parent.id == span.parent_id).expect("the parent was exported");
            path = format!("{}/{path}", span.name);
        }
        paths.insert(path);
    }
    assert_eq!(paths, expected.iter().map(ToString::to_string).collect::<BTreeSet<_>>());
}

/// Asserts that the client spans named `name` together cover every worker and shard.
#[track_caller]
fn assert_calls_cover_the_cluster(cluster: &Cluster, spans: &[ExportedSpan], name: &str) {
    let (mut workers, mut shards) = (BTreeSet::new(), BTreeSet::<&str>::new());
    for span in spans.iter().filter(|span| span.name == name) {
        assert_eq!((span.kind, span.attributes["atoll.collection"].as_str()), ("SPAN_KIND_CLIENT", "c"));
        workers.insert((span.attributes["atoll.worker"].clone(), span.attributes["atoll.group"].clone()));
        shards.extend(span.attributes["atoll.shards"].split(','));
    }
    let expected = cluster.layout().workers.into_iter().map(|worker| (worker.name, worker.group));
    assert_eq!(workers, expected.collect::<BTreeSet<_>>(), "{name}");
    assert_eq!(shards, BTreeSet::from(["0", "1", "2", "3"]), "{name}");
}

fn assert_log_has_trace_ids_of_sampled_requests(cluster: &Cluster) {
    let log = coordinator_log(cluster);
    let has_trace_id = |trace| log.contains(&format!(r#""trace_id":"{}""#, trace_id(trace)));
    assert!(has_trace_id(SEARCH_TRACE) && !has_trace_id(UNSAMPLED_TRACE), "{log}");
    assert!(!log.contains("otel."), "an exported span appears in the log: {log}");
}
