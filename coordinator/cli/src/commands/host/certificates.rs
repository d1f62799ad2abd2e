//! Creates the cluster's CA and the hosts' certificates, with P-256 keys.

use super::file_error;
use crate::output::error::CommandError;
use atoll_common::fs::write_atomically;
use atoll_common::{PeerTls, PeerTlsFiles};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::SubjectKeyIdentifier;

pub(super) const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
pub(super) const PEM_END: &str = "-----END CERTIFICATE-----";

const CA_NAME: &str = "Atoll CA";
const LIFETIME_YEARS: i32 = 10;

/// A certificate and its private key, in PEM format.
pub(super) struct PemIdentity {
    pub(super) certificate: String,
    pub(super) key: String,
}

pub(super) fn create_ca() -> Result<PemIdentity, CommandError> {
    let key = KeyPair::generate().map_err(certificate_error)?;
    let certificate = ca_params().self_signed(&key).map_err(certificate_error)?;

    Ok(PemIdentity { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Issues a server and client certificate for `names`, which are IP addresses or DNS names. The key of `ca`
/// belongs to the last of its certificates, whose subject is that of [`create_ca`].
///
/// # Errors
///
/// Fails if the other hosts would reject the result, as after an incomplete rotation of the CA.
pub(super) fn issue(ca: &PemIdentity, names: &[String]) -> Result<PemIdentity, CommandError> {
    let mut issuer_params = ca_params();
    if let Some(id) = last_key_id(&ca.certificate) {
        issuer_params.key_identifier_method = KeyIdMethod::PreSpecified(id);
    }
    let issuer = Issuer::new(issuer_params, KeyPair::from_pem(&ca.key).map_err(certificate_error)?);

    let mut params = base_params("Atoll host");
    params.subject_alt_names = CertificateParams::new(names).map_err(certificate_error)?.subject_alt_names;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;

    let key = KeyPair::generate().map_err(certificate_error)?;
    let certificate = params.signed_by(&key, &issuer).map_err(certificate_error)?;
    let identity = PemIdentity { certificate: certificate.pem(), key: key.serialize_pem() };

    verify(&identity, &ca.certificate, &names[0])?;
    Ok(identity)
}

/// Returns the Base64 text of each certificate in a PEM file.
pub(super) fn split_pem(pem: &str) -> Vec<String> {
    let bodies = pem.split(PEM_BEGIN).skip(1).filter_map(|block| block.split_once(PEM_END));
    bodies.map(|(body, _)| body.split_whitespace().collect()).collect()
}

/// Returns the subject key identifier of a PEM file's last certificate. OpenSSL requires the certificates
/// that it has issued to repeat it.
fn last_key_id(pem: &str) -> Option<Vec<u8>> {
    let der = STANDARD.decode(split_pem(pem).pop()?).ok()?;
    let (_, id) =
        Certificate::from_der(&der).ok()?.tbs_certificate().get_extension::<SubjectKeyIdentifier>().ok()??;
    Some(id.0.into_bytes().into_vec())
}

/// Checks that peers that trust `ca_pem` would accept `identity` for `name`.
fn verify(identity: &PemIdentity, ca_pem: &str, name: &str) -> Result<(), CommandError> {
    let directory = tempfile::tempdir().map_err(file_error("create", &std::env::temp_dir()))?;
    let write = |file: &str, text: &str| {
        let path = directory.path().join(file);
        write_atomically(&path, text.as_bytes(), 0o600).map_err(file_error("write", &path))?;
        Ok::<_, CommandError>(path)
    };

    let ca_file = write("ca.pem", ca_pem)?;
    let cert_file = write("cert.pem", &identity.certificate)?;
    let key_file = write("key.pem", &identity.key)?;

    PeerTls::load(PeerTlsFiles { ca_file, cert_file, key_file }, name.to_owned()).map(drop).map_err(|error| {
        CommandError::Failed(format!(
            "the cluster's CA key cannot issue this host's certificate ({error}). On the token's host, tls/ca.key \
             must belong to the last certificate in tls/ca.pem, whose subject must be `CN={CA_NAME}`"
        ))
    })
}

fn ca_params() -> CertificateParams {
    let mut params = base_params(CA_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn base_params(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);

    let today = Timestamp::now().to_zoned_datetime(TimeZone::UTC).date();
    params.not_after = date_time_ymd(i32::from(today.year()) + LIFETIME_YEARS, today.month().unsigned_abs(), 1);
    params
}

fn certificate_error(error: rcgen::Error) -> CommandError {
    CommandError::Failed(format!("failed to create a certificate: {error}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn certificate_is_valid_only_for_its_names_and_under_its_own_ca() {
        let ca = create_ca().unwrap();
        let names = ["10.0.0.1", "atoll.example.com"].map(str::to_owned);
        let host = issue(&ca, &names).unwrap();

        assert!(verify(&host, &ca.certificate, "atoll.example.com").is_ok());
        assert!(verify(&host, &ca.certificate, "10.0.0.2").is_err());
        assert_eq!(last_key_id(&ca.certificate).unwrap().len(), 20);

        let with_retired_key = PemIdentity { certificate: create_ca().unwrap().certificate, key: ca.key };
        assert!(issue(&with_retired_key, &names).is_err());
    }
}
