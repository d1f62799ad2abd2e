//! Computes the vectors that a write omits, if the collection has an embedder.
//!
//! A write embeds after it has been authorized and validated, so rejected text never reaches the
//! embedder. It embeds before it writes to any shard or takes any lock, so a failure stores nothing.

use crate::embedding::Embedders;
use crate::routing::error::RequestError;
use crate::routing::scope::CollectionScope;
use atoll_proto::Vector;
use tokio::time::Instant;

/// The `value` that a write stores, and the same entry's `vector` field.
pub(super) struct VectorSlot<'a> {
    pub(super) value: Option<&'a str>,
    /// `None` if the field is omitted, and `Some(None)` if it is null.
    pub(super) vector: &'a mut Option<Option<Vector>>,
}

/// Sets each omitted vector to the embedding of its value. An entry whose value is missing or
/// blank gets a null vector, so that it cannot keep the vector of an earlier value. Does
/// nothing if the collection has no embedder.
pub(super) async fn fill_vectors(
    embedders: &Embedders,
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

    let vectors = embedders.embed_documents(scope, &texts, deadline).await?;
    for (target, vector) in targets.into_iter().zip(vectors) {
        *target = Some(Some(vector));
    }

    Ok(())
}
