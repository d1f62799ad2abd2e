//! The API key token format: `atoll_<id>_<secret>`, where the secret is 256 random bits.
//!
//! The prefix makes a leaked key recognizable to people and secret scanners. The ID allows a direct
//! lookup in the catalog.

use atoll_core::catalog::KeyDigest;
use atoll_proto::api::api_key::KeyId;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use secrecy::{ExposeSecret, SecretString};
use sha2::{Digest, Sha256};
use std::fmt;

const PREFIX: &str = "atoll";
const SECRET_BYTES: usize = 32;
/// The minimum length of a secret that an operator supplies. The digest is fast and unsalted, so it does
/// not protect a short one.
const MIN_SECRET_CHARACTERS: usize = 32;

/// A newly generated API key, including its secret.
pub struct NewApiKey {
    pub id: KeyId,
    text: SecretString,
}

impl NewApiKey {
    /// Generates a key with a random ID and secret.
    pub fn random() -> Self {
        let id = KeyId::from_u64(rand::random());
        let secret = URL_SAFE_NO_PAD.encode(rand::random::<[u8; SECRET_BYTES]>());
        let text = format!("{PREFIX}_{id}_{secret}").into();
        Self { id, text }
    }

    /// Parses a token that an operator has generated. Returns `None` if it is malformed or too short.
    pub(super) fn parse(text: SecretString) -> Option<Self> {
        let id = parse_key_id(text.expose_secret())?;
        let secret = text.expose_secret().splitn(3, '_').nth(2)?;

        let is_valid = secret.len() >= MIN_SECRET_CHARACTERS && secret.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then_some(Self { id, text })
    }

    /// Returns the full token. It is shown to the key's owner once and never stored.
    pub fn reveal(&self) -> &str {
        self.text.expose_secret()
    }

    /// Returns the digest that the catalog stores in place of the token.
    pub fn digest(&self) -> KeyDigest {
        digest(self.reveal())
    }
}

impl fmt::Debug for NewApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewApiKey({})", self.id)
    }
}

/// Extracts the key ID from a token, or returns `None` if the token is malformed.
pub(super) fn parse_key_id(text: &str) -> Option<KeyId> {
    let (id, _secret) = text.strip_prefix(PREFIX)?.strip_prefix('_')?.split_once('_')?;
    KeyId::parse(id)
}

/// Returns the SHA-256 digest of a token.
pub(super) fn digest(text: &str) -> KeyDigest {
    KeyDigest(Sha256::digest(text.as_bytes()).into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn token_contains_key_id_and_debug_output_hides_secret() {
        let key = NewApiKey::random();
        let other = NewApiKey::random();
        assert_ne!(key.reveal(), other.reveal());
        assert_eq!(parse_key_id(key.reveal()), Some(key.id));
        assert_eq!(key.reveal().len(), "atoll_".len() + 12 + 1 + 43);
        assert_eq!(key.digest(), digest(key.reveal()));
        // The secret itself may contain `_`.
        let secret = key.reveal().splitn(3, '_').nth(2).unwrap();
        assert_eq!(secret.len(), 43);
        assert!(!format!("{key:?}").contains(&secret[..8]));
    }

    #[test]
    fn supplied_token_needs_a_long_secret_on_one_line() {
        let is_accepted = |secret: &str| NewApiKey::parse(format!("atoll_0000000000ab_{secret}").into()).is_some();

        assert!(is_accepted(&"x".repeat(32)));
        assert!(!is_accepted(&"x".repeat(31)));
        assert!(!is_accepted(&format!("{0}\n{0}", "x".repeat(32))));
    }

    #[test]
    fn malformed_token_has_no_key_id() {
        for text in ["", "atoll", "atoll_", "atoll_0000000000ab", "atoll_xyz_secret", "other_0000000000ab_secret"] {
            assert_eq!(parse_key_id(text), None, "{text}");
        }
        assert_eq!(String::from(digest("")), "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
    }
}
