//! Extractors for path and query parameters, which report invalid input as problem documents.

use super::request_options::caller;
use crate::http::problem::ApiError;
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::routing::json_input;
use atoll_core::routing::grants::AccessScope;
use atoll_proto::api::entry::EntryId;
use atoll_proto::api::problem::Problem;
use atoll_proto::{CollectionName, EntryKey, Namespace};
use axum::body::HttpBody;
use axum::extract::{FromRequestParts, Path, Query, Request};
use axum::http::Method;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;

/// Extracts and validates the path parameters.
pub(crate) struct PathParams<T>(pub(crate) T);

impl<T: DeserializeOwned + Send> FromRequestParts<AppState> for PathParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        match Path::<T>::from_request_parts(parts, app).await {
            Ok(Path(value)) => Ok(Self(value)),
            Err(rejection) => {
                let text = rejection.body_text();
                let reason = text.strip_prefix("Invalid URL: ").unwrap_or(&text);
                Err(Problem::invalid("", format!("invalid path: {reason}")).into())
            }
        }
    }
}

/// Extracts the collection and the entry ID from the path. Rejects the request before its body is
/// read if the API key may not access the namespace.
pub(crate) struct EntryPath {
    pub(crate) collection: CollectionName,
    pub(crate) id: EntryId,
}

impl FromRequestParts<AppState> for EntryPath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let params = PathParams::<(CollectionName, Namespace, EntryKey)>::from_request_parts(parts, app).await?;
        let PathParams((collection, namespace, key)) = params;
        if !caller(&parts.extensions)?.grant.covers(AccessScope::Namespace(&namespace)) {
            return Err(RequestError::NamespaceForbidden.into());
        }

        Ok(Self { collection, id: EntryId { namespace, key } })
    }
}

/// Extracts and validates the query string.
pub(crate) struct QueryParams<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequestParts<AppState> for QueryParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        match Query::<T>::from_request_parts(parts, app).await {
            Ok(Query(value)) => Ok(Self(value)),
            Err(rejection) => {
                let reason = json_input::add_suggestion(&rejection.body_text());
                Err(Problem::invalid("", format!("invalid query string: {reason}")).into())
            }
        }
    }
}

/// Rejects a body on `DELETE`, and a query string on a mutating request under `/v1/collections/`.
/// The route would ignore them, and a client that meant them as a filter or a dry run would
/// otherwise lose more data than it intended.
pub(crate) fn reject_ignored_input(method: &Method, route: &str, request: &Request) -> Result<(), ApiError> {
    // Some clients send `{}` or `null` in place of an empty body.
    let has_no_body = request.body().size_hint().upper().is_some_and(|bytes| bytes <= "null".len() as u64);
    if method == Method::DELETE && !has_no_body {
        let detail = "DELETE does not accept a body, not even a chunked one; to delete entries by filter, use POST \
             …/entries/delete";
        return Err(Problem::invalid("", detail).into());
    }

    // A delete by filter and a change of settings have a query parameter, and reject all others themselves.
    let has_parameter = route.ends_with("/entries/delete") || (route.ends_with("/{c}") && method != Method::DELETE);
    let forbids_query = !method.is_safe() && route.starts_with("/v1/collections/") && !has_parameter;
    if forbids_query && request.uri().query().is_some_and(|query| !query.is_empty()) {
        let detail = "this endpoint does not accept a query string; encode a ? in a name as %3F";
        return Err(Problem::invalid("", detail).into());
    }

    Ok(())
}
