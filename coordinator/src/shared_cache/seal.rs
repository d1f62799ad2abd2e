//! The server of a shared cache need not be trusted: it can neither read what it holds, nor tell what was asked, nor make up a value or
//! give one for another.
//!
//! Names and keys are derived from the cluster's secret by HMAC-SHA-256, and values sealed by ChaCha20-Poly1305 (RFC 8439). Each name has a
//! key of its own, so that nonces, which are drawn by lot, have to differ only among the values of one name.

use super::Key;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// The name by which a connection is tried. All names begin as this one.
pub(super) const TRIAL: &str = "atoll:";

/// What the coordinators of one cluster have in common, as far as they are of one version.
pub struct Seal(hmac::Key);

impl Seal {
    /// Another version of the program may mean something else by the same search.
    pub fn new(cluster_secret: &str, cluster_id: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, cluster_secret.as_bytes());
        let purpose = format!("atoll shared cache {} {cluster_id}", env!("CARGO_PKG_VERSION"));
        Self(hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&secret, purpose.as_bytes()).as_ref()))
    }

    /// What the server knows a key's value by.
    pub(super) fn name(&self, key: &Key) -> String {
        format!("{TRIAL}{}", URL_SAFE_NO_PAD.encode(self.derived(b"name", key)))
    }

    /// The value encrypted, its tag, and the nonce.
    pub(super) fn close(&self, key: &Key, mut value: Vec<u8>) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let sealing =
            self.cipher(key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut value);
        sealing.expect("a value is far less than 256 GiB");
        value.extend(nonce);
        value
    }

    /// The value, if it was sealed for this key and not changed.
    pub(super) fn open(&self, key: &Key, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let (value, nonce) = sealed.split_last_chunk_mut()?;
        let opened = self.cipher(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), value);
        let length = opened.ok()?.len();
        sealed.truncate(length);
        Some(sealed)
    }

    fn cipher(&self, key: &Key) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, self.derived(b"seal", key).as_ref());
        LessSafeKey::new(key.expect("a SHA-256 is as long as the cipher's key"))
    }

    fn derived(&self, purpose: &[u8; 4], key: &Key) -> hmac::Tag {
        hmac::sign(&self.0, &[purpose.as_slice(), key].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_cluster_opens_it_and_only_under_its_key() {
        let (seal, key) = (Seal::new("secret", "one"), [1; 32]);
        let sealed = seal.close(&key, b"words".to_vec());
        assert_eq!(Seal::new("secret", "one").open(&key, sealed.clone()), Some(b"words".to_vec()));
        assert_ne!(sealed, seal.close(&key, b"words".to_vec()), "a nonce is used once");
        for (other, other_key) in
            [(Seal::new("other", "one"), key), (Seal::new("secret", "two"), key), (Seal::new("secret", "one"), [2; 32])]
        {
            assert_eq!(other.open(&other_key, sealed.clone()), None);
            assert_ne!(other.name(&other_key), seal.name(&key));
        }
    }

    #[test]
    fn what_was_changed_or_cut_off_is_nothing() {
        let (seal, key) = (Seal::new("secret", "one"), [1; 32]);
        let sealed = seal.close(&key, b"words".to_vec());
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!((seal.open(&key, changed), seal.open(&key, sealed[..at].to_vec())), (None, None), "{at}");
        }
    }
}
