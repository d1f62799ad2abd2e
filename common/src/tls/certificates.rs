//! Loads certificates and keys, and builds rustls configurations from them. Uses the ring provider,
//! with TLS 1.2 and 1.3.

use crate::tls::diagnosis::describe_error;
use crate::tls::error::TlsError;
use crate::tls::pem::{read_certificates, read_private_key};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// The certificate and key of a server that does not require client certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServerTlsFiles {
    /// PEM file with the server's certificate, followed by any intermediate certificates.
    pub cert_file: PathBuf,
    /// PEM file with the certificate's private key.
    pub key_file: PathBuf,
}

/// The source of trusted CA certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrustRoots {
    /// Only the certificates in this PEM file.
    File(PathBuf),
    /// The system's trust store.
    System,
}

/// A certificate chain and its private key.
#[derive(Debug, Clone)]
pub struct TlsIdentity(Arc<CertifiedKey>);

impl TlsIdentity {
    /// Reads a certificate chain and its key. Errors refer to the settings as `<section>.cert_file`
    /// and `<section>.key_file`.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or malformed, or if the key does not match the first
    /// certificate.
    pub fn read(section: &str, cert_file: &Path, key_file: &Path) -> Result<Self, TlsError> {
        let cert_setting = format!("{section}.cert_file");
        let key_setting = format!("{section}.key_file");
        let chain = read_certificates(&cert_setting, cert_file)?;

        let invalid_key =
            |detail| TlsError::InvalidContent { setting: key_setting.clone(), path: key_file.to_owned(), detail };
        let key_der = read_private_key(&key_setting, key_file)?;
        let key = crypto_provider().key_provider.load_private_key(key_der).map_err(|_| {
            invalid_key("has an unsupported key type: use RSA (2048 to 4096 bits), P-256, P-384 or Ed25519".to_owned())
        })?;

        let matches_key = |start: usize| CertifiedKey::new(chain[start..].to_vec(), Arc::clone(&key)).keys_match();
        match matches_key(0) {
            Ok(()) => Ok(Self(Arc::new(CertifiedKey::new(chain, key)))),
            Err(_) if (1..chain.len()).any(|start| matches_key(start).is_ok()) => {
                let detail = "is in the wrong order: put the key's certificate first, followed by the intermediate \
                     certificates";
                Err(TlsError::InvalidContent {
                    setting: cert_setting,
                    path: cert_file.to_owned(),
                    detail: detail.to_owned(),
                })
            }
            Err(error) => Err(invalid_key(format!("does not match {}: {error}", cert_file.display()))),
        }
    }

    /// Like [`Self::read`], but also fails if the certificate has expired. No further check is
    /// possible for a public listener, because the CAs that its clients trust are unknown.
    pub fn read_unexpired(section: &str, files: &ServerTlsFiles) -> Result<Self, TlsError> {
        let identity = Self::read(section, &files.cert_file, &files.key_file)?;

        // Check only the leaf: clients may build a different path to a CA than the one in the file.
        let leaf_expiry = earliest_expiry(&identity.0.cert[..1]);
        if leaf_expiry.is_some_and(|expiry| expiry.as_secs() < UnixTime::now().as_secs()) {
            return Err(TlsError::InvalidContent {
                setting: format!("{section}.cert_file"),
                path: files.cert_file.clone(),
                detail: "has expired, so clients would reject it".to_owned(),
            });
        }

        Ok(identity)
    }

    /// Returns the earliest expiry in the chain, as time since the Unix epoch. `None` if a
    /// certificate cannot be parsed here; peers may still accept it.
    pub fn expires_at(&self) -> Option<Duration> {
        earliest_expiry(&self.0.cert)
    }

    /// Returns the leaf certificate and the intermediate certificates.
    pub(crate) fn chain(&self) -> (&CertificateDer<'static>, &[CertificateDer<'static>]) {
        self.0.cert.split_first().expect("a file without certificates is rejected when it is read")
    }
}

/// Builds a server configuration. If `client_auth` is set, clients must present a certificate that
/// it accepts.
pub fn server_config(identity: &TlsIdentity, client_auth: Option<Arc<dyn ClientCertVerifier>>) -> ServerConfig {
    let builder = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.2 and 1.3");
    let requires_client_auth = client_auth.is_some();
    let builder = match client_auth {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };

    let resolver = rustls::sign::SingleCertAndKey::from(Arc::clone(&identity.0));
    let mut config = builder.with_cert_resolver(Arc::new(resolver));
    if requires_client_auth {
        // Disable session resumption. A resumed session skips certificate verification, and a
        // certificate may have expired in the meantime.
        config.session_storage = Arc::new(NoServerSessionStorage {});
    }

    config
}

/// Builds a client configuration that trusts `roots`, and presents `identity` if the server
/// requests a certificate.
pub fn client_config(roots: Arc<RootCertStore>, identity: Option<&TlsIdentity>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.2 and 1.3")
        .with_root_certificates(roots);

    match identity {
        Some(TlsIdentity(identity)) => {
            let resolver = rustls::sign::SingleCertAndKey::from(Arc::clone(identity));
            builder.with_client_cert_resolver(Arc::new(resolver))
        }
        None => builder.with_no_client_auth(),
    }
}

impl TrustRoots {
    /// Loads the CA certificates. Errors refer to the file as `setting`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed, or if there are no certificates.
    pub fn read(&self, setting: &str) -> Result<Arc<RootCertStore>, TlsError> {
        match self {
            Self::File(path) => read_ca_file(setting, path).map(|(roots, _)| roots),
            Self::System => {
                let mut store = RootCertStore::empty();
                store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                if store.is_empty() { Err(TlsError::NoSystemRoots) } else { Ok(Arc::new(store)) }
            }
        }
    }
}

/// Reads a file of CA certificates. Errors refer to the file as `setting`.
///
/// Also returns the latest expiry, as time since the Unix epoch, or `None` if one cannot be parsed.
/// The latest one matters because the file holds both the old and the new CA during a rotation.
pub(crate) fn read_ca_file(setting: &str, path: &Path) -> Result<(Arc<RootCertStore>, Option<Duration>), TlsError> {
    let ca_certificates = read_certificates(setting, path)?;
    let expires_at = expiry_times(&ca_certificates).and_then(|expiry_times| expiry_times.into_iter().max());

    let mut store = RootCertStore::empty();
    for certificate in ca_certificates {
        store.add(certificate).map_err(|error| TlsError::InvalidContent {
            setting: setting.to_owned(),
            path: path.to_owned(),
            detail: format!("contains an invalid CA certificate: {error}"),
        })?;
    }

    Ok((Arc::new(store), expires_at))
}

/// Checks that a client that trusts `roots` and connects to `host` would accept the certificate.
///
/// # Errors
///
/// Returns a human-readable reason why the client would reject it.
pub fn verify_server_certificate(identity: &TlsIdentity, roots: &Arc<RootCertStore>, host: &str) -> Result<(), String> {
    let name = server_name(host).ok_or_else(|| format!("{host:?} is not a valid host name for a certificate"))?;
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), crypto_provider())
        .build()
        .map_err(|error| error.to_string())?;

    let (leaf, intermediates) = identity.chain();
    let result = verifier.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now());
    result.map(drop).map_err(|error| describe_error(&error).unwrap_or_else(|| error.to_string()))
}

/// Returns a verifier that accepts any client certificate issued by one of `roots`.
pub(crate) fn client_verifier(
    roots: &Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::server::VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), crypto_provider()).build()
}

/// Parses the host name or IP address that a certificate must match. An IPv6 address may be in
/// brackets.
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()
}

/// Returns the earliest expiry in a certificate file, as time since the Unix epoch. `None` if the
/// file cannot be read or parsed.
pub fn certificate_file_expiry(cert_file: &Path) -> Option<Duration> {
    earliest_expiry(&read_certificates("cert_file", cert_file).ok()?)
}

fn earliest_expiry(chain: &[CertificateDer<'_>]) -> Option<Duration> {
    expiry_times(chain)?.into_iter().min()
}

fn expiry_times(certificates: &[CertificateDer<'_>]) -> Option<Vec<Duration>> {
    let expiry = |certificate: Certificate| certificate.tbs_certificate().validity().not_after.to_unix_duration();
    certificates.iter().map(|der| Certificate::from_der(der).map(expiry).ok()).collect()
}

#[expect(deprecated, reason = "ring lacks post-quantum key exchange, but aws-lc is a large C build")]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::PostgresTls;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    fn certificate_expiring_in(year: i32) -> String {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.not_after = date_time_ymd(year, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    }

    fn start_of_year(year: i32) -> Duration {
        Duration::from_secs(date_time_ymd(year, 1, 1).unix_timestamp() as u64)
    }

    #[test]
    fn chain_has_the_earliest_expiry_and_ca_file_has_the_latest() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("both.pem");
        std::fs::write(&file, certificate_expiring_in(2040) + &certificate_expiring_in(2030)).unwrap();
        assert_eq!(certificate_file_expiry(&file), Some(start_of_year(2030)));
        assert_eq!(read_ca_file("ca_file", &file).unwrap().1, Some(start_of_year(2040)));
        assert!(read_ca_file("ca_file", &directory.path().join("none.pem")).is_err());
    }

    #[test]
    fn mutual_tls_disables_session_resumption() {
        let directory = tempfile::tempdir().unwrap();
        let cert_file = directory.path().join("cert.pem");
        let key_file = directory.path().join("key.pem");
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(Vec::<String>::new()).unwrap().self_signed(&key).unwrap();
        std::fs::write(&cert_file, certificate.pem()).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        let identity = TlsIdentity::read("tls", &cert_file, &key_file).unwrap();
        let (roots, _) = read_ca_file("tls.ca_file", &cert_file).unwrap();
        assert!(!server_config(&identity, Some(client_verifier(&roots).unwrap())).session_storage.can_cache());
        assert!(server_config(&identity, None).session_storage.can_cache());
    }

    #[test]
    fn misordered_chain_is_reported_as_a_cert_file_error() {
        let directory = tempfile::tempdir().unwrap();
        let cert_file = directory.path().join("cert.pem");
        let key_file = directory.path().join("key.pem");
        let key = KeyPair::generate().unwrap();
        let leaf = CertificateParams::new(Vec::<String>::new()).unwrap().self_signed(&key).unwrap().pem();
        let load_error = |chain: String, key: &str| {
            std::fs::write(&cert_file, chain).unwrap();
            std::fs::write(&key_file, key).unwrap();
            TlsIdentity::read("tls", &cert_file, &key_file).err().map(|error| error.to_string()).unwrap_or_default()
        };
        let key = key.serialize_pem();
        let other = certificate_expiring_in(2040);
        assert_eq!(load_error(format!("{leaf}{other}"), &key), "");
        let message = load_error(format!("{other}{leaf}"), &key);
        assert!(message.starts_with("tls.cert_file") && message.contains("wrong order"), "{message}");
        let message = load_error(other, &key);
        assert!(message.starts_with("tls.key_file") && message.contains("does not match"), "{message}");
        let message = load_error(leaf, "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n");
        assert!(message.contains("unsupported key type"), "{message}");
    }

    #[test]
    fn ca_expiry_changes_only_after_a_reload() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("ca.pem");
        std::fs::write(&file, certificate_expiring_in(2030)).unwrap();
        let tls = PostgresTls::verify_full(&file).unwrap();
        std::fs::write(&file, certificate_expiring_in(2040)).unwrap();
        assert_eq!(tls.ca_expires_at(), Some(start_of_year(2030)));
        tls.reload().unwrap();
        assert_eq!(tls.ca_expires_at(), Some(start_of_year(2040)));
    }
}
