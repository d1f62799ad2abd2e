//! The collection and the entries that the resharding tests share.

#![allow(clippy::unwrap_used)]

use cluster_tests::TestClient;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet::{self, SampleEntry};
use serde_json::{Map, Value, json};

pub(super) const COLLECTION: &str = "c";
pub(super) const DIMENSIONS: usize = 8;
/// The namespace that the tests spread.
pub(super) const LARGE: &str = "large";
/// The namespace that the tests isolate.
pub(super) const TENANT: &str = "tenant";
/// The tag of all entries that [`load`] imports.
pub(super) const LOADED_TAG: &str = "loaded";
const SMALL_NAMESPACES: usize = 64;
const WORDS: [&str; 7] = ["reef", "lagoon", "coral", "island", "tide", "wave", "sand"];

/// Returns all namespaces, sorted.
pub(super) fn namespaces() -> Vec<String> {
    let small = (0..SMALL_NAMESPACES).map(|number| format!("n{number:02}"));
    [LARGE.to_owned()].into_iter().chain(small).chain([TENANT.to_owned()]).collect()
}

/// Creates the collection, and imports entries with unique keys and vector components in -1 to 1.
pub(super) async fn load(client: &TestClient) -> Vec<SampleEntry> {
    let settings = json!({"dimensions": DIMENSIONS, "metric": "l2", "text_index": {"language": "english"}});
    client.put(&path(""), &settings).await.expect(201);
    let (mut rng, mut entries) = (SeededRng::new(3), Vec::new());
    for namespace in namespaces() {
        let count = match namespace.as_str() {
            LARGE => 240,
            TENANT => 60,
            _ => 5,
        };
        for number in 0..count {
            let words: Vec<&str> = (0..2 + number % 9).map(|_| WORDS[rng.below(WORDS.len())]).collect();
            entries.push(SampleEntry {
                namespace: namespace.clone(),
                key: format!("{namespace}-{number:03}"),
                value: words.join(" "),
                metadata: Map::from_iter([("doc".to_owned(), json!(rng.below(12)))]),
                tags: vec![LOADED_TAG.to_owned()],
                vector: rng.vector(DIMENSIONS),
            });
        }
    }
    assert_eq!(client.import(COLLECTION, wordnet::ndjson(&entries)).await["written"], entries.len());
    entries
}

/// Returns the path of one of the collection's endpoints.
pub(super) fn path(suffix: &str) -> String {
    format!("/v1/collections/{COLLECTION}{suffix}")
}

/// Posts to one of the collection's endpoints, which must respond with 200.
pub(super) async fn post(client: &TestClient, suffix: &str, body: &Value) -> Value {
    client.post(&path(suffix), body).await.expect(200).json()
}

/// Returns the entries of a list request's page and of all following pages.
pub(super) async fn list_to_end(client: &TestClient, mut request: Value) -> Vec<Value> {
    let mut entries = Vec::new();
    loop {
        let page = post(client, "/entries/list", &request).await;
        entries.extend_from_slice(page["entries"].as_array().unwrap());
        if page["next_cursor"].is_null() {
            return entries;
        }
        request["cursor"] = page["next_cursor"].clone();
    }
}

/// Returns all entries with all fields, ordered by namespace and key.
pub(super) async fn stored_entries(client: &TestClient) -> Vec<Value> {
    let include = ["value", "metadata", "tags", "vector"];
    list_to_end(client, json!({"all": true, "order": "key:asc", "limit": 500, "include": include})).await
}

/// Returns the fields of a write's response that a retry must repeat.
pub(super) fn outcome(response: &Value) -> [Value; 3] {
    ["results", "deleted", "updated"].map(|field| response[field].clone())
}

/// Asserts that two long lists are equal, and prints only their first difference.
#[track_caller]
pub(super) fn assert_same(actual: &[Value], expected: &[Value], context: &str) {
    for (index, (actual, expected)) in actual.iter().zip(expected).enumerate() {
        assert_eq!(actual, expected, "{context}: item {index}");
    }
    assert_eq!(actual.len(), expected.len(), "{context}");
}
