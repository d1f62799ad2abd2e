//! Import and export: NDJSON of any size, in and out, in bounded memory. They have no deadline, but a client that is silent, or
//! reads nothing, for `limits.idle_ms` is not waited for any longer.

use super::ndjson::{Lines, NotTaken, lines};
use super::problem::{Answer, ApiError};
use super::state::App;
use super::terms::{caller, refuse_preconditions, session};
use super::uri::{InPath, InQuery};
use crate::access::Caller;
use crate::error::RequestError;
use crate::read::Streamed;
use crate::targets::Target;
use crate::write::{ImportState, LinesOf};
use atoll_core::freshness::SessionToken;
use atoll_proto::entry::{Entry, ImportProgress, NewEntry};
use atoll_proto::problem::{Problem, ProblemCode};
use atoll_proto::{CollectionName, Namespace, StoredMetadata, Vector, chain};
use axum::body::Body;
use axum::extract::State;
use axum::http::{Extensions, HeaderMap, Version, header};
use axum::response::Response;
use futures::{StreamExt, stream};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::pin::pin;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tracing::{Instrument, Span};

/// Between two progress lines.
const PROGRESS_EVERY: Duration = Duration::from_millis(200);
/// Between two looks whether the key of an export is still valid.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Import NDJSON, one entry a line. The answer is NDJSON too: progress lines, then one with `"done": true`.
#[utoipa::path(post, path = "/v1/collections/{c}/import", tag = "entries", params(("c" = CollectionName, Path)),
    request_body(content = NewEntry, content_type = "application/x-ndjson"),
    responses((status = 200, description = "Progress, a line at a time", body = ImportProgress, content_type = "application/x-ndjson")))]
pub(super) async fn import(
    State(app): State<App>,
    InPath(collection): InPath<CollectionName>,
    headers: HeaderMap,
    extensions: Extensions,
    body: Body,
) -> Answer<Response> {
    take_in(app, collection, &headers, &extensions, LinesOf::Now, body)
}

/// Takes lines in, and answers with lines that tell how far it is.
pub(super) fn take_in(
    app: App,
    collection: CollectionName,
    headers: &HeaderMap,
    extensions: &Extensions,
    lines_of: LinesOf,
    body: Body,
) -> Answer<Response> {
    let media_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !matches!(
        media_type.split(';').next().unwrap_or_default().trim(),
        "application/x-ndjson" | "application/ndjson" | "application/jsonl"
    ) {
        let detail = "the body must be application/x-ndjson: one entry a line";
        return Err(Problem::new(ProblemCode::UnsupportedMediaType, detail).into());
    }
    refuse_preconditions(headers)?;
    let caller = caller(extensions)?.clone();
    Target::find(&app.node.watch(), &collection, &caller.grant)?;
    let place = take_place(&app)?;
    let (lines, answer) = lines(idle(&app));
    let import = Import { app, collection, session: session(extensions), caller, lines_of, _place: place };
    tokio::spawn(import.run(body, lines).instrument(Span::current()));
    Ok(answer)
}

/// An import under way.
struct Import {
    app: App,
    collection: CollectionName,
    session: SessionToken,
    caller: Caller,
    lines_of: LinesOf,
    _place: OwnedSemaphorePermit,
}

impl Import {
    async fn run(self, body: Body, lines: Lines) {
        let Self { app, collection, session, caller, lines_of, _place } = self;
        let idle = idle(&app);
        // Why no more is taken, if it is for another reason than the client's.
        let cut_off = OnceLock::new();
        // The time runs only while more is waited for, not while what came is being committed.
        let body = stream::unfold(body.into_data_stream(), |mut body| async {
            let cut = match timeout(idle, body.next()).await {
                Ok(_) if !is_still_let_in(&app, &caller) => RequestError::KeyGone,
                Ok(more) => return Some((more?.map_err(std::io::Error::other), body)),
                Err(_) => RequestError::Idle { seconds: idle.as_secs() },
            };
            let error = std::io::Error::other(cut.to_string());
            let _ = cut_off.set(cut);
            Some((Err(error), body))
        });
        let mut last = Instant::now();
        let progress = |state: &ImportState| {
            if last.elapsed() >= PROGRESS_EVERY {
                last = Instant::now();
                lines.offer(&progress_of(state, false));
            }
        };
        let (state, done) =
            Box::pin(app.writer.import(&collection, session, &caller.grant, lines_of, pin!(body), progress)).await;
        let done = match cut_off.into_inner() {
            Some(cut) => Err(cut),
            None => done,
        };
        let mut report = progress_of(&state, true);
        report.first_failures = Some(state.first_failures.clone());
        report.session = state.session.text();
        if let Err(error) = done {
            let problem = error.problem();
            // Bad input is the client's to mend: it is told, the operator need not be.
            if problem.status >= 500 {
                tracing::warn!(error = chain(&error), written = state.written, "import ended early");
            }
            report.problem = Some(problem);
        }
        app.metrics.entries_written.with_label_values(&["imported"]).inc_by(state.written);
        lines.end_with(&report);
    }
}

/// Streams last: a key that goes meanwhile takes them with it.
fn is_still_let_in(app: &App, caller: &Caller) -> bool {
    caller.is_still_let_in(&app.node.view().catalog, app.strangers_reach_it, Timestamp::now().as_second())
}

pub(super) fn take_place(app: &App) -> Answer<OwnedSemaphorePermit> {
    let place = app.streams.clone().try_acquire_owned();
    let detail = "too many imports and exports are under way; try again when one has ended";
    place.map_err(|_| ApiError::from(Problem::new(ProblemCode::Overloaded, detail)))
}

pub(super) fn idle(app: &App) -> Duration {
    Duration::from_millis(app.limits.idle_ms)
}

fn progress_of(state: &ImportState, done: bool) -> ImportProgress {
    ImportProgress {
        done,
        written: state.written,
        failed: state.failed,
        first_failures: None,
        session: None,
        problem: None,
    }
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct What {
    /// Only this namespace.
    #[param(value_type = Option<String>)]
    namespace: Option<Namespace>,
}

/// Export entries as NDJSON that import takes: each shard as of one moment. A last line with `"problem"` says that it is not whole.
#[utoipa::path(get, path = "/v1/collections/{c}/export", tag = "entries", params(("c" = CollectionName, Path), What),
    responses((status = 200, description = "Entries, one a line", body = NewEntry, content_type = "application/x-ndjson")))]
pub(super) async fn export(
    State(app): State<App>,
    InPath(collection): InPath<CollectionName>,
    InQuery(what): InQuery<What>,
    version: Version,
    extensions: Extensions,
) -> Answer<Response> {
    if version <= Version::HTTP_10 {
        let detail = "over HTTP/1.0 an export that breaks off looks whole: use HTTP/1.1, also from a proxy in front (nginx: \
                      `proxy_http_version 1.1`)";
        return Err(Problem::new(ProblemCode::NotAcceptable, detail).into());
    }
    let caller = caller(&extensions)?.clone();
    let place = take_place(&app)?;
    let export = app.reader.export(&collection, what.namespace.as_ref(), session(&extensions), &caller.grant)?;
    let (lines, answer) = lines(idle(&app));
    let line = |entry| exported(entry, |vector| vector);
    tokio::spawn(send_all(app, caller, export, line, lines, place).instrument(Span::current()));
    Ok(answer)
}

/// Sends all that is read, a line each, as long as the key is valid.
pub(super) async fn send_all<T, L: Serialize>(
    app: App,
    caller: Caller,
    Streamed { mut items, producer }: Streamed<T>,
    line: impl Fn(T) -> L,
    lines: Lines,
    _place: OwnedSemaphorePermit,
) {
    let mut looked = Instant::now();
    let failed = loop {
        if looked.elapsed() >= LOOK_EVERY {
            looked = Instant::now();
            if !is_still_let_in(&app, &caller) {
                break RequestError::KeyGone;
            }
        }
        // Nothing may come for long, while a server looks for rows.
        let item = tokio::select! {
            item = items.recv() => item,
            () = lines.gone() => return,
        };
        match item {
            Some(Ok(item)) => match lines.send(&line(item)).await {
                Ok(()) => {}
                Err(NotTaken::Gone) => return,
                Err(NotTaken::Idle) => break RequestError::Idle { seconds: idle(&app).as_secs() },
            },
            Some(Err(error)) => break error,
            None => match producer.await {
                Ok(()) => return lines.end(),
                Err(panic) => break RequestError::Bug(panic),
            },
        }
    };
    tracing::warn!(error = chain(&failed), "export ended early");
    lines.end_with(&serde_json::json!({ "problem": failed.problem() }));
}

/// An entry in the form that import takes.
#[derive(Serialize)]
pub(super) struct Exported<V> {
    namespace: String,
    key: String,
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    vector: Option<V>,
    metadata: Option<StoredMetadata>,
    tags: Option<Vec<String>>,
}

/// The entry, with its vector as `written` has it.
pub(super) fn exported<V>(entry: Entry, written: impl Fn(Vector) -> V) -> Exported<V> {
    let Entry { namespace, key, value, metadata, tags, vector, .. } = entry;
    Exported { namespace, key, value, vector: vector.map(written), metadata, tags }
}
