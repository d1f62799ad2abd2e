//! Applies the commands that create and remove API keys.
//!
//! Invariant: while any key exists, at least one is an unrestricted admin key that never expires,
//! so the clock alone cannot lock operators out. An operator who loses all such keys can create a
//! new one with the cluster secret.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection};
use atoll_proto::api::api_key::{KeyAccess, KeyId, MAX_API_KEYS, RateLimit};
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

impl Catalog {
    /// Adds a key on behalf of `caller`, which is not checked for the first key.
    pub(super) fn create_key(&mut self, caller: Option<KeyId>, id: KeyId, key: ApiKey) -> CommandOutcome {
        match self.keys.get(&id) {
            // The command was retried.
            Some(existing) if *existing == key => return CommandOutcome::Unchanged,
            Some(_) => return CommandOutcome::Rejected(CommandRejection::KeyTaken { id }),
            None => {}
        }

        if !self.keys.is_empty() && !caller.is_some_and(|caller| self.can_manage_keys(caller)) {
            return CommandOutcome::Rejected(CommandRejection::KeyNotValid);
        }
        if self.keys.is_empty() && !key.is_permanent_admin() {
            return CommandOutcome::Rejected(CommandRejection::FirstKeyNotAdmin);
        }
        if self.keys.len() >= MAX_API_KEYS {
            return CommandOutcome::Rejected(CommandRejection::TooManyKeys);
        }

        self.keys.insert(id, key);
        debug_assert!(self.keys.values().any(ApiKey::is_permanent_admin), "some admin key never expires");
        CommandOutcome::Done
    }

    /// Adds a permanent admin key after a lockout. Needs no authorizing key and ignores the key
    /// limit.
    pub(super) fn recover_key(&mut self, id: KeyId, key: ApiKey) -> CommandOutcome {
        match self.keys.get(&id) {
            Some(existing) if *existing == key => CommandOutcome::Unchanged,
            Some(_) => CommandOutcome::Rejected(CommandRejection::KeyTaken { id }),
            None if !key.is_permanent_admin() => CommandOutcome::Rejected(CommandRejection::FirstKeyNotAdmin),
            None => {
                self.keys.insert(id, key);
                CommandOutcome::Done
            }
        }
    }

    /// Removes a key. `open` allows removing the last one, which turns authentication off.
    pub(super) fn remove_key(&mut self, caller: KeyId, id: KeyId, open: bool) -> CommandOutcome {
        if !self.keys.contains_key(&id) {
            return CommandOutcome::Unchanged;
        }
        if !self.can_manage_keys(caller) {
            return CommandOutcome::Rejected(CommandRejection::KeyNotValid);
        }

        let mut others = self.keys.iter().filter(|(other, _)| **other != id).peekable();
        let is_last = others.peek().is_none();
        if is_last && !open {
            return CommandOutcome::Rejected(CommandRejection::LastKey { id });
        }
        if !is_last && !others.any(|(_, key)| key.is_permanent_admin()) {
            return CommandOutcome::Rejected(CommandRejection::LastAdminKey { id });
        }

        self.keys.remove(&id);
        CommandOutcome::Done
    }

    /// Returns whether a key may create and remove keys. The request handler checks expiry, because
    /// the state machine has no clock.
    fn can_manage_keys(&self, id: KeyId) -> bool {
        self.keys.get(&id).is_some_and(ApiKey::is_cluster_admin)
    }
}

#[cfg(test)]
#[path = "keys_tests.rs"]
mod tests;
