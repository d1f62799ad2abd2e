//! Handlers for import and export, which stream NDJSON of any size in bounded memory. Streams have
//! no deadline, but are aborted if the client sends or reads nothing for `limits.idle_ms`.

use crate::auth::ApiCaller;
use crate::embedding::EmbedderWait;
use crate::http::extract::json::media_type;
use crate::http::extract::request_options::{caller, reject_preconditions, requested_durability, session};
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::ndjson::{NdjsonSendError, NdjsonSender, ndjson_channel};
use crate::http::problem::ApiResult;
use crate::http::response_body::OverBudget;
use crate::http::revocation::{is_still_authorized, wait_until_revoked};
use crate::http::state::AppState;
use crate::read::ReadStream;
use crate::routing::error::RequestError;
use crate::routing::scope::CollectionScope;
use crate::traces;
use crate::write::{ImportFormat, ImportState};
use atoll_core::consistency::SessionToken;
use atoll_fairness::QuotaPermit;
use atoll_proto::api::entry::{Entry, ImportProgress, NewEntry};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::{CollectionName, Namespace, StoredMetadata, Vector, error_chain};
use axum::body::Body;
use axum::extract::State;
use axum::http::{Extensions, HeaderMap, Version};
use axum::response::Response;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tracing::{Instrument, Span};

/// Minimum time between two progress lines of an import.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two progress lines while an import waits for its embedder.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Import entries from NDJSON.
///
/// Send one entry per line. The response is also NDJSON: progress lines, followed by a final line
/// with `"done": true`.
#[utoipa::path(post, path = "/v1/collections/{c}/import", tag = "entries", params(("c" = CollectionName, Path)),
    request_body(content = NewEntry, content_type = "application/x-ndjson"),
    responses((status = 200, description = "Progress reports, one per line", body = ImportProgress,
        content_type = "application/x-ndjson")))]
pub(crate) async fn import(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    headers: HeaderMap,
    extensions: Extensions,
    body: Body,
) -> ApiResult<Response> {
    start_import(app, collection, &headers, &extensions, ImportFormat::Entries, body)
}

/// Starts an import or restore in a background task, and returns the response that streams its
/// progress.
pub(super) fn start_import(
    app: AppState,
    collection: CollectionName,
    headers: &HeaderMap,
    extensions: &Extensions,
    source: ImportFormat,
    body: Body,
) -> ApiResult<Response> {
    if !matches!(media_type(headers).as_str(), "application/x-ndjson" | "application/ndjson" | "application/jsonl") {
        let detail = "the body must be application/x-ndjson, with one entry per line";
        return Err(Problem::new(ProblemCode::UnsupportedMediaType, detail).into());
    }
    reject_preconditions(headers)?;

    let caller = caller(extensions)?.clone();
    let scope = CollectionScope::resolve(&app.node.watch_routing(), &collection, &caller.grant)?;
    let scope = scope.with_durability(requested_durability(headers)?)?;
    let permit = app.admission.stream_permit()?;

    let (sender, response) = ndjson_channel(idle_timeout(&app), OverBudget::Overdraw);
    let import = ImportTask { app, scope, session: session(extensions), caller, source, permit };
    tokio::spawn(traces::inherit(atoll_fairness::inherit(import.run(body, sender))).instrument(Span::current()));
    Ok(response)
}

/// A running import or restore.
struct ImportTask {
    app: AppState,
    scope: CollectionScope,
    session: SessionToken,
    caller: ApiCaller,
    source: ImportFormat,
    permit: QuotaPermit,
}

impl ImportTask {
    async fn run(self, body: Body, sender: NdjsonSender) {
        let Self { app, scope, session, caller, source, permit } = self;
        let max_idle = idle_timeout(&app);

        // Set if the coordinator stops reading the body. It replaces the generic I/O error that the
        // importer sees.
        let abort_reason = OnceLock::new();
        // The idle timeout runs only while waiting for input, not while a batch is being committed.
        let body = stream::unfold(body.into_data_stream(), |mut body| async {
            let next = tokio::select! {
                biased;
                next = timeout(max_idle, body.next()) => Some(next),
                () = wait_until_revoked(&app, &caller) => None,
            };

            let reason = match next.filter(|_| is_still_authorized(&app, &caller)) {
                Some(Ok(chunk)) => return Some((chunk?.map_err(std::io::Error::other), body)),
                Some(Err(_)) => RequestError::ClientIdle { seconds: max_idle.as_secs() },
                None => RequestError::ApiKeyInvalidated,
            };

            let error = std::io::Error::other(reason.to_string());
            let _ = abort_reason.set(reason);
            Some((Err(error), body))
        });

        let latest = Mutex::new(progress_report(&ImportState::default(), false));
        let mut last_report = Instant::now();
        let progress = |state: &ImportState| {
            *latest.lock() = progress_report(state, false);
            if last_report.elapsed() >= PROGRESS_INTERVAL {
                last_report = Instant::now();
                sender.try_send(&progress_report(state, false));
            }
        };

        let embedder_wait = EmbedderWait::default();
        let body = Box::pin(body);
        let (state, result) = tokio::select! {
            finished = Box::pin(app.importer.import(&scope, session, source, body, &embedder_wait, progress)) => finished,
            () = report_waits(&embedder_wait, &latest, &sender) => return,
        };
        let result = match abort_reason.into_inner() {
            Some(reason) => Err(reason),
            None => result,
        };

        let mut report = progress_report(&state, true);
        report.first_failures = Some(state.first_failures.clone());
        report.session = state.session.encode();
        if let Err(error) = result {
            let problem = error.to_problem();
            // Client errors are reported in the response, and need no log entry.
            if problem.status >= 500 {
                tracing::warn!(error = error_chain(&error), written = state.written, "import ended early");
            }
            report.problem = Some(problem);
        }

        app.metrics.entries_written.with_label_values(&["imported"]).inc_by(state.written);
        // The client may start its next stream as soon as this one has ended.
        drop(permit);
        sender.finish_with(&report);
    }
}

/// Repeats the `latest` progress line while the import waits for its embedder. Returns if the client
/// disconnects meanwhile, because the wait can last many minutes.
async fn report_waits(wait: &EmbedderWait, latest: &Mutex<ImportProgress>, sender: &NdjsonSender) {
    loop {
        sleep(WAIT_REPORT_INTERVAL).await;
        let Some(remaining) = wait.remaining() else { continue };
        if sender.is_closed() {
            return;
        }

        let waiting_seconds = Some(remaining.as_secs() + 1);
        sender.try_send(&ImportProgress { waiting_seconds, ..latest.lock().clone() });
    }
}

pub(crate) fn idle_timeout(app: &AppState) -> Duration {
    Duration::from_millis(app.limits.idle_ms)
}

fn progress_report(state: &ImportState, done: bool) -> ImportProgress {
    ImportProgress {
        done,
        written: state.written,
        failed: state.failed,
        waiting_seconds: None,
        first_failures: None,
        session: None,
        problem: None,
    }
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ExportQuery {
    /// Export only this namespace.
    #[param(value_type = Option<String>)]
    namespace: Option<Namespace>,
}

/// Export entries as NDJSON.
///
/// The output has the format that import accepts. It is not a snapshot: an entry that exists
/// throughout the export is sent once, as it was at some moment of the export. A last line
/// with `"problem"` means that the export is incomplete.
#[utoipa::path(get, path = "/v1/collections/{c}/export", tag = "entries",
    params(("c" = CollectionName, Path), ExportQuery),
    responses((status = 200, description = "Entries, one per line", body = NewEntry,
        content_type = "application/x-ndjson")))]
pub(crate) async fn export(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    QueryParams(query): QueryParams<ExportQuery>,
    version: Version,
    extensions: Extensions,
) -> ApiResult<Response> {
    if version <= Version::HTTP_10 {
        let detail = "over HTTP/1.0 a truncated export looks complete: use HTTP/1.1, including from any reverse \
             proxy (nginx: `proxy_http_version 1.1`)";
        return Err(Problem::new(ProblemCode::NotAcceptable, detail).into());
    }

    let caller = caller(&extensions)?.clone();
    let permit = app.admission.stream_permit()?;
    let scope = CollectionScope::resolve(&app.node.watch_routing(), &collection, &caller.grant)?;
    let model = scope.collection.settings.model.clone();
    let export = app.reader.export(&collection, query.namespace.as_ref(), session(&extensions), &caller.grant)?;

    let (sender, response) = ndjson_channel(idle_timeout(&app), OverBudget::Reject);
    let task = async move {
        let send = send_entries(&app, export, model, &sender);
        let result = send_while_authorized(&app, &caller, &sender, send).await;
        finish_stream(sender, permit, result);
    };

    tokio::spawn(task.instrument(Span::current()));
    Ok(response)
}

/// Sends entries until the export is complete or the client has disconnected.
async fn send_entries(
    app: &AppState,
    ReadStream { mut items, producer }: ReadStream<Entry>,
    model: Option<String>,
    sender: &NdjsonSender,
) -> Result<(), RequestError> {
    while let Some(entry) = items.recv().await {
        let mut line = to_exported(entry?, |vector| vector);
        line.vector_model = line.vector.as_ref().and(model.clone());

        if let Err(error) = sender.send(&line).await {
            return unless_disconnected(app, error);
        }
    }

    producer.await.map_err(RequestError::TaskPanicked)
}

/// Runs `send` until it ends, the client disconnects, or the client's key becomes invalid.
pub(super) async fn send_while_authorized(
    app: &AppState,
    caller: &ApiCaller,
    sender: &NdjsonSender,
    send: impl Future<Output = Result<(), RequestError>>,
) -> Result<(), RequestError> {
    tokio::select! {
        biased;
        () = wait_until_revoked(app, caller) => Err(RequestError::ApiKeyInvalidated),
        // A server may scan for a long time without returning rows, so watch for a disconnect too.
        () = sender.closed() => Ok(()),
        result = send => result,
    }
}

/// Ends a stream, after a failure with a `problem` line.
pub(super) fn finish_stream(sender: NdjsonSender, permit: QuotaPermit, result: Result<(), RequestError>) {
    drop(permit);

    match result {
        Ok(()) => sender.finish(),
        Err(failure) => {
            tracing::warn!(error = error_chain(&failure), "export ended early");
            sender.finish_with(&serde_json::json!({ "problem": failure.to_problem() }));
        }
    }
}

/// Returns the result of a stream that failed to send a line. A disconnect is not an error.
pub(super) fn unless_disconnected(app: &AppState, error: NdjsonSendError) -> Result<(), RequestError> {
    match error {
        NdjsonSendError::Disconnected => Ok(()),
        NdjsonSendError::Memory(error) => Err(error.into()),
        NdjsonSendError::IdleTimeout => Err(RequestError::ClientIdle { seconds: idle_timeout(app).as_secs() }),
    }
}

/// An entry in the format that import accepts. `V` is the vector's encoding.
#[derive(Serialize)]
pub(crate) struct ExportedEntry<V> {
    namespace: String,
    key: String,
    value: Option<String>,
    vector: Option<V>,
    metadata: Option<StoredMetadata>,
    tags: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_seconds: Option<std::num::NonZeroU32>,
    /// `None` in a backup, which has the time among the entry's system fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) created_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vector_model: Option<String>,
}

pub(super) fn to_exported<V>(entry: Entry, encode_vector: impl Fn(Vector) -> V) -> ExportedEntry<V> {
    let Entry { namespace, key, value, metadata, tags, vector, ttl_seconds, created_at, .. } = entry;
    let vector = vector.flatten().map(encode_vector);
    ExportedEntry {
        namespace,
        key,
        value,
        vector,
        metadata,
        tags,
        ttl_seconds,
        created_at: Some(created_at),
        vector_model: None,
    }
}
