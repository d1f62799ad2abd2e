//! Passwords and tokens, which are read from files and never printed.

use secrecy::{ExposeSecret, SecretString};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// A password or token. Its `Debug` output is redacted.
#[derive(Debug, Clone)]
pub struct Secret(SecretString);

/// An error from reading a secret file.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file is missing or unreadable.
    #[error("failed to read the secret file {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The file is empty or contains only whitespace.
    #[error("the secret file {} is empty", path.display())]
    Empty { path: PathBuf },
}

impl Secret {
    /// Wraps `text` as a secret.
    pub fn new(text: impl Into<String>) -> Self {
        Self(SecretString::from(text.into()))
    }

    /// Generates a random 256-bit secret, encoded as hexadecimal.
    pub fn random() -> Self {
        Self::new(random_hex::<32>())
    }

    /// Reads a secret from a file and trims whitespace. Logs a warning if the file's permissions
    /// are too wide.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or empty.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let source = |source| SecretError::Read { path: path.to_owned(), source };
        let metadata = std::fs::metadata(path).map_err(source)?;
        let mode = metadata.permissions().mode() & 0o777;
        if atoll_common::fs::is_secret_exposed(&metadata) {
            tracing::warn!(
                path = %path.display(),
                mode = format!("{mode:o}"),
                "secret file is accessible to other users: set its mode to 0600"
            );
        }

        Self::read_without_warning(path)
    }

    /// Like [`Self::read`], but skips the permission warning. Use it to read a file repeatedly.
    pub fn read_without_warning(path: &Path) -> Result<Self, SecretError> {
        let text =
            std::fs::read_to_string(path).map_err(|source| SecretError::Read { path: path.to_owned(), source })?;
        let text = text.trim();
        if text.is_empty() {
            return Err(SecretError::Empty { path: path.to_owned() });
        }

        Ok(Self::new(text))
    }

    /// Returns the plaintext. Never log it.
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

/// Returns `N` random bytes, encoded as hexadecimal.
pub(crate) fn random_hex<const N: usize>() -> String {
    let mut bytes = [0_u8; N];
    rand::fill(&mut bytes);
    hex(&bytes)
}

/// Encodes bytes as lowercase hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn debug_output_is_redacted() {
        assert!(!format!("{:?}", Secret::new("hunter2")).contains("hunter2"));
    }

    #[test]
    fn secret_file_is_trimmed_and_must_not_be_empty() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        assert!(matches!(Secret::read(&path), Err(SecretError::Read { .. })));
        std::fs::write(&path, " \n").unwrap();
        assert!(matches!(Secret::read(&path), Err(SecretError::Empty { .. })));
        std::fs::write(&path, "abc\n").unwrap();
        assert_eq!(Secret::read(&path).unwrap().expose(), "abc");
    }

    #[test]
    fn random_secrets_differ() {
        assert_ne!(Secret::random().expose(), Secret::random().expose());
        assert_eq!(Secret::random().expose().len(), 64);
    }
}
