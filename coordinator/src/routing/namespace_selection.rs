//! Validates the fields with which a search, a list or a count selects namespaces.

use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::Namespace;
use atoll_proto::api::problem::FieldError;
use atoll_proto::types::limits::{MAX_NAMESPACE_BYTES, MAX_SEARCH_NAMESPACES};
use std::collections::BTreeSet;

/// Returns the selected namespaces. A list is sorted and has no duplicates.
///
/// # Errors
///
/// Fails unless exactly one of the fields is set and valid.
pub(crate) fn parse(
    namespaces: Option<&[Namespace]>,
    prefix: Option<&str>,
    all: Option<bool>,
) -> Result<SearchScope, FieldError> {
    let invalid = |pointer: &str, detail: String| Err(FieldError { pointer: pointer.to_owned(), detail });

    match (namespaces, prefix, all) {
        (Some(names), None, None) if names.len() > MAX_SEARCH_NAMESPACES => {
            invalid("/namespaces", format!("expected at most {MAX_SEARCH_NAMESPACES} namespaces, got {}", names.len()))
        }
        (Some(names), None, None) => {
            let unique = BTreeSet::from_iter(names);
            Ok(SearchScope::Namespaces(unique.into_iter().cloned().collect()))
        }
        (None, Some(prefix), None) if Namespace::parse(prefix).is_err() => {
            invalid("/prefix", format!("prefix must be 1 to {MAX_NAMESPACE_BYTES} bytes without control characters"))
        }
        (None, Some(prefix), None) => Ok(SearchScope::Prefix(prefix.to_owned())),
        (None, None, Some(true)) => Ok(SearchScope::All),
        _ => invalid("/namespaces", "specify exactly one of namespaces, prefix and \"all\": true".to_owned()),
    }
}
