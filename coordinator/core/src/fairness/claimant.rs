//! Classifies a request by its API key and route.

use crate::catalog::Catalog;
use atoll_proto::api::api_key::{KeyAccess, KeyId};

/// The unit that gets a share. A key's administrative requests have their own account, so an
/// application that uses the operator's key cannot lock the operator out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    /// `None` in a cluster without keys, and for background work.
    pub key: Option<KeyId>,
    /// Whether the route requires `admin` access.
    pub is_admin_route: bool,
}

/// The account of a request and its entitlements. The default describes background work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Claimant {
    pub account: Account,
    /// Whether the request may use the capacity that is reserved for administrators.
    pub is_admin: bool,
    /// Whether another unexpired non-admin key exists, for which capacity must stay free.
    pub has_peers: bool,
}

impl Claimant {
    /// Classifies an authorized request. `required` is the access level of its route, or `None` if
    /// the route needs no key. `now_s` is the Unix time.
    pub fn new(catalog: &Catalog, key: Option<KeyId>, required: Option<KeyAccess>, now_s: i64) -> Self {
        let is_admin_route = required == Some(KeyAccess::Admin);
        let is_admin_key = key.and_then(|id| catalog.keys.get(&id)).is_some_and(|stored| stored.is_cluster_admin());

        // The scan stops at the first match, so its length is bounded by the number of admin and expired keys.
        let mut others = catalog.keys.iter().filter(|(id, _)| Some(**id) != key);
        let has_peers = others.any(|(_, other)| !other.is_cluster_admin() && !other.is_expired(now_s));

        Self { account: Account { key, is_admin_route }, is_admin: is_admin_route || is_admin_key, has_peers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{ApiKey, KeyDigest};
    use KeyAccess::{Admin, Read, Write};
    use atoll_proto::api::key_scope::KeyNamespaces;

    /// Classifies a request by the first of `keys`, or by no key if there are none.
    fn classify(keys: &[KeyAccess], required: KeyAccess) -> Claimant {
        classify_at(0, keys, required)
    }

    /// Like [`classify`], at the time `now_s`. Keys with read access expire at the time 100.
    fn classify_at(now_s: i64, keys: &[KeyAccess], required: KeyAccess) -> Claimant {
        let mut catalog = Catalog::default();
        for (number, access) in (0..).zip(keys) {
            let key = ApiKey {
                name: String::new(),
                access: *access,
                namespaces: KeyNamespaces::default(),
                digest: KeyDigest([0; 32]),
                created_s: 0,
                expires_s: (*access == Read).then_some(100),
                rate_limit: None,
            };
            catalog.keys.insert(KeyId::from_u64(number), key);
        }
        Claimant::new(&catalog, catalog.keys.keys().next().copied(), Some(required), now_s)
    }

    #[test]
    fn only_other_non_admin_keys_are_peers() {
        assert!(!classify(&[], Read).has_peers);
        assert!(!classify(&[Write, Admin, Admin], Read).has_peers);
        assert!(classify(&[Write, Admin, Read], Read).has_peers);
        assert!(classify(&[Admin, Read], Read).has_peers);
    }

    #[test]
    fn expired_key_is_not_a_peer() {
        assert!(classify_at(99, &[Write, Read], Read).has_peers);
        assert!(!classify_at(100, &[Write, Read], Read).has_peers);
    }

    #[test]
    fn admin_keys_and_admin_routes_may_use_the_reserve() {
        assert!(classify(&[Admin], Write).is_admin && classify(&[], Admin).is_admin);
        assert!(!classify(&[Write, Admin], Write).is_admin && !classify(&[], Write).is_admin);
        assert_ne!(classify(&[Admin], Write).account, classify(&[Admin], Admin).account);
    }
}
