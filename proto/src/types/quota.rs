//! The limits on the size of each namespace in a collection.

use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::num::NonZeroU64;

crate::types::object::only_objects!(NamespaceQuota);

/// The limits that apply to each namespace of a collection. Enforcement lags by a few seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields, default)]
pub struct NamespaceQuota {
    /// A namespace with this many entries accepts no new ones. Null for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1))]
    pub entries: Option<NonZeroU64>,
    /// A namespace whose keys, values, metadata, tags and vectors have this size accepts only deletes.
    /// Null for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1))]
    pub bytes: Option<NonZeroU64>,
}

/// The number and size of a namespace's entries that have not expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct NamespaceUsage {
    pub entries: u64,
    pub bytes: u64,
}

/// A limit that a namespace has reached. The message is shown to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum QuotaLimit {
    /// Existing entries can still change.
    #[error("the namespace has reached its quota of {0} entries; delete entries, or raise namespace_quota")]
    Entries(NonZeroU64),
    /// Only deletes are possible.
    #[error("the namespace has reached its quota of {0} bytes; delete entries, or raise namespace_quota")]
    Bytes(NonZeroU64),
}

impl NamespaceQuota {
    /// Returns the stricter of the limits that `usage` has reached, or `None` if the namespace has room.
    pub fn reached_limit(self, usage: NamespaceUsage) -> Option<QuotaLimit> {
        let bytes = self.bytes.filter(|limit| usage.bytes >= limit.get());
        let entries = self.entries.filter(|limit| usage.entries >= limit.get());
        bytes.map(QuotaLimit::Bytes).or(entries.map(QuotaLimit::Entries))
    }
}

impl Sum for NamespaceUsage {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |total, part| Self {
            entries: total.entries.saturating_add(part.entries),
            bytes: total.bytes.saturating_add(part.bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn limit_is_reached_at_its_value_and_bytes_take_precedence() {
        let quota: NamespaceQuota = serde_json::from_str(r#"{"entries":2,"bytes":100}"#).unwrap();
        let limit = |entries, bytes| quota.reached_limit(NamespaceUsage { entries, bytes });

        assert_eq!(limit(1, 99), None);
        assert_eq!(limit(2, 99), quota.entries.map(QuotaLimit::Entries));
        assert_eq!(limit(2, 100), quota.bytes.map(QuotaLimit::Bytes));
        assert_eq!(NamespaceQuota::default().reached_limit(NamespaceUsage { entries: 9, bytes: 9 }), None);
    }
}
