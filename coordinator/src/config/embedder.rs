//! The `[embedders.NAME]` sections of the configuration.

use super::{ConfigError, read_secret};
use atoll_common::{ClientConfig, TrustRoots, client_config};
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use schemars::JsonSchema;
use secrecy::{ExposeSecret, SecretString};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

const DEFAULT_DOCUMENT_CONCURRENCY: usize = 4;
/// Higher than the default for documents, because a query's call has only one short text.
const DEFAULT_QUERY_CONCURRENCY: usize = 32;

/// An OpenAI-compatible embeddings endpoint, which collections refer to by name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EmbedderSettings {
    /// Full URL of an OpenAI-compatible endpoint, such as `http://127.0.0.1:11434/v1/embeddings`.
    pub url: String,
    /// Name of the model, which is sent with each call.
    pub model: String,
    /// File that contains the API key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_key_file: Option<PathBuf>,
    /// Header whose whole value is the API key, such as `api-key`. By default, the key is a bearer
    /// token in `Authorization`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_key_header: Option<String>,
    /// Further headers to send with each call. Their values are not treated as secrets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// CA certificates for verifying an `https` URL. Defaults to the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// Text that is prepended to each search text.
    #[serde(default)]
    pub query_prefix: String,
    /// Text that is prepended to each entry's value.
    #[serde(default)]
    pub document_prefix: String,
    /// Number of dimensions to request, for models that can shorten their vectors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dimensions: Option<u32>,
    /// Maximum number of texts in one call: 1 to 512. A call with several texts also has at most
    /// 256 KiB of text.
    #[serde(default = "default_batch_size")]
    pub batch_size: usize,
    /// Maximum number of concurrent calls for writes, and separately for searches: 1 to 1,024.
    /// Defaults to 4 for writes and 32 for searches. API keys share the calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<usize>,
    /// Timeout of one call including its retries, in milliseconds: 1 to 600,000.
    #[serde(default = "default_timeout_ms")]
    pub timeout_ms: u64,
}

impl EmbedderSettings {
    /// Returns the maximum number of concurrent calls for writes.
    pub(crate) fn document_concurrency(&self) -> usize {
        self.concurrency.unwrap_or(DEFAULT_DOCUMENT_CONCURRENCY)
    }

    /// Returns the maximum number of concurrent calls for searches.
    pub(crate) fn query_concurrency(&self) -> usize {
        self.concurrency.unwrap_or(DEFAULT_QUERY_CONCURRENCY)
    }

    /// Returns an error for the first invalid setting of the embedder `name`.
    pub(super) fn validate(&self, name: &str) -> Result<(), ConfigError> {
        // The names of environment variables are converted to lowercase, so an override could not
        // refer to any other name.
        if name.is_empty() || !name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-')) {
            let detail = format!("the name {name:?} must consist of lowercase letters, digits, `_` and `-`");
            return Err(ConfigError::InvalidValue { key: "embedders", detail });
        }

        let invalid = |key, detail: &str| Err(invalid_setting(name, key, detail));
        let url = self.parse_url(name)?;
        if self.ca_file.is_some() && url.scheme_str() != Some("https") {
            return invalid("ca_file", "requires an https:// URL");
        }
        if self.api_key_header.is_some() && self.api_key_file.is_none() {
            return invalid("api_key_header", "requires api_key_file");
        }
        self.request_headers(name, None)?;
        if self.model.is_empty() {
            return invalid("model", "must not be empty");
        }
        if self.dimensions == Some(0) {
            return invalid("dimensions", "must be at least 1");
        }
        if !(1..=512).contains(&self.batch_size) {
            return invalid("batch_size", "must be 1 to 512");
        }
        if self.concurrency.is_some_and(|calls| !(1..=1_024).contains(&calls)) {
            return invalid("concurrency", "must be 1 to 1024");
        }
        if !(1..=600_000).contains(&self.timeout_ms) {
            return invalid("timeout_ms", "must be 1 to 600000");
        }

        Ok(())
    }

    /// Parses `url`. An error does not quote the URL, which may contain a secret.
    pub(crate) fn parse_url(&self, name: &str) -> Result<Uri, ConfigError> {
        let is_complete = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.path() != "/";
        let Some(url) = self.url.parse().ok().filter(is_complete) else {
            let detail = "must be the endpoint's full URL, such as http://127.0.0.1:11434/v1/embeddings";
            return Err(invalid_setting(name, "url", detail));
        };

        if url.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(invalid_setting(name, "url", "must not contain credentials; use api_key_file"));
        }

        Ok(url)
    }

    /// Reads the API key, if one is configured.
    pub(crate) fn api_key(&self, name: &str) -> Result<Option<SecretString>, ConfigError> {
        let Some(file) = &self.api_key_file else { return Ok(None) };

        let key = read_secret("embedders.NAME.api_key_file", file)?;
        if HeaderValue::from_str(key.expose_secret()).is_err() {
            return Err(invalid_setting(name, "api_key_file", "must contain only the key, on one line"));
        }
        Ok(Some(key))
    }

    /// Returns the headers of each call, including the one for `api_key`.
    pub(crate) fn request_headers(&self, name: &str, api_key: Option<&SecretString>) -> Result<HeaderMap, ConfigError> {
        let parse_name = |key: &str, text: &str| {
            HeaderName::try_from(text)
                .map_err(|_| invalid_setting(name, key, &format!("has the invalid name {text:?}")))
        };
        let parse_value = |key: &str, text: &str| {
            HeaderValue::from_str(text).map_err(|_| invalid_setting(name, key, "must have values of one line"))
        };

        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        for (header, value) in &self.headers {
            headers.insert(parse_name("headers", header)?, parse_value("headers", value)?);
        }

        let (key_header, scheme) = match &self.api_key_header {
            Some(header) => (parse_name("api_key_header", header)?, ""),
            None => (header::AUTHORIZATION, "Bearer "),
        };
        if let Some(key) = api_key {
            let mut value = parse_value("api_key_file", &format!("{scheme}{}", key.expose_secret()))?;
            value.set_sensitive(true);
            headers.insert(key_header, value);
        }

        Ok(headers)
    }

    /// Reads the CA certificates for an `https` URL.
    pub(crate) fn tls_config(&self, name: &str) -> Result<ClientConfig, ConfigError> {
        let roots = self.ca_file.clone().map_or(TrustRoots::System, TrustRoots::File);
        let roots = roots.read(&format!("embedders.{name}.ca_file"))?;
        Ok(client_config(roots, None))
    }
}

fn invalid_setting(name: &str, key: &str, detail: &str) -> ConfigError {
    ConfigError::InvalidValue { key: "embedders", detail: format!("{name}.{key} {detail}") }
}

fn default_batch_size() -> usize {
    32
}

fn default_timeout_ms() -> u64 {
    30_000
}
