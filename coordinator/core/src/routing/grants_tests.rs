#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::KeyDigest;
use KeyAccess::{Admin, Read, Write};

fn key(access: KeyAccess, patterns: &[&str], expires_s: Option<i64>) -> ApiKey {
    let namespaces = serde_json::from_value(serde_json::json!(patterns)).unwrap();
    let digest = KeyDigest([0; 32]);
    ApiKey { name: String::new(), access, namespaces, digest, created_s: 0, expires_s, rate_limit: None }
}

#[test]
fn access_level_limits_authorization() {
    for (access, patterns, allowed) in [
        (Read, &[][..], &[Read][..]),
        (Write, &[], &[Read, Write]),
        (Admin, &[], &[Read, Write, Admin]),
        (Read, &["a"], &[Read]),
        (Write, &["a"], &[Read, Write]),
        // Such a key cannot be created. If one existed, it would not get admin access.
        (Admin, &["a*"], &[Read, Write]),
    ] {
        for required in [Read, Write, Admin] {
            let expected = if allowed.contains(&required) {
                Ok(NamespaceGrant::for_namespaces(&key(access, patterns, None).namespaces))
            } else {
                Err(AccessDenial::InsufficientAccess)
            };
            assert_eq!(
                key(access, patterns, None).authorize(required, 0),
                expected,
                "{access} {patterns:?} for {required}"
            );
        }
    }
}

#[test]
fn expired_key_is_rejected() {
    let key = key(Admin, &[], Some(100));
    assert!(key.authorize(Read, 99).is_ok());
    assert_eq!(key.authorize(Read, 100), Err(AccessDenial::Expired));
}

/// Parses `text` as a scope and calls `f` with it: `a` is a namespace, `a*` a prefix and `*` all.
fn with_scope<T>(text: &str, f: impl FnOnce(AccessScope<'_>) -> T) -> T {
    match text.strip_suffix('*') {
        Some("") => f(AccessScope::All),
        Some(prefix) => f(AccessScope::Prefix(prefix)),
        None => f(AccessScope::Namespace(&Namespace::parse(text).unwrap())),
    }
}

fn grant(patterns: &[&str]) -> NamespaceGrant {
    key(Read, patterns, None).authorize(Read, 0).unwrap()
}

#[test]
fn grant_covers_only_its_namespaces() {
    for pattern in ["a", "a*", "*"] {
        assert!(with_scope(pattern, |scope| grant(&[]).covers(scope) && NamespaceGrant::unrestricted().covers(scope)));
        assert!(!with_scope(pattern, |scope| grant(&["b", "b:*"]).covers(scope)), "{pattern}");
    }
    assert!(
        NamespaceGrant::unrestricted().covers(AccessScope::Prefix(""))
            && !grant(&["b*"]).covers(AccessScope::Prefix(""))
    );
    for (patterns, scope, covered) in [
        (&["a"][..], "a", true),
        (&["a"], "a:1", false),
        (&["a"], "a*", false),
        (&["a:*"], "a:1", true),
        (&["a:*"], "a", false),
        (&["a:*"], "a:", true),
        (&["a:*"], "a:*", true),
        (&["a:*"], "a:1*", true),
        (&["a:*"], "a*", false),
        (&["a:*"], "*", false),
        (&["a:*", "b"], "b", true),
        // No set of prefixes covers all namespaces, regardless of which names exist.
        (&["a*", "b*"], "*", false),
        (&["a*", "b*"], "b*", true),
    ] {
        assert_eq!(with_scope(scope, |scope| grant(patterns).covers(scope)), covered, "{patterns:?} {scope}");
    }
}

#[test]
fn scopes_with_prefix_are_covered_by_the_grant() {
    for (patterns, prefix, expected) in [
        (&[][..], "", &["*"][..]),
        (&[], "a", &["a*"]),
        (&["b", "a:*"], "", &["a:*", "b"]),
        (&["b", "a:*"], "a", &["a:*"]),
        (&["b", "a:*"], "a:x", &["a:x*"]),
        (&["b", "a:*"], "b", &["b"]),
        (&["b", "a:*"], "bc", &[]),
        (&["b", "a:*"], "c", &[]),
    ] {
        let grant = NamespaceGrant::for_namespaces(&key(Read, patterns, None).namespaces);
        let scopes = grant.scopes_with_prefix(prefix);
        assert_eq!(scopes.len(), expected.len(), "{patterns:?} {prefix}");
        for (scope, expected) in scopes.into_iter().zip(expected) {
            assert!(with_scope(expected, |expected| scope == expected) && grant.covers(scope), "{patterns:?} {prefix}");
        }
    }
}
