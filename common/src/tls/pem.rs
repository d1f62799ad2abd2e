//! Reads PEM files, with specific errors for common mistakes.

use crate::tls::error::TlsError;
use rustls::pki_types::pem::{Error as PemError, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Returns the certificates in a file, which must contain at least one. Errors refer to the file as
/// `setting`.
pub(crate) fn read_certificates(setting: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read_pem(setting, path)?;
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();

    let error = match parsed {
        Ok(certificates) if !certificates.is_empty() => return Ok(certificates),
        Ok(_) => PemError::NoItemsFound,
        Err(error) => error,
    };
    Err(invalid_content(setting, path, describe_pem_error("certificate", &error)))
}

/// Returns the first private key in a file. Logs a warning if other users can access the file.
pub(crate) fn read_private_key(setting: &str, path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    warn_if_accessible_to_others(setting, path);
    let text = read_pem(setting, path)?;

    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        // PKCS #8 has this word in its label, and older formats have it in a header.
        let detail = if text.contains("ENCRYPTED") {
            "is encrypted, which is not supported: remove the passphrase with `openssl pkey`".to_owned()
        } else {
            describe_pem_error("private key", &error)
        };
        invalid_content(setting, path, detail)
    })
}

fn read_pem(setting: &str, path: &Path) -> Result<String, TlsError> {
    let read_error = |source| TlsError::Read { setting: setting.to_owned(), path: path.to_owned(), source };
    let bytes = std::fs::read(path).map_err(read_error)?;
    let text = String::from_utf8_lossy(&bytes);

    // Two blocks were concatenated without a newline. The parser would silently skip the second.
    if text.contains("----------BEGIN ") {
        let detail = "has an END and a BEGIN marker on the same line: insert a line break between them";
        return Err(invalid_content(setting, path, detail.to_owned()));
    }

    // The parser would also skip a block that follows a byte order mark, although OpenSSL accepts
    // it.
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

fn describe_pem_error(expected: &str, error: &PemError) -> String {
    if matches!(error, PemError::NoItemsFound) {
        format!("contains no {expected} in PEM format")
    } else {
        format!("is not valid PEM: {error:?}")
    }
}

fn invalid_content(setting: &str, path: &Path, detail: String) -> TlsError {
    TlsError::InvalidContent { setting: setting.to_owned(), path: path.to_owned(), detail }
}

fn warn_if_accessible_to_others(setting: &str, path: &Path) {
    // If this fails, reading the file fails too and reports the error.
    let Ok(metadata) = std::fs::metadata(path) else { return };

    let mode = metadata.permissions().mode() & 0o777;
    if crate::fs::is_secret_exposed(&metadata) {
        tracing::warn!(
            setting,
            path = %path.display(),
            mode = format!("{mode:o}"),
            "the key file is accessible to other users: set its mode to 0600"
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pem_block(label: &str, lines: &str) -> String {
        format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----")
    }

    fn parse<T>(text: &str, read: impl Fn(&str, &Path) -> Result<T, TlsError>) -> Result<T, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        read("file", file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn no_certificate_is_silently_skipped() {
        let block = pem_block("CERTIFICATE", "AAAA");
        assert_eq!(parse(&format!("\u{feff}{block}\n{block}"), read_certificates).unwrap().len(), 2);
        assert!(parse(&format!("{block}{block}"), read_certificates).unwrap_err().contains("insert a line break"));
        assert!(parse("", read_certificates).unwrap_err().contains("contains no certificate"));
    }

    #[test]
    fn encrypted_key_is_reported_as_encrypted() {
        let legacy = pem_block("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA");
        for text in [pem_block("ENCRYPTED PRIVATE KEY", "AAAA"), legacy] {
            assert!(parse(&text, read_private_key).unwrap_err().contains("is encrypted"), "{text}");
        }
    }
}
