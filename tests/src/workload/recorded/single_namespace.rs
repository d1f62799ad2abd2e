//! Deterministic clients that use a single namespace.
//!
//! Each key has one writer. The history names entries by their keys.

use super::Role;
use super::session::{Call, Session, write_outcome};
use crate::api::client::TestResponse;
use crate::data::wordnet::SampleEntry;
use crate::history::{OperationKind, WriteOperation, WriteOutcome};
use crate::workload::failover_client::REQUEST_TIMEOUT;
use http::Method;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(crate) const COLLECTION: &str = "memory_entries";
pub(crate) const NAMESPACE: &str = "moving";
/// The prefix of the idempotent writer's keys. Only their writes are recorded with versions.
pub(crate) const IDEMPOTENT_PREFIX: &str = "once-";

/// Large enough that an abandoned write has ended before its key is written again.
const SEQUENTIAL_KEYS: u64 = 600;
/// Small enough that a delayed duplicate collides with a later write.
const IDEMPOTENT_KEYS: u64 = 12;
/// The idempotent writer deletes an entry at this version, and then creates it again.
const LAST_VERSION: i64 = 7;
const RETRY_DELAY: Duration = Duration::from_millis(16);
/// The time within which retries must resolve an idempotent write.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns two writers that store `vector`, and a searcher that looks for the entry `stored`.
pub(crate) fn roles(vector: &[f32], stored: &SampleEntry) -> Vec<Role> {
    vec![
        Role::SequentialWriter(SequentialWriter { vector: vector.to_vec(), next: 0 }),
        Role::IdempotentWriter(IdempotentWriter { vector: vector.to_vec(), next: 0, etags: BTreeMap::new() }),
        Role::ExactSearcher(ExactSearcher { key: stored.key.clone(), vector: stored.vector.clone() }),
    ]
}

pub(crate) fn entry_path(key: &str) -> String {
    format!("/v1/collections/{COLLECTION}/namespaces/{NAMESPACE}/entries/{key}")
}

/// Puts and deletes keys round-robin, without retries.
pub(crate) struct SequentialWriter {
    vector: Vec<f32>,
    next: u64,
}

impl SequentialWriter {
    pub(super) async fn step(&mut self, session: &mut Session) {
        let (key, content) = sequential_write(self.next);
        self.next += 1;
        let call = write_call(&key, content, &self.vector, is_acknowledged);
        let invoked = session.now();
        let acknowledged = session.send(&call).await.is_some_and(|response| is_acknowledged(&response));
        // Versions are not recorded: a stopped coordinator may execute an abandoned write when it
        // resumes, which would look like a skipped version.
        let outcome = if acknowledged { WriteOutcome::Acknowledged(Vec::new()) } else { WriteOutcome::Unknown };
        session.record(invoked, OperationKind::Write(WriteOperation { keys: vec![key], content, outcome }));
    }
}

/// Returns the key and content of a write. Every 7th write is a delete.
fn sequential_write(number: u64) -> (String, Option<u64>) {
    (format!("written-{}", number % SEQUENTIAL_KEYS), (number % 7 != 3).then_some(number))
}

fn is_acknowledged(response: &TestResponse) -> bool {
    matches!(response.status, 200 | 201) || (response.status == 404 && response.code() == "entry-not-found")
}

/// Retries each write under an idempotency key until its outcome is known. Each write therefore has
/// exactly one correct response.
///
/// Idempotency records can be on any worker, so this client meets faults that the others do not.
pub(crate) struct IdempotentWriter {
    vector: Vec<f32>,
    next: u64,
    /// The ETag that the last write of each key returned.
    etags: BTreeMap<String, String>,
}

impl IdempotentWriter {
    pub(super) async fn step(&mut self, session: &mut Session) {
        let write = IdempotentWrite::new(self.next);
        self.next += 1;
        let etag = self.etags.remove(&write.key).unwrap_or_default();
        let mut call = write_call(&write.key, write.content(), &self.vector, is_final);
        call.headers.push(("idempotency-key", format!("{IDEMPOTENT_PREFIX}{}", write.number)));
        call.headers.extend(write.precondition(etag));
        call.timeout = write.first_timeout();

        let (invoked, deadline) = (session.now(), Instant::now() + RESOLVE_TIMEOUT);
        let mut response = session.send(&call).await.filter(is_final);
        call.timeout = REQUEST_TIMEOUT;
        while response.is_none() && Instant::now() < deadline {
            tokio::time::sleep(RETRY_DELAY).await;
            response = session.send(&call).await.filter(is_final);
        }

        match &response {
            Some(response) => {
                self.etags.insert(write.key.clone(), response.header("etag").to_owned());
                let actual = (response.status, response.json()["results"][0]["version"].as_i64());
                if actual != write.expected_response() {
                    session.log.errors.push(format!("{write:?} returned the status and version {actual:?}"));
                }
            }
            None => session.log.errors.push(format!("{write:?} was not resolved in {RESOLVE_TIMEOUT:?}")),
        }
        let (content, outcome) = (write.content(), write_outcome(response.as_ref()));
        session.record(invoked, OperationKind::Write(WriteOperation { keys: vec![write.key], content, outcome }));
    }
}

/// One step in an entry's cycle: a create, updates with and without a precondition, and a delete.
#[derive(Debug)]
struct IdempotentWrite {
    number: u64,
    key: String,
    /// The entry's version before the write, or 0 if it does not exist.
    old_version: i64,
}

impl IdempotentWrite {
    fn new(number: u64) -> Self {
        let key = format!("{IDEMPOTENT_PREFIX}{}", number % IDEMPOTENT_KEYS);
        Self { number, key, old_version: (number / IDEMPOTENT_KEYS) as i64 % (LAST_VERSION + 1) }
    }

    /// Returns `None` for a delete.
    fn content(&self) -> Option<u64> {
        (self.old_version < LAST_VERSION).then_some(self.number)
    }

    /// A precondition exposes a write that is executed twice: the second execution gets a 412.
    fn precondition(&self, etag: String) -> Option<(&'static str, String)> {
        match self.old_version {
            0 => Some(("if-none-match", "*".to_owned())),
            version if version % 2 == 1 => Some(("if-match", etag)),
            _ => None,
        }
    }

    /// Every 5th write abandons its first attempt within 16 ms: before, during or just after its
    /// execution.
    fn first_timeout(&self) -> Duration {
        if self.number.is_multiple_of(5) { Duration::from_millis(self.number % 17) } else { REQUEST_TIMEOUT }
    }

    /// Returns the required status and version, however often the write was sent.
    fn expected_response(&self) -> (u16, Option<i64>) {
        (if self.old_version == 0 { 201 } else { 200 }, self.content().map(|_| self.old_version + 1))
    }
}

fn is_final(response: &TestResponse) -> bool {
    response.status < 500 && response.status != 429
}

/// Builds a put of `content`, or a delete if it is `None`.
fn write_call(key: &str, content: Option<u64>, vector: &[f32], is_success: fn(&TestResponse) -> bool) -> Call {
    let method = if content.is_some() { Method::PUT } else { Method::DELETE };
    let body = content.map(|content| json!({"value": content.to_string(), "vector": vector}));
    Call::new(NAMESPACE, method, entry_path(key), body, is_success)
}

/// Runs exact searches for the vector of a stored entry, which must always be the first hit.
pub(crate) struct ExactSearcher {
    key: String,
    vector: Vec<f32>,
}

impl ExactSearcher {
    pub(super) async fn step(&self, session: &mut Session) {
        let body = json!({"vector": self.vector, "namespaces": [NAMESPACE], "exact": true, "k": 1, "include": []});
        let path = format!("/v1/collections/{COLLECTION}/search");
        let call = Call::new(NAMESPACE, Method::POST, path, Some(body), |response| response.status == 200);
        let Some(response) = session.send(&call).await.filter(call.is_success) else { return };
        let result = response.json();
        if result["hits"][0]["key"] != self.key.as_str() {
            session.log.errors.push(format!("an exact search missed {}: {result}", self.key));
        }
    }
}

#[cfg(test)]
#[path = "single_namespace_tests.rs"]
mod tests;
