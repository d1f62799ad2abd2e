//! Mutual TLS between coordinators and agents. Both sides present a certificate from the cluster's
//! CA.

use crate::reloadable::Reloadable;
use crate::tls::certificates::{
    TlsIdentity, client_config, client_verifier, read_ca_file, server_config, verify_server_certificate,
};
use crate::tls::diagnosis::describe_error;
use crate::tls::error::TlsError;
use rustls::pki_types::UnixTime;
use rustls::{ClientConfig, ServerConfig};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const SECTION: &str = "tls";

/// The `[tls]` section: certificates for mutual TLS between coordinators and agents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PeerTlsFiles {
    /// PEM file with the cluster's CA certificate. During a CA rotation, include both the old and
    /// the new one.
    pub ca_file: PathBuf,
    /// PEM file with this process's certificate, followed by any intermediate certificates.
    pub cert_file: PathBuf,
    /// PEM file with the certificate's private key.
    pub key_file: PathBuf,
}

/// The TLS configurations that a coordinator or agent uses for internal traffic.
#[derive(Debug)]
pub struct PeerTls {
    /// The configuration of the internal listener.
    pub server: Arc<ServerConfig>,
    /// The configuration of outgoing connections.
    pub client: Arc<ClientConfig>,
    /// The expiry of this process's certificate chain. See [`TlsIdentity::expires_at`].
    pub expires_at: Option<Duration>,
    /// The latest expiry among the trusted CA certificates, as time since the Unix epoch. `None` if
    /// an expiry cannot be parsed.
    pub ca_expires_at: Option<Duration>,
}

impl PeerTls {
    /// Loads the configuration of a process that its peers reach at `host`.
    ///
    /// # Errors
    ///
    /// Fails if a file is invalid, or if peers would reject the certificate as a server or client
    /// certificate. Each reload repeats these checks.
    pub fn load(files: PeerTlsFiles, host: String) -> Result<Reloadable<Self>, TlsError> {
        Reloadable::new(move || Self::read(&files, &host))
    }

    fn read(files: &PeerTlsFiles, host: &str) -> Result<Self, TlsError> {
        let PeerTlsFiles { ca_file, cert_file, key_file } = files;
        let (roots, ca_expires_at) = read_ca_file(&format!("{SECTION}.ca_file"), ca_file)?;
        let identity = TlsIdentity::read(SECTION, cert_file, key_file)?;

        let invalid_certificate = |detail: String| TlsError::InvalidContent {
            setting: format!("{SECTION}.cert_file"),
            path: cert_file.clone(),
            detail: format!("would be rejected by peers: {detail}"),
        };
        verify_server_certificate(&identity, &roots, host).map_err(invalid_certificate)?;

        let verifier = client_verifier(&roots).map_err(|error| invalid_certificate(error.to_string()))?;
        let (leaf, intermediates) = identity.chain();
        let client_check = verifier.verify_client_cert(leaf, intermediates, UnixTime::now());
        client_check
            .map_err(|error| invalid_certificate(describe_error(&error).unwrap_or_else(|| error.to_string())))?;

        Ok(Self {
            server: Arc::new(server_config(&identity, Some(verifier))),
            client: Arc::new(client_config(roots, Some(&identity))),
            expires_at: identity.expires_at(),
            ca_expires_at,
        })
    }
}
