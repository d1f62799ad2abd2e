//! API keys: access levels, and the types of the endpoints that create, list and recover keys.
//!
//! A cluster without keys accepts every request. Once the first key exists, every request under
//! `/v1/` must send `Authorization: Bearer atoll_<id>_<secret>`.

use crate::api::key_scope::KeyNamespaces;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::num::NonZeroU32;

/// Maximum number of API keys in a cluster. Key recovery ignores this limit.
pub const MAX_API_KEYS: usize = 10_000;
/// Maximum length of an API key's name.
pub const MAX_KEY_NAME_BYTES: usize = 128;
/// Maximum lifetime of an expiring key: 10 years.
pub const MAX_KEY_LIFETIME_SECONDS: u64 = 10 * 365 * 24 * 60 * 60;
const ID_HEX_DIGITS: usize = 12;

/// The 48-bit ID of an API key, written as 12 hexadecimal digits. The ID is not secret and may be
/// logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyId(u64);

impl KeyId {
    /// Parses exactly 12 lowercase hexadecimal digits. Returns `None` for any other input.
    pub fn parse(text: &str) -> Option<Self> {
        let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        let is_id = text.len() == ID_HEX_DIGITS && text.bytes().all(is_digit);
        if !is_id {
            return None;
        }

        u64::from_str_radix(text, 16).ok().map(Self)
    }

    /// Creates an ID from the low 48 bits of `number`.
    pub fn from_u64(number: u64) -> Self {
        Self(number & 0xffff_ffff_ffff)
    }
}

impl TryFrom<String> for KeyId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("an API key ID must be 12 lowercase hexadecimal digits")
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> Self {
        id.to_string()
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0width$x}", self.0, width = ID_HEX_DIGITS)
    }
}

#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for KeyId {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        utoipa::openapi::schema::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .pattern(Some("^[0-9a-f]{12}$"))
            .into()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for KeyId {
    fn name() -> std::borrow::Cow<'static, str> {
        "KeyId".into()
    }
}

/// The access level of an API key. Each level includes the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum KeyAccess {
    /// Search, get, list, count and export entries, and view collections.
    Read,
    /// Also write, import and delete entries and namespaces.
    Write,
    /// Also manage collections, keys, groups, moves and the cluster.
    Admin,
}

impl fmt::Display for KeyAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}

/// A limit on the rate of an API key's requests. Each coordinator applies it separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The sustained rate. A batch, an import or an export counts as one request.
    #[cfg_attr(feature = "openapi", schema(value_type = u32, minimum = 1))]
    pub requests_per_second: NonZeroU32,
    /// The number of requests that an idle key may send at once. Null means `requests_per_second`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub burst: Option<NonZeroU32>,
}

impl RateLimit {
    /// Returns `burst`, or its default.
    pub fn effective_burst(self) -> NonZeroU32 {
        self.burst.unwrap_or(self.requests_per_second)
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/s (burst {})", self.requests_per_second, self.effective_burst())
    }
}

/// Body of `POST /v1/admin/keys`, which creates an API key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateKeyRequest {
    /// A label, such as the key's owner. Names need not be unique, so a key and its replacement can
    /// share one.
    pub name: String,
    /// The key's access level.
    pub access: KeyAccess,
    /// The namespaces that the key may access: exact names, or prefixes followed by `*`. Omit it or
    /// leave it empty for all namespaces, which `admin` access requires.
    #[serde(default)]
    pub namespaces: KeyNamespaces,
    /// The key's lifetime in seconds. Null for a key that never expires.
    #[serde(default)]
    pub expires_in_seconds: Option<u64>,
    /// The key's rate limit. Null for the coordinators' default. Not allowed with `admin` access.
    #[serde(default)]
    pub rate_limit: Option<RateLimit>,
}

/// An API key's properties, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyInfo {
    /// The key's ID.
    pub id: KeyId,
    /// The key's label.
    pub name: String,
    /// The key's access level.
    pub access: KeyAccess,
    /// The namespaces that the key may access. Empty means all namespaces.
    pub namespaces: KeyNamespaces,
    /// The creation time (RFC 3339).
    pub created_at: String,
    /// The expiry time (RFC 3339). Null if the key never expires.
    pub expires_at: Option<String>,
    /// Whether the key has expired.
    pub expired: bool,
    /// The key's own rate limit. Null if it has none.
    pub rate_limit: Option<RateLimit>,
}

/// Response of `POST /v1/admin/keys`: the new key, including its secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateKeyResponse {
    /// The bearer token. It is returned only once, because the cluster stores only a hash.
    pub key: String,
    /// The key's properties.
    #[serde(flatten)]
    pub info: KeyInfo,
}

impl fmt::Debug for CreateKeyResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateKeyResponse").field("info", &self.info).finish_non_exhaustive()
    }
}

/// Path of the key recovery endpoint on a coordinator's internal listener. Requests to it
/// authenticate with the cluster secret.
pub const RECOVER_KEY_PATH: &str = "/internal/v1/keys/recover";

/// Requests a non-expiring `admin` key, for use when all admin keys are lost. The response is a
/// [`CreateKeyResponse`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverKeyRequest {
    /// The key's label, as in [`CreateKeyRequest`].
    pub name: String,
}

/// Response of `GET /v1/admin/keys`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyList {
    /// All keys, oldest first. An expired key is listed until the next key is created.
    pub keys: Vec<KeyInfo>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_id_is_twelve_lowercase_hex_digits() {
        assert_eq!(KeyId::from_u64(0xab).to_string(), "0000000000ab");
        assert_eq!(KeyId::parse("0000000000ab"), Some(KeyId::from_u64(0xab)));
        assert_eq!(KeyId::parse("ffffffffffff"), Some(KeyId::from_u64(u64::MAX)));
        for invalid in
            ["", "+00000000000", "0000000000a", "0000000000abc", "0000000000AB", "0000000000-b", "0000000000\u{e9}"]
        {
            assert_eq!(KeyId::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn access_levels_are_ordered() {
        assert!(KeyAccess::Read < KeyAccess::Write && KeyAccess::Write < KeyAccess::Admin);
    }
}
