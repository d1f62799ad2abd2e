//! Computes the vectors of entries and searches that only have text, by calling the
//! OpenAI-compatible endpoints (*embedders*) in the coordinator's configuration.
//!
//! Embedders are never defined through the API, so a client cannot make a coordinator connect to an
//! address of its choice.

mod embedder;
mod endpoint;
mod error;

use crate::config::{ConfigError, EmbedderSettings};
use crate::routing::error::RequestError;
use crate::routing::scope::CollectionScope;
use crate::telemetry::Metrics;
use crate::traces;
use atoll_proto::Vector;
use embedder::Embedder;
use error::EmbedError;
use moka::sync::Cache;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tracing::Instrument;

/// Size limit of the query cache, which is enough for about 20,000 vectors of 384 dimensions.
const QUERY_CACHE_BYTES: u64 = 32 * 1024 * 1024;
/// Approximate size of a cached query apart from its vector's components.
const QUERY_CACHE_OVERHEAD_BYTES: usize = 200;
/// Bounds the time for which a query's vector is stale after an endpoint changes its model.
const QUERY_CACHE_TTL: Duration = Duration::from_secs(3_600);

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

    /// Checks the `embedder` setting of a collection that is being created or changed.
    ///
    /// # Errors
    ///
    /// Returns a validation error if this coordinator has no embedder with that name.
    pub(crate) fn check_name(&self, name: &str) -> Result<(), RequestError> {
        if self.by_name.contains_key(name) {
            return Ok(());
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
        let (name, embedder) = self.embedder_of(scope)?;
        let key = query_cache_key(scope, name, text);
        if let Some(vector) = self.query_cache.get(&key) {
            self.count_texts(name, "cached_query", 1);
            return Ok(vector);
        }

        let embedding = Box::pin(embedder.embed_query(text, &scope.collection.settings, deadline));
        let vector = embedding.instrument(traces::phase("embed")).await;
        let vector = vector.map_err(|error| error.into_request_error(name))?;

        self.count_texts(name, "query", 1);
        self.query_cache.insert(key, vector.clone());
        Ok(vector)
    }

    /// Returns one valid vector for each of the entries' `texts`, in the same order. With no
    /// `deadline`, only each call's own timeout applies. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::embed_query`] if any text fails.
    pub(crate) async fn embed_documents(
        &self,
        scope: &CollectionScope,
        texts: &[&str],
        deadline: Option<Instant>,
    ) -> Result<Vec<Vector>, RequestError> {
        let (name, embedder) = self.embedder_of(scope)?;
        let embedding = Box::pin(embedder.embed_documents(texts, &scope.collection.settings, deadline));
        let vectors = embedding.instrument(traces::phase("embed")).await;
        let vectors = vectors.map_err(|error| error.into_request_error(name))?;

        self.count_texts(name, "document", vectors.len());
        Ok(vectors)
    }

    /// Returns the name of the collection's embedder, and the embedder.
    fn embedder_of<'a>(&'a self, scope: &'a CollectionScope) -> Result<(&'a str, &'a Embedder), RequestError> {
        let Some(name) = scope.collection.settings.embedder.as_deref() else {
            return Err(RequestError::invalid("/text", "the collection has no embedder; set one, or send a vector"));
        };

        let embedder = self.by_name.get(name).ok_or_else(|| EmbedError::NotConfigured.into_request_error(name))?;
        Ok((name, embedder))
    }

    fn count_texts(&self, name: &str, kind: &str, count: usize) {
        self.metrics.embedder_texts.with_label_values(&[name, kind]).inc_by(count as u64);
    }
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
