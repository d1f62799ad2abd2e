//! Certificates and keys, and what is made of them: rustls on ring, TLS 1.2 and 1.3.

use crate::fault::words;
use crate::pem::{certificates, private_key};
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

/// Why there is no TLS. Says which setting is at fault.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read.
    #[error("{key}: the file {} can't be read", path.display())]
    Read {
        /// The setting that names it.
        key: String,
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// A file holds something else.
    #[error("{key}: {} {detail}", path.display())]
    Content {
        /// The setting that names it.
        key: String,
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        detail: String,
    },
    /// The machine has no authorities of its own.
    #[error("this machine has no certificates of authorities; name a file of them with --ca-file")]
    NoRoots,
}

/// Files of a server whose clients show no certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServerFiles {
    /// Its certificate, then those between it and the authority.
    pub cert_file: PathBuf,
    /// The certificate's key.
    pub key_file: PathBuf,
}

/// Authorities whose certificates are trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Roots {
    /// Those in a file, and no others.
    File(PathBuf),
    /// Those of this machine.
    System,
}

/// A certificate with what leads to its authority, and its key.
#[derive(Debug, Clone)]
pub struct Pair(Arc<CertifiedKey>);

impl Pair {
    /// Reads both and sees whether they belong together. `section` names the settings `cert_file` and `key_file` in errors.
    pub fn read(section: &str, cert_file: &Path, key_file: &Path) -> Result<Self, TlsError> {
        let (cert_key, key_key) = (format!("{section}.cert_file"), format!("{section}.key_file"));
        let chain = certificates(&cert_key, cert_file)?;
        let wrong_key = |detail| TlsError::Content { key: key_key.clone(), path: key_file.to_owned(), detail };
        let key = provider().key_provider.load_private_key(private_key(&key_key, key_file)?).map_err(|_| {
            wrong_key(
                "is of a kind that is not taken: make one of RSA (2048 to 4096 bits), P-256, P-384 or Ed25519"
                    .to_owned(),
            )
        })?;
        let fits = |from: usize| CertifiedKey::new(chain[from..].to_vec(), Arc::clone(&key)).keys_match();
        match fits(0) {
            Ok(()) => Ok(Self(Arc::new(CertifiedKey::new(chain, key)))),
            Err(_) if (1..chain.len()).any(|from| fits(from).is_ok()) => {
                let detail = "is in the wrong order: the key's own certificate comes first, then those that lead to its authority";
                Err(TlsError::Content { key: cert_key, path: cert_file.to_owned(), detail: detail.to_owned() })
            }
            Err(error) => Err(wrong_key(format!("does not go with {}: {error}", cert_file.display()))),
        }
    }

    /// The same for a server whose clients' authorities are not known here: all that can be told is whether its certificate has expired.
    pub fn read_unexpired(section: &str, files: &ServerFiles) -> Result<Self, TlsError> {
        let pair = Self::read(section, &files.cert_file, &files.key_file)?;
        // Its own alone: clients may know another way to an authority than the file shows.
        if first_end(&pair.0.cert[..1]).is_some_and(|end| end.as_secs() < UnixTime::now().as_secs()) {
            let (key, path) = (format!("{section}.cert_file"), files.cert_file.clone());
            return Err(TlsError::Content { key, path, detail: "has expired: clients would refuse it".to_owned() });
        }
        Ok(pair)
    }

    /// When the first of its certificates ends, since 1970. None if that can't be read, which need not keep others from taking them.
    pub fn ends_at(&self) -> Option<Duration> {
        first_end(&self.0.cert)
    }

    /// The certificate itself, and those that lead to its authority.
    pub(crate) fn chain(&self) -> (&CertificateDer<'static>, &[CertificateDer<'static>]) {
        self.0.cert.split_first().expect("a file without a certificate was refused")
    }
}

/// Configuration of a server. With `clients`, only who shows a certificate of these authorities is served.
pub fn server(pair: &Pair, clients: Option<Arc<dyn ClientCertVerifier>>) -> ServerConfig {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring has what TLS 1.2 and 1.3 need");
    let asks_for_certificates = clients.is_some();
    let builder = match clients {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(Arc::clone(&pair.0))));
    if asks_for_certificates {
        // Neither side looks at certificates again when a session is resumed, and one may have expired since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
    }
    config
}

/// Configuration of a client that trusts `roots`, and shows `pair` if it is asked for one.
pub fn client(roots: Arc<RootCertStore>, pair: Option<&Pair>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring has what TLS 1.2 and 1.3 need")
        .with_root_certificates(roots);
    match pair {
        Some(Pair(pair)) => {
            builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(Arc::clone(pair))))
        }
        None => builder.with_no_client_auth(),
    }
}

impl Roots {
    /// Reads them. `key` names the setting in errors.
    pub fn read(&self, key: &str) -> Result<Arc<RootCertStore>, TlsError> {
        match self {
            Self::File(path) => authorities(key, path).map(|(roots, _)| roots),
            Self::System => {
                let mut store = RootCertStore::empty();
                store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                if store.is_empty() { Err(TlsError::NoRoots) } else { Ok(Arc::new(store)) }
            }
        }
    }
}

/// The authorities in a file, and when the last of them ends, since 1970: while one takes the place of another both are there. No end if one
/// can't be read. `key` names the setting in errors.
pub(crate) fn authorities(key: &str, path: &Path) -> Result<(Arc<RootCertStore>, Option<Duration>), TlsError> {
    let found = certificates(key, path)?;
    let ends_at = ends(&found).and_then(|ends| ends.into_iter().max());
    let mut store = RootCertStore::empty();
    for certificate in found {
        store.add(certificate).map_err(|error| TlsError::Content {
            key: key.to_owned(),
            path: path.to_owned(),
            detail: format!("holds what is no certificate of an authority: {error}"),
        })?;
    }
    Ok((Arc::new(store), ends_at))
}

/// Whether who dials `host` and trusts `roots` will take this certificate; if not, why not.
pub fn is_for(pair: &Pair, roots: &Arc<RootCertStore>, host: &str) -> Result<(), String> {
    let name = server_name(host).ok_or_else(|| format!("{host:?} is no name that a certificate could be for"))?;
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), provider())
        .build()
        .map_err(|error| error.to_string())?;
    let (own, between) = pair.chain();
    let judged = verifier.verify_server_cert(own, between, &name, &[], UnixTime::now());
    judged.map(drop).map_err(|error| words(&error).unwrap_or_else(|| error.to_string()))
}

/// Who is let in: whoever shows a certificate of these authorities.
pub(crate) fn who_shows_one_of(
    roots: &Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::server::VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider()).build()
}

/// The name that a certificate has to be for; an address of IPv6 may stand in brackets.
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()
}

/// When the first certificate of a file ends: see [`Pair::ends_at`].
pub fn ends_at(cert_file: &Path) -> Option<Duration> {
    first_end(&certificates("cert_file", cert_file).ok()?)
}

fn first_end(chain: &[CertificateDer<'_>]) -> Option<Duration> {
    ends(chain)?.into_iter().min()
}

fn ends(certificates: &[CertificateDer<'_>]) -> Option<Vec<Duration>> {
    let end = |read: Certificate| read.tbs_certificate.validity.not_after.to_unix_duration();
    certificates.iter().map(|der| Certificate::from_der(der).map(end).ok()).collect()
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::PostgresTls;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    fn ending_with(year: i32) -> String {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.not_after = date_time_ymd(year, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    }

    fn begin_of(year: i32) -> Duration {
        Duration::from_secs(date_time_ymd(year, 1, 1).unix_timestamp() as u64)
    }

    #[test]
    fn a_chain_ends_with_its_first_and_authorities_with_their_last() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("both.pem");
        std::fs::write(&file, ending_with(2040) + &ending_with(2030)).unwrap();
        assert_eq!(ends_at(&file), Some(begin_of(2030)));
        assert_eq!(authorities("ca_file", &file).unwrap().1, Some(begin_of(2040)));
        assert!(authorities("ca_file", &folder.path().join("none.pem")).is_err());
    }

    #[test]
    fn who_has_to_show_a_certificate_shows_it_every_time() {
        let folder = tempfile::tempdir().unwrap();
        let (cert_file, key_file) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(Vec::<String>::new()).unwrap().self_signed(&key).unwrap();
        std::fs::write(&cert_file, certificate.pem()).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        let pair = Pair::read("tls", &cert_file, &key_file).unwrap();
        let (roots, _) = authorities("tls.ca_file", &cert_file).unwrap();
        assert!(!server(&pair, Some(who_shows_one_of(&roots).unwrap())).session_storage.can_cache());
        assert!(server(&pair, None).session_storage.can_cache());
    }

    #[test]
    fn a_chain_in_the_wrong_order_is_not_blamed_on_the_key() {
        let folder = tempfile::tempdir().unwrap();
        let (cert_file, key_file) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
        let key = KeyPair::generate().unwrap();
        let own = CertificateParams::new(Vec::<String>::new()).unwrap().self_signed(&key).unwrap().pem();
        let read = |chain: String, key: &str| {
            std::fs::write(&cert_file, chain).unwrap();
            std::fs::write(&key_file, key).unwrap();
            Pair::read("tls", &cert_file, &key_file).err().map(|error| error.to_string()).unwrap_or_default()
        };
        let (key, other) = (key.serialize_pem(), ending_with(2040));
        assert_eq!(read(format!("{own}{other}"), &key), "");
        let told = read(format!("{other}{own}"), &key);
        assert!(told.starts_with("tls.cert_file") && told.contains("wrong order"), "{told}");
        let told = read(other, &key);
        assert!(told.starts_with("tls.key_file") && told.contains("does not go with"), "{told}");
        let told = read(own, "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n");
        assert!(told.contains("of a kind that is not taken"), "{told}");
    }

    #[test]
    fn the_end_of_authorities_is_that_of_those_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ca.pem");
        std::fs::write(&file, ending_with(2030)).unwrap();
        let tls = PostgresTls::verify_full(&file).unwrap();
        std::fs::write(&file, ending_with(2040)).unwrap();
        assert_eq!(tls.authorities_end_at(), Some(begin_of(2030)));
        tls.renew().unwrap();
        assert_eq!(tls.authorities_end_at(), Some(begin_of(2040)));
    }
}
