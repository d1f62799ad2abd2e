//! Computes the vectors of entries and searches that only have text, by calling the
//! OpenAI-compatible endpoints (*embedders*) in the coordinator's configuration.
//!
//! Embedders are never defined through the API, so a client cannot make a coordinator connect to an
//! address of its choice.

mod embedder;
mod endpoint;
mod error;
mod limit;

pub(crate) use limit::EmbedLimit;
pub use limit::EmbedderWait;

use crate::config::{ConfigError, EmbedderSettings};
use crate::routing::error::RequestError;
use crate::routing::scope::CollectionScope;
use crate::routing::vectors;
use crate::telemetry::Metrics;
use crate::traces;
use atoll_postgres::sql::embedding::Embedding;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::types::limits;
use atoll_proto::{CollectionSettings, Vector};
use embedder::Embedder;
use error::EmbedError;
use moka::sync::Cache;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tracing::Instrument;

/// Time allowed for embedding the texts of a request that has no `X-Timeout-Ms`. It is added to the
/// request's default deadline.
pub(crate) const DEFAULT_EMBEDDING_TIMEOUT: Duration = Duration::from_millis(limits::MAX_DEADLINE_MS);
/// The time to wait for an embedder only to confirm the dimensions that a client has stated.
const DIMENSIONS_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Size limit of the query cache, which is enough for about 20,000 vectors of 384 dimensions.
const QUERY_CACHE_BYTES: u64 = 32 * 1024 * 1024;
/// Approximate size of a cached query apart from its vector's components.
const QUERY_CACHE_OVERHEAD_BYTES: usize = 200;
/// Bounds the time for which a query's vector is stale after an endpoint changes its model.
const QUERY_CACHE_TTL: Duration = Duration::from_hours(1);

/// The embedders that a coordinator's configuration defines.
pub struct Embedders {
    by_name: BTreeMap<String, Embedder>,
    /// The vectors of recent search texts, by [`query_cache_key`].
    query_cache: Cache<[u8; 32], Vector>,
    metrics: Metrics,
}

impl Embedders {
    /// Reads the embedders' API keys and CA certificates. Does not connect to any endpoint.
    ///
    /// # Errors
    ///
    /// Fails if one of those files is unreadable or malformed.
    pub fn load(sections: &BTreeMap<String, EmbedderSettings>, metrics: &Metrics) -> Result<Self, ConfigError> {
        let mut by_name = BTreeMap::new();
        for (name, settings) in sections {
            by_name.insert(name.clone(), Embedder::load(name, settings, metrics)?);
        }

        let query_cache = Cache::builder()
            .max_capacity(QUERY_CACHE_BYTES)
            .weigher(|_: &[u8; 32], vector: &Vector| {
                (size_of_val(vector.as_slice()) + QUERY_CACHE_OVERHEAD_BYTES) as u32
            })
            .time_to_live(QUERY_CACHE_TTL)
            .build();

        Ok(Self { by_name, query_cache, metrics: metrics.clone() })
    }

    /// Returns each embedder's name and model, sorted by name.
    pub(crate) fn models(&self) -> impl Iterator<Item = (&str, &str)> {
        self.by_name.iter().map(|(name, embedder)| (name.as_str(), embedder.model()))
    }

    /// Reloads the API keys and CA certificates. After an error, which is logged, an embedder keeps
    /// its previous ones.
    pub(crate) fn reload(&self) {
        self.by_name.values().for_each(Embedder::reload);
    }

    /// Returns the model of the embedder `name`, for a collection that is being created or changed.
    ///
    /// # Errors
    ///
    /// Returns a validation error if this coordinator has no embedder with that name.
    pub(crate) fn model(&self, name: &str) -> Result<&str, RequestError> {
        Ok(&self.find(name)?.settings.model)
    }

    /// Returns the size of the vectors of the embedder `name`. While the embedder is unavailable, this
    /// trusts the `expected` size, so that a restore does not depend on it.
    ///
    /// # Errors
    ///
    /// Fails if the embedder does not exist or fails, or if the size is not `expected`.
    pub(crate) async fn dimensions(
        &self,
        name: &str,
        expected: Option<u32>,
        deadline: Instant,
    ) -> Result<u32, RequestError> {
        let deadline = expected.map_or(deadline, |_| deadline.min(Instant::now() + DIMENSIONS_CHECK_TIMEOUT));

        match (self.find(name)?.dimensions(deadline).await, expected) {
            (Ok(actual), Some(expected)) if actual != expected => {
                let detail = format!(
                    "embedder {name} returns {actual} dimensions, not {expected}; omit the dimensions of a new \
                     collection, or change an existing one with `atoll collection reembed`"
                );
                Err(RequestError::invalid("/dimensions", detail))
            }
            (Ok(actual), _) => Ok(actual),
            (Err(error), Some(expected)) if error.is_temporary() => Ok(expected),
            (Err(error), _) => Err(error.into_request_error(name)),
        }
    }

    fn find(&self, name: &str) -> Result<&Embedder, RequestError> {
        if let Some(embedder) = self.by_name.get(name) {
            return Ok(embedder);
        }

        let names: Vec<&str> = self.by_name.keys().map(String::as_str).collect();
        let advice = if names.is_empty() {
            "add an [embedders.NAME] section to the coordinators' configuration".to_owned()
        } else {
            format!("the configured embedders are: {}", names.join(", "))
        };
        Err(RequestError::invalid("/embedder", format!("the embedder does not exist; {advice}")))
    }

    /// Returns the vector of a search text. The vector is valid for the collection, but is not
    /// rounded to its storage precision. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the collection has no embedder, this coordinator lacks it, the embedder fails, or
    /// `deadline` passes.
    pub(crate) async fn embed_query(
        &self,
        scope: &CollectionScope,
        text: &str,
        deadline: Instant,
    ) -> Result<Vector, RequestError> {
        let (name, embedder) = self.embedder_of(&scope.collection.settings)?;
        let key = query_cache_key(scope, name, text);
        if let Some(vector) = self.query_cache.get(&key) {
            self.count_texts(name, "cached_query", 1);
            return Ok(vector);
        }

        let embedding = Box::pin(embedder.embed_query(text, Some(&scope.collection.settings), deadline));
        let vector = embedding.instrument(traces::phase("embed")).await;
        let vector = vector.map_err(|error| error.into_request_error(name))?;

        self.count_texts(name, "query", 1);
        self.query_cache.insert(key, vector.clone());
        Ok(vector)
    }

    /// Returns the embedding of each of the entries' `texts` in the same order, or the problem if the
    /// endpoint rejects that text. The vectors fit `settings`. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::embed_query`], unless the failure concerns only some texts.
    pub(crate) async fn embed_documents(
        &self,
        settings: &CollectionSettings,
        texts: &[&str],
        limit: EmbedLimit<'_>,
    ) -> Result<Vec<Result<Embedding, Box<Problem>>>, RequestError> {
        let (name, embedder) = self.embedder_of(settings)?;
        let embedding = Box::pin(embedder.embed_documents(texts, settings, limit));
        let outcomes = embedding.instrument(traces::phase("embed")).await;
        let outcomes = outcomes.map_err(|error| error.into_request_error(name))?;
        self.count_texts(name, "document", outcomes.iter().flatten().count());

        let mut embeddings = Vec::with_capacity(texts.len());
        for (text, outcome) in texts.iter().zip(outcomes) {
            embeddings.push(match outcome {
                Ok(vector) => {
                    let vector = vectors::round_to_storage(&vector, settings.vector_type);
                    Ok(Embedding { digest: digest(&embedder.settings, text, &vector), vector })
                }
                Err(reason) => {
                    let detail = format!("embedder {name} rejected the text: {reason}");
                    Err(Box::new(Problem::new(ProblemCode::TextRejected, detail)))
                }
            });
        }

        Ok(embeddings)
    }

    /// Returns true if the collection's model has computed `stored` from `text`.
    pub(crate) fn has_computed(&self, settings: &CollectionSettings, text: &str, stored: &Embedding) -> bool {
        let embedder = self.embedder_of(settings);
        embedder.is_ok_and(|(_, embedder)| digest(&embedder.settings, text, &stored.vector) == stored.digest)
    }

    /// Returns the name of the collection's embedder, and the embedder. Fails if the embedder's vectors
    /// would not be comparable with the stored ones.
    fn embedder_of<'a>(&'a self, settings: &'a CollectionSettings) -> Result<(&'a str, &'a Embedder), RequestError> {
        let Some(name) = settings.embedder.as_deref() else {
            return Err(RequestError::invalid("/text", "the collection has no embedder; set one, or send a vector"));
        };
        let embedder = self.by_name.get(name).ok_or_else(|| EmbedError::NotConfigured.into_request_error(name))?;

        let configured = &embedder.settings.model;
        if let Some(recorded) = settings.model.as_ref().filter(|recorded| *recorded != configured) {
            let error = EmbedError::ModelMismatch { configured: configured.clone(), recorded: recorded.clone() };
            return Err(error.into_request_error(name));
        }

        Ok((name, embedder))
    }

    fn count_texts(&self, name: &str, kind: &str, count: usize) {
        self.metrics.embedder_texts.with_label_values(&[name, kind]).inc_by(count as u64);
    }
}

/// Hashes a vector with everything that determined it. A stored digest therefore needs no invalidation:
/// it stops matching when the model, the text or the vector changes. The result is negative.
fn digest(embedder: &EmbedderSettings, text: &str, vector: &Vector) -> i64 {
    let mut hasher = Sha256::new();
    for part in [embedder.model.as_str(), embedder.document_prefix.as_str(), text] {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }

    let components: Vec<u8> = vector.as_slice().iter().flat_map(|component| component.to_be_bytes()).collect();
    hasher.update(components);

    let hash: [u8; 32] = hasher.finalize().into();
    i64::from_be_bytes(std::array::from_fn(|index| hash[index])) | i64::MIN
}

/// Hashes a search text with the settings that its vector was validated against, and with the
/// caller's grant. Callers with different grants share no entries, so a search's latency does not
/// reveal whether another tenant has searched for the same text.
fn query_cache_key(scope: &CollectionScope, embedder: &str, text: &str) -> [u8; 32] {
    let settings = &scope.collection.settings;
    let namespaces = scope.grant.namespaces();
    let parts = (embedder, settings.dimensions, settings.metric, settings.vector_type, namespaces, text);

    let json = serde_json::to_vec(&parts).expect("the parts contain no maps, so they serialize to JSON");
    Sha256::digest(json).into()
}
