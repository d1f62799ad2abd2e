//! Authenticates a request by its `Authorization` header and checks the key's access level. The
//! access rules themselves are in [`atoll_core::routing::grants`].

use super::token;
use atoll_core::catalog::Catalog;
use atoll_core::routing::grants::{AccessDenial, NamespaceGrant};
use atoll_proto::api::api_key::{KeyAccess, KeyId};
use atoll_proto::api::problem::{Problem, ProblemCode};

/// The identity and permissions of an authorized request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiCaller {
    /// The request's API key, or `None` if no key was required.
    pub key: Option<KeyId>,
    /// The namespaces that the request may access.
    pub grant: NamespaceGrant,
}

/// The reason why a request failed authentication or authorization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthError {
    /// The key is missing, unknown or expired. The response deliberately does not reveal which.
    Unauthenticated {
        /// The key ID in the token, if the token is well-formed. Unverified: any client can send
        /// any ID.
        claimed: Option<KeyId>,
    },
    /// The local catalog has no keys, but this coordinator has not caught up with the leader since
    /// it started, so keys may exist.
    NotCaughtUp,
    /// No key exists yet, and untrusted clients can reach this coordinator.
    NoKeyConfigured,
    /// The key is valid, but its access level is too low.
    Forbidden { id: KeyId, required: KeyAccess },
}

impl AuthError {
    /// Returns the ID of the rejected key, if the request named one.
    pub fn key(&self) -> Option<KeyId> {
        match self {
            Self::Unauthenticated { claimed } => *claimed,
            Self::NotCaughtUp | Self::NoKeyConfigured => None,
            Self::Forbidden { id, .. } => Some(*id),
        }
    }
}

impl From<AuthError> for Problem {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::Unauthenticated { .. } => Self::new(
                ProblemCode::Unauthenticated,
                "the request has no valid API key: send Authorization: Bearer <key>; an administrator can \
                 create a key with: atoll key create",
            ),
            AuthError::NotCaughtUp => Self::new(
                ProblemCode::NoLeader,
                "this coordinator has not caught up with the catalog leader since it started, and cannot \
                 determine whether an API key is required; retry shortly",
            ),
            AuthError::NoKeyConfigured => Self::new(
                ProblemCode::Unauthenticated,
                "this coordinator is exposed to the network, so it rejects all requests until an API key \
                 exists; create the first key on its host, using the cluster secret: atoll key recover \
                 --secret-file FILE",
            ),
            AuthError::Forbidden { required, .. } => Self::new(
                ProblemCode::Forbidden,
                format!("the API key does not allow this operation: it requires {required} access"),
            ),
        }
    }
}

/// Checks whether requests without a key are allowed, given that the local catalog has no keys.
/// `is_exposed` means that untrusted clients can reach this coordinator.
///
/// # Errors
///
/// Fails if the coordinator is exposed or has not caught up. A new or restarted coordinator may be
/// missing keys that exist, and must not treat that as open access.
pub fn check_anonymous_access(has_caught_up: bool, is_exposed: bool) -> Result<(), AuthError> {
    if !has_caught_up {
        return Err(AuthError::NotCaughtUp);
    }
    if is_exposed {
        return Err(AuthError::NoKeyConfigured);
    }
    Ok(())
}

/// Authorizes a request and returns its identity and permissions.
///
/// `authorization` is the value of the `Authorization` header. Every request is allowed if
/// `required` is `None` or the catalog has no keys; see [`check_anonymous_access`] for the latter
/// case. `now_s` returns the Unix time, and is called only to check a key's expiry.
///
/// # Errors
///
/// Returns [`AuthError::Unauthenticated`] if there is no valid key, and [`AuthError::Forbidden`] if
/// the key's access level is below `required`.
pub fn authorize(
    catalog: &Catalog,
    authorization: Option<&[u8]>,
    required: Option<KeyAccess>,
    now_s: impl FnOnce() -> i64,
) -> Result<ApiCaller, AuthError> {
    let Some(required) = required.filter(|_| !catalog.keys.is_empty()) else {
        return Ok(ApiCaller { key: None, grant: NamespaceGrant::unrestricted() });
    };

    let text = authorization.and_then(parse_bearer_token).unwrap_or_default();
    let Some(id) = token::parse_key_id(text) else { return Err(AuthError::Unauthenticated { claimed: None }) };

    let unauthenticated = AuthError::Unauthenticated { claimed: Some(id) };
    let key = catalog.keys.get(&id).filter(|key| key.digest.matches(&token::digest(text))).ok_or(unauthenticated)?;

    match key.authorize(required, now_s()) {
        Ok(grant) => Ok(ApiCaller { key: Some(id), grant }),
        Err(AccessDenial::Expired) => Err(unauthenticated),
        Err(AccessDenial::InsufficientAccess) => Err(AuthError::Forbidden { id, required }),
    }
}

impl ApiCaller {
    /// Returns true if the caller is still authorized under a newer catalog. Long-running requests
    /// use this to detect that their key has expired or been removed.
    pub fn is_still_authorized(&self, catalog: &Catalog, is_exposed: bool, now_s: i64) -> bool {
        let key = self.key.and_then(|id| catalog.keys.get(&id));
        (catalog.keys.is_empty() && !is_exposed) || key.is_some_and(|key| !key.is_expired(now_s))
    }
}

/// Extracts the token from a `Bearer` header value. The scheme name is case-insensitive (RFC 9110,
/// section 11.1).
fn parse_bearer_token(value: &[u8]) -> Option<&str> {
    let (scheme, text) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| text.trim())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::auth::NewApiKey;
    use atoll_core::catalog::ApiKey;
    use atoll_proto::api::key_scope::KeyNamespaces;

    fn catalog(keys: &[(&NewApiKey, KeyAccess, Option<i64>)]) -> Catalog {
        let mut catalog = Catalog::default();
        for (key, access, expires_s) in keys {
            let stored = ApiKey {
                name: String::new(),
                access: *access,
                namespaces: KeyNamespaces::default(),
                digest: key.digest(),
                created_s: 0,
                expires_s: *expires_s,
                rate_limit: None,
            };
            catalog.keys.insert(key.id, stored);
        }
        catalog
    }

    fn header(key: &NewApiKey) -> String {
        format!("Bearer {}", key.reveal())
    }

    #[test]
    fn catalog_without_keys_allows_every_request() {
        let keyless = Catalog::default();
        let anonymous = Ok(ApiCaller { key: None, grant: NamespaceGrant::unrestricted() });
        let never = || unreachable!("the clock is only read to check a key");
        assert_eq!(authorize(&keyless, None, Some(KeyAccess::Admin), never), anonymous);
        assert_eq!(authorize(&keyless, Some(b"Bearer whatever"), Some(KeyAccess::Admin), never), anonymous);
    }

    #[test]
    fn anonymous_access_is_denied_if_exposed_or_not_caught_up() {
        assert_eq!(check_anonymous_access(true, false), Ok(()));
        assert_eq!(check_anonymous_access(true, true), Err(AuthError::NoKeyConfigured));
        for is_exposed in [false, true] {
            assert_eq!(
                check_anonymous_access(false, is_exposed),
                Err(AuthError::NotCaughtUp),
                "keys may exist in the leader's catalog"
            );
        }
    }

    #[test]
    fn key_allows_only_up_to_its_access_level() {
        let keys = [NewApiKey::random(), NewApiKey::random(), NewApiKey::random()];
        let all = [KeyAccess::Read, KeyAccess::Write, KeyAccess::Admin];
        let catalog = catalog(&[(&keys[0], all[0], None), (&keys[1], all[1], None), (&keys[2], all[2], None)]);
        for (key, access) in keys.iter().zip(all) {
            for required in all {
                let actual = authorize(&catalog, Some(header(key).as_bytes()), Some(required), || 0);
                let expected = if access >= required {
                    Ok(ApiCaller { key: Some(key.id), grant: NamespaceGrant::unrestricted() })
                } else {
                    Err(AuthError::Forbidden { id: key.id, required })
                };
                assert_eq!(actual, expected, "{access} for {required}");
            }
            assert!(authorize(&catalog, None, None, || 0).is_ok(), "service endpoints");
        }
    }

    #[test]
    fn all_invalid_keys_get_the_same_response() {
        let key = NewApiKey::random();
        let removed = NewApiKey::random();
        let expired = NewApiKey::random();
        let catalog = catalog(&[(&key, KeyAccess::Admin, None), (&expired, KeyAccess::Admin, Some(100))]);
        let authorize_header = |value: &[u8]| authorize(&catalog, Some(value), Some(KeyAccess::Read), || 100);
        let problem_json = |error: AuthError| serde_json::to_string(&Problem::from(error)).unwrap();
        let valid = header(&key);
        let no_key = AuthError::Unauthenticated { claimed: None };
        for (invalid, claimed) in [
            (String::new(), None),
            ("Bearer".to_owned(), None),
            ("Bearer ".to_owned(), None),
            ("Bearer \u{e4}\u{202e}".to_owned(), None),
            (key.reveal().to_owned(), None),
            (format!("Basic {}", key.reveal()), None),
            (format!("Bearer {}", key.reveal().to_uppercase()), None),
            (format!("Bearer Bearer {}", key.reveal()), None),
            (valid[..valid.len() - 1].to_owned(), Some(key.id)),
            (format!("{valid}A"), Some(key.id)),
            (format!("{valid} {valid}"), Some(key.id)),
            (format!("Bearer atoll_{}_", key.id), Some(key.id)),
            (header(&removed), Some(removed.id)),
            (header(&expired), Some(expired.id)),
        ] {
            let error = authorize_header(invalid.as_bytes()).unwrap_err();
            assert_eq!(error, AuthError::Unauthenticated { claimed }, "{invalid}");
            assert_eq!(problem_json(error), problem_json(no_key), "{invalid}");
        }
        assert_eq!(authorize_header(b"Bearer \xff\xfe"), Err(no_key));
        assert_eq!(authorize(&catalog, None, Some(KeyAccess::Read), || 0), Err(no_key));
        for accepted in
            [valid.clone(), valid.replace("Bearer", "bearer"), valid.replace(' ', "  "), format!("{valid} ")]
        {
            assert_eq!(authorize_header(accepted.as_bytes()).unwrap().key, Some(key.id), "{accepted}");
        }
        assert!(authorize(&catalog, Some(header(&expired).as_bytes()), Some(KeyAccess::Read), || 99).is_ok());
    }

    #[test]
    fn grant_has_the_namespaces_of_the_key() {
        let key = NewApiKey::random();
        let mut catalog = catalog(&[(&key, KeyAccess::Write, None)]);
        let namespaces: KeyNamespaces = serde_json::from_str("[\"a:*\"]").unwrap();
        catalog.keys.get_mut(&key.id).unwrap().namespaces = namespaces.clone();
        let caller = authorize(&catalog, Some(header(&key).as_bytes()), Some(KeyAccess::Read), || 0).unwrap();
        assert_eq!(caller.grant.namespaces(), Some(&namespaces));
    }

    #[test]
    fn caller_loses_access_when_its_key_expires_or_is_removed() {
        let key = NewApiKey::random();
        let other = NewApiKey::random();
        let keys = [(&key, KeyAccess::Write, Some(100)), (&other, KeyAccess::Admin, None)];
        let caller = authorize(&catalog(&keys), Some(header(&key).as_bytes()), Some(KeyAccess::Read), || 0).unwrap();
        assert!(
            caller.is_still_authorized(&catalog(&keys), false, 99)
                && !caller.is_still_authorized(&catalog(&keys), false, 100)
        );
        assert!(!caller.is_still_authorized(&catalog(&keys[1..]), false, 0), "the key was removed");
        assert!(caller.is_still_authorized(&Catalog::default(), false, 0), "no key is required any more");
        assert!(
            !caller.is_still_authorized(&Catalog::default(), true, 0),
            "an exposed coordinator always requires a key"
        );
        let anonymous = ApiCaller { key: None, grant: NamespaceGrant::unrestricted() };
        assert!(anonymous.is_still_authorized(&Catalog::default(), false, 0));
        assert!(!anonymous.is_still_authorized(&catalog(&keys), false, 0), "every caller needs a key once one exists");
    }
}
