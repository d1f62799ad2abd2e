//! Distributed tracing: the spans of a request, and their export with OTLP.
//!
//! A sampled request has a [`ServerSpan`]. Below it are its [`phase`] spans, and below those a
//! [`WorkerSpan`] for each call to a worker. Outside a sampled request these types do nothing, so
//! background work is never traced. A task that continues a request's work must be wrapped in
//! [`inherit`].
//!
//! The spans have their own `tracing` target. The log excludes that target, and the exporter
//! accepts no other, so log events and their fields are never exported. Attributes must not
//! contain entry data or error messages, which may quote it.

mod collector;
mod export;

pub(crate) use export::{TraceExporter, inherit};

use atoll_proto::ShardId;
use http::{HeaderMap, StatusCode};
use tracing::field::Empty;
use tracing::{Span, info_span};

/// The `tracing` target of all exported spans.
const TARGET: &str = "atoll::span";

/// Creates the span of one phase of the current request. Within it, `Span::current` is not the
/// request's log span.
pub(crate) fn phase(name: &'static str) -> Span {
    if export::is_traced() { info_span!(target: TARGET, "phase", otel.name = name) } else { Span::none() }
}

/// The span of an HTTP request.
pub(crate) struct ServerSpan {
    pub(crate) span: Span,
    /// `None` if the request is not traced.
    pub(crate) trace_id: Option<String>,
}

impl ServerSpan {
    /// Starts the span of a request to the data or admin API, under the `traceparent` in `headers`
    /// if that is valid. `method` is a metric label. `route` is a template, because the actual path
    /// may contain an entry's key.
    pub(crate) fn start(method: &str, route: &str, request_id: &str, headers: &HeaderMap) -> Self {
        let untraced = || Self { span: Span::none(), trace_id: None };
        if !route.starts_with("/v1/") {
            return untraced();
        }

        // These are the names that OpenTelemetry's semantic conventions give to unknown methods.
        let (name_prefix, method) = if method == "other" { ("HTTP", "_OTHER") } else { (method, method) };
        let span = info_span!(
            target: TARGET,
            "server",
            otel.name = format_args!("{name_prefix} {route}"),
            otel.kind = "server",
            otel.status_code = Empty,
            http.request.method = method,
            http.route = route,
            http.response.status_code = Empty,
            error.type = Empty,
            atoll.request_id = request_id,
        );

        let Some(trace_id) = export::join_trace(&span, headers) else { return untraced() };
        Self { span, trace_id: Some(trace_id) }
    }

    /// Ends the span. Only a 5xx status marks it as failed.
    pub(crate) fn finish(self, status: StatusCode, problem_code: Option<&str>) {
        self.span.record("http.response.status_code", i64::from(status.as_u16()));
        if status.is_server_error() {
            record_error(&self.span, problem_code.unwrap_or(status.as_str()));
        }
    }
}

/// The process on a worker that a call goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerService {
    Postgres,
    Agent,
}

/// The attributes of a [`WorkerSpan`].
pub(crate) struct WorkerCall<'a> {
    pub(crate) service: WorkerService,
    pub(crate) operation: &'static str,
    pub(crate) worker: &'a str,
    pub(crate) group: &'a str,
    /// `None` if the call is not about one collection.
    pub(crate) collection: Option<&'a str>,
}

/// The span of one attempt to call a worker, including the wait for a connection. It has no
/// children, and ends when it is dropped.
pub(crate) struct WorkerSpan(Span);

impl WorkerSpan {
    pub(crate) fn start(call: WorkerCall<'_>, shards: impl Iterator<Item = ShardId>) -> Self {
        if !export::is_traced() {
            return Self(Span::none());
        }

        let WorkerCall { service, operation, worker, group, collection } = call;
        let (name_prefix, database) = match service {
            WorkerService::Postgres => ("postgres", Some("postgresql")),
            WorkerService::Agent => ("agent", None),
        };
        let shards = shards.map(|shard| shard.0.to_string()).collect::<Vec<_>>().join(",");

        Self(info_span!(
            target: TARGET,
            "worker",
            otel.name = format_args!("{name_prefix} {operation}"),
            otel.kind = "client",
            otel.status_code = Empty,
            db.system.name = database,
            error.type = Empty,
            atoll.worker = worker,
            atoll.group = group,
            atoll.collection = collection,
            atoll.shards = (!shards.is_empty()).then_some(shards.as_str()),
        ))
    }

    /// Ends the span and returns `result`. An error marks the span as failed.
    pub(crate) fn finish<T, E: ErrorType>(self, result: Result<T, E>) -> Result<T, E> {
        result.inspect_err(|error| record_error(&self.0, error.error_type()))
    }
}

/// An error of a call to a worker.
pub(crate) trait ErrorType {
    /// Returns the value of the `error.type` attribute.
    fn error_type(&self) -> &'static str;
}

fn record_error(span: &Span, error_type: &str) {
    span.record("otel.status_code", "error").record("error.type", error_type);
}
