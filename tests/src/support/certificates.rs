//! Generates throwaway CAs and certificates for TLS tests.

use crate::{Cluster, TestClient};
use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The offset of the first agent's port from the cluster's first port. See `atoll dev --help`.
const AGENT_PORT_OFFSET: u16 = 100;

/// A self-signed CA that issues test certificates.
pub struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: Certificate,
}

/// The paths of a PEM certificate and its private key.
#[derive(Debug, Clone)]
pub struct CertificateFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl TestCa {
    /// Generates a CA with the common name `name`.
    pub fn new(name: &str) -> Self {
        let mut params = certificate_params(&[], name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("failed to generate a key");
        let certificate = params.self_signed(&key).expect("failed to self-sign the CA certificate");
        Self { issuer: Issuer::new(params, key), certificate }
    }

    /// Returns the CA certificate in PEM format.
    pub fn pem(&self) -> String {
        self.certificate.pem()
    }

    /// Writes the CA certificate to `path`, and returns the path.
    pub fn write(&self, path: &Path) -> PathBuf {
        write_private(path, &self.pem());
        path.to_owned()
    }

    /// Issues a certificate for `hosts`, and writes `cert.pem` and `key.pem` to `directory`.
    pub fn issue(&self, hosts: &[&str], directory: &Path) -> CertificateFiles {
        self.sign(certificate_params(hosts, "member"), directory)
    }

    /// Like [`Self::issue`], but the certificate has already expired.
    pub fn issue_expired(&self, hosts: &[&str], directory: &Path) -> CertificateFiles {
        self.issue_until(2020, hosts, directory)
    }

    /// Like [`Self::issue`], but the certificate expires on January 1 of `year`.
    pub fn issue_until(&self, year: i32, hosts: &[&str], directory: &Path) -> CertificateFiles {
        let mut params = certificate_params(hosts, "expiring member");
        params.not_after = date_time_ymd(year, 1, 1);
        self.sign(params, directory)
    }

    fn sign(&self, params: CertificateParams, directory: &Path) -> CertificateFiles {
        std::fs::create_dir_all(directory).expect("failed to create the certificate directory");
        let key = KeyPair::generate().expect("failed to generate a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("failed to sign the certificate");
        let files = CertificateFiles { cert: directory.join("cert.pem"), key: directory.join("key.pem") };
        write_private(&files.cert, &certificate.pem());
        write_private(&files.key, &key.serialize_pem());
        files
    }
}

/// Returns a client for the first worker's agent in an encrypted cluster. The agent requires mutual
/// TLS, so the client presents the cluster's certificate.
pub fn agent_client(cluster: &Cluster) -> TestClient {
    let directory = cluster.cert_dir();
    let identity = CertificateFiles { cert: directory.join("cert.pem"), key: directory.join("key.pem") };
    let base_url = format!("https://127.0.0.1:{}", cluster.first_port() + AGENT_PORT_OFFSET);
    TestClient::with_tls(&base_url, &directory.join("ca.pem"), Some(&identity))
}

/// Returns the line of `/metrics` that reports the expiry of a certificate. `setting` is its
/// configuration key, such as `server.tls`. `expires_at` is in seconds since the Unix epoch.
pub fn expiry_metric_line(setting: &str, expires_at: u64) -> String {
    format!("atoll_certificate_expires_at_seconds{{setting=\"{setting}\"}} {expires_at}\n")
}

fn certificate_params(hosts: &[&str], name: &str) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).expect("the hosts are valid subject alternative names");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Writes a file that only its owner can access.
fn write_private(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).expect("failed to set the file's mode");
}
