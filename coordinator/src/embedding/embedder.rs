//! One embedder: splits texts into calls, limits their concurrency, retries them and validates the
//! vectors.

use super::endpoint::Endpoint;
use super::error::EmbedError;
use crate::config::{ConfigError, EmbedderSettings};
use crate::routing::vectors;
use crate::telemetry::Metrics;
use atoll_common::backoff::Backoff;
use atoll_common::{Reloadable, log_reload};
use atoll_fairness::{FairSemaphore, Permit};
use atoll_proto::{CollectionSettings, Vector, error_chain};
use futures::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

/// Maximum size of the texts in one call. A longer text is sent alone.
const MAX_CALL_BYTES: usize = 256 * 1024;
/// A call is abandoned after this many failures, so that an outage is reported quickly. Responses
/// with status 429 do not count, because a rate limit ends if the caller waits.
const MAX_FAILURES: u32 = 4;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The client for one `[embedders.NAME]` section.
pub(super) struct Embedder {
    name: String,
    settings: EmbedderSettings,
    endpoint: Reloadable<Endpoint, ConfigError>,
    /// Limits the concurrent calls for documents.
    document_permits: FairSemaphore,
    /// Limits the concurrent calls for queries, which therefore never queue behind an import.
    query_permits: FairSemaphore,
    metrics: Metrics,
}

impl Embedder {
    pub(super) fn load(name: &str, settings: &EmbedderSettings, metrics: &Metrics) -> Result<Self, ConfigError> {
        let endpoint_name = name.to_owned();
        let endpoint_settings = settings.clone();
        let endpoint = Reloadable::new(move || Endpoint::load(&endpoint_name, &endpoint_settings))?;

        Ok(Self {
            name: name.to_owned(),
            settings: settings.clone(),
            endpoint,
            document_permits: FairSemaphore::new(settings.document_concurrency()),
            query_permits: FairSemaphore::with_headroom(settings.query_concurrency()),
            metrics: metrics.clone(),
        })
    }

    pub(super) fn model(&self) -> &str {
        &self.settings.model
    }

    pub(super) fn reload(&self) {
        log_reload(&format!("embedders.{}", self.name), self.endpoint.reload());
    }

    pub(super) async fn embed_query(
        &self,
        text: &str,
        collection: &CollectionSettings,
        deadline: Instant,
    ) -> Result<Vector, EmbedError> {
        let texts = [text];
        let call = async {
            let permit = self.query_permits.acquire().await;
            self.call(permit, &self.settings.query_prefix, &texts, collection, Some(deadline)).await
        };

        let mut vectors = before_deadline(Some(deadline), call).await?;
        Ok(vectors.pop().expect("a call returns one vector per text"))
    }

    /// Returns one vector per text, in the same order. After a failure, no further call starts.
    pub(super) async fn embed_documents(
        &self,
        texts: &[&str],
        collection: &CollectionSettings,
        deadline: Option<Instant>,
    ) -> Result<Vec<Vector>, EmbedError> {
        let mut calls = Vec::new();
        for batch in split_batches(texts, self.settings.batch_size) {
            calls.push(async move {
                let permit = self.document_permits.acquire().await;
                self.call(permit, &self.settings.document_prefix, batch, collection, deadline).await
            });
        }

        // A request queues only a few calls at a time, so that concurrent requests take turns.
        let vectors = stream::iter(calls).buffered(self.settings.document_concurrency()).try_concat();
        before_deadline(deadline, vectors).await
    }

    /// Embeds one batch within the embedder's timeout. Does not start a retry after `deadline`.
    async fn call(
        &self,
        permit: Permit,
        prefix: &str,
        texts: &[&str],
        collection: &CollectionSettings,
        deadline: Option<Instant>,
    ) -> Result<Vec<Vector>, EmbedError> {
        debug_assert!(!texts.is_empty(), "a call has at least one text");

        let permit = Arc::new(permit);
        let inputs: Arc<[String]> = texts.iter().map(|text| format!("{prefix}{text}")).collect();
        let call_deadline = Instant::now() + Duration::from_millis(self.settings.timeout_ms);
        let retry_deadline = deadline.map_or(call_deadline, |deadline| deadline.min(call_deadline));

        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut failures = 0;
        loop {
            let error = match self.attempt(permit.clone(), inputs.clone(), collection, call_deadline).await {
                Ok(vectors) => {
                    debug_assert_eq!(vectors.len(), texts.len(), "a call returns one vector per text");
                    return Ok(vectors);
                }
                Err(error) => error,
            };

            let Some(requested_delay) = error.min_retry_delay() else { return Err(error) };
            if !matches!(error, EmbedError::Unavailable { status: StatusCode::TOO_MANY_REQUESTS, .. }) {
                failures += 1;
            }

            let delay = requested_delay.max(backoff.next_delay());
            if failures == MAX_FAILURES || delay >= retry_deadline.saturating_duration_since(Instant::now()) {
                return Err(error);
            }

            tracing::debug!(embedder = self.name, error = error_chain(&error), "embedder call failed; will retry");
            sleep(delay).await;
        }
    }

    /// Sends one HTTP request, validates its vectors and records its metrics.
    ///
    /// The request continues and holds `permit` if this future is dropped. Most providers keep computing
    /// after a disconnect, so a client with short deadlines could otherwise exceed its share.
    async fn attempt(
        &self,
        permit: Arc<Permit>,
        inputs: Arc<[String]>,
        collection: &CollectionSettings,
        call_deadline: Instant,
    ) -> Result<Vec<Vector>, EmbedError> {
        let started = Instant::now();
        let endpoint = self.endpoint.current();
        let request = async move {
            let _permit = permit;
            timeout_at(call_deadline, endpoint.embed(&inputs)).await.unwrap_or(Err(EmbedError::Timeout))
        };

        // The task fails only if it panics or the runtime shuts down.
        let result = tokio::spawn(request.in_current_span()).await.unwrap_or(Err(EmbedError::Timeout));
        let result = result.and_then(|vectors| {
            let dimensions = collection.dimensions.unwrap_or_default();
            for vector in &vectors {
                vectors::validate(vector, dimensions, collection).map_err(EmbedError::InvalidResponse)?;
            }
            Ok(vectors)
        });

        let name = self.name.as_str();
        let outcome = result.as_ref().map_or_else(EmbedError::outcome, |_| "ok");
        self.metrics.embedder_requests.with_label_values(&[name, outcome]).inc();
        self.metrics.embedder_seconds.with_label_values(&[name]).observe(started.elapsed().as_secs_f64());
        result
    }
}

async fn before_deadline(
    deadline: Option<Instant>,
    calls: impl Future<Output = Result<Vec<Vector>, EmbedError>>,
) -> Result<Vec<Vector>, EmbedError> {
    match deadline {
        Some(deadline) => timeout_at(deadline, calls).await.unwrap_or(Err(EmbedError::DeadlineExceeded)),
        None => calls.await,
    }
}

/// Splits `texts` into consecutive batches of at most `max_texts` texts and [`MAX_CALL_BYTES`].
fn split_batches<'a>(mut texts: &'a [&'a str], max_texts: usize) -> Vec<&'a [&'a str]> {
    let mut batches = Vec::new();
    while !texts.is_empty() {
        let mut bytes = 0;
        let fitting = texts.iter().take(max_texts).take_while(|text| {
            bytes += text.len();
            bytes <= MAX_CALL_BYTES
        });

        let (batch, rest) = texts.split_at(fitting.count().max(1));
        batches.push(batch);
        texts = rest;
    }

    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_limited_by_count_and_bytes() {
        let half = "x".repeat(MAX_CALL_BYTES / 2);
        let oversized = "x".repeat(MAX_CALL_BYTES + 1);
        let sizes = |texts: &[&str]| split_batches(texts, 3).iter().map(|batch| batch.len()).collect::<Vec<_>>();
        assert_eq!(sizes(&["a"; 7]), [3, 3, 1]);
        assert_eq!(sizes(&[&half, &half, "a", &oversized, "a"]), [2, 1, 1, 1]);
    }
}
