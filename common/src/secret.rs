//! The shared secret that authenticates coordinators and agents to each other.

use parking_lot::RwLock;
use secrecy::{ExposeSecret, SecretString};
use sha2::{Digest, Sha256};
use std::fmt;
use std::sync::Arc;
use subtle::{Choice, ConstantTimeEq};

/// The cluster secret. `Debug` output redacts it. Clones share the value, so a replacement affects
/// all of them.
///
/// The text can have several lines: the first is sent, and all are accepted. To rotate the secret
/// without downtime, add the new one as the second line everywhere, then move it to the top, and
/// then remove the old one.
#[derive(Clone)]
pub struct ClusterSecret(Arc<RwLock<Vec<SecretString>>>);

impl ClusterSecret {
    /// Parses one secret from each non-blank line of `text`.
    pub fn new(text: impl AsRef<str>) -> Self {
        Self(Arc::new(RwLock::new(parse_secrets(text.as_ref()))))
    }

    /// Replaces the secrets of this value and of all its clones.
    pub fn replace(&self, text: &str) {
        *self.0.write() = parse_secrets(text);
    }

    /// Returns the secret that this process sends, for example to derive a key from it.
    pub fn active(&self) -> String {
        self.accepted().into_iter().next().unwrap_or_default()
    }

    /// Returns all accepted secrets, starting with the active one.
    pub fn accepted(&self) -> Vec<String> {
        let secrets = self.0.read();
        secrets.iter().map(|secret| secret.expose_secret().to_owned()).collect()
    }

    /// Returns the `Authorization` header value for the active secret.
    pub fn bearer(&self) -> String {
        format!("Bearer {}", self.active())
    }

    /// Returns true if an `Authorization` header value carries an accepted secret. Compares SHA-256
    /// digests in constant time, to prevent timing attacks.
    pub fn accepts_header(&self, authorization: &[u8]) -> bool {
        let Some(token) = authorization.strip_prefix(b"Bearer ") else { return false };
        let token_digest = Sha256::digest(token);

        let secrets = self.0.read();
        let matches = secrets.iter().map(|secret| Sha256::digest(secret.expose_secret())[..].ct_eq(&token_digest[..]));
        matches.fold(Choice::from(0), |any, matches| any | matches).into()
    }
}

fn parse_secrets(text: &str) -> Vec<SecretString> {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).map(SecretString::from).collect()
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_bearer_token_is_accepted() {
        let secret = ClusterSecret::new("open sesame");
        assert!(secret.accepts_header(secret.bearer().as_bytes()));
        for wrong in ["", "Bearer ", "Bearer open sesam", "Bearer open sesame ", "bearer open sesame", "open sesame"] {
            assert!(!secret.accepts_header(wrong.as_bytes()), "{wrong}");
        }
        assert!(!format!("{secret:?}").contains("sesame"));
        assert!(!ClusterSecret::new("\n").accepts_header(b"Bearer "));
    }

    #[test]
    fn rotation_accepts_both_secrets_and_sends_the_first() {
        let secret = ClusterSecret::new("old");
        let clone = secret.clone();
        secret.replace("old\nnew\n");
        assert_eq!(clone.bearer(), "Bearer old");
        assert!(clone.accepts_header(b"Bearer new"));
        secret.replace("new\n");
        assert_eq!(clone.bearer(), "Bearer new");
        assert!(!clone.accepts_header(b"Bearer old"));
    }
}
