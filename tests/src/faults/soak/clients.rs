//! Clients that write, delete and search the entries of their tenants, each with its own API key.

use super::model::{COLLECTION, LOST_ENTRY, Tenant};
use crate::api::client::TestClient;
use crate::data::seeded::SeededRng;
use crate::workload::failover_client::FailoverClient;
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const THINK_TIME: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Exceeds the coordinators' default deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Exceeds every fault and the recovery from it.
const WRITE_TIMEOUT: Duration = Duration::from_mins(10);
const ENTRIES_PER_WRITE: usize = 4;
const ENTRIES_PER_PAGE: usize = 250;

/// One attempt at a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    /// The end of the attempt, on the harness's clock.
    pub(super) ended: Duration,
    pub(super) latency: Duration,
    pub(super) has_succeeded: bool,
}

/// A client with its tenants and its observations.
pub(super) struct TenantClient {
    client: FailoverClient,
    random: SeededRng,
    epoch: Instant,
    /// The first one is large, and gets half of the requests.
    pub(super) tenants: Vec<Tenant>,
    pub(super) attempts: Vec<Attempt>,
    pub(super) recalls: Vec<f64>,
    pub(super) problems: Vec<String>,
}

impl TenantClient {
    pub(super) fn new(client: FailoverClient, tenants: Vec<Tenant>, seed: u64, epoch: Instant) -> Self {
        let random = SeededRng::new(seed);
        Self { client, random, epoch, tenants, attempts: Vec::new(), recalls: Vec::new(), problems: Vec::new() }
    }

    /// Sends requests until `stop` is set. The first problem sets it too.
    pub(super) async fn run(mut self, stop: Arc<AtomicBool>) -> Self {
        while !stop.load(Ordering::Relaxed) {
            self.step().await;
            stop.fetch_or(!self.problems.is_empty(), Ordering::Relaxed);
            tokio::time::sleep(THINK_TIME).await;
        }

        self
    }

    /// Changes some entries, or none, and then searches for one of them.
    async fn step(&mut self) {
        let index = self.random.below(2) * self.random.below(self.tenants.len());
        let tenant = &mut self.tenants[index];
        let first = self.random.below(tenant.revisions.len());
        let numbers = first..tenant.revisions.len().min(first + ENTRIES_PER_WRITE);
        let previous_revision = tenant.revisions[first].unwrap_or_default();

        match self.random.below(10) {
            0..=3 => {
                let entries: Value = numbers.map(|number| tenant.revise(number)).collect();
                self.write("entries", &json!({"entries": entries})).await;
            }
            4 => {
                let id = |number: usize| json!({"namespace": tenant.namespace(), "key": number.to_string()});
                let ids: Value = numbers.clone().map(id).collect();
                tenant.revisions[numbers].fill(None);
                self.write("entries/delete", &json!({"ids": ids})).await;
            }
            _ => {}
        }

        // A search for the previous revision would rank a stale hit first.
        let current_revision = self.tenants[index].revisions[first].filter(|_| self.random.below(4) > 0);
        self.search(index, first, current_revision.unwrap_or(previous_revision)).await;
    }

    /// Repeats a write until it is acknowledged. Its key keeps a late attempt from replacing a newer write.
    async fn write(&mut self, endpoint: &str, body: &Value) {
        let key = format!("{:032x}", rand::random::<u128>());
        let deadline = Instant::now() + WRITE_TIMEOUT;

        while self.send(endpoint, body, Some(&key)).await.is_none() && self.problems.is_empty() {
            if Instant::now() > deadline {
                self.problems.push(format!("a write was not acknowledged within {WRITE_TIMEOUT:?}"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn search(&mut self, index: usize, number: usize, revision: u32) {
        let is_hybrid = self.random.below(2) == 0;
        let body = self.tenants[index].search(number, revision, is_hybrid);
        let Some(response) = self.send("search", &body, None).await else { return };
        if response["complete"] != true {
            return;
        }

        let hits = response["hits"].as_array().expect("a search returns hits");
        match self.tenants[index].check_hits(number, revision, is_hybrid, hits) {
            Ok(recall) => self.recalls.extend(recall),
            Err(problem) => self.problems.push(format!("{problem}, at {:.1?}", self.epoch.elapsed())),
        }
    }

    /// Returns the body of a successful response. A status that no fault explains is a problem.
    async fn send(&mut self, endpoint: &str, body: &Value, idempotency_key: Option<&str>) -> Option<Value> {
        let path = format!("/v1/collections/{COLLECTION}/{endpoint}");
        let started = Instant::now();
        let sending = self.client.try_send(REQUEST_TIMEOUT, |client| {
            let request = client.request(Method::POST, &path).json(body);
            idempotency_key.into_iter().fold(request, |request, key| request.header("idempotency-key", key))
        });
        let response = sending.await.ok();

        let has_succeeded = response.as_ref().is_some_and(|response| response.status == 200);
        self.attempts.push(Attempt { ended: self.epoch.elapsed(), latency: started.elapsed(), has_succeeded });

        let response = response?;
        if ![200, 429, 503, 504, 507].contains(&response.status) {
            self.problems.push(format!("{path} returned {}: {}", response.status, response.text()));
        }
        has_succeeded.then(|| response.json())
    }
}

/// Reads all entries of a tenant from a healthy cluster, and returns their differences from the model.
pub(super) async fn compare_entries(client: &TestClient, tenant: &Tenant) -> Vec<String> {
    let path = format!("/v1/collections/{COLLECTION}/entries/list");
    let mut request =
        json!({"namespace": tenant.namespace(), "include": ["value", "vector"], "limit": ENTRIES_PER_PAGE});
    let mut stored = BTreeSet::new();
    let mut problems = Vec::new();

    loop {
        let listing = client.request(Method::POST, &path).header("x-timeout-ms", "60000").json(&request);
        let page = listing.send().await.expect(200).json();
        for entry in page["entries"].as_array().expect("a page has entries") {
            match tenant.check_entry(entry) {
                Ok(number) if stored.insert(number) => {}
                Ok(number) => problems.push(format!("{}/{number} is stored twice", tenant.namespace())),
                Err(problem) => problems.push(problem),
            }
        }

        if page["next_cursor"].is_null() {
            break;
        }
        request["cursor"] = page["next_cursor"].clone();
    }

    let is_lost = |number: &usize| tenant.revisions[*number].is_some() && !stored.contains(number);
    let lost = (0..tenant.revisions.len()).filter(is_lost);
    problems.extend(lost.map(|number| format!("{LOST_ENTRY}: {}/{number}", tenant.namespace())));
    problems
}
