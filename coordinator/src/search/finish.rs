//! Turns a fetched or cached result into the response to one request.

use super::execute::SearchContext;
use crate::routing::error::RequestError;
use atoll_fairness::MemorySize;
use atoll_fairness::memory::{self, Reservation};
use atoll_proto::api::entry::IncludeField;
use atoll_proto::api::search::SearchResponse;

/// Removes the fields that the client has not requested, and adds the session token.
///
/// # Errors
///
/// Fails if the hits exceed the memory budget.
pub(super) async fn finish(
    context: &SearchContext<'_>,
    mut response: SearchResponse,
) -> Result<SearchResponse, RequestError> {
    let search = context.search;
    response.session = context.reader.session_token().encode();
    if search.include == search.requested_fields {
        return Ok(response);
    }

    // The reservation also moves the work on large hits out of the runtime's worker threads.
    let _memory = Reservation::new(response.hits.memory_bytes())?;
    memory::offload_next_step().await;

    for hit in &mut response.hits {
        hit.value = hit.value.take().filter(|_| search.requested_fields.contains(&IncludeField::Value));
        hit.metadata = hit.metadata.take().filter(|_| search.requested_fields.contains(&IncludeField::Metadata));
    }

    Ok(response)
}
