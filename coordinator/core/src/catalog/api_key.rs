//! An API key as the catalog stores it.

use atoll_proto::api::api_key::{KeyAccess, RateLimit};
use atoll_proto::api::key_scope::KeyNamespaces;
use serde::{Deserialize, Serialize};
use std::fmt::Write;
use subtle::ConstantTimeEq;

/// An API key as stored in the catalog. The secret itself is not stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    /// A human-readable label.
    pub name: String,
    pub access: KeyAccess,
    /// The namespaces that the key may access.
    #[serde(default, skip_serializing_if = "KeyNamespaces::is_unrestricted")]
    pub namespaces: KeyNamespaces,
    /// The hash against which a presented key is verified.
    pub digest: KeyDigest,
    /// The creation time, in Unix seconds.
    pub created_s: i64,
    /// The expiry time, in Unix seconds. `None` if the key never expires.
    pub expires_s: Option<i64>,
    /// `None` if the coordinators' default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<RateLimit>,
}

impl ApiKey {
    pub fn is_expired(&self, now_s: i64) -> bool {
        self.expires_s.is_some_and(|expires_s| now_s >= expires_s)
    }

    /// Returns whether the key has admin access to all namespaces. Ignores expiry.
    pub fn is_cluster_admin(&self) -> bool {
        self.access == KeyAccess::Admin && self.namespaces.is_unrestricted()
    }

    /// Returns whether the key is a cluster admin key that never expires.
    pub fn is_permanent_admin(&self) -> bool {
        self.is_cluster_admin() && self.expires_s.is_none()
    }
}

/// The SHA-256 hash of a full key, serialized as hex. Keys have 256 random bits, so a brute-force
/// search is infeasible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyDigest(pub [u8; 32]);

impl KeyDigest {
    /// Compares two digests in constant time.
    pub fn matches(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl TryFrom<String> for KeyDigest {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let malformed = "a key digest must have 64 hexadecimal digits";
        let mut bytes = [0; 32];
        if text.len() != 2 * bytes.len() || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(malformed);
        }

        for (i, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * i..2 * i + 2], 16).map_err(|_| malformed)?;
        }
        Ok(Self(bytes))
    }
}

impl From<KeyDigest> for String {
    fn from(digest: KeyDigest) -> Self {
        let mut digits = Self::with_capacity(64);
        for byte in digest.0 {
            write!(digits, "{byte:02x}").expect("writing to a String cannot fail");
        }
        digits
    }
}
