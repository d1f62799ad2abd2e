//! Background clients that repeat a request while a test injects faults, and record every result.

use crate::api::client::{TestClient, TestRequest, TestResponse};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The timing and result of one request.
#[derive(Debug, Clone)]
pub struct RequestRecord {
    /// The request's sequence number, starting at 0.
    pub number: u64,
    pub sent_at: Instant,
    /// The time at which the response arrived or the request failed.
    pub ended_at: Instant,
    /// The HTTP status, or the transport error if no response arrived.
    pub outcome: Result<u16, String>,
    /// The response body if the status is 207 (partial success) or higher, and empty otherwise.
    pub body: String,
}

impl RequestRecord {
    /// Returns true if the request succeeded completely. A 207 does not count.
    pub fn succeeded(&self) -> bool {
        matches!(self.outcome, Ok(200..=206))
    }

    /// Returns true if the batch entry at `index` was acknowledged. Use 0 for a single write.
    pub fn is_entry_acknowledged(&self, index: usize) -> bool {
        let entry_succeeded = || {
            let response: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
            response["results"][index]["status"].as_str().is_some_and(|status| status != "failed")
        };
        self.succeeded() || self.outcome == Ok(207) && entry_succeeded()
    }
}

/// A background task that sends requests one at a time until it is stopped.
#[derive(Debug)]
pub struct TrafficGenerator {
    stop: Arc<AtomicBool>,
    records: Arc<Mutex<Vec<RequestRecord>>>,
    task: JoinHandle<()>,
}

impl TrafficGenerator {
    /// Starts sending requests with `client`. `build` creates the request for each sequence number.
    pub fn start(
        client: TestClient,
        build: impl for<'a> Fn(&'a TestClient, u64) -> TestRequest<'a> + Send + Sync + 'static,
    ) -> Self {
        let shared = Arc::new((client, build));
        Self::start_with(move |number| {
            let shared = Arc::clone(&shared);
            async move {
                let (client, build) = &*shared;
                build(client, number).try_send().await
            }
        })
    }

    /// Starts sending requests. `send` sends the request for a sequence number, and returns the
    /// response or the transport error.
    pub fn start_with<F>(send: impl Fn(u64) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<TestResponse, String>> + Send,
    {
        let stop = Arc::new(AtomicBool::new(false));
        let records = Arc::new(Mutex::new(Vec::new()));
        let (task_stop, task_records) = (stop.clone(), records.clone());
        let task = tokio::spawn(async move {
            let mut number = 0;
            while !task_stop.load(Ordering::Relaxed) {
                let sent_at = Instant::now();
                let response = send(number).await;
                let body = match &response {
                    Ok(response) if response.status >= 207 => response.text(),
                    Ok(_) | Err(_) => String::new(),
                };
                let outcome = response.map(|response| response.status);
                let failed = outcome.is_err();
                let record = RequestRecord { number, sent_at, ended_at: Instant::now(), outcome, body };
                task_records.lock().unwrap_or_else(PoisonError::into_inner).push(record);
                number += 1;
                if failed {
                    // Back off, so that an unreachable server does not cause a busy loop.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        });
        Self { stop, records, task }
    }

    /// Returns the number of successful requests so far.
    pub fn successes(&self) -> usize {
        self.records.lock().unwrap_or_else(PoisonError::into_inner).iter().filter(|record| record.succeeded()).count()
    }

    /// Waits until `count` more requests have succeeded. Panics on a timeout.
    pub async fn wait_for_successes(&self, count: usize, timeout: Duration) {
        let required = self.successes() + count;
        crate::support::poll::until("requests to succeed", timeout, async || match self.successes() {
            enough if enough >= required => Ok(()),
            current => Err(format!("{current} of {required}")),
        })
        .await;
    }

    /// Waits until a request fails at or after `since`, which shows that a fault has reached this
    /// client. Panics on a timeout.
    pub async fn wait_for_failure_since(&self, since: Instant, timeout: Duration) {
        crate::support::poll::until("a request to fail", timeout, async || {
            let records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
            if records.iter().any(|record| !record.succeeded() && record.ended_at >= since) {
                Ok(())
            } else {
                Err(format!("{} succeeded", records.len()))
            }
        })
        .await;
    }

    /// Stops after the current request, and returns the records of all requests.
    pub async fn stop(self) -> Vec<RequestRecord> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("the traffic task does not panic");
        Arc::into_inner(self.records)
            .expect("the traffic task has exited")
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the longest time between two consecutive successful requests.
pub fn longest_gap(records: &[RequestRecord]) -> Duration {
    let mut success_times: Vec<Instant> =
        records.iter().filter(|record| record.succeeded()).map(|record| record.ended_at).collect();
    success_times.sort();
    success_times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}
