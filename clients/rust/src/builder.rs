//! Configuration of a [`Client`].

use crate::client::{Client, ClientSettings};
use crate::error::BuildError;
use atoll_common::{ClientConfig, TlsError, TlsIdentity, TrustRoots};
use http::{HeaderMap, HeaderValue, Uri, header};
use secrecy::{ExposeSecret, SecretString};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Builds a [`Client`]. Created by [`Client::builder`].
#[derive(Debug, Clone)]
#[must_use]
pub struct ClientBuilder {
    urls: Vec<String>,
    api_key: Option<SecretString>,
    ca_file: Option<PathBuf>,
    certificate: Option<CertificateFiles>,
    timeout: Option<Duration>,
    user_agent: Option<HeaderValue>,
}

#[derive(Debug, Clone)]
struct CertificateFiles {
    cert_file: PathBuf,
    key_file: PathBuf,
}

impl ClientBuilder {
    pub(crate) fn new(url: String) -> Self {
        Self { urls: vec![url], api_key: None, ca_file: None, certificate: None, timeout: None, user_agent: None }
    }

    /// Adds the URL of another coordinator of the same cluster. The client uses one coordinator at
    /// a time, and moves to the next when it cannot connect.
    pub fn fallback_url(mut self, url: impl Into<String>) -> Self {
        self.urls.push(url.into());
        self
    }

    /// Sends this API key as the bearer token of every request.
    pub fn api_key(self, key: impl Into<SecretString>) -> Self {
        Self { api_key: Some(key.into()), ..self }
    }

    /// Trusts the CA certificates in this PEM file instead of the system's, for `https://` URLs.
    pub fn ca_file(self, path: impl Into<PathBuf>) -> Self {
        Self { ca_file: Some(path.into()), ..self }
    }

    /// Presents this certificate (PEM) to servers that require mutual TLS.
    pub fn client_certificate(self, cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Self {
        let files = CertificateFiles { cert_file: cert_file.into(), key_file: key_file.into() };
        Self { certificate: Some(files), ..self }
    }

    /// Sets the deadline that the coordinator enforces on each request. Without one, the
    /// coordinator chooses a deadline that suits the operation. It rejects a value below 1 ms or
    /// above its `limits.deadline_ms_max` (60 s by default).
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sends this `User-Agent` header with every request. By default there is none.
    pub fn user_agent(self, value: HeaderValue) -> Self {
        Self { user_agent: Some(value), ..self }
    }

    /// Creates the client. It connects on its first request.
    ///
    /// # Errors
    ///
    /// Fails if a URL or the API key is malformed, or if a certificate cannot be loaded.
    pub fn build(self) -> Result<Client, BuildError> {
        let urls = self.urls.iter().map(|url| BaseUrl::parse(url)).collect::<Result<Vec<_>, _>>()?;
        // Loading the system's CA certificates is slow, so plain HTTP skips it.
        let needs_tls = urls.iter().any(|url| url.is_https);
        let tls = if needs_tls { Some(self.tls_config()?) } else { None };

        let mut headers = HeaderMap::new();
        if let Some(key) = &self.api_key {
            let bearer = HeaderValue::try_from(format!("Bearer {}", key.expose_secret()));
            let mut bearer = bearer.map_err(|_| BuildError::InvalidApiKey)?;
            bearer.set_sensitive(true);
            headers.insert(header::AUTHORIZATION, bearer);
        }
        if let Some(user_agent) = self.user_agent {
            headers.insert(header::USER_AGENT, user_agent);
        }

        Ok(Client::from_settings(ClientSettings { urls, headers, timeout: self.timeout, tls }))
    }

    fn tls_config(&self) -> Result<ClientConfig, TlsError> {
        let roots = self.ca_file.clone().map_or(TrustRoots::System, TrustRoots::File).read("ca_file")?;
        let identity = match &self.certificate {
            Some(files) => Some(TlsIdentity::read("tls", &files.cert_file, &files.key_file)?),
            None => None,
        };

        Ok(atoll_common::client_config(roots, identity.as_ref()))
    }
}

/// A scheme, host and port, without a trailing slash.
#[derive(Debug, Clone)]
pub(crate) struct BaseUrl {
    pub(crate) text: Arc<str>,
    pub(crate) host: String,
    is_https: bool,
}

impl BaseUrl {
    fn parse(url: &str) -> Result<Self, BuildError> {
        let invalid = |reason| BuildError::InvalidUrl { url: url.to_owned(), reason };
        let uri: Uri = url.parse().map_err(|_| invalid("expected a URL such as http://127.0.0.1:7700"))?;

        let is_https = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            Some(_) | None => return Err(invalid("the URL must begin with http:// or https://")),
        };

        if !uri.path().trim_end_matches('/').is_empty() || uri.query().is_some() {
            return Err(invalid("the URL must not have a path or query"));
        }

        let host = uri.host().unwrap_or_default().to_owned();
        Ok(Self { text: url.trim_end_matches('/').into(), host, is_https })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn base_url_has_only_scheme_host_and_port() {
        let plain = BaseUrl::parse("http://127.0.0.1:7700/").unwrap();
        assert_eq!((&*plain.text, plain.is_https), ("http://127.0.0.1:7700", false));
        let encrypted = BaseUrl::parse("https://host").unwrap();
        assert_eq!((&*encrypted.text, encrypted.is_https), ("https://host", true));
        for invalid in ["127.0.0.1:7700", "http://x/v1", "http://x?y", "ftp://x", "", "http://"] {
            assert!(BaseUrl::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn debug_output_hides_the_api_key() {
        let builder = Client::builder("http://host").api_key("sesame");
        assert!(!format!("{builder:?}").contains("sesame"));
        assert!(!format!("{:?}", builder.build().unwrap()).contains("sesame"));
    }
}
