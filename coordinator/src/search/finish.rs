//! Turns a fetched or cached result into the response to one request.

use super::execute::SearchContext;
use crate::routing::error::RequestError;
use atoll_fairness::MemorySize;
use atoll_fairness::memory::{self, Reservation};
use atoll_proto::api::entry::IncludeField;
use atoll_proto::api::search::SearchResponse;
use tokio::time::Instant;

/// Adds the session token and the highlights, and removes the fields that the client has not requested.
///
/// # Errors
///
/// Fails if the hits exceed the memory budget, or if highlighting them exceeds the deadline.
pub(super) async fn finish(
    context: &SearchContext<'_>,
    mut response: SearchResponse,
) -> Result<SearchResponse, RequestError> {
    let search = context.search;
    response.session = context.reader.session_token().encode();
    if search.include == search.requested_fields && search.highlight.is_none() {
        return Ok(response);
    }

    // The reservation also moves the work on large hits out of the runtime's worker threads.
    let _memory = Reservation::new(response.hits.memory_bytes())?;
    memory::offload_next_step().await;

    for hit in &mut response.hits {
        if let Some(highlight) = &search.highlight {
            if Instant::now() > context.deadline {
                return Err(RequestError::DeadlineExceeded);
            }

            let metadata = hit.metadata.as_ref().map(|metadata| metadata.as_str());
            hit.highlight = highlight.analyzer.highlight(&highlight.query, hit.value.as_deref(), metadata);
        }

        hit.value = hit.value.take().filter(|_| search.requested_fields.contains(&IncludeField::Value));
        hit.metadata = hit.metadata.take().filter(|_| search.requested_fields.contains(&IncludeField::Metadata));
    }

    Ok(response)
}
