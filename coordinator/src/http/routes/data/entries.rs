//! Handlers that write, read, delete, list and count entries.

use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::{EntryWriteOptions, RequestOptions, if_none_match_contains};
use crate::http::extract::session_token;
use crate::http::extract::uri::{EntryPath, PathParams, QueryParams};
use crate::http::middleware::reembed::PartlyFailed;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::response_body::read_response;
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::telemetry::Operation;
use crate::write::WriteOptions;
use atoll_core::consistency::SessionToken;
use atoll_proto::api::entry::{
    AppendEntriesRequest, CountEntriesRequest, CountResponse, DeleteEntriesRequest, DeleteResponse, Entry, EntryBody,
    EntryId, EntryList, EntryPage, EntryPatch, GetEntriesRequest, IncludeField, ListEntriesRequest, WriteBatchRequest,
    WriteResponse, WriteResult, WriteStatus,
};
use atoll_proto::api::search::Consistency;
use atoll_proto::api::update::{UpdateEntriesRequest, UpdateResponse};
use atoll_proto::{CollectionName, ETag, EntryKey, Namespace};
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use std::time::{Duration, Instant};

/// The default timeout of a delete that has no limit on its entries.
pub(super) const UNLIMITED_DELETE_TIMEOUT: Duration = Duration::from_secs(60);

/// Write a batch of entries.
///
/// The batch is atomic on each shard, but not across shards. The response has one result per entry.
#[utoipa::path(post, path = "/v1/collections/{c}/entries", tag = "entries", params(("c" = CollectionName, Path)),
    request_body = WriteBatchRequest,
    responses((status = 200, description = "All entries were written", body = WriteResponse),
        (status = 207, description = "Some entries failed", body = WriteResponse)))]
pub(crate) async fn write(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<WriteBatchRequest>,
) -> ApiResult<Response> {
    let namespaces = body.value.entries.iter().map(|entry| &entry.namespace);
    let _timer = options.time_namespace(&app, Operation::Write, namespaces);

    let mut options = options.into_write_options(&body.raw);
    let result = app.writer.write_batch(&collection, body.value, &mut options).await?;
    Ok(batch_response(&app, result, &options))
}

/// Create entries with generated, time-ordered keys.
///
/// Each result has its entry's key, a UUIDv7. Send an `Idempotency-Key`, or a retry creates duplicates.
#[utoipa::path(post, path = "/v1/collections/{c}/entries/append", tag = "entries", params(("c" = CollectionName, Path)),
    request_body = AppendEntriesRequest,
    responses((status = 200, description = "All entries were created", body = WriteResponse),
        (status = 207, description = "Some entries failed", body = WriteResponse)))]
pub(crate) async fn append(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<AppendEntriesRequest>,
) -> ApiResult<Response> {
    let _timer = options.time_namespace(&app, Operation::Write, [&body.value.namespace]);

    let mut options = options.into_write_options(&body.raw);
    let result = app.writer.append(&collection, body.value, &mut options).await?;
    Ok(batch_response(&app, result, &options))
}

/// Write one entry.
#[utoipa::path(put, path = "/v1/collections/{c}/namespaces/{ns}/entries/{key}", tag = "entries",
    params(("c" = CollectionName, Path), ("ns" = Namespace, Path), ("key" = EntryKey, Path)),
    request_body = EntryBody,
    responses((status = 200, description = "The entry was updated or already matched", body = WriteResponse),
        (status = 201, description = "The entry was created", body = WriteResponse)))]
pub(crate) async fn put(
    State(app): State<AppState>,
    EntryPath { collection, id }: EntryPath,
    EntryWriteOptions { options, precondition }: EntryWriteOptions,
    body: JsonBody<EntryBody>,
) -> ApiResult<Response> {
    let _timer = options.time_namespace(&app, Operation::Write, [&id.namespace]);

    let started = Instant::now();
    let mut options = options.into_write_options(&body.raw);
    let written = app.writer.put(&collection, &id, body.value, precondition, &mut options).await?;
    Ok(single_write_response(&app, id, written, &options, started))
}

/// Update parts of one entry.
///
/// Metadata is merged as a JSON Merge Patch (RFC 7396). Other fields in the request replace the
/// stored values.
#[utoipa::path(patch, path = "/v1/collections/{c}/namespaces/{ns}/entries/{key}", tag = "entries",
    params(("c" = CollectionName, Path), ("ns" = Namespace, Path), ("key" = EntryKey, Path)),
    request_body = EntryPatch,
    responses((status = 200, description = "The entry was updated or already matched", body = WriteResponse)))]
pub(crate) async fn patch(
    State(app): State<AppState>,
    EntryPath { collection, id }: EntryPath,
    EntryWriteOptions { options, precondition }: EntryWriteOptions,
    body: JsonBody<EntryPatch>,
) -> ApiResult<Response> {
    let _timer = options.time_namespace(&app, Operation::Write, [&id.namespace]);

    let started = Instant::now();
    let mut options = options.into_write_options(&body.raw);
    let written = app.writer.patch(&collection, &id, body.value, precondition, &mut options).await?;
    Ok(single_write_response(&app, id, written, &options, started))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct GetQuery {
    /// Controls whether standbys may serve the request. Defaults to `primary`.
    #[param(inline)]
    consistency: Option<Consistency>,
    /// With `eventual` consistency, the maximum staleness in milliseconds. Defaults to 10,000.
    max_staleness_ms: Option<u32>,
}

/// Read one entry.
#[utoipa::path(get, path = "/v1/collections/{c}/namespaces/{ns}/entries/{key}", tag = "entries",
    params(("c" = CollectionName, Path), ("ns" = Namespace, Path), ("key" = EntryKey, Path), GetQuery),
    responses((status = 200, description = "The entry", body = Entry),
        (status = 304, description = "The ETag matches If-None-Match")))]
pub(crate) async fn get_one(
    State(app): State<AppState>,
    EntryPath { collection, id }: EntryPath,
    QueryParams(GetQuery { consistency, max_staleness_ms }): QueryParams<GetQuery>,
    options: RequestOptions,
    headers: HeaderMap,
) -> ApiResult<Response> {
    let _timer = options.time_namespace(&app, Operation::Read, [&id.namespace]);

    let include = vec![IncludeField::Value, IncludeField::Metadata, IncludeField::Tags, IncludeField::Vector];
    let consistency = consistency.unwrap_or_default();
    let request = GetEntriesRequest { ids: vec![id], include, consistency, max_staleness_ms };
    let read = app.reader.get(&collection, &request, &options.into_read_options()).await?;

    // The session has also observed an absence, so a later read must not return the deleted entry.
    let Some(entry) = read.value.into_iter().next() else {
        return Ok(with_token(&read.session, ApiError::from(RequestError::EntryNotFound)));
    };

    let etag = etag_header(entry.etag);
    if etag.to_str().is_ok_and(|etag| if_none_match_contains(&headers, etag)) {
        return Ok(with_token(&read.session, (StatusCode::NOT_MODIFIED, [(header::ETAG, etag)])));
    }

    let response = read_response(entry).await?;
    Ok(with_token(&read.session, ([(header::ETAG, etag)], response)))
}

/// Delete one entry.
#[utoipa::path(delete, path = "/v1/collections/{c}/namespaces/{ns}/entries/{key}", tag = "entries",
    params(("c" = CollectionName, Path), ("ns" = Namespace, Path), ("key" = EntryKey, Path)),
    responses((status = 200, description = "The number of deleted entries", body = DeleteResponse)))]
pub(crate) async fn delete_one(
    State(app): State<AppState>,
    EntryPath { collection, id }: EntryPath,
    EntryWriteOptions { options, precondition }: EntryWriteOptions,
) -> ApiResult<Response> {
    let _timer = options.time_namespace(&app, Operation::Write, [&id.namespace]);

    let options = options.into_write_options(b"");
    app.writer.delete(&collection, &id, precondition, &options).await?;
    Ok(with_session_token(&options, Json(DeleteResponse { deleted: 1 })))
}

/// Read entries by ID.
///
/// Entries are returned in the requested order. IDs that do not exist are omitted.
#[utoipa::path(post, path = "/v1/collections/{c}/entries/get", tag = "entries", params(("c" = CollectionName, Path)),
    request_body = GetEntriesRequest,
    responses((status = 200, description = "The entries that exist", body = EntryList)))]
pub(crate) async fn get_many(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<GetEntriesRequest>,
) -> ApiResult<Response> {
    let _timer = options.time_namespace(&app, Operation::Read, body.value.ids.iter().map(|id| &id.namespace));

    let read = app.reader.get(&collection, &body.value, &options.into_read_options()).await?;
    let response = read_response(EntryList { entries: read.value }).await?;
    Ok(with_token(&read.session, response))
}

/// Update the metadata and tags of a namespace's entries that match a filter.
///
/// The update is atomic on each shard. Only a spread namespace has more than one shard.
#[utoipa::path(post, path = "/v1/collections/{c}/entries/update", tag = "entries", params(("c" = CollectionName, Path)),
    request_body = UpdateEntriesRequest,
    responses((status = 200, description = "The outcome of the update", body = UpdateResponse)))]
pub(crate) async fn update_many(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<UpdateEntriesRequest>,
) -> ApiResult<Response> {
    let _timer = options.time_namespace(&app, Operation::Write, [&body.value.namespace]);

    let options = options.into_write_options(&body.raw);
    let updated = app.writer.update_entries(&collection, &body.value, &options).await?;
    Ok(with_session_token(&options, Json(UpdateResponse { updated })))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct DeleteQuery {
    /// The `resume_after` of the previous request's `delete-incomplete`.
    resume_after: Option<String>,
}

/// Delete entries by ID, or by a filter within a namespace.
///
/// A filter without a `limit` deletes in batches. After `delete-incomplete`, send the same request
/// again with the problem's `resume_after`.
#[utoipa::path(post, path = "/v1/collections/{c}/entries/delete", tag = "entries",
    params(("c" = CollectionName, Path), DeleteQuery),
    request_body = DeleteEntriesRequest,
    responses((status = 200, description = "The number of deleted entries", body = DeleteResponse)))]
pub(crate) async fn delete_many(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    QueryParams(query): QueryParams<DeleteQuery>,
    options: RequestOptions,
    body: JsonBody<DeleteEntriesRequest>,
) -> ApiResult<Response> {
    let namespaces = body.value.ids.iter().flatten().map(|id| &id.namespace).chain(&body.value.namespace);
    let _timer = options.time_namespace(&app, Operation::Write, namespaces);

    let is_unlimited = body.value.ids.is_none() && body.value.limit.is_none();
    let deadline = if is_unlimited { options.deadline_or(UNLIMITED_DELETE_TIMEOUT) } else { options.deadline };
    let options = WriteOptions { deadline, ..options.into_write_options(&body.raw) };

    let deleted = app.writer.delete_entries(&collection, body.value, query.resume_after.as_deref(), &options).await?;
    Ok(with_session_token(&options, Json(DeleteResponse { deleted })))
}

/// List the entries of one or more namespaces, one page at a time.
#[utoipa::path(post, path = "/v1/collections/{c}/entries/list", tag = "entries", params(("c" = CollectionName, Path)),
    request_body = ListEntriesRequest,
    responses((status = 200, description = "A page of entries", body = EntryPage)))]
pub(crate) async fn list(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<ListEntriesRequest>,
) -> ApiResult<Response> {
    let namespaces = body.value.namespace.iter().chain(body.value.namespaces.iter().flatten());
    let _timer = options.time_namespace(&app, Operation::Read, namespaces);

    let read = app.reader.list(&collection, &body.value, &options.into_read_options()).await?;
    let response = read_response(read.value).await?;
    Ok(with_token(&read.session, response))
}

/// Count the entries of some namespaces, or of the collection.
///
/// With `group_by`, also returns the values of a field that the most entries have.
#[utoipa::path(post, path = "/v1/collections/{c}/entries/count", tag = "entries", params(("c" = CollectionName, Path)),
    request_body = CountEntriesRequest,
    responses((status = 200, description = "The number of matching entries", body = CountResponse)))]
pub(crate) async fn count(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<CountEntriesRequest>,
) -> ApiResult<Response> {
    let namespaces = body.value.namespace.iter().chain(body.value.namespaces.iter().flatten());
    let _timer = options.time_namespace(&app, Operation::Read, namespaces);

    let read = app.reader.count(&collection, &body.value, &options.into_read_options()).await?;
    Ok(with_token(&read.session, read_response(&read.value).await?))
}

/// Adds the updated session token to a write's response. Reads that send this token observe the
/// write.
pub(crate) fn with_session_token(options: &WriteOptions, body: impl IntoResponse) -> Response {
    with_token(&options.session.token(), body)
}

fn with_token(session: &SessionToken, body: impl IntoResponse) -> Response {
    let mut response = body.into_response();
    session_token::set_if_absent(&mut response, session);
    response
}

fn batch_response(app: &AppState, result: WriteResponse, options: &WriteOptions) -> Response {
    record_write_metrics(app, &result.results);

    let status = if result.failed == 0 { StatusCode::OK } else { StatusCode::MULTI_STATUS };
    let mut problems = result.results.iter().filter_map(|entry| entry.problem.as_ref());
    let partly_failed = problems.any(|problem| problem.status >= 500).then_some(Extension(PartlyFailed));

    with_session_token(options, (status, partly_failed, Json(result)))
}

fn single_write_response(
    app: &AppState,
    id: EntryId,
    (status, etag): (WriteStatus, ETag),
    options: &WriteOptions,
    started: Instant,
) -> Response {
    let EntryId { namespace, key } = id;
    let results =
        vec![WriteResult { namespace, key, status, version: Some(etag.version), etag: Some(etag), problem: None }];
    record_write_metrics(app, &results);

    let took_ms = started.elapsed().as_secs_f64() * 1_000.0;
    let session = options.session.token().encode();
    let body = WriteResponse { written: 1, failed: 0, results, session, took_ms };
    let code = if status == WriteStatus::Created { StatusCode::CREATED } else { StatusCode::OK };
    with_session_token(options, (code, [(header::ETAG, etag_header(etag))], Json(body)))
}

fn record_write_metrics(app: &AppState, results: &[WriteResult]) {
    for (status, outcome) in [
        (WriteStatus::Created, "created"),
        (WriteStatus::Updated, "updated"),
        (WriteStatus::Unchanged, "unchanged"),
        (WriteStatus::Failed, "failed"),
    ] {
        let count = results.iter().filter(|result| result.status == status).count() as u64;
        app.metrics.entries_written.with_label_values(&[outcome]).inc_by(count);
    }
}

fn etag_header(etag: ETag) -> HeaderValue {
    HeaderValue::from_str(&etag.quoted()).expect("an ETag is printable ASCII")
}
