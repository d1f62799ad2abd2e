//! TLS for PostgreSQL connections: either off or fully verified. There is no mode like libpq's
//! `require`, because encryption without verification does not stop a man-in-the-middle attack.

use crate::reloadable::Reloadable;
use crate::tls::certificates::{TrustRoots, client_config, read_ca_file};
use crate::tls::error::TlsError;
use rustls::{ClientConfig, RootCertStore};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::Socket;
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;

/// The TLS mode of PostgreSQL connections (`postgres.tls`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PostgresTlsMode {
    /// Connections are not encrypted.
    #[default]
    Off,
    /// Connections are encrypted. The server's certificate must come from a trusted CA and match
    /// the host name.
    VerifyFull,
}

/// The TLS connector for `tokio_postgres`, with reloadable CA certificates.
#[derive(Debug, Clone)]
pub struct PostgresTls {
    mode: PostgresTlsMode,
    trust: Reloadable<TrustConfig>,
}

/// The part of the configuration that is loaded from the CA file.
#[derive(Debug)]
struct TrustConfig {
    client: ClientConfig,
    ca_expires_at: Option<Duration>,
}

impl PostgresTls {
    /// Creates the connector from `postgres.tls` and `postgres.ca_file`. The caller must reject
    /// `VerifyFull` without a CA file, which would turn TLS off here.
    ///
    /// # Errors
    ///
    /// Fails if the CA file is unreadable or malformed.
    pub fn from_settings(mode: PostgresTlsMode, ca_file: Option<&Path>) -> Result<Self, TlsError> {
        match (mode, ca_file) {
            (PostgresTlsMode::VerifyFull, Some(ca_file)) => Self::verify_full(ca_file),
            (PostgresTlsMode::VerifyFull, None) | (PostgresTlsMode::Off, _) => Ok(Self::off()),
        }
    }

    /// Returns a connector for unencrypted connections.
    pub fn off() -> Self {
        // This configuration is never used for a handshake. If it were, it would trust no server.
        let trust_nothing = || {
            let client = client_config(Arc::new(RootCertStore::empty()), None);
            Ok(TrustConfig { client, ca_expires_at: None })
        };
        let trust = Reloadable::new(trust_nothing).expect("an empty configuration always loads");

        Self { mode: PostgresTlsMode::Off, trust }
    }

    /// Returns a connector that verifies servers against the CA certificates in `ca_file`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed.
    pub fn verify_full(ca_file: &Path) -> Result<Self, TlsError> {
        let ca_file = ca_file.to_owned();
        let trust = Reloadable::new(move || {
            let (roots, ca_expires_at) = read_ca_file("postgres.ca_file", &ca_file)?;
            Ok(TrustConfig { client: client_config(roots, None), ca_expires_at })
        })?;

        Ok(Self { mode: PostgresTlsMode::VerifyFull, trust })
    }

    /// Returns a connector that verifies servers against `roots`. Errors refer to a CA file as
    /// `setting`.
    ///
    /// # Errors
    ///
    /// Fails if the CA certificates cannot be loaded.
    pub fn with_roots(roots: TrustRoots, setting: &'static str) -> Result<Self, TlsError> {
        let trust = Reloadable::new(move || {
            let client = client_config(roots.read(setting)?, None);
            Ok(TrustConfig { client, ca_expires_at: None })
        })?;

        Ok(Self { mode: PostgresTlsMode::VerifyFull, trust })
    }

    /// Returns the SSL mode for `tokio_postgres`. `Require` is enough, because rustls verifies the
    /// certificate.
    pub fn ssl_mode(&self) -> SslMode {
        match self.mode {
            PostgresTlsMode::Off => SslMode::Disable,
            PostgresTlsMode::VerifyFull => SslMode::Require,
        }
    }

    /// Returns the latest expiry among the trusted CA certificates, as time since the Unix epoch.
    /// `None` if TLS is off or an expiry cannot be parsed.
    pub fn ca_expires_at(&self) -> Option<Duration> {
        self.trust.current().ca_expires_at
    }

    /// Reloads the CA file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed. The previous certificates then stay in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        self.trust.reload()
    }
}

impl MakeTlsConnect<Socket> for PostgresTls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Error;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        let mut connect = MakeRustlsConnect::new(self.trust.current().client.clone());
        MakeTlsConnect::<Socket>::make_tls_connect(&mut connect, host)
    }
}
