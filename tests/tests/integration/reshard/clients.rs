//! Clients that never retry, and know the only correct response to each of their requests.
//!
//! Each writer owns its keys. All written vectors are far from the loaded entries, so the nearest
//! neighbours of a reader's queries never change.

#![allow(clippy::unwrap_used)]

use super::data::{self, COLLECTION, DIMENSIONS, LARGE, LOADED_TAG, TENANT};
use atoll_proto::Metric;
use cluster_tests::TestClient;
use cluster_tests::api::entries::entry_path;
use cluster_tests::data::oracle::{self, hit_ids};
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::workload::slow_import::SlowImport;
use http::Method;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The pause between a client's steps, which leaves CPU time for the cluster.
const THINK_TIME: Duration = Duration::from_millis(40);
const FAR_VECTOR: [f32; DIMENSIONS] = [100.0; DIMENSIONS];
const KEYS_PER_NAMESPACE: usize = 6;
const CONSISTENCY_LEVELS: [&str; 3] = ["primary", "session", "eventual"];

/// An entry's namespace and key.
pub(super) type EntryId = (String, String);
/// The value and version of each entry that must exist.
pub(super) type Model = BTreeMap<EntryId, (String, u64)>;

/// Sends random writes, and reads them back, through random coordinators.
pub(super) struct Writer<'a> {
    coordinators: &'a [TestClient],
    /// The start of the writer's keys and idempotency keys.
    prefix: String,
    rng: SeededRng,
    step: usize,
    model: Model,
    session: String,
    /// The writes that had an idempotency key, with their statuses and outcomes.
    replayable: Vec<(Request, u16, [Value; 3])>,
}

#[derive(Debug, Clone)]
struct Request {
    method: Method,
    path: String,
    body: Value,
    idempotency_key: Option<String>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(coordinators: &'a [TestClient], number: u64) -> Self {
        Self {
            coordinators,
            prefix: format!("w{number}-"),
            rng: SeededRng::new(number),
            step: 0,
            model: Model::new(),
            session: String::new(),
            replayable: Vec::new(),
        }
    }

    /// Runs until `stop` is set, and returns the entries that must exist.
    pub(super) async fn run(mut self, stop: &Cell<bool>) -> Model {
        while !stop.get() {
            self.step += 1;
            let ids: BTreeSet<EntryId> = (0..6).map(|_| self.random_id()).collect();
            let id = self.random_id();
            match self.rng.below(8) {
                0 if self.model.contains_key(&id) => self.write_one(Method::PATCH, id).await,
                0 | 1 => self.write_one(Method::PUT, id).await,
                2 => self.write_batch("upsert", ids).await,
                3 => {
                    let unused =
                        ids.into_iter().take(3).map(|(namespace, key)| (namespace, format!("{key}-{}", self.step)));
                    let unused: BTreeSet<EntryId> = unused.collect();
                    self.write_batch("insert_only", unused).await;
                }
                4 => self.delete(ids).await,
                5 => self.get(ids).await,
                6 => self.search_in_session(id).await,
                _ => self.replay().await,
            }
            tokio::time::sleep(THINK_TIME).await;
        }
        assert!(self.replayable.len() >= 10, "the writer took only {} steps", self.step);
        self.model
    }

    fn random_id(&mut self) -> EntryId {
        let namespace = random_namespace(&mut self.rng);
        (namespace, format!("{}{}", self.prefix, self.rng.below(KEYS_PER_NAMESPACE)))
    }

    /// Records this step's value for an entry, and returns the entry's new version.
    fn store(&mut self, id: EntryId) -> u64 {
        let version = self.model.get(&id).map_or(1, |(_, version)| version + 1);
        self.model.insert(id, (self.step.to_string(), version));
        version
    }

    async fn write_one(&mut self, method: Method, id: EntryId) {
        let body = json!({"value": self.step.to_string(), "vector": FAR_VECTOR});
        let response = self.write(method, entry_path(COLLECTION, &id.0, &id.1), body).await;
        assert_eq!(response["results"][0]["version"], self.store(id), "{response}");
    }

    async fn write_batch(&mut self, mode: &str, ids: BTreeSet<EntryId>) {
        let entries: Vec<Value> = ids.iter().map(|id| entry(id, &self.step.to_string())).collect();
        let response =
            self.write(Method::POST, data::path("/entries"), json!({"entries": entries, "mode": mode})).await;
        for (index, id) in ids.into_iter().enumerate() {
            assert_eq!(response["results"][index]["version"], self.store(id), "entry {index} of {response}");
        }
    }

    async fn delete(&mut self, ids: BTreeSet<EntryId>) {
        let response = self.write(Method::POST, data::path("/entries/delete"), ids_body(&ids)).await;
        assert_eq!(response["deleted"], ids.iter().filter_map(|id| self.model.remove(id)).count(), "{ids:?}");
    }

    async fn get(&mut self, ids: BTreeSet<EntryId>) {
        let response = self.read("/entries/get", ids_body(&ids)).await;
        assert_eq!(parse_model(response["entries"].as_array().unwrap()), self.expected(&ids));
    }

    async fn search_in_session(&mut self, (namespace, _): EntryId) {
        let keys: Vec<String> = (0..KEYS_PER_NAMESPACE).map(|number| format!("{}{number}", self.prefix)).collect();
        let body = json!({"vector": FAR_VECTOR, "namespaces": [namespace], "exact": true, "consistency": "session",
                          "filter": {"must": [{"field": "key", "in": keys}]}});
        let response = self.read("/search", body).await;
        let ids: BTreeSet<EntryId> = keys.into_iter().map(|key| (namespace.clone(), key)).collect();
        assert_eq!(parse_model(response["hits"].as_array().unwrap()), self.expected(&ids));
    }

    /// Repeats an earlier write, which usually ran under another layout.
    async fn replay(&mut self) {
        if !self.replayable.is_empty() {
            let index = self.rng.below(self.replayable.len());
            let (request, first_status, first_outcome) = self.replayable[index].clone();
            let (status, response) = self.send(&request).await;
            assert_eq!((status, data::outcome(&response)), (first_status, first_outcome), "{request:?}");
        }
    }

    fn expected(&self, ids: &BTreeSet<EntryId>) -> Model {
        ids.iter().filter_map(|id| Some((id.clone(), self.model.get(id)?.clone()))).collect()
    }

    /// Sends a write. Half of the writes have an idempotency key.
    async fn write(&mut self, method: Method, path: String, body: Value) -> Value {
        let idempotency_key = (self.rng.below(2) == 0).then(|| format!("{}{}", self.prefix, self.step));
        let request = Request { method, path, body, idempotency_key };
        let (status, response) = self.send(&request).await;
        if request.idempotency_key.is_some() {
            self.replayable.push((request, status, data::outcome(&response)));
        }
        response
    }

    async fn read(&mut self, suffix: &str, body: Value) -> Value {
        self.send(&Request { method: Method::POST, path: data::path(suffix), body, idempotency_key: None }).await.1
    }

    async fn send(&mut self, request: &Request) -> (u16, Value) {
        let client = &self.coordinators[self.rng.below(self.coordinators.len())];
        let mut builder = client.request(request.method.clone(), &request.path).json(&request.body);
        if let Some(key) = &request.idempotency_key {
            builder = builder.header("idempotency-key", key);
        }
        if !self.session.is_empty() {
            builder = builder.header("x-session-token", &self.session);
        }
        let response = builder.send().await;
        assert!([200, 201].contains(&response.status), "{request:?}: {} {}", response.status, response.text());
        if !response.header("x-session-token").is_empty() {
            self.session = response.header("x-session-token").to_owned();
        }
        (response.status, response.json())
    }
}

/// Runs slow imports, one after another, until `stop` is set. Returns the imported entries.
pub(super) async fn import_until(stop: &Cell<bool>, coordinators: &[TestClient]) -> Model {
    let (mut rng, mut model) = (SeededRng::new(100), Model::new());
    for client in coordinators.iter().cycle().take_while(|_| !stop.get()) {
        let (import, before) = (SlowImport::start(client, COLLECTION), model.len());
        for _ in 0..50 {
            let id = (random_namespace(&mut rng), format!("imported-{}", model.len()));
            import.send(format!("{}\n", entry(&id, "imported"))).await;
            model.insert(id, ("imported".to_owned(), 1));
            tokio::time::sleep(THINK_TIME).await;
        }
        let summary = import.finish().await.unwrap();
        assert!(summary["written"] == model.len() - before && summary["problem"].is_null(), "{summary}");
    }
    model
}

/// Compares searches, counts and lists with the `loaded` entries until `stop` is set.
pub(super) async fn read_until(stop: &Cell<bool>, coordinators: &[TestClient], loaded: &[SampleEntry]) {
    let (mut rng, mut rounds) = (SeededRng::new(200), 0);
    while !stop.get() {
        let client = &coordinators[rng.below(coordinators.len())];
        let namespace = (rng.below(2) == 0).then(|| random_namespace(&mut rng));
        let is_in_scope = |entry: &SampleEntry| namespace.as_ref().is_none_or(|name| *name == entry.namespace);
        let in_scope: Vec<&SampleEntry> = loaded.iter().filter(|entry| is_in_scope(entry)).collect();
        let scope = namespace.as_ref().map_or_else(|| json!({"all": true}), |name| json!({"namespaces": [name]}));

        let (vector, k) = (rng.vector(DIMENSIONS), in_scope.len().min(40));
        let nearest = oracle::nearest(Metric::L2, &vector, loaded, k, is_in_scope);
        let nearest: Vec<EntryId> = nearest.into_iter().map(|hit| (hit.namespace, hit.key)).collect();
        let mut search = scope.clone();
        (search["vector"], search["k"]) = (json!(vector), json!(k));
        let approximate: BTreeSet<EntryId> =
            hit_ids(&data::post(client, "/search", &search).await).into_iter().collect();
        assert_eq!(approximate.len(), k, "{search}");
        for consistency in CONSISTENCY_LEVELS {
            (search["exact"], search["consistency"]) = (json!(true), json!(consistency));
            assert_eq!(hit_ids(&data::post(client, "/search", &search).await), nearest, "{search}");
        }

        let mut request = scope;
        request["filter"] = json!({"must": [{"field": "tags", "eq": LOADED_TAG}]});
        assert_eq!(data::post(client, "/entries/count", &request).await["count"], in_scope.len(), "{request}");
        (request["order"], request["limit"], request["include"]) = (json!("key:asc"), json!(200), json!([]));
        let listed = data::list_to_end(client, request).await;
        let keys: Vec<&str> = listed.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
        assert_eq!(keys, in_scope.iter().map(|entry| entry.key.as_str()).collect::<Vec<_>>());
        let namespaces = client.get(&data::path("/namespaces?limit=100")).await.expect(200).json();
        assert_eq!(namespaces["namespaces"], json!(data::namespaces()));
        rounds += 1;
        tokio::time::sleep(THINK_TIME).await;
    }
    assert!(rounds >= 10, "the reader completed only {rounds} rounds");
}

/// Returns the value and version of each entry or hit. Panics if one is duplicated.
pub(super) fn parse_model(entries: &[Value]) -> Model {
    let mut model = Model::new();
    for entry in entries {
        let [namespace, key, value] =
            ["namespace", "key", "value"].map(|field| entry[field].as_str().unwrap().to_owned());
        let previous = model.insert((namespace, key), (value, entry["version"].as_u64().unwrap()));
        assert!(previous.is_none(), "duplicate entry: {entry}");
    }
    model
}

/// Returns a namespace. Half of the results are the ones that get dedicated shards.
fn random_namespace(rng: &mut SeededRng) -> String {
    match rng.below(6) {
        0 | 1 => LARGE.to_owned(),
        2 => TENANT.to_owned(),
        _ => {
            let mut namespaces = data::namespaces();
            let index = rng.below(namespaces.len());
            namespaces.swap_remove(index)
        }
    }
}

fn entry((namespace, key): &EntryId, value: &str) -> Value {
    json!({"namespace": namespace, "key": key, "value": value, "vector": FAR_VECTOR})
}

fn ids_body(ids: &BTreeSet<EntryId>) -> Value {
    let ids: Vec<Value> = ids.iter().map(|(namespace, key)| json!({"namespace": namespace, "key": key})).collect();
    json!({"ids": ids})
}
