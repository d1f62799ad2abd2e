//! Moves and splits the workload's shards, and records which group held each namespace at what time.

use crate::api::client::TestClient;
use crate::faults::harness::{COORDINATORS, Harness};
use crate::support::poll;
use crate::workload::failover_client::REQUEST_TIMEOUT;
use crate::workload::recorded::mixed::COLLECTION;
use atoll_proto::api::moves::{MoveInfo, MovePhase};
use http::Method;
use serde_json::json;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Exceeds the longest schedule, because a fault can hold up a job.
const JOB_TIMEOUT: Duration = Duration::from_mins(12);
/// One in this many jobs is a split.
const JOBS_PER_SPLIT: usize = 5;

/// A period in which a group may have held a namespace. Consecutive periods overlap by the polling interval.
#[derive(Debug, Clone)]
pub(super) struct Ownership {
    pub(super) namespace: String,
    pub(super) shard: u64,
    pub(super) group: String,
    pub(super) from: Duration,
    pub(super) until: Duration,
}

/// Runs one job at a time.
pub(super) struct JobRunner<'a> {
    harness: &'a Harness,
    clients: Vec<TestClient>,
    current: Vec<Ownership>,
    ended: Vec<Ownership>,
    /// The highest ID of a job that has ended.
    last_id: u64,
    /// The number of jobs by kind and final phase.
    pub(super) counts: BTreeMap<String, usize>,
}

impl<'a> JobRunner<'a> {
    /// Locates the namespaces, which must have entries. No job may be in progress.
    pub(super) async fn new(harness: &'a Harness, namespaces: &[String]) -> Self {
        let clients = (1..=COORDINATORS).map(|number| harness.cluster.client_for(number)).collect();
        let mut runner =
            Self { harness, clients, current: Vec::new(), ended: Vec::new(), last_id: 0, counts: BTreeMap::new() };

        for namespace in namespaces {
            let ownership = runner.locate(namespace, Duration::ZERO).await;
            runner.current.push(ownership);
        }
        runner.last_id = runner.latest_job().await.map_or(0, |job| job.id.0);

        runner
    }

    /// Starts jobs until `stop` is set, and waits for the last one. A job's number selects its kind and shard.
    pub(super) async fn run(&mut self, first_number: usize, stop: &Cell<bool>) {
        let mut number = first_number;
        while !stop.get() {
            let started_at = self.harness.now();
            self.request_job(number).await;
            tokio::time::sleep(POLL_INTERVAL).await;

            // The list also shows a job whose request had an unknown outcome.
            if self.latest_job().await.is_some_and(|job| job.id.0 > self.last_id) {
                self.follow_job(started_at).await;
                number += 1;
            }
        }
    }

    pub(super) fn ownerships(&self) -> Vec<Ownership> {
        [self.ended.as_slice(), &self.current].concat()
    }

    /// Requests a job that takes rows from the group with the most namespaces, so that both keep some.
    async fn request_job(&self, number: usize) {
        let (first, second): (Vec<_>, Vec<_>) = self.current.iter().partition(|owned| owned.group == "g1");
        let (sources, to) = if first.len() + number % 2 > second.len() { (first, "g2") } else { (second, "g1") };
        let shard = sources[number % sources.len()].shard;

        let (path, body) = if number % JOBS_PER_SPLIT == 1 {
            (format!("/v1/admin/shards/{shard}/split"), json!({"to": to}))
        } else {
            ("/v1/admin/moves".to_owned(), json!({"shard": shard, "to": to}))
        };

        // A fault may fail the request.
        let _ = self
            .harness
            .client
            .try_send(REQUEST_TIMEOUT, |client| client.request(Method::POST, &path).json(&body))
            .await;
    }

    /// Waits for the latest job to end, and updates the ownerships.
    async fn follow_job(&mut self, started_at: Duration) {
        let mut switched_after = started_at;
        let mut switched_by = None;

        let job = poll::until("the job to end", JOB_TIMEOUT, async || {
            tokio::time::sleep(POLL_INTERVAL).await;
            let polled_at = self.harness.now();
            let job = self.latest_job().await.ok_or("no job is listed")?;

            if job.phase.has_switched() {
                switched_by.get_or_insert(self.harness.now());
            } else {
                switched_after = polled_at;
            }
            if job.phase.is_terminal() { Ok(job) } else { Err(format!("{job:?}")) }
        })
        .await;

        self.last_id = job.id.0;
        let reason = job.error.filter(|_| job.phase != MovePhase::Done).map(|error| format!(" ({error})"));
        *self.counts.entry(format!("{} {}{}", job.kind, job.phase, reason.unwrap_or_default())).or_default() += 1;

        let Some(until) = switched_by else { return };
        for previous in std::mem::take(&mut self.current) {
            let next = self.locate(&previous.namespace, switched_after).await;
            self.current.push(next);
            self.ended.push(Ownership { until, ..previous });
        }
    }

    async fn latest_job(&self) -> Option<MoveInfo> {
        let client = self.most_current_clients().await[0];
        let mut list = client.get("/v1/admin/moves").await.expect(200).json();

        let jobs: Vec<MoveInfo> = serde_json::from_value(list["moves"].take()).expect("the response lists moves");
        jobs.into_iter().max_by_key(|job| job.id)
    }

    async fn locate(&self, namespace: &str, from: Duration) -> Ownership {
        let path = format!("/v1/collections/{COLLECTION}/namespaces/{namespace}");

        poll::until("the namespace's location", JOB_TIMEOUT, async || {
            for client in self.most_current_clients().await {
                let info = client.request(Method::GET, &path).header("x-timeout-ms", "500").send().await.json();
                if let (Some(shard), Some(group)) = (info["shard"].as_u64(), info["group"].as_str()) {
                    return Ok(Ownership {
                        namespace: namespace.to_owned(),
                        shard,
                        group: group.to_owned(),
                        from,
                        until: Duration::MAX,
                    });
                }
            }
            Err("no coordinator responds with it".to_owned())
        })
        .await
    }

    /// Returns the coordinators that have the newest catalog.
    async fn most_current_clients(&self) -> Vec<&TestClient> {
        let mut by_version = BTreeMap::<_, Vec<_>>::new();
        for client in &self.clients {
            let version = client.get("/v1/admin/cluster").await.json()["catalog_version"].as_u64();
            by_version.entry(version).or_default().push(client);
        }

        by_version.into_values().next_back().unwrap_or_default()
    }
}
