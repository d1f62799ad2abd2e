//! Verifies the MCP tools' defaults, their size limit, and the sloppy arguments that they accept.
//! `clients/python/tests/test_mcp.py` covers the protocol and API keys.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::mcp;
use cluster_tests::{SharedCluster, TestClient};
use serde_json::{Value, json};

const MAX_RESULT_CHARS: usize = 24_000;

/// Calls tools on one collection.
struct Agent {
    client: TestClient,
    collection: String,
}

impl Agent {
    async fn new(cluster: &SharedCluster) -> Self {
        let collection = cluster.create_collection("mcp", &json!({"text_index": {}})).await;
        Self { client: cluster.client(), collection }
    }

    async fn try_call(&self, tool: &str, mut arguments: Value) -> Result<String, String> {
        arguments["collection"] = json!(self.collection);
        let outcome = mcp::call(&self.client, tool, &arguments).await;

        let (Ok(text) | Err(text)) = &outcome;
        assert!(text.chars().count() <= MAX_RESULT_CHARS, "{tool}: {} characters", text.chars().count());
        outcome
    }

    async fn call(&self, tool: &str, arguments: Value) -> Value {
        serde_json::from_str(&self.try_call(tool, arguments).await.unwrap()).unwrap()
    }

    async fn write(&self, entries: impl Iterator<Item = Value>) {
        let path = format!("/v1/collections/{}/entries", self.collection);
        self.client.post(&path, &json!({"entries": entries.collect::<Vec<_>>()})).await.expect(200);
    }

    /// Reads all parts of a field of a memory in the default namespace.
    async fn read(&self, key: &str, field: &str) -> String {
        let mut text = String::new();
        let mut offset = json!(0);
        while !offset.is_null() {
            let part = self.call("read_memory", json!({"key": key, "field": field, "offset": offset})).await;
            text.push_str(part["text"].as_str().unwrap());
            offset = part["next_offset"].clone();
        }
        text
    }
}

fn keys(result: &Value) -> Vec<String> {
    result["memories"].as_array().unwrap().iter().map(|memory| memory["key"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_stores_and_finds_a_bare_value() {
    let cluster = SharedCluster::join().await;
    let client = cluster.client();
    client.wait_until_active("memory_entries").await;

    let stored = mcp::call(&client, "store_memory", &json!({"value": "Tea is at four"})).await.unwrap();
    assert!(stored.contains(r#""namespace":"default""#), "{stored}");
    let found = mcp::call(&client, "search_memories", &json!({"text": "tea"})).await.unwrap();
    assert!(found.contains("Tea is at four"), "{found}");

    client.delete("/v1/collections/memory_entries/namespaces/default").await.expect(200);
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_memories_are_shortened_and_can_be_read_completely() {
    let cluster = SharedCluster::join().await;
    let agent = Agent::new(&cluster).await;
    let value = format!("{}the kettle is broken", "\"größer\" filler\n".repeat(3_000));
    let metadata = json!({"body": "x".repeat(40_000), "source": "a.md"});
    let entry =
        |key: u32| json!({"namespace": "default", "key": key.to_string(), "value": value, "metadata": metadata});
    agent.write((0..20).map(entry)).await;

    for (tool, arguments, count) in [
        ("search_memories", json!({"text": "kettle"}), 10),
        ("list_memories", json!({}), 20),
        ("get_memories", json!({"keys": ["0"]}), 1),
    ] {
        let result = agent.call(tool, arguments).await;
        let memory = &result["memories"][0];
        assert_eq!(keys(&result).len(), count, "{tool}");
        assert_eq!(memory["shortened"], json!(["value", "metadata"]), "{tool}");
        assert_eq!(memory["metadata"], json!({"source": "a.md"}), "{tool}");
        assert_eq!(memory["excerpt"].as_str().is_some_and(|text| text.contains("kettle")), tool == "search_memories");
        assert!(result["note"].as_str().unwrap().contains("read_memory"), "{tool}");
    }

    assert_eq!(agent.read("7", "value").await, value);
    assert_eq!(agent.read("7", "metadata").await, metadata.to_string());

    // The cursor of this order would contain the long text.
    let error = agent.try_call("list_memories", json!({"order": "metadata.body:asc", "limit": 1})).await.unwrap_err();
    assert!(error.contains("`order`"), "{error}");
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_without_room_continue_where_they_ended() {
    const COUNT: usize = 120;

    let cluster = SharedCluster::join().await;
    let agent = Agent::new(&cluster).await;
    let names: Vec<String> = (0..COUNT).map(|number| format!("{number:0250}")).collect();
    agent.write(names.iter().map(|name| json!({"namespace": name, "key": name, "value": "tea"}))).await;

    let mut found = Vec::new();
    while found.len() < COUNT {
        let result = agent.call("search_memories", json!({"text": "tea", "k": COUNT, "offset": found.len()})).await;
        assert!((1..COUNT).contains(&keys(&result).len()), "{result}");
        found.extend(keys(&result));
        assert!(found.len() == COUNT || result["note"].as_str().unwrap().contains(&format!("offset {}", found.len())));
    }
    found.sort();
    assert_eq!(found, names);

    for (tool, mut arguments) in
        [("list_memories", json!({"order": "key:asc", "limit": 1_000})), ("list_namespaces", json!({}))]
    {
        let mut listed: Vec<String> = Vec::new();
        loop {
            let page = agent.call(tool, arguments.clone()).await;
            listed.extend(serde_json::from_value(page["namespaces"].clone()).unwrap_or_else(|_| keys(&page)));
            if page["next_cursor"].is_null() {
                break;
            }
            arguments["cursor"] = page["next_cursor"].clone();
        }
        assert_eq!(listed, names, "{tool}");
    }
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_shows_times_and_can_prefer_recent_memories() {
    let cluster = SharedCluster::join().await;
    let agent = Agent::new(&cluster).await;
    for (key, value, date) in
        [("old", "Ada lives in Paris", "2020-01-01"), ("new", "Ada now lives in central Berlin", "2026-01-01")]
    {
        agent.call("store_memory", json!({"key": key, "value": value, "metadata": {"at": date}})).await;
    }

    let plain = agent.call("search_memories", json!({"text": "where does Ada live?"})).await;
    assert_eq!(keys(&plain), ["old", "new"]);
    let time = |rank: usize| plain["memories"][rank]["updated_at"].as_str().unwrap();
    assert!(time(0) < time(1), "{plain}");

    let recent = json!({"text": "where does Ada live?", "recency": {"field": "metadata.at"}});
    assert_eq!(keys(&agent.call("search_memories", recent).await), ["new", "old"]);
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sloppy_arguments_work_and_never_widen_a_call() {
    let cluster = SharedCluster::join().await;
    let agent = Agent::new(&cluster).await;
    let store = json!({"content": "tea", "id": 1, "tags": "work", "metadata": "{\"n\":1}", "ttl": "600", "vector": []});
    agent.call("store_memory", store).await;
    agent.call("store_memory", json!({"text": "tea", "key": "2", "namespace": ""})).await;

    let filter = json!({"must": [{"field": "tags", "eq": "work"}, {"field": "metadata.n", "eq": 1}]}).to_string();
    let search = json!({"query": "tea", "limit": "5", "filter": filter, "prefix": "", "mode": null, "recency": "true"});
    assert_eq!(keys(&agent.call("search_memories", search).await), ["1"]);

    let long_name = "x".repeat(100_000);
    for (tool, arguments, expected) in [
        ("search_memories", json!({"text": "tea", "user_id": "bob"}), "user_id"),
        ("search_memories", json!({"text": "tea", "filter": "{'must': []}"}), "`filter`"),
        (
            "search_memories",
            json!({"text": "tea", "filter": format!(r#"{{"{long_name}":1,"{long_name}":1}}"#)}),
            "(shortened)",
        ),
        ("delete_memories", json!({"keys": ["1"], "namespace": ""}), "requires `namespace`"),
        ("delete_memories", json!({"keys": "", "namespace": "default"}), "missing field `keys`"),
        ("delete_memories", json!({"keys": ["1"], "namespace": "default", "dry_run": true}), "dry_run"),
    ] {
        let error = agent.try_call(tool, arguments).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    for (keys, deleted) in [("*", 0), ("all", 0), ("1,2", 0), ("[\"1\"]", 1), ("2", 1)] {
        let result = agent.call("delete_memories", json!({"namespace": "default", "keys": keys})).await;
        assert_eq!(result["deleted"], deleted, "{keys}");
    }
    cluster.finish();
}
