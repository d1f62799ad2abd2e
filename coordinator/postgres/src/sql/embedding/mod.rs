//! Reads the vectors that an embedder has computed, so that a write can reuse them. `reembed` replaces them.

pub mod reembed;

use super::read::{by_id_sql, get_settings};
use super::{ShardTable, row};
use crate::pool::pipeline::{self, BoundStatement};
use crate::pool::{ShardError, WorkerPool};
use atoll_proto::Vector;
use atoll_proto::api::entry::EntryId;
use tokio::time::Instant;

/// A vector that an embedder has computed, at storage precision.
#[derive(Debug, Clone)]
pub struct Embedding {
    pub vector: Vector,
    /// A hash of the model, the text and the vector, which the column `embedding_digest` stores.
    pub digest: i64,
}

/// Returns the stored embedding of each entry, in the order of `ids`. An item is `None` if the entry
/// does not exist, or if no embedder has computed its vector.
pub async fn stored(
    pool: &WorkerPool,
    table: &ShardTable,
    ids: &[&EntryId],
    deadline: Instant,
) -> Result<Vec<Option<Embedding>>, ShardError> {
    let text = format!(
        "select id.place, found.embedding, found.embedding_digest \
         from unnest($1::text[], $2::text[]) with ordinality as id (n, k, place), \
         lateral (select embedding, embedding_digest {}) as found where found.embedding_digest is not null",
        by_id_sql(table, "id.n", "id.k")
    );
    let namespaces: Vec<&str> = ids.iter().map(|id| id.namespace.as_str()).collect();
    let keys: Vec<&str> = ids.iter().map(|id| id.key.as_str()).collect();

    let statement = BoundStatement { text: &text, params: vec![&namespaces, &keys] };
    let rows = pipeline::read(pool, table.read_access(), &get_settings(deadline), statement, deadline).await?;

    let classify = |error| ShardError::from_postgres(pool.worker(), error);
    let mut embeddings = vec![None; ids.len()];
    for found in &rows {
        let place: i64 = found.try_get(0).map_err(classify)?;
        let vector = row::embedding(pool.worker(), table.settings.vector_type, found, 1)?;
        let digest = found.try_get(2).map_err(classify)?;

        embeddings[place as usize - 1] = vector.map(|vector| Embedding { vector, digest });
    }

    Ok(embeddings)
}
