//! Computes the vectors that a write omits, if the collection has an embedder.
//!
//! A write embeds after it has been authorized and validated, so rejected text never reaches the
//! embedder. It embeds before it writes to any shard or takes any lock, so a failure stores nothing.
//!
//! A stored vector is reused if the same model has computed it from the same text. The write sends it
//! like any other vector, so a concurrent change of the entry does no harm.

use super::parts::{Part, WriteItems, select};
use super::shard::ShardWriter;
use crate::embedding::{EmbedLimit, Embedders};
use crate::routing::error::RequestError;
use crate::routing::fan_out::limit_per_worker;
use crate::routing::scope::CollectionScope;
use atoll_postgres::sql::embedding::{self, Embedding};
use atoll_postgres::sql::write::WriteRow;
use atoll_proto::api::entry::EntryId;
use atoll_proto::api::problem::Problem;
use atoll_proto::error_chain;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for reading the stored vectors. After it, the texts are embedded again.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives rows their vectors. Clones share all state.
#[derive(Clone)]
pub(super) struct RowEmbedder {
    pub(super) embedders: Arc<Embedders>,
    pub(super) shards: ShardWriter,
}

/// A row whose text the embedder has rejected.
pub(super) struct RejectedText {
    pub(super) row_index: usize,
    pub(super) problem: Problem,
}

impl RowEmbedder {
    /// Sets each omitted vector to the embedding of its row's value, and returns the rows for which that
    /// failed, in order. A row whose value is missing or blank gets a null vector, so that it cannot keep
    /// the vector of an earlier value. Does nothing if the collection has no embedder.
    pub(super) async fn fill_vectors(
        &self,
        scope: &CollectionScope,
        ids: &[EntryId],
        rows: &mut [WriteRow],
        limit: EmbedLimit<'_>,
    ) -> Result<Vec<RejectedText>, RequestError> {
        debug_assert_eq!(ids.len(), rows.len(), "each row has an ID");

        let settings = &scope.collection.settings;
        if settings.embedder.is_none() {
            return Ok(Vec::new());
        }

        for row in rows.iter_mut().filter(|row| row.vector.is_none() && text_of(row).trim().is_empty()) {
            row.vector = Some(None);
        }

        let unfilled = indexes_without_vector(rows);
        let unfilled_ids: Vec<EntryId> = unfilled.iter().map(|index| ids[*index].clone()).collect();
        let stored = self.read_stored(scope, &unfilled_ids, limit).await?;
        for (index, stored) in unfilled.into_iter().zip(stored) {
            let row = &mut rows[index];
            if let Some(stored) = stored.filter(|stored| self.embedders.has_computed(settings, text_of(row), stored)) {
                set_embedding(row, stored);
            }
        }

        let unfilled = indexes_without_vector(rows);
        if unfilled.is_empty() {
            return Ok(Vec::new());
        }

        let texts: Vec<&str> = unfilled.iter().map(|index| text_of(&rows[*index])).collect();
        let outcomes = self.embedders.embed_documents(settings, &texts, limit).await?;

        let mut rejected = Vec::new();
        for (row_index, outcome) in unfilled.into_iter().zip(outcomes) {
            match outcome {
                Ok(embedding) => set_embedding(&mut rows[row_index], embedding),
                Err(problem) => rejected.push(RejectedText { row_index, problem: *problem }),
            }
        }

        Ok(rejected)
    }

    /// Returns the stored embedding of each entry, if it has one and its shard responds.
    async fn read_stored(
        &self,
        scope: &CollectionScope,
        ids: &[EntryId],
        limit: EmbedLimit<'_>,
    ) -> Result<Vec<Option<Embedding>>, RequestError> {
        let timeout_at = Instant::now() + LOOKUP_TIMEOUT;
        let deadline = limit.deadline().map_or(timeout_at, |deadline| deadline.min(timeout_at));
        let router = self.shards.route(scope, WriteItems::Entries(ids))?;

        let mut reads = Vec::new();
        for Part { target, units, .. } in router.pending() {
            let read =
                async move { embedding::stored(&target.pool, &target.table, &select(ids, units), deadline).await };
            reads.push((target.pool.worker_id(), read));
        }
        let results = join_all(limit_per_worker(reads)).await;

        let mut stored = vec![None; ids.len()];
        for (part, result) in router.pending().iter().zip(results) {
            let found = result.unwrap_or_else(|error| {
                tracing::debug!(error = error_chain(&error), "failed to read stored vectors; will embed their texts");
                Vec::new()
            });

            for (unit, embedding) in part.units.iter().zip(found) {
                stored[*unit as usize] = embedding;
            }
        }

        Ok(stored)
    }
}

fn text_of(row: &WriteRow) -> &str {
    row.value.as_deref().unwrap_or_default()
}

fn indexes_without_vector(rows: &[WriteRow]) -> Vec<usize> {
    (0..rows.len()).filter(|index| rows[*index].vector.is_none()).collect()
}

fn set_embedding(row: &mut WriteRow, Embedding { vector, digest }: Embedding) {
    row.vector = Some(Some(vector));
    row.embedding_digest = Some(digest);
}
