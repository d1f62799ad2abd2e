//! Obtains a search's query vector, which may take a call to the collection's embedder.
//!
//! A remote model can be much slower than a worker, and can fail on its own. Its time is therefore
//! added to a default deadline, and a hybrid search that allows a partial result survives its failure.

use super::Searcher;
use crate::embedding::DEFAULT_EMBEDDING_TIMEOUT;
use crate::routing::error::RequestError;
use crate::routing::replicas::ReplicaReader;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use crate::telemetry::millis;
use atoll_proto::api::explain::{PhaseExplain, SearchExplanation, SearchPhase};
use atoll_proto::api::search::SearchResponse;
use atoll_proto::api::text::SearchMode;
use atoll_proto::{Vector, error_chain};
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait for the embedder in a search that can do without it, and has no `X-Timeout-Ms`.
const OPTIONAL_EMBEDDING_TIMEOUT: Duration = Duration::from_secs(10);

/// The deadline of a search.
#[derive(Debug, Clone, Copy)]
pub struct SearchDeadline {
    pub at: Instant,
    /// True if the client set no deadline, so that the time spent embedding extends it.
    pub is_default: bool,
}

/// The query vector of a search, and the effects of obtaining it.
pub(super) struct PreparedQuery {
    /// `None` for a keyword search.
    pub(super) vector: Option<Vector>,
    /// The deadline for the rest of the search.
    pub(super) deadline: Instant,
    pub(super) embedding: EmbeddingReport,
}

/// The part of a response that describes the embedding of the search text.
#[derive(Default)]
pub(super) struct EmbeddingReport {
    /// `None` if the search has no text to embed.
    phase: Option<PhaseExplain>,
    /// The failure that reduced a hybrid search to its keyword ranking.
    error: Option<String>,
}

impl Searcher {
    /// Obtains the query vector of a search that began at `started`. Turns `search` into a keyword search
    /// if its embedder fails and it permits that.
    pub(super) async fn prepare_query(
        &self,
        scope: &CollectionScope,
        search: &mut ValidatedSearch,
        reader: &ReplicaReader<'_>,
        started: Instant,
        deadline: SearchDeadline,
    ) -> Result<PreparedQuery, RequestError> {
        if search.mode == SearchMode::Keyword || search.vector.is_some() || search.like.is_some() {
            let vector = self.query_vector(scope, search, reader, deadline.at).await?;
            return Ok(PreparedQuery { vector, deadline: deadline.at, embedding: EmbeddingReport::default() });
        }

        let is_optional = search.mode == SearchMode::Hybrid && search.partial.allow;
        let embedding_started = Instant::now();
        let remaining = deadline.at.saturating_duration_since(embedding_started);
        let timeout = match (deadline.is_default, is_optional) {
            (true, false) => DEFAULT_EMBEDDING_TIMEOUT,
            (true, true) => OPTIONAL_EMBEDDING_TIMEOUT,
            (false, false) => remaining,
            // The keyword ranking needs the other half.
            (false, true) => remaining / 2,
        };

        let (vector, error) = match self.query_vector(scope, search, reader, embedding_started + timeout).await {
            Ok(vector) => (vector, None),
            Err(RequestError::Embedding { detail, cause, .. }) if is_optional => {
                tracing::info!(error = error_chain(&*cause), "a hybrid search returns only its keyword ranking");
                search.mode = SearchMode::Keyword;
                // The threshold is for fused scores.
                search.min_score = None;
                (None, Some(detail))
            }
            Err(error) => return Err(error),
        };

        let duration = embedding_started.elapsed();
        let started_ms = millis(embedding_started - started);
        let phase = Some(PhaseExplain { phase: SearchPhase::Embed, started_ms, ms: millis(duration) });

        let deadline = if deadline.is_default { deadline.at + duration } else { deadline.at };
        Ok(PreparedQuery { vector, deadline, embedding: EmbeddingReport { phase, error } })
    }
}

impl EmbeddingReport {
    pub(super) fn add_to_response(&self, response: &mut SearchResponse) {
        response.complete &= self.error.is_none();
        response.embedder_error.clone_from(&self.error);

        if let Some(explanation) = &mut response.explain {
            self.add_to_explanation(explanation);
        }
    }

    /// Adds the phase `embed`, unless the search was only planned.
    pub(super) fn add_to_explanation(&self, explanation: &mut SearchExplanation) {
        if let Some(phase) = self.phase.filter(|_| !explanation.phases.is_empty()) {
            explanation.phases.insert(0, phase);
        }
    }
}
