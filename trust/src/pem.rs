//! Files in PEM, and what people get wrong about them.

use crate::certificates::TlsError;
use rustls::pki_types::pem::{Error as PemError, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The certificates in a file, at least one. `key` names the setting in errors.
pub(crate) fn certificates(key: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(key, path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let found = found.and_then(|found| if found.is_empty() { Err(PemError::NoItemsFound) } else { Ok(found) });
    found.map_err(|error| wrong(key, path, in_words("certificate", &error)))
}

/// The first key in a file, which should be open to its owner alone.
pub(crate) fn private_key(key: &str, path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    warn_if_open(key, path);
    let text = read(key, path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        // PKCS #8 says so in its label, and older formats in a header.
        let detail = match text.contains("ENCRYPTED") {
            true => {
                "is encrypted, and nobody can be asked for its passphrase: `openssl pkey` writes it without".to_owned()
            }
            false => in_words("private key", &error),
        };
        wrong(key, path, detail)
    })
}

fn read(key: &str, path: &Path) -> Result<String, TlsError> {
    let bytes = std::fs::read(path);
    let bytes = bytes.map_err(|source| TlsError::Read { key: key.to_owned(), path: path.to_owned(), source })?;
    let text = String::from_utf8_lossy(&bytes);
    // The parser would pass over the second in silence.
    if text.contains("----------BEGIN ") {
        return Err(wrong(
            key,
            path,
            "has a line on which one part ends and the next begins: break it in two".to_owned(),
        ));
    }
    // And so it would over the first behind a byte order mark, which OpenSSL takes.
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

fn in_words(wanted: &str, error: &PemError) -> String {
    match matches!(error, PemError::NoItemsFound) {
        true => format!("holds no {wanted} in PEM"),
        false => format!("is no good PEM: {error:?}"),
    }
}

fn wrong(key: &str, path: &Path, detail: String) -> TlsError {
    TlsError::Content { key: key.to_owned(), path: path.to_owned(), detail }
}

fn warn_if_open(key: &str, path: &Path) {
    // What can't be looked at can't be read either, which is told then.
    let Ok(metadata) = std::fs::metadata(path) else { return };
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        tracing::warn!(key, path = %path.display(), mode = format!("{mode:o}"), "key file is open to others, make it 0600");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn part(label: &str, lines: &str) -> String {
        format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----")
    }

    fn of<T>(text: &str, read: impl Fn(&str, &Path) -> Result<T, TlsError>) -> Result<T, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        read("file", file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn no_certificate_is_passed_over_in_silence() {
        let one = part("CERTIFICATE", "AAAA");
        assert_eq!(of(&format!("\u{feff}{one}\n{one}"), certificates).unwrap().len(), 2);
        assert!(of(&format!("{one}{one}"), certificates).unwrap_err().contains("break it in two"));
        assert!(of("", certificates).unwrap_err().contains("holds no certificate"));
    }

    #[test]
    fn a_key_that_is_encrypted_is_told_as_such() {
        let old = part("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA");
        for text in [part("ENCRYPTED PRIVATE KEY", "AAAA"), old] {
            assert!(of(&text, private_key).unwrap_err().contains("is encrypted"), "{text}");
        }
    }
}
