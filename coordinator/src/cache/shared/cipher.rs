//! Encrypts the shared cache's contents, so that its server need not be trusted. The server cannot
//! read values, identify searches, forge a value or swap values between keys. It can return an
//! older value of the same key.
//!
//! Redis keys and encryption keys are derived from the cluster secret with HMAC-SHA-256. Values are
//! encrypted with ChaCha20-Poly1305 (RFC 8439). Each cache key has its own encryption key, so the
//! random nonces need to be unique only among the values of one cache key.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// Prefix of all Redis keys. The bare prefix is the key with which new connections are tested.
pub(super) const KEY_PREFIX: &str = "atoll:";

/// The SHA-256 digest that identifies a cached value.
pub type CacheKey = [u8; 32];

/// The root key, shared by the coordinators of one cluster that run the same version.
pub struct CacheCipher(hmac::Key);

impl CacheCipher {
    /// Derives the root key. The Atoll version is an input, because another version may interpret
    /// the same search differently.
    pub fn new(cluster_secret: &str, cluster_id: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, cluster_secret.as_bytes());
        let purpose = format!("atoll shared cache {} {cluster_id}", env!("CARGO_PKG_VERSION"));
        let root = hmac::sign(&secret, purpose.as_bytes());

        Self(hmac::Key::new(hmac::HMAC_SHA256, root.as_ref()))
    }

    /// Returns the name under which the server stores the value of `key`.
    pub(super) fn redis_key(&self, key: &CacheKey) -> String {
        format!("{KEY_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.derive(b"name", key)))
    }

    /// Returns the encrypted value, followed by its authentication tag and the nonce.
    pub(super) fn encrypt(&self, key: &CacheKey, mut value: Vec<u8>) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let result =
            self.aead_key(key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut value);
        result.expect("values are far below the cipher's limit of 256 GiB");

        value.extend(nonce);
        value
    }

    /// Returns the plaintext, or `None` if the value was modified or encrypted for another key.
    pub(super) fn decrypt(&self, key: &CacheKey, mut ciphertext: Vec<u8>) -> Option<Vec<u8>> {
        let (value, nonce) = ciphertext.split_last_chunk_mut()?;
        let plaintext = self.aead_key(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), value);
        let length = plaintext.ok()?.len();

        ciphertext.truncate(length);
        Some(ciphertext)
    }

    fn aead_key(&self, key: &CacheKey) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, self.derive(b"seal", key).as_ref());
        LessSafeKey::new(key.expect("a SHA-256 digest has the length of a ChaCha20 key"))
    }

    fn derive(&self, purpose: &[u8; 4], key: &CacheKey) -> hmac::Tag {
        hmac::sign(&self.0, &[purpose.as_slice(), key].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_the_same_cluster_and_key() {
        let cipher = CacheCipher::new("secret", "one");
        let key = [1; 32];
        let ciphertext = cipher.encrypt(&key, b"words".to_vec());
        assert_eq!(CacheCipher::new("secret", "one").decrypt(&key, ciphertext.clone()), Some(b"words".to_vec()));
        assert_ne!(ciphertext, cipher.encrypt(&key, b"words".to_vec()), "each encryption uses a new nonce");
        for (other, other_key) in [
            (CacheCipher::new("other", "one"), key),
            (CacheCipher::new("secret", "two"), key),
            (CacheCipher::new("secret", "one"), [2; 32]),
        ] {
            assert_eq!(other.decrypt(&other_key, ciphertext.clone()), None);
            assert_ne!(other.redis_key(&other_key), cipher.redis_key(&key));
        }
    }

    #[test]
    fn tampered_or_truncated_value_is_rejected() {
        let cipher = CacheCipher::new("secret", "one");
        let key = [1; 32];
        let ciphertext = cipher.encrypt(&key, b"words".to_vec());
        for offset in 0..ciphertext.len() {
            let mut tampered = ciphertext.clone();
            tampered[offset] ^= 1;
            assert_eq!(
                (cipher.decrypt(&key, tampered), cipher.decrypt(&key, ciphertext[..offset].to_vec())),
                (None, None),
                "{offset}"
            );
        }
    }
}
