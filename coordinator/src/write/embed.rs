//! Computes the vectors that a write omits, if the collection has an embedder.
//!
//! A write embeds after it has been authorized and validated, so rejected text never reaches the
//! embedder. It embeds before it writes to any shard or takes any lock, so a failure stores nothing.

use super::{WriteOptions, Writer};
use crate::routing::error::RequestError;
use crate::routing::scope::CollectionScope;
use atoll_proto::Vector;
use atoll_proto::types::limits;
use std::time::Duration;
use tokio::time::Instant;

/// Time allowed for embedding the texts of a request that has no `X-Timeout-Ms`.
const DEFAULT_EMBEDDING_TIMEOUT: Duration = Duration::from_millis(limits::MAX_DEADLINE_MS);

/// The `value` that a write stores, and the same entry's `vector` field.
pub(super) struct VectorSlot<'a> {
    pub(super) value: Option<&'a str>,
    /// `None` if the field is omitted, and `Some(None)` if it is null.
    pub(super) vector: &'a mut Option<Option<Vector>>,
}

impl Writer {
    /// Calls [`Self::fill_vectors`] for a request with a deadline. Embedding can take much longer
    /// than a write, so its duration is added to a deadline that the client did not set.
    pub(super) async fn fill_request_vectors(
        &self,
        scope: &mut CollectionScope,
        slots: Vec<VectorSlot<'_>>,
        options: &mut WriteOptions,
    ) -> Result<(), RequestError> {
        if scope.collection.settings.embedder.is_none() {
            return Ok(());
        }

        let started = Instant::now();
        let deadline = if options.has_client_deadline { options.deadline } else { started + DEFAULT_EMBEDDING_TIMEOUT };
        self.fill_vectors(scope, slots, Some(deadline)).await?;
        if !options.has_client_deadline {
            options.deadline += started.elapsed();
        }

        // Shards may have moved meanwhile, or the collection may have been dropped.
        *scope = scope.refresh(&self.routing_watch)?;
        Ok(())
    }

    /// Sets each omitted vector to the embedding of its value. An entry whose value is missing or
    /// blank gets a null vector, so that it cannot keep the vector of an earlier value. Does
    /// nothing if the collection has no embedder.
    pub(super) async fn fill_vectors(
        &self,
        scope: &CollectionScope,
        slots: Vec<VectorSlot<'_>>,
        deadline: Option<Instant>,
    ) -> Result<(), RequestError> {
        if scope.collection.settings.embedder.is_none() {
            return Ok(());
        }

        let mut texts = Vec::new();
        let mut targets = Vec::new();
        for VectorSlot { value, vector } in slots {
            if vector.is_some() {
                continue;
            }

            match value.filter(|text| !text.trim().is_empty()) {
                Some(text) => {
                    texts.push(text);
                    targets.push(vector);
                }
                None => *vector = Some(None),
            }
        }

        if texts.is_empty() {
            return Ok(());
        }

        let vectors = self.embedders.embed_documents(scope, &texts, deadline).await?;
        for (target, vector) in targets.into_iter().zip(vectors) {
            *target = Some(Some(vector));
        }

        Ok(())
    }
}
