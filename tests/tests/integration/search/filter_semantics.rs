//! Verifies which entries a filter matches: in fixed examples, and for random filters against a
//! reference evaluator.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::seeded::SeededRng;
use cluster_tests::fixtures::quantized;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::cmp::Ordering;
use std::time::Duration;

const ENTRIES: &str = "/v1/collections/c/entries";
const RANDOM_ENTRIES: usize = 60;
const RANDOM_FILTERS: usize = 300;
const PATH_HEADS: [&str; 2] = ["a", "\"b.c\""];
const PATH_TAILS: [&str; 6] = ["", "[]", ".a", "[].a", "[][]", ".\"b.c\"[]"];
const INDEX_TIMEOUT: Duration = Duration::from_secs(60);

/// RFC 3339 times, each with its rank in time. Their byte order is different.
const INSTANTS: [(&str, u8); 6] = [
    ("0000-02-29T00:00:00Z", 0),
    ("2026-06-10t05:00:00+23:59", 1),
    ("2026-06-09T21:30:00-07:00", 2),
    ("2026-06-10T04:30:00Z", 2),
    ("2026-06-10 04:30:00.000000001z", 3),
    ("9999-12-31T23:59:60-00:30", 4),
];
const OTHER_STRINGS: [&str; 7] = ["", "x", "xy", "é%", "2026-06-10", "2026-02-31T00:00:00Z", "2100-02-29T00:00:00Z"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filters_match_the_documented_entries() {
    let options = ClusterOptions::new("filter_semantics").workers(1).without_cache();
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..options }).await;
    let client = cluster.client();
    let entries = load(&client).await;
    random_filters_agree_with_reference(&client, &entries).await;
    prefilter_passes_every_match(&client, &entries).await;
    reported_problems_are_solved(&client).await;
    examples_match(&client).await;
    cluster.finish(&[]).await;
}

/// All strings differ only at their end, which their terms do not hold. The matching entries are the farthest,
/// so a search finds them in its first round only if the agent has evaluated the filter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rare_condition_on_long_strings_needs_no_exact_scan() {
    let cluster = Cluster::start(ClusterOptions::new("filter_long_strings").workers(1).shards(1)).await;
    let client = cluster.client();
    let long = |end: &str| format!("{}{end}", "é".repeat(100));

    let mut rng = SeededRng::new(3);
    let entry = |key: String, end: &str, vector: Vec<f32>| {
        let text = long(end);
        let metadata = json!({"summary": text, "parts": ["short", text]});
        json!({"namespace": "n", "key": key, "value": text, "metadata": metadata, "tags": [text], "vector": vector})
    };
    let mut entries = vec![entry("rare".to_owned(), "E-1042", quantized::far())];
    entries.extend((0..3_000).map(|key| entry(format!("b{key}"), "common", rng.vector(quantized::near().len()))));

    client.put("/v1/collections/c", &json!({"dimensions": quantized::near().len()})).await.expect(201);
    let summary = client.import("c", entries.iter().map(|entry| format!("{entry}\n")).collect::<String>()).await;
    assert_eq!(summary["written"], entries.len(), "{summary}");
    quantized::wait_until_indexed(&client, "c", &quantized::near()).await;

    for field in ["value", "metadata.summary", "metadata.parts", "tags"] {
        for filter in [
            json!({"must": [{"field": field, "contains": "E-1042"}]}),
            json!({"must": [{"field": field, "prefix": long("E-")}]}),
            json!({"must": [{"field": field, "eq": long("E-1042")}]}),
            json!({"must_not": [{"field": field, "contains": "common"}]}),
        ] {
            let mut search = quantized::request(&quantized::near());
            search["filter"] = filter.clone();
            let response = client.post(quantized::SEARCH_PATH, &search).await.expect(200).json();

            assert_eq!(response["hits"].as_array().unwrap().len(), 1, "{filter}");
            assert_eq!(quantized::foreground_keys(&response), ["rare"], "{filter}");
            assert!(quantized::is_fully_indexed(&response), "{filter}: {}", response["explain"]);
            assert_eq!(quantized::shards(&response)[0]["run"]["refined"], 1, "{filter}: {}", response["explain"]);
        }
    }

    cluster.finish(&[]).await;
}

/// Checks the inputs with which users of other vector stores got wrong results.
async fn reported_problems_are_solved(client: &TestClient) {
    let path = "/v1/collections/cases";
    client.put(path, &json!({"dimensions": 3})).await.expect(201);
    let entries = [
        ("wiki", "salaries", json!({"labels": ["hr", "secret"]})),
        ("wiki", "menu", json!({"labels": ["canteen"]})),
        ("diary", "call", json!({"at": "2026-06-09T21:30:00-07:00"})),
        ("logs", "e1", json!({"service.name": "billing"})),
        ("mail", "m1", json!({"to": [{"name": "Ines"}, {"name": "Tomek"}]})),
    ]
    .map(|(namespace, key, metadata)| json!({"namespace": namespace, "key": key, "metadata": metadata, "vector": [1, 0, 0]}));
    client.post(&format!("{path}/entries"), &json!({"entries": entries})).await.expect(200);
    for (namespace, condition, count) in [
        ("wiki", json!({"field": "metadata.labels", "not_in": ["secret"]}), 1),
        ("wiki", json!({"field": "metadata.labels", "eq": "hr"}), 1),
        ("diary", json!({"field": "metadata.at", "range": {"gte": "2026-06-10T00:00:00Z"}}), 1),
        ("logs", json!({"field": "metadata.\"service.name\"", "eq": "billing"}), 1),
        ("mail", json!({"field": "metadata.to[].name", "eq": "Tomek"}), 1),
        ("wiki", json!({"field": "metadata.doc", "in": []}), 0),
    ] {
        let filter = json!({"must": [condition]});
        let search = json!({"namespaces": [namespace], "vector": [1, 0, 0], "filter": filter});
        let found = client.post(&format!("{path}/search"), &search).await.expect(200).json();
        assert_eq!(found["hits"].as_array().unwrap().len(), count, "{filter}");
        let body = json!({"namespace": namespace, "filter": filter});
        let counted = client.post(&format!("{path}/entries/count"), &body).await.expect(200).json();
        assert_eq!(counted["count"], count, "{filter}");
    }
    let others = json!({"namespace": "wiki", "filter": {"must": [{"field": "metadata.labels", "not_in": ["secret"]}]}});
    assert_eq!(client.post(&format!("{path}/entries/delete"), &others).await.expect(200).json()["deleted"], 1);
    client.get(&format!("{path}/namespaces/wiki/entries/salaries")).await.expect(200);
}

async fn examples_match(client: &TestClient) {
    let entries = [
        ("call", json!({"at": "2026-06-09T21:30:00-07:00", "to": [{"name": "Ines"}, {"name": "Tomek"}]})),
        ("menu", json!({"labels": ["canteen"], "at": "2026-02-31T00:00:00Z", "source": "/handbook/menu"})),
        ("salaries", json!({"labels": ["hr", "secret"], "service.name": "billing", "levels": [1, 9]})),
    ]
    .map(|(key, metadata)| {
        json!({"namespace": "wiki", "key": key, "metadata": metadata, "tags": [key], "vector": quantized::far()})
    });
    client.post(ENTRIES, &json!({"entries": entries})).await.expect(200);
    for (condition, keys) in [
        (json!({"field": "metadata.labels", "not_in": ["secret"]}), vec!["call", "menu"]),
        (json!({"field": "metadata.labels", "eq": "hr"}), vec!["salaries"]),
        (json!({"field": "metadata.levels", "range": {"gt": 8}}), vec!["salaries"]),
        (json!({"field": "metadata.levels", "range": {"gt": 1, "lt": 9}}), vec![]),
        (json!({"field": "metadata.at", "range": {"gte": "2026-06-10T00:00:00Z"}}), vec!["call"]),
        (json!({"field": "metadata.\"service.name\"", "eq": "billing"}), vec!["salaries"]),
        (json!({"field": "metadata.to[].name", "eq": "Tomek"}), vec!["call"]),
        (json!({"field": "metadata.to[].name", "all": ["Ines", "Tomek"]}), vec!["call"]),
        (json!({"field": "metadata.doc", "in": []}), vec![]),
        (json!({"field": "metadata.doc", "not_in": []}), vec!["call", "menu", "salaries"]),
        (json!({"field": "metadata.source", "contains": "/handbook/"}), vec!["menu"]),
        (json!({"field": "tags", "contains": "al"}), vec!["call", "salaries"]),
        (json!({"field": "key", "contains": "en"}), vec!["menu"]),
    ] {
        assert_eq!(list(client, "wiki", &json!({"must": [condition]})).await, keys, "{condition}");
    }
    let vacuous = json!({"namespace": "wiki", "filter": {"must": [{"field": "key", "contains": ""}]}});
    client.post(&format!("{ENTRIES}/delete"), &vacuous).await.expect(422);
}

/// Writes background entries, and returns random entries that are nearer to the query than all of
/// them.
async fn load(client: &TestClient) -> Vec<Value> {
    let (mut rng, dimensions) = (SeededRng::new(7), quantized::near().len());
    client.put("/v1/collections/c", &json!({"dimensions": dimensions})).await.expect(201);
    let background = (0..quantized::BACKGROUND_ENTRIES).map(|key| {
        let vector = rng.vector(dimensions);
        format!("{}\n", json!({"namespace": "n", "key": format!("b{key}"), "vector": vector}))
    });
    assert_eq!(client.import("c", background.collect::<String>()).await["written"], quantized::BACKGROUND_ENTRIES);
    let entries: Vec<Value> = (0..RANDOM_ENTRIES).map(|number| random_entry(&mut rng, number)).collect();
    client.post(ENTRIES, &json!({"entries": entries})).await.expect(200);
    quantized::wait_until_indexed(client, "c", &quantized::near()).await;
    entries
}

fn matching_keys<'a>(filter: &Value, entries: &'a [Value]) -> Vec<&'a str> {
    entries.iter().filter(|entry| filter_matches(filter, entry)).map(|entry| entry["key"].as_str().unwrap()).collect()
}

/// Searches for values that each path has, with the list operators, in the agent's index.
async fn prefilter_passes_every_match(client: &TestClient, entries: &[Value]) {
    for field in PATH_HEADS.iter().flat_map(|head| PATH_TAILS.map(|tail| format!("metadata.{head}{tail}"))) {
        let stored = entries.iter().map(|entry| scalars_at(entry, &field)).filter(|scalars| !scalars.is_empty());
        for scalars in stored.take(3) {
            for operator in ["in", "any", "all"] {
                let filter = json!({"must": [{"field": field, operator: scalars}]});
                let mut search = quantized::request(&quantized::near());
                search["filter"] = filter.clone();
                (search["k"], search["include"]) = (json!(100), json!([]));
                let response = poll::until("the quantized index to serve a search", INDEX_TIMEOUT, async || {
                    let response = client.post(quantized::SEARCH_PATH, &search).await.expect(200).json();
                    let is_indexed =
                        response["plan"]["strategies"]["quantized"] == 1 && quantized::is_fully_indexed(&response);
                    if is_indexed { Ok(response) } else { Err(format!("{filter}: {}", response["explain"])) }
                })
                .await;
                assert_eq!(quantized::foreground_keys(&response), matching_keys(&filter, entries), "{filter}");
            }
        }
    }
}

async fn random_filters_agree_with_reference(client: &TestClient, entries: &[Value]) {
    let mut rng = SeededRng::new(8);
    for _ in 0..RANDOM_FILTERS {
        let filter = random_filter(&mut rng, 1);
        let expected = matching_keys(&filter, entries);
        assert_eq!(list(client, "random", &filter).await, expected, "list: {filter}");
        // The random entries are nearer than all background entries, so every match must be a hit.
        let search = json!({"vector": quantized::near(), "all": true, "k": 100, "include": [], "filter": filter});
        let response = client.post(quantized::SEARCH_PATH, &search).await.expect(200).json();
        assert_eq!(quantized::foreground_keys(&response), expected, "search: {filter}");
    }
}

async fn list(client: &TestClient, namespace: &str, filter: &Value) -> Vec<String> {
    let body = json!({"namespace": namespace, "filter": filter, "limit": 100});
    let page = client.post(&format!("{ENTRIES}/list"), &body).await.expect(200).json();
    page["entries"].as_array().unwrap().iter().map(|entry| entry["key"].as_str().unwrap().to_owned()).collect()
}

fn pick<T: Copy>(rng: &mut SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len())]
}

fn random_list(rng: &mut SeededRng, mut element: impl FnMut(&mut SeededRng) -> Value) -> Value {
    (0..rng.below(4)).map(|_| element(rng)).collect()
}

fn random_string(rng: &mut SeededRng) -> Value {
    json!(if rng.below(2) == 0 { pick(rng, &INSTANTS).0 } else { pick(rng, &OTHER_STRINGS) })
}

fn random_number(rng: &mut SeededRng) -> Value {
    json!(rng.below(4))
}

fn random_scalar(rng: &mut SeededRng) -> Value {
    match rng.below(8) {
        0 => json!(pick(rng, &[None, Some(true)])),
        1..4 => random_number(rng),
        _ => random_string(rng),
    }
}

/// Returns a string that may be a tag, a key, or a part of one.
fn random_label(rng: &mut SeededRng) -> Value {
    json!(pick(rng, &["k0", "k01", "k12", "1"]))
}

fn random_value(rng: &mut SeededRng, depth: usize) -> Value {
    match rng.below(3) {
        0 if depth > 0 => random_list(rng, |rng| random_value(rng, depth - 1)),
        1 if depth > 0 => json!({pick(rng, &["a", "a", "b.c"]): random_value(rng, depth - 1)}),
        _ => random_scalar(rng),
    }
}

fn random_entry(rng: &mut SeededRng, number: usize) -> Value {
    let metadata = json!({"a": random_value(rng, 3), "b.c": random_list(rng, |rng| random_value(rng, 2))});
    let tags: Vec<&str> = ["k0", "k12"].into_iter().filter(|_| rng.below(2) == 0).collect();
    let vector: Vec<f32> = quantized::near().iter().map(|x| x + 0.02 * rng.unit()).collect();
    json!({"namespace": "random", "key": format!("k{number:02}"), "metadata": metadata, "tags": tags, "vector": vector})
}

fn random_filter(rng: &mut SeededRng, depth: usize) -> Value {
    let mut filter = json!({});
    for _ in 0..=rng.below(2) {
        let clauses = (0..pick(rng, &[0, 1, 1, 1, 1, 2])).map(|_| match rng.below(5) {
            0 if depth > 0 => json!({"filter": random_filter(rng, depth - 1)}),
            _ => random_condition(rng),
        });
        let clauses: Value = clauses.collect();
        filter[pick(rng, &["must", "should", "must_not"])] = clauses;
    }
    filter
}

fn random_condition(rng: &mut SeededRng) -> Value {
    if rng.below(6) == 0 {
        let operator = pick(rng, &["eq", "ne", "prefix", "contains"]);
        return json!({"field": pick(rng, &["key", "tags"]), operator: random_label(rng)});
    }
    let operators = ["eq", "ne", "in", "not_in", "any", "all", "range", "range", "exists", "prefix", "contains"];
    let operator = pick(rng, &operators);
    let operand = match operator {
        "eq" | "ne" => random_scalar(rng),
        "exists" => json!(rng.below(2) == 0),
        "prefix" | "contains" => json!(pick(rng, &["", "x", "y", "%", "2026", "-06"])),
        "range" => {
            let bound = if rng.below(3) == 0 { random_number } else { random_string };
            (0..=rng.below(2)).map(|_| (pick(rng, &["gt", "gte", "lt", "lte"]), bound(rng))).collect()
        }
        _ => random_list(rng, random_scalar),
    };
    let (head, tail) = (pick(rng, &PATH_HEADS), pick(rng, &PATH_TAILS));
    json!({"field": format!("metadata.{head}{tail}"), operator: operand})
}

fn filter_matches(filter: &Value, entry: &Value) -> bool {
    let matches = |clause: &Value| match clause.get("filter") {
        Some(nested) => filter_matches(nested, entry),
        None => condition_matches(clause, entry),
    };
    elements(&filter["must"]).iter().all(matches)
        && !elements(&filter["must_not"]).iter().any(matches)
        && filter.get("should").is_none_or(|should| elements(should).iter().any(matches))
}

fn condition_matches(condition: &Value, entry: &Value) -> bool {
    let field = condition["field"].as_str().unwrap();
    let (operator, operand) = condition.as_object().unwrap().iter().find(|(name, _)| *name != "field").unwrap();
    let values = values_at(entry, field);
    let scalars = scalars_at(entry, field);
    let has = |wanted: &Value| scalars.contains(&wanted);
    let is_list = field.contains("[]") || values.iter().any(|value| value.is_array());
    let mut strings = scalars.iter().filter_map(|scalar| scalar.as_str());
    match operator.as_str() {
        "eq" => has(operand),
        "ne" => !has(operand),
        "in" => elements(operand).iter().any(has),
        "not_in" => !elements(operand).iter().any(has),
        "any" => is_list && elements(operand).iter().any(has),
        "all" => elements(operand).iter().all(|wanted| is_list && has(wanted)),
        "exists" => values.is_empty() != operand.as_bool().unwrap(),
        "prefix" => strings.any(|string| string.starts_with(operand.as_str().unwrap())),
        "contains" => strings.any(|string| string.contains(operand.as_str().unwrap())),
        _ => scalars.iter().any(|scalar| is_in_range(scalar, operand)),
    }
}

/// Returns the scalars at `field`, including the elements of arrays.
fn scalars_at<'a>(entry: &'a Value, field: &str) -> Vec<&'a Value> {
    let values = values_at(entry, field).into_iter().flat_map(|value| elements(value).iter().chain([value]));
    values.filter(|value| !value.is_array() && !value.is_object()).collect()
}

fn values_at<'a>(entry: &'a Value, field: &str) -> Vec<&'a Value> {
    let steps = field.replace("[]", ".[]").replace('.', "/").replace("\"b/c\"", "b.c");
    steps.split('/').fold(vec![entry], |values, step| match step {
        "[]" => values.into_iter().flat_map(elements).collect(),
        name => values.into_iter().filter_map(|value| value.get(name)).collect(),
    })
}

fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn is_in_range(value: &Value, range: &Value) -> bool {
    range.as_object().unwrap().iter().all(|(name, bound)| match compare(value, bound) {
        Some(Ordering::Less) => name.starts_with("lt"),
        Some(Ordering::Equal) => name.ends_with('e'),
        Some(Ordering::Greater) => name.starts_with("gt"),
        None => false,
    })
}

fn compare(value: &Value, bound: &Value) -> Option<Ordering> {
    let rank = |value: &Value| INSTANTS.iter().find(|(text, _)| value == text).map(|(_, rank)| *rank);
    match (rank(value), rank(bound)) {
        (Some(value), Some(bound)) => Some(value.cmp(&bound)),
        _ if bound.is_number() => Some(value.as_u64()?.cmp(&bound.as_u64()?)),
        _ => Some(value.as_str()?.cmp(bound.as_str()?)),
    }
}
