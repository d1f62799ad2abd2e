//! Verifies that the agent's attribute index admits every row that a filter matches in PostgreSQL.
//!
//! Each search asks for more hits than there are matches, so a row that the index drops is missed.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::oracle::sorted_keys;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::fixtures::quantized;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const K: usize = 1_000;
const VECTOR: [f32; 4] = [0.5, -0.25, 1.0, 0.0];
/// Every entry contains this word.
const WORD: &str = "row";

const SEEDS: [u64; 3] = [1, 2, 3];
/// Fewer than `K`, and several times as many as the agent buffers outside its segments.
const ROWS_PER_SEED: usize = 900;
const FILTERS_PER_SEED: usize = 100;

const GROUP_NAMES: usize = 20_000;
const PERMITTED_GROUPS: usize = 900;
const MAX_LIST_VALUES: usize = 10_000;
const GROUPS_PER_ENTRY: usize = 5;
const INDEXED_ENTRIES: usize = 3_000;
const TAIL_ENTRIES: usize = 200;

const PATH_HEADS: [&str; 2] = ["a", "\"b.c\""];
const PATH_TAILS: [&str; 8] = ["", "", "", "[]", ".a", "[].a", "[][]", ".\"b.c\"[]"];
/// The order of these times differs from their byte order, and two are the same instant.
const TIMES: [&str; 6] = [
    "1969-12-31T23:59:59.5Z",
    "2020-06-10T05:00:00+14:00",
    "2020-06-09T21:30:00-07:00",
    "2020-06-10T04:30:00Z",
    "2020-06-10T04:30:00.000001Z",
    "2020-06-10T00:00:00-12:00",
];
/// This time is between two microseconds.
const PRECISE_TIME: &str = "2020-06-10T04:30:00.0000005Z";
const SHORT_STRINGS: [&str; 7] = ["x", "xy", "é%", "北", "1", "2020-06-10", "2020-02-31T00:00:00Z"];
/// The index abbreviates an entry's value after 32 bytes, and any other string after 160.
const LONG_STRING_BYTES: [usize; 7] = [31, 32, 158, 159, 160, 161, 200];
const NUMBERS: &str = "[0, 1, 1.0, 2, 10, -1, -0.5, 0.1, 1e-7, 1e20, 9007199254740992, 9007199254740993, \
    -9007199254740993, 18446744073709551615]";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn indexed_searches_return_the_rows_that_a_list_returns() {
    let cluster = start("attribute_index_random").await;
    for seed in SEEDS {
        check_random_filters(&cluster.client(), seed).await;
    }

    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_list_of_groups_is_served_by_the_index() {
    let cluster = start("attribute_index_groups").await;
    let client = cluster.client();
    let mut rng = SeededRng::new(4);
    let entries: Vec<Value> = (0..INDEXED_ENTRIES + TAIL_ENTRIES).map(|key| entry_with_groups(key, &mut rng)).collect();
    let (indexed, tail) = entries.split_at(INDEXED_ENTRIES);

    load(&client, "c", indexed).await;
    check_permitted_groups(&client, indexed).await;

    quantized::pause(&cluster).await;
    keyword::post(&client, "c", "entries", &json!({"entries": tail})).await.expect(200);
    check_permitted_groups(&client, &entries).await;
    check_longest_lists(&client, &entries).await;

    quantized::resume(&cluster);
    cluster.finish(&[]).await;
}

async fn start(name: &'static str) -> Cluster {
    Cluster::start(ClusterOptions::new(name).workers(1).shards(1).without_cache()).await
}

/// Creates a collection with `entries`, and waits until they are indexed.
async fn load(client: &TestClient, collection: &str, entries: &[Value]) {
    let settings = json!({"dimensions": VECTOR.len(), "text_index": {"fields": ["metadata.text"]}});
    client.put(&format!("/v1/collections/{collection}"), &settings).await.expect(201);

    let lines: String = entries.iter().map(|entry| format!("{entry}\n")).collect();
    let summary = client.import(collection, lines).await;
    assert_eq!(summary["written"], entries.len(), "{summary}");

    quantized::wait_until_indexed(client, collection, &VECTOR).await;
    keyword::wait_until_indexed(client, collection, WORD).await;
}

/// Asserts that a search of all namespaces returns `expected`, and that each of its rankings used one
/// of the `strategies`.
async fn assert_hits(client: &TestClient, collection: &str, body: &Value, strategies: &[&str], expected: &[String]) {
    let body = with(body, json!({"all": true, "k": K, "include": []}));
    let response = keyword::search(client, collection, &body).await;

    let counts = response["plan"]["strategies"].as_object().unwrap();
    let used: Vec<&str> = counts.iter().filter(|(_, shards)| **shards != 0).map(|(name, _)| name.as_str()).collect();
    assert_eq!(BTreeSet::from_iter(used), BTreeSet::from_iter(strategies.iter().copied()), "{collection}: {body}");

    let found = sorted_keys(&response["hits"]);
    let missing: Vec<&String> = expected.iter().filter(|key| found.binary_search(key).is_err()).collect();
    assert!(missing.is_empty(), "{collection}: {body} misses {missing:?}");
    assert_eq!(found.len(), expected.len(), "{collection}: {body}");
}

fn entry_with_groups(key: usize, rng: &mut SeededRng) -> Value {
    let groups: BTreeSet<String> = (0..GROUPS_PER_ENTRY).map(|_| format!("g{}", rng.below(GROUP_NAMES))).collect();
    let vector = rng.vector(VECTOR.len());

    json!({"namespace": "n", "key": key.to_string(), "vector": vector, "tags": groups,
        "metadata": {"acl": groups, "text": WORD}})
}

async fn check_permitted_groups(client: &TestClient, entries: &[Value]) {
    let permitted: BTreeSet<String> = (0..PERMITTED_GROUPS).map(|number| format!("g{}", number * 7)).collect();
    let is_permitted = |group: &Value| permitted.contains(group.as_str().unwrap());
    let matches = entries.iter().filter(|entry| entry["tags"].as_array().unwrap().iter().any(is_permitted));
    let expected = sorted_keys(&matches.cloned().collect::<Value>());
    assert!((1..K).contains(&expected.len()), "{} entries match", expected.len());

    for field in ["metadata.acl", "tags"] {
        let filter = json!({"must": [{"field": field, "any": permitted}]});
        for (query, strategies) in [
            (json!({"vector": VECTOR}), vec!["quantized"]),
            (json!({"mode": "keyword", "text": WORD}), vec!["text_index"]),
            (json!({"mode": "hybrid", "text": WORD, "vector": VECTOR}), vec!["quantized", "text_index"]),
            (json!({"mode": "hybrid", "text": WORD, "vector": VECTOR, "exact": true}), vec!["exact"]),
        ] {
            assert_hits(client, "c", &with(&query, json!({"filter": filter})), &strategies, &expected).await;
        }
    }
}

/// Checks lists of the maximum length, most of whose values match nothing.
async fn check_longest_lists(client: &TestClient, entries: &[Value]) {
    let padded = |names: Vec<String>| -> Vec<String> {
        names.into_iter().chain((0..).map(|number| format!("absent{number}"))).take(MAX_LIST_VALUES).collect()
    };
    let groups = padded((0..100).map(|number| format!("g{number}")).collect());
    let keys = padded((0..entries.len()).step_by(20).map(|key| key.to_string()).collect());

    for (field, operator, member, list) in [
        ("metadata.acl", "any", "tags", &groups),
        ("metadata.acl", "in", "tags", &groups),
        ("tags", "any", "tags", &groups),
        ("key", "in", "key", &keys),
    ] {
        let listed: BTreeSet<&str> = list.iter().map(String::as_str).collect();
        let is_match = |entry: &&Value| {
            let values = entry[member].as_array().map_or(std::slice::from_ref(&entry[member]), Vec::as_slice);
            values.iter().any(|value| listed.contains(value.as_str().unwrap()))
        };
        let expected = sorted_keys(&entries.iter().filter(is_match).cloned().collect::<Value>());
        assert!((1..K).contains(&expected.len()), "{} entries match", expected.len());

        let scoped = json!({"all": true, "filter": {"must": [{"field": field, operator: list}]}});
        for query in
            [json!({"vector": VECTOR}), json!({"mode": "hybrid", "vector": VECTOR, "text": WORD, "exact": true})]
        {
            let body = with(&with(&scoped, query), json!({"k": K, "include": []}));
            assert_eq!(sorted_keys(&keyword::search(client, "c", &body).await["hits"]), expected, "{field} {operator}");
        }

        let counted = keyword::post(client, "c", "entries/count", &scoped).await.expect(200).json();
        assert_eq!(counted["count"], expected.len(), "{field} {operator}");
    }
}

async fn check_random_filters(client: &TestClient, seed: u64) {
    let collection = format!("seed{seed}");
    let mut generator = Generator::new(seed);
    let entries: Vec<Value> = (0..ROWS_PER_SEED).map(|number| generator.entry(number)).collect();
    load(client, &collection, &entries).await;

    let page = keyword::post(client, &collection, "entries/list", &json!({"all": true})).await.expect(200).json();
    generator.stored = page["entries"].as_array().unwrap().clone();

    let mut selective_filters = 0;
    for _ in 0..FILTERS_PER_SEED {
        let filter = generator.filter(1);
        let list = json!({"all": true, "filter": filter, "limit": K, "include": []});
        let page = keyword::post(client, &collection, "entries/list", &list).await.expect(200).json();
        let expected = sorted_keys(&page["entries"]);
        selective_filters += usize::from((1..ROWS_PER_SEED).contains(&expected.len()));

        let by_vector = json!({"vector": VECTOR, "filter": filter});
        assert_hits(client, &collection, &by_vector, &["quantized"], &expected).await;

        let by_keyword = json!({"mode": "keyword", "text": WORD, "filter": filter});
        assert_hits(client, &collection, &by_keyword, &["text_index"], &expected).await;
    }

    assert!(selective_filters >= FILTERS_PER_SEED / 3, "only {selective_filters} filters match some but not all rows");
}

/// Generates entries and filters from few distinct values, so that operands often equal stored values.
struct Generator {
    rng: SeededRng,
    numbers: Vec<Value>,
    /// Stored entries, which supply the operands for keys and times.
    stored: Vec<Value>,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Self { rng: SeededRng::new(seed), numbers: serde_json::from_str(NUMBERS).unwrap(), stored: Vec::new() }
    }

    fn entry(&mut self, number: usize) -> Value {
        let key = format!("{}#{number}", self.label());
        let value = (self.rng.below(8) > 0).then(|| self.string());
        let tags: BTreeSet<String> = (0..self.rng.below(4)).map(|_| self.label()).collect();
        let created_at = self.pick(&TIMES[1..]);
        let vector = self.rng.vector(VECTOR.len());

        let mut metadata = json!({"text": WORD});
        for name in ["a", "b.c"] {
            if self.rng.below(8) > 0 {
                metadata[name] = self.json(3);
            }
        }

        json!({"namespace": format!("n{}", number % 3), "key": key, "value": value, "tags": tags,
            "created_at": created_at, "vector": vector, "metadata": metadata})
    }

    fn json(&mut self, depth: usize) -> Value {
        match self.rng.below(5) {
            0 | 1 if depth > 0 => (0..self.rng.below(4)).map(|_| self.json(depth - 1)).collect(),
            2 if depth > 0 => {
                let name = self.pick(&["a", "a", "b.c"]);
                let member = self.json(depth - 1);
                json!({name: member})
            }
            _ => self.scalar(),
        }
    }

    fn filter(&mut self, depth: usize) -> Value {
        let mut filter = json!({});
        for _ in 0..self.pick(&[1, 1, 1, 2]) {
            let section = self.pick(&["must", "should", "must_not"]);
            let clauses: Value = (0..self.pick(&[1, 1, 2])).map(|_| self.clause(depth)).collect();
            filter[section] = clauses;
        }

        filter
    }

    fn clause(&mut self, depth: usize) -> Value {
        match self.rng.below(12) {
            0 | 1 if depth > 0 => {
                let nested = self.filter(depth - 1);
                json!({"filter": nested})
            }
            2 => self.condition("tags", &["any", "all", "prefix", "contains"]),
            3 => self.condition("key", &["range", "prefix", "contains"]),
            4 => self.condition("value", &["prefix", "contains"]),
            5 => {
                let field = self.pick(&["created_at", "created_at", "updated_at"]);
                self.condition(field, &["range", "range", "range"])
            }
            _ => {
                let field = format!("metadata.{}{}", self.pick(&PATH_HEADS), self.pick(&PATH_TAILS));
                self.condition(&field, &["any", "all", "range", "range", "range", "prefix", "contains"])
            }
        }
    }

    /// Returns a condition with an operator that every field has, or with one of `further_operators`.
    fn condition(&mut self, field: &str, further_operators: &[&'static str]) -> Value {
        let operators = [&["eq", "ne", "in", "not_in", "exists"][..], further_operators].concat();
        let operator = self.pick(&operators);

        let operand: Value = match operator {
            "eq" | "ne" => self.operand(field),
            "exists" => Value::Bool(self.rng.below(2) == 0),
            "prefix" | "contains" => Value::String(self.fragment()),
            "range" => self.range(field),
            // Each value of `all` can count toward the limit of conditions.
            "all" => (0..self.rng.below(3)).map(|_| self.operand(field)).collect(),
            // A list of more than 8 values has its own form in SQL.
            _ => (0..self.pick(&[0, 1, 3, 9, 20])).map(|_| self.operand(field)).collect(),
        };

        json!({"field": field, operator: operand})
    }

    fn range(&mut self, field: &str) -> Value {
        let is_metadata = field.starts_with("metadata.");
        let is_numeric = self.rng.below(3) == 0;

        let mut range = json!({});
        for _ in 0..=self.rng.below(2) {
            let comparison = self.pick(&["gt", "gte", "lt", "lte"]);
            range[comparison] = match (is_metadata, is_numeric) {
                (true, true) => self.number(),
                (true, false) => Value::String(self.string()),
                (false, _) => self.operand(field),
            };
        }

        range
    }

    fn operand(&mut self, field: &str) -> Value {
        match field {
            "key" | "created_at" | "updated_at" if self.rng.below(2) == 0 => {
                let position = self.rng.below(self.stored.len());
                self.stored[position][field].clone()
            }
            "created_at" | "updated_at" => Value::from(self.time()),
            "key" | "tags" => Value::String(self.label()),
            "value" => Value::String(self.string()),
            _ => self.scalar(),
        }
    }

    fn scalar(&mut self) -> Value {
        match self.rng.below(8) {
            0 => self.pick(&[None, Some(false), Some(true)]).map_or(Value::Null, Value::Bool),
            1..4 => self.number(),
            _ => Value::String(self.string()),
        }
    }

    fn number(&mut self) -> Value {
        let position = self.rng.below(self.numbers.len());

        self.numbers[position].clone()
    }

    /// Returns an operand for `prefix` or `contains`.
    fn fragment(&mut self) -> String {
        match self.rng.below(2) {
            0 => self.pick(&["", "x", "y", "é", "%", "2020", "-06", "#1"]).to_owned(),
            _ => self.label(),
        }
    }

    fn string(&mut self) -> String {
        if self.rng.below(15) == 0 { String::new() } else { self.label() }
    }

    /// Returns a string that is valid as a tag.
    fn label(&mut self) -> String {
        match self.rng.below(3) {
            0 => self.pick(&SHORT_STRINGS).to_owned(),
            1 => self.time().to_owned(),
            _ => "x".repeat(self.pick(&LONG_STRING_BYTES)) + self.pick(&["", "y", "é"]),
        }
    }

    fn time(&mut self) -> &'static str {
        if self.rng.below(8) == 0 { PRECISE_TIME } else { self.pick(&TIMES) }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len())]
    }
}
