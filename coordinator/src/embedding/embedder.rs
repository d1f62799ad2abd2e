//! One embedder: splits texts into calls, limits their concurrency, retries them, finds the texts
//! that the endpoint rejects, and validates the vectors.

use super::endpoint::Endpoint;
use super::error::EmbedError;
use super::limit::{EmbedLimit, Outage};
use crate::config::{ConfigError, EmbedderSettings};
use crate::routing::vectors;
use crate::telemetry::Metrics;
use atoll_common::backoff::Backoff;
use atoll_common::{Reloadable, log_reload};
use atoll_fairness::{FairSemaphore, Permit};
use atoll_proto::{CollectionSettings, Vector, error_chain};
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

/// Maximum size of the texts in one call. A longer text is sent alone.
const MAX_CALL_BYTES: usize = 256 * 1024;
/// A call is abandoned after this many failures, so that an outage is reported quickly. Responses
/// with status 429 do not count, because a rate limit ends if the caller waits.
const MAX_FAILURES: u32 = 4;
/// Replaces [`MAX_FAILURES`] for the halves of a call whose texts may have caused its failure.
const MAX_FAILURES_AFTER_SPLIT: u32 = 2;
/// A text that every model accepts. If its call fails too, a failure is not due to other texts.
const PROBE_TEXT: &str = "hello";
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A text's vector, or the endpoint's reason for rejecting the text.
pub(super) type TextOutcome = Result<Vector, String>;

/// The parameters of a call, apart from its texts.
#[derive(Clone, Copy)]
struct CallOptions<'a> {
    prefix: &'a str,
    /// The settings that the vectors must fit. `None` accepts any vectors.
    collection: Option<&'a CollectionSettings>,
    limit: EmbedLimit<'a>,
    max_failures: u32,
}

/// The result of a call to an endpoint that works.
enum CallOutcome {
    Embedded(Vec<Vector>),
    /// The endpoint's reason for rejecting one of the texts, or their number.
    Rejected(String),
}

/// The client for one `[embedders.NAME]` section.
pub(super) struct Embedder {
    name: String,
    pub(super) settings: EmbedderSettings,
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

    /// Returns the vector of a search text. Validates it only if `collection` is given.
    pub(super) async fn embed_query(
        &self,
        text: &str,
        collection: Option<&CollectionSettings>,
        deadline: Instant,
    ) -> Result<Vector, EmbedError> {
        let texts = [text];
        let limit = EmbedLimit::Deadline(deadline);
        let options =
            CallOptions { prefix: &self.settings.query_prefix, collection, limit, max_failures: MAX_FAILURES };

        let mut vectors = before_deadline(limit, self.call(&self.query_permits, &texts, options)).await?;
        Ok(vectors.pop().expect("a call returns one vector per text"))
    }

    /// Returns the size of the model's vectors. Calls the endpoint, unless the configuration requests a size.
    pub(super) async fn dimensions(&self, deadline: Instant) -> Result<u32, EmbedError> {
        match self.settings.dimensions {
            Some(dimensions) => Ok(dimensions),
            None => Ok(self.embed_query(PROBE_TEXT, None, deadline).await?.dimensions() as u32),
        }
    }

    /// Returns one outcome per text, in the same order. After a failure, no further call starts.
    pub(super) async fn embed_documents(
        &self,
        texts: &[&str],
        collection: &CollectionSettings,
        limit: EmbedLimit<'_>,
    ) -> Result<Vec<TextOutcome>, EmbedError> {
        let prefix = &self.settings.document_prefix;
        let options = CallOptions { prefix, collection: Some(collection), limit, max_failures: MAX_FAILURES };

        let mut calls = Vec::new();
        for batch in split_batches(texts, self.settings.batch_size) {
            calls.push(self.embed_batch(batch, options));
        }

        // A request queues only a few calls at a time, so that concurrent requests take turns.
        let outcomes = stream::iter(calls).buffered(self.settings.document_concurrency()).try_concat();
        before_deadline(limit, outcomes).await
    }

    /// Embeds the texts of one call. Bisects a rejected call until each rejected text is alone.
    async fn embed_batch(&self, batch: &[&str], mut options: CallOptions<'_>) -> Result<Vec<TextOutcome>, EmbedError> {
        let mut outcomes = Vec::with_capacity(batch.len());
        let mut pending = vec![batch];

        while let Some(texts) = pending.pop() {
            let mut outage = None;
            let outcome = loop {
                match self.call_for_documents(texts, options).await {
                    Ok(outcome) => break outcome,
                    Err(error) => outage.get_or_insert_with(Outage::starting_now).wait(error, options.limit).await?,
                }
            };

            match outcome {
                CallOutcome::Embedded(vectors) => outcomes.extend(vectors.into_iter().map(Ok)),
                CallOutcome::Rejected(reason) if texts.len() == 1 => outcomes.push(Err(reason)),
                CallOutcome::Rejected(_) => {
                    let (first, second) = texts.split_at(texts.len() / 2);
                    pending.extend([second, first]);
                    options.max_failures = MAX_FAILURES_AFTER_SPLIT;
                }
            }
        }

        debug_assert_eq!(outcomes.len(), batch.len(), "each text has an outcome");
        Ok(outcomes)
    }

    /// Makes one call, and attributes a failure either to its texts or to the endpoint.
    async fn call_for_documents(&self, texts: &[&str], options: CallOptions<'_>) -> Result<CallOutcome, EmbedError> {
        let error = match self.call(&self.document_permits, texts, options).await {
            Ok(vectors) => return Ok(CallOutcome::Embedded(vectors)),
            Err(error) if error.input_fault().is_none() => return Err(error),
            Err(error) => error,
        };

        let once = CallOptions { max_failures: 1, ..options };
        self.call(&self.document_permits, &[PROBE_TEXT], once).await?;

        // An outage may have ended just before the probe.
        let needs_confirmation = texts.len() == 1 && error.is_temporary();
        let result = if needs_confirmation { self.call(&self.document_permits, texts, once).await } else { Err(error) };

        match result {
            Ok(vectors) => Ok(CallOutcome::Embedded(vectors)),
            Err(error) => {
                let reason = error.input_fault().map(str::to_owned);
                reason.map(CallOutcome::Rejected).ok_or(error)
            }
        }
    }

    /// Embeds one batch within the embedder's timeout. Does not start a retry after the deadline.
    async fn call(
        &self,
        permits: &FairSemaphore,
        texts: &[&str],
        CallOptions { prefix, collection, limit, max_failures }: CallOptions<'_>,
    ) -> Result<Vec<Vector>, EmbedError> {
        debug_assert!(!texts.is_empty(), "a call has at least one text");

        let permit = Arc::new(permits.acquire().await);
        let inputs: Arc<[String]> = texts.iter().map(|text| format!("{prefix}{text}")).collect();
        let call_deadline = Instant::now() + Duration::from_millis(self.settings.timeout_ms);
        let retry_deadline = limit.deadline().map_or(call_deadline, |deadline| deadline.min(call_deadline));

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
            if !error.is_rate_limit() {
                failures += 1;
            }
            // A bulk job waits without a permit, and reports the wait.
            if matches!(limit, EmbedLimit::Bulk(_)) && !requested_delay.is_zero() {
                return Err(error);
            }

            let delay = requested_delay.max(backoff.next_delay());
            if failures == max_failures || delay >= retry_deadline.saturating_duration_since(Instant::now()) {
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
        collection: Option<&CollectionSettings>,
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
            let Some(collection) = collection else { return Ok(vectors) };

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

async fn before_deadline<T>(
    limit: EmbedLimit<'_>,
    calls: impl Future<Output = Result<T, EmbedError>>,
) -> Result<T, EmbedError> {
    match limit.deadline() {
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
