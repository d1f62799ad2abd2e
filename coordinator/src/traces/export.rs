//! Connects the spans to the OpenTelemetry SDK, which samples, batches and exports them.
//!
//! A finished span goes into a bounded queue, or is dropped if the queue is full. The SDK's own
//! thread exports the queue, so a request never waits for the collector.

use super::TARGET;
use super::collector::CollectorClient;
use crate::config::{ConfigError, TracingSettings};
use atoll_common::logging::{self, EnvFilter};
use http::{HeaderMap, Uri};
use opentelemetry::context::{FutureExt, WithContext};
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry::{Context, Key, KeyValue};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use std::time::Duration;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Maximum time that a shutdown waits for the export of the queued spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Exports spans in the background, if tracing is on.
pub(crate) struct TraceExporter(Option<SdkTracerProvider>);

impl TraceExporter {
    /// Installs the process's logger, together with the exporter if a collector is configured. Does
    /// not connect to the collector. Must run in a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if the CA file is unreadable, or if an `OTEL_` variable has an unsupported value.
    pub(crate) fn start_with_logging(settings: &TracingSettings, log_filter: EnvFilter) -> Result<Self, ConfigError> {
        let log_filter = log_filter.add_directive(format!("{TARGET}=off").parse().expect("the directive is valid"));
        let Some(url) = settings.traces_url()? else {
            logging::init(log_filter);
            return Ok(Self(None));
        };

        let provider = build_provider(settings, &url)?;
        let spans = tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("atoll"))
            .with_location(false)
            .with_target(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
            .with_filter(filter_fn(|metadata| metadata.is_span() && metadata.target() == TARGET));
        let _ = tracing_subscriber::registry().with(logging::layer().with_filter(log_filter)).with(spans).try_init();

        tracing::info!(collector = url.host(), sample_ratio = settings.sample_ratio, "exporting traces");
        Ok(Self(Some(provider)))
    }

    /// Exports the queued spans, for at most [`FLUSH_TIMEOUT`].
    pub(crate) async fn shutdown(self) {
        let Some(provider) = self.0 else { return };
        // The collector client logs a failed export.
        let _ = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(FLUSH_TIMEOUT)).await;
    }
}

/// Makes the spans that `work` creates children of the current span, even if another task runs it.
pub(crate) fn inherit<F: Future>(work: F) -> WithContext<F> {
    work.with_current_context()
}

/// Returns true within a sampled request.
pub(super) fn is_traced() -> bool {
    Context::map_current(|context| context.span().span_context().is_sampled())
}

/// Makes a new span a child of the `traceparent` in `headers`, or a root if that header is missing
/// or malformed. Returns the trace ID if the span is sampled.
pub(super) fn join_trace(span: &Span, headers: &HeaderMap) -> Option<String> {
    if span.is_disabled() {
        return None;
    }

    let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &HeaderExtractor(headers));
    span.set_parent(parent).ok()?;

    let context = span.context();
    let started = context.span();
    started.span_context().is_sampled().then(|| started.span_context().trace_id().to_string())
}

fn build_provider(settings: &TracingSettings, url: &Uri) -> Result<SdkTracerProvider, ConfigError> {
    let exporter = SpanExporter::builder()
        .with_http()
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(url.to_string())
        .with_http_client(CollectorClient::new(settings, url)?)
        .build()
        .map_err(|error| ConfigError::InvalidValue {
            key: "tracing",
            detail: format!("{error}; check the OTEL_EXPORTER_OTLP_* variables"),
        })?;

    let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(settings.sample_ratio)));
    let builder = SdkTracerProvider::builder().with_batch_exporter(exporter);
    Ok(builder.with_sampler(sampler).with_resource(resource()).build())
}

/// Describes this process. The service name is `atoll`, unless an `OTEL_` variable sets another.
fn resource() -> Resource {
    let builder = || Resource::builder().with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    let detected = builder().build();
    match detected.get(&Key::new("service.name")) {
        Some(name) if !name.as_str().starts_with("unknown_service") => detected,
        Some(_) | None => builder().with_service_name("atoll").build(),
    }
}
