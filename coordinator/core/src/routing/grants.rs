//! Authorization: whether an API key permits a request, and which namespaces the request may
//! access.
//!
//! [`ApiKey::authorize`] checks the key's expiry and access level against the route. It returns a
//! [`NamespaceGrant`], which accompanies the request and is checked for each namespace it uses.

use crate::catalog::ApiKey;
use atoll_proto::Namespace;
use atoll_proto::api::api_key::KeyAccess;
use atoll_proto::api::key_scope::{KeyNamespaces, NamespacePattern};

/// The namespaces that a request may access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceGrant(
    /// `None` grants all namespaces.
    Option<KeyNamespaces>,
);

/// The namespaces that an operation accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessScope<'a> {
    Namespace(&'a Namespace),
    /// All namespaces with this prefix.
    Prefix(&'a str),
    /// All namespaces, or data derived from all of them.
    All,
}

/// The reason why an API key does not permit a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessDenial {
    Expired,
    /// The key's access level is too low, or the request needs `admin` and the key is limited to
    /// some namespaces.
    InsufficientAccess,
}

impl NamespaceGrant {
    /// Grants all namespaces. Used when authentication is disabled, and for a coordinator's
    /// internal requests.
    pub fn unrestricted() -> Self {
        Self(None)
    }

    /// Grants the namespaces of a key.
    pub fn for_namespaces(namespaces: &KeyNamespaces) -> Self {
        Self((!namespaces.is_unrestricted()).then(|| namespaces.clone()))
    }

    /// Returns true if every namespace in `scope` may be accessed.
    pub fn covers(&self, scope: AccessScope<'_>) -> bool {
        let Some(namespaces) = &self.0 else { return true };
        match scope {
            AccessScope::Namespace(name) => namespaces.contains(name.as_str()),
            AccessScope::Prefix(prefix) => namespaces.contains_prefix(prefix),
            AccessScope::All => false,
        }
    }

    /// Returns the granted scopes among the namespaces that start with `prefix`. The scopes are
    /// disjoint and sorted by name.
    pub fn scopes_with_prefix<'a>(&'a self, prefix: &'a str) -> Vec<AccessScope<'a>> {
        let Some(namespaces) = &self.0 else {
            return vec![if prefix.is_empty() { AccessScope::All } else { AccessScope::Prefix(prefix) }];
        };

        let intersect = |pattern: &'a NamespacePattern| match pattern {
            NamespacePattern::Exact(name) => name.as_str().starts_with(prefix).then_some(AccessScope::Namespace(name)),
            NamespacePattern::Prefix(granted) if granted.as_str().starts_with(prefix) => {
                Some(AccessScope::Prefix(granted.as_str()))
            }
            NamespacePattern::Prefix(granted) => {
                prefix.starts_with(granted.as_str()).then_some(AccessScope::Prefix(prefix))
            }
        };

        namespaces.patterns().iter().filter_map(intersect).collect()
    }

    /// Returns the granted namespaces, or `None` if the grant is unrestricted.
    pub fn namespaces(&self) -> Option<&KeyNamespaces> {
        self.0.as_ref()
    }
}

impl ApiKey {
    /// Returns the grant for a request that needs the `required` access level at `now_s` (Unix
    /// seconds).
    ///
    /// # Errors
    ///
    /// Fails if the key has expired or its access is insufficient.
    pub fn authorize(&self, required: KeyAccess, now_s: i64) -> Result<NamespaceGrant, AccessDenial> {
        if self.is_expired(now_s) {
            return Err(AccessDenial::Expired);
        }

        let is_sufficient = match required {
            KeyAccess::Read | KeyAccess::Write => self.access >= required,
            KeyAccess::Admin => self.is_cluster_admin(),
        };
        if !is_sufficient {
            return Err(AccessDenial::InsufficientAccess);
        }

        Ok(NamespaceGrant::for_namespaces(&self.namespaces))
    }
}

#[cfg(test)]
#[path = "grants_tests.rs"]
mod tests;
