//! The `[tracing]` section of the configuration.

use super::ConfigError;
use http::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

const ENDPOINT_KEY: &str = "tracing.otlp_endpoint";
/// OpenTelemetry's variable for the full URL of the traces endpoint.
const TRACES_URL_VARIABLE: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
/// OpenTelemetry's variable for a collector's base URL.
const BASE_URL_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

/// The `[tracing]` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TracingSettings {
    /// Base URL of an OTLP/HTTP collector, such as `http://127.0.0.1:4318`. Defaults to
    /// `OTEL_EXPORTER_OTLP_ENDPOINT`. Without either, tracing is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub otlp_endpoint: Option<String>,
    /// Fraction of the requests without a `traceparent` header that are traced: 0 to 1. A request
    /// with the header is traced if the header's `sampled` flag is set.
    pub sample_ratio: f64,
    /// CA certificates for verifying an `https` collector, read at startup. Defaults to the
    /// system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
}

impl Default for TracingSettings {
    fn default() -> Self {
        Self { otlp_endpoint: None, sample_ratio: 1.0, ca_file: None }
    }
}

impl TracingSettings {
    /// Returns an error for the first invalid setting.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |key, detail: &str| Err(ConfigError::InvalidValue { key, detail: detail.to_owned() });
        if !(0.0..=1.0).contains(&self.sample_ratio) {
            return invalid("tracing.sample_ratio", "must be 0 to 1");
        }

        let is_unencrypted = self.traces_url()?.is_some_and(|url| url.scheme_str() != Some("https"));
        if is_unencrypted && self.ca_file.is_some() {
            return invalid("tracing.ca_file", "requires an https:// endpoint");
        }

        Ok(())
    }

    /// Returns the URL to which spans are sent, or `None` if tracing is off.
    pub(crate) fn traces_url(&self) -> Result<Option<Uri>, ConfigError> {
        self.resolve_url(|name| std::env::var(name).ok())
    }

    /// An error does not quote the URL, which may contain a secret.
    fn resolve_url(&self, read_variable: impl Fn(&str) -> Option<String>) -> Result<Option<Uri>, ConfigError> {
        let variable = |name| read_variable(name).filter(|value| !value.is_empty());
        let with_path = |base: &str| format!("{}/v1/traces", base.trim_end_matches('/'));
        let (key, url) = match (&self.otlp_endpoint, variable(TRACES_URL_VARIABLE), variable(BASE_URL_VARIABLE)) {
            (Some(base), _, _) => (ENDPOINT_KEY, with_path(base)),
            (None, Some(url), _) => (TRACES_URL_VARIABLE, url),
            (None, None, Some(base)) => (BASE_URL_VARIABLE, with_path(&base)),
            (None, None, None) => return Ok(None),
        };

        let invalid = |detail: &str| Err(ConfigError::InvalidValue { key, detail: detail.to_owned() });
        let Some(url) = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https"))) else {
            return invalid("must be the URL of an OTLP/HTTP collector, such as http://127.0.0.1:4318");
        };
        if url.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return invalid("must not contain credentials; use OTEL_EXPORTER_OTLP_HEADERS");
        }

        Ok(Some(url))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn resolve(setting: Option<&str>, traces_url: &str, base_url: &str) -> Result<Option<String>, String> {
        let settings = TracingSettings { otlp_endpoint: setting.map(str::to_owned), ..Default::default() };
        let variable = |name: &str| Some(if name == TRACES_URL_VARIABLE { traces_url } else { base_url }.to_owned());
        settings.resolve_url(variable).map(|url| url.map(|url| url.to_string())).map_err(|error| error.to_string())
    }

    #[test]
    fn setting_takes_precedence_over_the_variables() {
        let url = |setting, traces_url, base_url| resolve(setting, traces_url, base_url).unwrap();
        assert_eq!(url(Some("http://a/"), "http://b/x", "http://c").unwrap(), "http://a/v1/traces");
        assert_eq!(url(None, "http://b/x", "http://c").unwrap(), "http://b/x");
        assert_eq!(url(None, "", "https://c:4318/otlp").unwrap(), "https://c:4318/otlp/v1/traces");
        assert_eq!(url(None, "", ""), None);
    }

    #[test]
    fn invalid_url_is_reported_by_its_source_and_not_quoted() {
        assert!(resolve(Some("collector:4318"), "", "").unwrap_err().starts_with(ENDPOINT_KEY));
        let error = resolve(None, "", "https://user:hunter2@c").unwrap_err();
        assert!(error.starts_with(BASE_URL_VARIABLE) && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn sample_ratio_must_be_a_fraction() {
        for sample_ratio in [-0.1, 1.1, f64::NAN] {
            assert!(TracingSettings { sample_ratio, ..Default::default() }.validate().is_err(), "{sample_ratio}");
        }
    }
}
