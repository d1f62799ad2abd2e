//! Verifies that keyword searches find the words that a reader sees, and that repetitive text delays
//! no search. The agent analyzes indexed rows, and the coordinator analyzes the tail and exact scans.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::oracle::sorted_keys;
use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::fixtures::quantized;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};

/// More rows than the agent buffers, so that a write of them becomes a segment.
const FILLER_ENTRIES: usize = 300;
const FILLER: &str = "filler text with several words";
/// Each is also the name of a collection.
const LANGUAGES: [&str; 2] = ["english", "simple"];
/// The name of a collection that keeps accents.
const ACCENTED: &str = "accented";

/// Keys and values.
const VALUES: [(&str, &str); 18] = [
    ("path", "bug in src/billing/invoice.py"),
    ("scattered", "send one invoice per advanced py course"),
    ("file", "see report.pdf"),
    ("class", "java.lang.NullPointerException"),
    ("skills", "knows Python/Django"),
    ("ticket", "ticket INV-20417"),
    ("url", "https://wiki.example.org/setup/printer"),
    ("zurich", "the café in Zürich"),
    ("jose", "Jose called"),
    ("beijing", "我们明天在北京开会"),
    ("opera", "北方的京剧"),
    ("docker", "我们用Docker部署服务"),
    ("seoul", "서울에서 회의를 합니다"),
    ("york", "new cafe in York"),
    ("moved", "we moved to New York last spring"),
    ("log", "2026-03-01T16:00:00Z timeout after 500ms in getUserById"),
    ("mail", "write an e-mail today"),
    ("code", "open lib/search/planner.rs and set cluster.replicas for read/update, Vec<Widget>"),
];

/// Queries and the sorted keys of their hits, in every language.
const QUERIES: [(&str, &[&str]); 27] = [
    ("invoice.py", &["path", "scattered"]),
    ("report", &["file"]),
    ("NullPointerException", &["class"]),
    ("django", &["skills"]),
    ("20417", &["ticket"]),
    ("printer", &["url"]),
    ("planner.rs", &["code"]),
    ("replicas", &["code"]),
    ("update", &["code"]),
    ("Widget", &["code"]),
    ("cafe", &["york", "zurich"]),
    ("zurich", &["zurich"]),
    ("José", &["jose"]),
    ("北京", &["beijing"]),
    ("docker", &["docker"]),
    ("서울", &["seoul"]),
    ("New York", &["moved", "york"]),
    ("\"New York\"", &["moved"]),
    ("\"New York\" cafe", &["moved"]),
    ("\"2026-03-01\"", &["log"]),
    ("\"after 500 ms in get user\"", &["log"]),
    ("\"ms 500\"", &[]),
    ("\"an email today\"", &["mail"]),
    ("\"an mail\"", &[]),
    ("the", &["zurich"]),
    ("refund", &["titled"]),
    ("unindexed", &[]),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn words_and_phrases_are_found_before_and_after_indexing() {
    let cluster = Cluster::start(ClusterOptions::new("text_analysis").workers(1).shards(1)).await;
    let client = cluster.client();
    for language in LANGUAGES {
        create(&client, language, json!({"language": language, "fields": ["value", "metadata.title"]})).await;
    }
    create(&client, ACCENTED, json!({"language": "simple", "fold_accents": false})).await;

    let mut entries = fillers();
    entries.extend(VALUES.map(|(key, value)| entry(key, value)));
    entries.push(json!({"namespace": "n", "key": "titled", "metadata": {"title": "Refund policy", "by": "unindexed"}}));

    quantized::pause(&cluster).await;
    for collection in LANGUAGES.into_iter().chain([ACCENTED]) {
        write(&client, collection, &entries).await;
    }
    check_queries(&client).await;

    quantized::resume(&cluster);
    for collection in LANGUAGES.into_iter().chain([ACCENTED]) {
        keyword::wait_until_indexed(&client, collection, "filler").await;
    }
    check_queries(&client).await;

    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repetitive_values_stop_no_keyword_search() {
    let cluster = Cluster::start(ClusterOptions::new("text_repetitive").workers(1).shards(1)).await;
    let client = cluster.client();
    for collection in ["repetitive", "other"] {
        create(&client, collection, json!({"language": "simple"})).await;
    }
    write(&client, "other", &fillers()).await;

    let units = [("dashes", "0-"), ("dots", "x."), ("han", "北"), ("underscores", "a_")];
    let entries = units.map(|(key, unit)| entry(key, &format!("needle {}", unit.repeat(50_000))));
    let check_searches = async || {
        assert_eq!(find(&client, "repetitive", "needle").await, units.map(|(key, _)| key));
        assert_eq!(find(&client, "repetitive", &"a_".repeat(8_000)).await, ["underscores"]);
        assert_eq!(find(&client, "other", "needle").await, ["later"]);
    };

    quantized::pause(&cluster).await;
    write(&client, "repetitive", &entries).await;
    write(&client, "other", &[entry("later", "needle")]).await;
    check_searches().await;

    quantized::resume(&cluster);
    keyword::wait_until_indexed(&client, "other", "needle").await;
    keyword::wait_until_indexed(&client, "repetitive", "needle").await;
    check_searches().await;

    cluster.finish(&[]).await;
}

async fn check_queries(client: &TestClient) {
    for collection in LANGUAGES {
        for (text, keys) in QUERIES {
            assert_eq!(find(client, collection, text).await, keys, "{collection}: {text}");
        }

        let identifier = search(client, collection, json!({"text": "invoice.py"})).await;
        assert_eq!(identifier[0]["key"], "path", "{collection}: {identifier}");

        let all_words = search(client, collection, json!({"text": "York cafe", "match": "all"})).await;
        assert_eq!(sorted_keys(&all_words), ["york"], "{collection}");
    }

    assert_eq!(find(client, ACCENTED, "cafe").await, ["york"]);
    assert_eq!(find(client, ACCENTED, "CAFÉ").await, ["zurich"]);
    assert!(find(client, ACCENTED, "refund").await.is_empty(), "only the value is indexed by default");
}

/// Creates a collection without vectors, and waits until its text index is built.
async fn create(client: &TestClient, collection: &str, text_index: Value) {
    let settings = json!({"dimensions": null, "text_index": text_index});
    client.put(&format!("/v1/collections/{collection}"), &settings).await.expect(201);

    write(client, collection, &[entry("first", FILLER)]).await;
    keyword::wait_until_indexed(client, collection, "filler").await;
}

fn entry(key: &str, value: &str) -> Value {
    json!({"namespace": "n", "key": key, "value": value})
}

fn fillers() -> Vec<Value> {
    (0..FILLER_ENTRIES).map(|number| entry(&format!("filler{number}"), FILLER)).collect()
}

async fn write(client: &TestClient, collection: &str, entries: &[Value]) {
    keyword::post(client, collection, "entries", &json!({"entries": entries})).await.expect(200);
}

async fn find(client: &TestClient, collection: &str, text: &str) -> Vec<String> {
    sorted_keys(&search(client, collection, json!({"text": text})).await)
}

/// Returns the hits of a search that uses the text index. Asserts that an exact search has the same
/// hits and scores.
async fn search(client: &TestClient, collection: &str, query: Value) -> Value {
    let body = with(&query, json!({"mode": "keyword", "all": true, "include": [], "explain": true}));
    let mut response = keyword::search(client, collection, &body).await;
    assert!(keyword::uses_index(&response), "{collection}: {response}");

    let exact = keyword::search(client, collection, &with(&body, json!({"exact": true}))).await;
    assert_eq!(response["hits"], exact["hits"], "{collection}: {query}");

    response["hits"].take()
}
