//! Sends one client's requests, tracks its session token, and logs the results.
//!
//! A request that carries the latest token must see the session's earlier writes.

use super::recording::{ClientKind, ClientLog, SentRequest};
use crate::api::client::TestResponse;
use crate::history::{Operation, OperationKind, WriteOutcome};
use crate::workload::failover_client::{FailoverClient, REQUEST_TIMEOUT, TIMED_OUT};
use http::Method;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const TOKEN_HEADER: &str = "x-session-token";

/// An API request that can be sent repeatedly.
pub(super) struct Call {
    /// The only namespace that the request uses.
    pub(super) namespace: String,
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: Option<Value>,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) timeout: Duration,
    pub(super) sends_token: bool,
    /// Decides whether a response counts as a success or as a failed request.
    pub(super) is_success: fn(&TestResponse) -> bool,
}

impl Call {
    pub(super) fn new(
        namespace: &str,
        method: Method,
        path: String,
        body: Option<Value>,
        is_success: fn(&TestResponse) -> bool,
    ) -> Self {
        Self {
            namespace: namespace.to_owned(),
            method,
            path,
            body,
            headers: Vec::new(),
            timeout: REQUEST_TIMEOUT,
            sends_token: false,
            is_success,
        }
    }
}

/// One client's connection and log.
pub(super) struct Session {
    id: u64,
    pub(super) client: FailoverClient,
    epoch: Instant,
    token: String,
    successes: Arc<AtomicUsize>,
    pub(super) log: ClientLog,
}

impl Session {
    pub(super) fn new(
        id: u64,
        kind: ClientKind,
        client: FailoverClient,
        epoch: Instant,
        successes: Arc<AtomicUsize>,
    ) -> Self {
        Self { id, client, epoch, token: String::new(), successes, log: ClientLog::new(kind) }
    }

    /// Returns the current time on the history's clock.
    pub(super) fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    /// Sends a request once, and counts it as a success or a failure. Returns `None` if no response
    /// arrived.
    pub(super) async fn send(&mut self, call: &Call) -> Option<TestResponse> {
        let invoked = self.now();
        let coordinator_url = self.client.current_url().to_owned();

        let token = (call.sends_token && !self.token.is_empty()).then_some(self.token.as_str());
        let sending = self.client.try_send(call.timeout, |client| {
            let mut request = client.request(call.method.clone(), &call.path);
            if let Some(body) = &call.body {
                request = request.json(body);
            }
            for (name, value) in &call.headers {
                request = request.header(name, value);
            }
            match token {
                Some(token) => request.header(TOKEN_HEADER, token),
                None => request,
            }
        });
        let response = sending.await;
        match &response {
            Ok(response) if (call.is_success)(response) => self.count_success(response),
            Ok(response) => self.count_failure(format!("{} {}", response.status, response.code())),
            Err(error) if error == TIMED_OUT => self.count_failure("timeout".to_owned()),
            Err(error) if error.contains("refused") => self.count_failure("connection refused".to_owned()),
            Err(_) => self.count_failure("connection broken".to_owned()),
        }

        let error = match &response {
            Ok(response) if (call.is_success)(response) => None,
            Ok(response) => Some(response.text()),
            Err(error) => Some(error.clone()),
        };
        let failure = error.map(|error| format!("{} {}: {error}", call.method, call.path));
        let ended = self.now();
        self.log.requests.push(SentRequest {
            coordinator_url,
            namespace: call.namespace.clone(),
            invoked,
            ended,
            failure,
        });

        response.ok()
    }

    /// Appends an operation that started at `invoked` and ends now.
    pub(super) fn record(&mut self, invoked: Duration, kind: OperationKind) {
        let ended = self.now();
        self.log.operations.push(Operation { session: self.id, invoked, ended, kind });
    }

    fn count_success(&mut self, response: &TestResponse) {
        self.successes.fetch_add(1, Ordering::Relaxed);
        let token = response.header(TOKEN_HEADER);
        if !token.is_empty() {
            token.clone_into(&mut self.token);
        }
    }

    fn count_failure(&mut self, reason: String) {
        *self.log.failures.entry(reason).or_default() += 1;
    }
}

/// Returns the outcome of one attempt at a write.
pub(super) fn write_outcome(response: Option<&TestResponse>) -> WriteOutcome {
    let Some(response) = response else { return WriteOutcome::Unknown };
    match response.status {
        200 | 201 => {
            let body = response.json();
            let results = body["results"].as_array().into_iter().flatten();
            WriteOutcome::Acknowledged(results.filter_map(|result| result["version"].as_i64()).collect())
        }
        // The API guarantees that such a write was not sent to a worker, or was rolled back.
        400..=499 | 503 => WriteOutcome::Rejected,
        _ => WriteOutcome::Unknown,
    }
}
