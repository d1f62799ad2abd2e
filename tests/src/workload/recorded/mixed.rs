//! Clients that send a random mix of operations: puts, conditional puts, batches, deletes, gets and
//! searches at several consistency levels.
//!
//! Each run uses its own namespaces: one for each writer, and one that all writers share.

use super::Role;
use super::session::{Call, Session, write_outcome};
use crate::api::client::TestResponse;
use crate::api::entries::entry_path;
use crate::data::seeded::SeededRng;
use crate::history::{ObservedValue, OperationKind, ReadGuarantee, ReadOperation, WriteOperation, WriteOutcome};
use atoll_proto::ETag;
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// The collection, which must exist and have 3 dimensions.
pub(crate) const COLLECTION: &str = "c";
const WRITERS: usize = 3;
/// The number of keys that each writer writes individually.
const OWN_KEYS: usize = 12;
/// The number of fixed key sets that each writer writes and deletes as a whole.
const BATCHES: usize = 3;
const KEYS_PER_BATCH: usize = 4;
/// The number of keys that all writers update with conditional writes.
const SHARED_KEYS: usize = 3;
/// Exceeds the size of a namespace, so that a search returns all of its entries.
const SEARCH_LIMIT: usize = 100;
/// The session reader switches coordinators once in this many operations, on average.
const OPERATIONS_PER_SWITCH: usize = 6;
const MAX_WRITE_ATTEMPTS: usize = 8;
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A precondition header and its value.
type Precondition = (&'static str, String);

/// The speed of the clients.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientTiming {
    /// The pause between operations.
    pub(crate) think_time: Duration,
    /// Must exceed the coordinators' default deadline.
    pub(crate) request_timeout: Duration,
}

/// Returns 3 writers, a searcher and a session reader for the namespaces of `run`.
pub(crate) fn roles(run: u32, timing: ClientTiming) -> Vec<Role> {
    let client = |index: usize| MixedClient {
        run,
        index,
        timing,
        random: SeededRng::new(u64::from(run) << 8 | index as u64),
        sequence: 0,
        etags: BTreeMap::new(),
    };
    let writers = (0..WRITERS).map(|index| Role::MixedWriter(client(index)));
    writers.chain([Role::EventualSearcher(client(WRITERS)), Role::SessionReader(client(WRITERS + 1))]).collect()
}

/// Returns the namespaces that the writers of `run` write to.
pub(crate) fn namespaces(run: u32) -> Vec<String> {
    (0..WRITERS).map(|writer| own_namespace(run, writer)).chain([shared_namespace(run)]).collect()
}

/// Returns the namespace that only the session reader of `run` uses.
pub(crate) fn reader_namespace(run: u32) -> String {
    own_namespace(run, WRITERS + 1)
}

/// Returns the body of a search that lists a whole namespace.
pub(crate) fn search_body(namespace: &str, consistency: &str) -> Value {
    json!({"vector": [1, 0, 0], "namespaces": [namespace], "exact": true, "k": SEARCH_LIMIT, "include": ["value"],
           "consistency": consistency, "cache": "bypass"})
}

/// Converts the response to a [`search_body`] into a read of every key that the namespace can have.
pub(crate) fn search_result(namespace: &str, guarantee: ReadGuarantee, response: &Value) -> ReadOperation {
    let own = (0..OWN_KEYS).map(|number| format!("own-{number}"));
    let shared = (0..SHARED_KEYS).map(|number| format!("shared-{number}"));
    let keys: Vec<String> = own.chain((0..BATCHES).flat_map(batch_keys)).chain(shared).collect();
    read_result(namespace, &keys, guarantee, &response["hits"])
}

/// The state of one client.
pub(crate) struct MixedClient {
    run: u32,
    index: usize,
    pub(super) timing: ClientTiming,
    random: SeededRng,
    sequence: u64,
    /// The last known ETag of each entry, by [`history_key`].
    etags: BTreeMap<String, String>,
}

impl MixedClient {
    /// Sends one random write or, 1 time in 12, searches the client's own namespace.
    pub(super) async fn write_step(&mut self, session: &mut Session) {
        let own = own_namespace(self.run, self.index);
        let key = format!("own-{}", self.random.below(OWN_KEYS));
        let batch = batch_keys(self.random.below(BATCHES));
        match self.random.below(12) {
            0..=3 => self.put_own(session, &own, &key).await,
            4 => self.delete(session, &own, &[key]).await,
            5 => self.delete(session, &own, &batch).await,
            6..=8 => self.put_batch(session, &own, &batch).await,
            9..=10 => self.put_shared(session).await,
            _ => self.session_search(session, &own).await,
        }
    }

    pub(super) async fn search_step(&mut self, session: &mut Session) {
        let namespace = self.random_namespace();
        let call = Call { sends_token: false, ..self.post(&namespace, "search", search_body(&namespace, "eventual")) };
        search(session, &call, &namespace, ReadGuarantee::Eventual).await;
    }

    /// Sends one random read or, 1 time in 4, a write that later reads must reflect.
    pub(super) async fn read_step(&mut self, session: &mut Session) {
        // Session guarantees must hold across coordinators.
        if self.random.below(OPERATIONS_PER_SWITCH) == 0 {
            session.client.switch_coordinator();
        }
        let (own, namespace) = (own_namespace(self.run, self.index), self.random_namespace());
        let batch = batch_keys(self.random.below(BATCHES));
        match self.random.below(4) {
            0 => self.put_own(session, &own, "own-0").await,
            1 => self.session_search(session, &own).await,
            2 => self.get(session, &namespace, &batch).await,
            _ => self.session_search(session, &namespace).await,
        }
    }

    /// Writes one entry. Half of the writes with a known ETag are conditional.
    async fn put_own(&mut self, session: &mut Session, namespace: &str, key: &str) {
        let etag = self.etags.get(&history_key(namespace, key)).cloned();
        let precondition = etag.filter(|_| self.random.below(2) == 0).map(|etag| ("if-match", etag));
        self.put(session, namespace, key, precondition).await;
    }

    /// Writes a shared entry with compare-and-set, and reads it if the write is rejected.
    async fn put_shared(&mut self, session: &mut Session) {
        let (namespace, key) = (shared_namespace(self.run), format!("shared-{}", self.random.below(SHARED_KEYS)));
        let precondition = match self.etags.get(&history_key(&namespace, &key)) {
            Some(etag) => ("if-match", etag.clone()),
            None => ("if-none-match", "*".to_owned()),
        };
        if self.put(session, &namespace, &key, Some(precondition)).await == WriteOutcome::Rejected {
            self.get(session, &namespace, &[key]).await;
        }
    }

    async fn put(
        &mut self,
        session: &mut Session,
        namespace: &str,
        key: &str,
        precondition: Option<Precondition>,
    ) -> WriteOutcome {
        let content = self.unique_number();
        let mut call = self.call(namespace, Method::PUT, entry_path(COLLECTION, namespace, key), Some(entry(content)));
        let expected_version = precondition.as_ref().map(next_version);
        call.headers.extend(precondition);

        let outcome = self.write(session, call, vec![history_key(namespace, key)], Some(content)).await;

        // The checker rejects 2 writes with one version, so at most one of several racing writes can succeed.
        if let (WriteOutcome::Acknowledged(versions), Some(expected)) = (&outcome, expected_version)
            && *versions != [expected]
        {
            session.log.errors.push(format!("a conditional write of {key} got {versions:?}, not version {expected}"));
        }
        outcome
    }

    async fn put_batch(&mut self, session: &mut Session, namespace: &str, keys: &[String]) {
        let content = self.unique_number();
        let mut entries = vec![entry(content); keys.len()];
        for (entry, key) in entries.iter_mut().zip(keys) {
            (entry["namespace"], entry["key"]) = (json!(namespace), json!(key));
        }
        let call = self.post(namespace, "entries", json!({"entries": entries, "mode": "upsert"}));
        self.write(session, call, history_keys(namespace, keys), Some(content)).await;
    }

    async fn delete(&mut self, session: &mut Session, namespace: &str, keys: &[String]) {
        let call = match keys {
            [key] => self.call(namespace, Method::DELETE, entry_path(COLLECTION, namespace, key), None),
            keys => self.post(namespace, "entries/delete", json!({"ids": ids(namespace, keys)})),
        };
        self.write(session, call, history_keys(namespace, keys), None).await;
    }

    /// Sends and records a write. Half of the writes have an idempotency key, and are retried while
    /// their outcome is unknown.
    async fn write(
        &mut self,
        session: &mut Session,
        mut call: Call,
        keys: Vec<String>,
        content: Option<u64>,
    ) -> WriteOutcome {
        let is_idempotent = self.random.below(2) == 0;
        if is_idempotent {
            let number = self.unique_number();
            call.headers.push(("idempotency-key", format!("{}-{number}", self.run)));
        }
        let invoked = session.now();
        let mut response = session.send(&call).await;
        let mut outcome = write_outcome(response.as_ref());
        let mut attempts = 1;
        while is_idempotent && outcome == WriteOutcome::Unknown && attempts < MAX_WRITE_ATTEMPTS {
            tokio::time::sleep(WRITE_RETRY_DELAY).await;
            response = session.send(&call).await;
            attempts += 1;
            match write_outcome(response.as_ref()) {
                acknowledged @ WriteOutcome::Acknowledged(_) => {
                    outcome = acknowledged;
                    session.log.confirmed_by_retry += 1;
                }
                // The outcome stays unknown, because an earlier attempt may have committed.
                WriteOutcome::Rejected => break,
                WriteOutcome::Unknown => {}
            }
        }
        let body = response.filter(|response| response.status < 300).map(|response| response.json());
        self.update_etags(&keys, &body.unwrap_or_default()["results"]);
        session.record(invoked, OperationKind::Write(WriteOperation { keys, content, outcome: outcome.clone() }));
        outcome
    }

    async fn get(&mut self, session: &mut Session, namespace: &str, keys: &[String]) {
        let call = self.post(namespace, "entries/get", json!({"ids": ids(namespace, keys), "include": ["value"]}));
        let invoked = session.now();
        let Some(response) = session.send(&call).await.filter(|response| response.status == 200) else { return };
        let body = response.json();
        let read = read_result(namespace, keys, ReadGuarantee::Primary, &body["entries"]);
        self.update_etags(read.observed.keys(), &body["entries"]);
        session.record(invoked, OperationKind::Read(read));
    }

    /// Forgets the ETags of `keys`, then stores those in a response's `entries`.
    fn update_etags<'a>(&mut self, keys: impl IntoIterator<Item = &'a String>, entries: &Value) {
        for key in keys {
            self.etags.remove(key);
        }
        self.etags.extend(entries.as_array().into_iter().flatten().filter_map(|entry| {
            let key = history_key(entry["namespace"].as_str()?, entry["key"].as_str()?);
            Some((key, entry["etag"].as_str()?.to_owned()))
        }));
    }

    async fn session_search(&self, session: &mut Session, namespace: &str) {
        let call = self.post(namespace, "search", search_body(namespace, "session"));
        search(session, &call, namespace, ReadGuarantee::Session).await;
    }

    fn call(&self, namespace: &str, method: Method, path: String, body: Option<Value>) -> Call {
        Call {
            timeout: self.timing.request_timeout,
            sends_token: true,
            ..Call::new(namespace, method, path, body, is_served)
        }
    }

    fn post(&self, namespace: &str, endpoint: &str, body: Value) -> Call {
        self.call(namespace, Method::POST, format!("/v1/collections/{COLLECTION}/{endpoint}"), Some(body))
    }

    fn random_namespace(&mut self) -> String {
        let mut namespaces = namespaces(self.run);
        let index = self.random.below(namespaces.len());
        namespaces.swap_remove(index)
    }

    /// Returns a number that is unique among all clients of the run.
    fn unique_number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence << 8 | self.index as u64
    }
}

/// Returns the version that a write with this precondition creates if it succeeds.
fn next_version((_, etag): &Precondition) -> i64 {
    etag.parse::<ETag>().map_or(1, |etag| etag.version + 1)
}

pub(super) async fn search(session: &mut Session, call: &Call, namespace: &str, guarantee: ReadGuarantee) {
    let invoked = session.now();
    let Some(response) = session.send(call).await.filter(|response| response.status == 200) else { return };
    session.record(invoked, OperationKind::Read(search_result(namespace, guarantee, &response.json())));
}

/// Builds a read in which those `keys` that are not among `entries` are absent.
pub(crate) fn read_result(
    namespace: &str,
    keys: &[String],
    guarantee: ReadGuarantee,
    entries: &Value,
) -> ReadOperation {
    let parse = |entry: &Value| {
        let observed =
            ObservedValue { content: entry["value"].as_str()?.parse().ok()?, version: entry["version"].as_i64()? };
        Some((history_key(namespace, entry["key"].as_str()?), Some(observed)))
    };
    let absent = keys.iter().map(|key| (history_key(namespace, key), None));
    let entries = entries.as_array().into_iter().flatten();
    let present = entries.map(|entry| parse(entry).unwrap_or_else(|| panic!("the workload did not write {entry}")));
    ReadOperation { guarantee, observed: absent.chain(present).collect() }
}

/// Missing entries and failed preconditions are normal in this workload, so they count as served.
fn is_served(response: &TestResponse) -> bool {
    response.status < 500 && ![207, 400, 422, 429].contains(&response.status)
}

fn entry(content: u64) -> Value {
    json!({"value": content.to_string(), "vector": [1, content % 97, 1]})
}

pub(crate) fn ids(namespace: &str, keys: &[String]) -> Vec<Value> {
    keys.iter().map(|key| json!({"namespace": namespace, "key": key})).collect()
}

fn own_namespace(run: u32, client: usize) -> String {
    format!("t{run}-w{client}")
}

fn shared_namespace(run: u32) -> String {
    format!("t{run}-shared")
}

fn batch_keys(batch: usize) -> Vec<String> {
    (0..KEYS_PER_BATCH).map(|number| format!("batch-{batch}-{number}")).collect()
}

/// Returns an entry's name in the history.
pub(super) fn history_key(namespace: &str, key: &str) -> String {
    format!("{namespace}/{key}")
}

fn history_keys(namespace: &str, keys: &[String]) -> Vec<String> {
    keys.iter().map(|key| history_key(namespace, key)).collect()
}
