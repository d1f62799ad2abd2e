//! What a request's path and query name, each with its problem when it is not as it should be.

use super::problem::ApiError;
use super::state::App;
use super::terms::caller;
use crate::error::RequestError;
use atoll_core::access::Touched;
use atoll_proto::entry::EntryId;
use atoll_proto::problem::Problem;
use atoll_proto::{CollectionName, EntryKey, Namespace};
use axum::body::HttpBody;
use axum::extract::{FromRequestParts, Path, Query, Request};
use axum::http::Method;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;

/// Names in the path, checked.
pub(super) struct InPath<T>(pub(super) T);

impl<T: DeserializeOwned + Send> FromRequestParts<App> for InPath<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        match Path::<T>::from_request_parts(parts, app).await {
            Ok(Path(value)) => Ok(Self(value)),
            Err(rejection) => Err(Problem::invalid("", format!("the path: {}", rejection.body_text())).into()),
        }
    }
}

/// The entry that the path names. Refused before the body is read, if the key is not for its namespace.
pub(super) struct OneEntry {
    pub(super) collection: CollectionName,
    pub(super) id: EntryId,
}

impl FromRequestParts<App> for OneEntry {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        let named = InPath::<(CollectionName, Namespace, EntryKey)>::from_request_parts(parts, app).await?;
        let InPath((collection, namespace, key)) = named;
        if !caller(&parts.extensions)?.grant.covers(Touched::Namespace(&namespace)) {
            return Err(RequestError::Foreign.into());
        }
        Ok(Self { collection, id: EntryId { namespace, key } })
    }
}

/// The query string.
pub(super) struct InQuery<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequestParts<App> for InQuery<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        match Query::<T>::from_request_parts(parts, app).await {
            Ok(Query(value)) => Ok(Self(value)),
            Err(rejection) => Err(Problem::invalid("", format!("the query: {}", rejection.body_text())).into()),
        }
    }
}

/// Refuses what a request that changes something brings along, and its route would pass over: who means a filter by it, or a trial, would
/// lose more than he asked for.
pub(super) fn refuse_unread(method: &Method, route: &str, request: &Request) -> Result<(), ApiError> {
    // Some clients send `{}` or `null` for nothing.
    let says_nothing = request.body().size_hint().upper().is_some_and(|bytes| bytes <= "null".len() as u64);
    if method == Method::DELETE && !says_nothing {
        let detail = "DELETE takes no body, also no chunked one; entries that match a filter are deleted by POST …/entries/delete";
        return Err(Problem::invalid("", detail).into());
    }
    let takes_none = !method.is_safe() && route.starts_with("/v1/collections/");
    if takes_none && request.uri().query().is_some_and(|query| !query.is_empty()) {
        return Err(Problem::invalid("", "this takes no query; a ? in a name is written %3F").into());
    }
    Ok(())
}
