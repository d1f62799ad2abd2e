//! Replaces `export.rs` in a build without the `otlp` feature. No request is traced.

use crate::config::{ConfigError, TracingSettings};
use atoll_common::logging::{self, EnvFilter};
use http::HeaderMap;
use tracing::Span;

pub(crate) struct TraceExporter;

#[expect(clippy::unnecessary_wraps, clippy::unused_async, reason = "the signatures match those in export.rs")]
impl TraceExporter {
    /// Installs only the logger.
    pub(crate) fn start_with_logging(_: &TracingSettings, log_filter: EnvFilter) -> Result<Self, ConfigError> {
        logging::init(log_filter);
        Ok(Self)
    }

    pub(crate) async fn shutdown(self) {}
}

pub(crate) fn inherit<F: Future>(work: F) -> F {
    work
}

pub(super) fn is_traced() -> bool {
    false
}

pub(super) fn join_trace(_: &Span, _: &HeaderMap) -> Option<String> {
    None
}
