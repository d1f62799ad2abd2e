//! Tests for creating, removing and recovering API keys.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::CatalogCommand;
use crate::catalog::api_key::KeyDigest;
use atoll_proto::api::api_key::KeyAccess;
use atoll_proto::api::key_scope::KeyNamespaces;

fn key(access: KeyAccess, expires_s: Option<i64>) -> ApiKey {
    let (namespaces, digest) = (KeyNamespaces::default(), KeyDigest([0xa5; 32]));
    ApiKey { name: "alice".to_owned(), access, namespaces, digest, created_s: 100, expires_s, rate_limit: None }
}

fn scoped_key(access: KeyAccess) -> ApiKey {
    ApiKey { namespaces: serde_json::from_str("[\"a:*\"]").unwrap(), ..key(access, None) }
}

fn recover(catalog: &mut Catalog, id: u64, key: ApiKey) -> CommandOutcome {
    let index = catalog.version.0 + 1;
    catalog.apply(index, CatalogCommand::RecoverKey { id: KeyId::from_u64(id), key })
}

fn create_as(catalog: &mut Catalog, caller: Option<u64>, id: u64, key: ApiKey) -> CommandOutcome {
    let index = catalog.version.0 + 1;
    catalog
        .apply(index, CatalogCommand::CreateKey { caller: caller.map(KeyId::from_u64), id: KeyId::from_u64(id), key })
}

/// Creates a key on behalf of an admin key, if one exists.
fn create(catalog: &mut Catalog, id: u64, key: ApiKey) -> CommandOutcome {
    let caller = catalog.keys.iter().find(|(_, key)| key.access == KeyAccess::Admin).map(|(id, _)| *id);
    let index = catalog.version.0 + 1;
    catalog.apply(index, CatalogCommand::CreateKey { caller, id: KeyId::from_u64(id), key })
}

/// Removes key `id` on behalf of key `caller`. `open` allows removing the last key.
fn remove_as(catalog: &mut Catalog, caller: u64, id: u64, open: bool) -> CommandOutcome {
    let index = catalog.version.0 + 1;
    catalog.apply(index, CatalogCommand::RemoveKey { caller: KeyId::from_u64(caller), id: KeyId::from_u64(id), open })
}

/// Removes a key on behalf of an admin key.
fn remove(catalog: &mut Catalog, id: u64, open: bool) -> CommandOutcome {
    let caller = *catalog.keys.iter().find(|(_, key)| key.access == KeyAccess::Admin).unwrap().0;
    let index = catalog.version.0 + 1;
    catalog.apply(index, CatalogCommand::RemoveKey { caller, id: KeyId::from_u64(id), open })
}

#[test]
fn key_commands_require_a_current_admin_key() {
    let mut catalog = Catalog::default();
    let rejected = CommandOutcome::Rejected(CommandRejection::KeyNotValid);
    assert_eq!(create_as(&mut catalog, None, 1, key(KeyAccess::Admin, None)), CommandOutcome::Done);
    assert_eq!(
        create_as(&mut catalog, None, 2, key(KeyAccess::Admin, None)),
        rejected,
        "admitted before the first key existed"
    );
    assert_eq!(create_as(&mut catalog, None, 1, key(KeyAccess::Admin, None)), CommandOutcome::Unchanged, "retry");
    create(&mut catalog, 3, key(KeyAccess::Write, None));
    assert_eq!(create_as(&mut catalog, Some(3), 4, key(KeyAccess::Read, None)), rejected, "the caller is not an admin");
    create(&mut catalog, 5, key(KeyAccess::Admin, None));
    assert_eq!(remove_as(&mut catalog, 5, 1, false), CommandOutcome::Done);
    assert_eq!(create_as(&mut catalog, Some(1), 6, key(KeyAccess::Admin, None)), rejected, "the caller was removed");
    assert_eq!(remove_as(&mut catalog, 1, 3, false), rejected);
    assert_eq!(remove_as(&mut catalog, 5, 1, false), CommandOutcome::Unchanged, "already removed");
}

#[test]
fn first_key_must_be_a_permanent_admin() {
    let mut catalog = Catalog::default();
    for first in [key(KeyAccess::Read, None), key(KeyAccess::Write, None), key(KeyAccess::Admin, Some(200))] {
        assert_eq!(create(&mut catalog, 1, first), CommandOutcome::Rejected(CommandRejection::FirstKeyNotAdmin));
    }
    assert_eq!(create(&mut catalog, 1, key(KeyAccess::Admin, None)), CommandOutcome::Done);
    assert_eq!(create(&mut catalog, 1, key(KeyAccess::Admin, None)), CommandOutcome::Unchanged, "retry");
    let taken = CommandRejection::KeyTaken { id: KeyId::from_u64(1) };
    assert_eq!(create(&mut catalog, 1, key(KeyAccess::Read, None)), CommandOutcome::Rejected(taken));
    assert_eq!(create(&mut catalog, 2, key(KeyAccess::Read, Some(200))), CommandOutcome::Done);
}

#[test]
fn last_admin_key_is_removable_only_by_disabling_auth() {
    let mut catalog = Catalog::default();
    create(&mut catalog, 1, key(KeyAccess::Admin, None));
    create(&mut catalog, 2, key(KeyAccess::Admin, Some(200)));
    let rejected = |rejection| CommandOutcome::Rejected(rejection);
    assert_eq!(
        remove(&mut catalog, 1, true),
        rejected(CommandRejection::LastAdminKey { id: KeyId::from_u64(1) }),
        "the other admin key expires"
    );
    assert_eq!(create(&mut catalog, 3, key(KeyAccess::Admin, None)), CommandOutcome::Done, "key rotation");
    assert_eq!(remove(&mut catalog, 1, false), CommandOutcome::Done);
    assert_eq!(remove(&mut catalog, 2, false), CommandOutcome::Done);
    assert_eq!(remove(&mut catalog, 3, false), rejected(CommandRejection::LastKey { id: KeyId::from_u64(3) }));
    assert_eq!(remove(&mut catalog, 3, true), CommandOutcome::Done);
    assert!(catalog.keys.is_empty());
}

#[test]
fn key_expires_exactly_at_its_expiry_time() {
    let expiring = key(KeyAccess::Read, Some(200));
    assert!(!expiring.is_expired(199) && expiring.is_expired(200));
    assert!(!key(KeyAccess::Read, None).is_expired(i64::MAX));
}

#[test]
fn key_json_omits_unrestricted_namespaces_and_rejects_a_malformed_digest() {
    let digest = "a5".repeat(32);
    let unscoped =
        format!(r#"{{"name":"alice","access":"write","digest":"{digest}","created_s":100,"expires_s":null}}"#);
    assert_eq!(serde_json::from_str::<ApiKey>(&unscoped).unwrap(), key(KeyAccess::Write, None));
    assert_eq!(serde_json::to_string(&key(KeyAccess::Write, None)).unwrap(), unscoped);
    let scoped = scoped_key(KeyAccess::Write);
    let text = serde_json::to_string(&scoped).unwrap();
    assert!(text.contains(r#""namespaces":["a:*"]"#), "{text}");
    assert_eq!(serde_json::from_str::<ApiKey>(&text).unwrap(), scoped);
    for malformed in ["a5".repeat(31), "a5".repeat(33), "zz".repeat(32), "\u{e4}".repeat(32)] {
        assert!(serde_json::from_str::<ApiKey>(&unscoped.replace(&digest, &malformed)).is_err(), "{malformed}");
    }
}

#[test]
fn namespace_scoped_key_cannot_manage_keys() {
    let mut catalog = Catalog::default();
    assert_eq!(
        create(&mut catalog, 1, scoped_key(KeyAccess::Admin)),
        CommandOutcome::Rejected(CommandRejection::FirstKeyNotAdmin)
    );
    create(&mut catalog, 1, key(KeyAccess::Admin, None));
    assert_eq!(create_as(&mut catalog, Some(1), 2, scoped_key(KeyAccess::Admin)), CommandOutcome::Done);
    let rejected = CommandOutcome::Rejected(CommandRejection::KeyNotValid);
    assert_eq!(create_as(&mut catalog, Some(2), 3, key(KeyAccess::Read, None)), rejected);
    assert_eq!(remove_as(&mut catalog, 2, 1, false), rejected);
    let last = CommandOutcome::Rejected(CommandRejection::LastAdminKey { id: KeyId::from_u64(1) });
    assert_eq!(remove_as(&mut catalog, 1, 1, false), last, "no remaining key could create keys");
}

/// Reaches the limit with keys that expire at the time 200. The catalog must have only key 1.
fn fill_with_expiring_keys(catalog: &mut Catalog) {
    let ids = (2..=MAX_API_KEYS as u64).map(KeyId::from_u64);
    catalog.keys.extend(ids.map(|id| (id, key(KeyAccess::Read, Some(200)))));
}

#[test]
fn expired_keys_do_not_count_towards_the_limit() {
    let mut catalog = Catalog::default();
    create(&mut catalog, 1, key(KeyAccess::Admin, None));
    fill_with_expiring_keys(&mut catalog);

    let id = MAX_API_KEYS as u64 + 1;
    let created_at = |created_s| ApiKey { created_s, ..key(KeyAccess::Read, None) };
    assert_eq!(create(&mut catalog, id, created_at(199)), CommandOutcome::Rejected(CommandRejection::TooManyKeys));
    assert_eq!(catalog.keys.len(), MAX_API_KEYS);

    assert_eq!(create(&mut catalog, id, created_at(200)), CommandOutcome::Done);
    assert_eq!(Vec::from_iter(catalog.keys.into_keys()), [1, id].map(KeyId::from_u64));
}

#[test]
fn key_recovery_needs_no_caller_and_ignores_key_limit() {
    let mut catalog = Catalog::default();
    create(&mut catalog, 1, key(KeyAccess::Admin, None));
    fill_with_expiring_keys(&mut catalog);
    let one_more = MAX_API_KEYS as u64 + 1;
    assert_eq!(
        create(&mut catalog, one_more, key(KeyAccess::Admin, None)),
        CommandOutcome::Rejected(CommandRejection::TooManyKeys)
    );
    for insufficient in [key(KeyAccess::Write, None), key(KeyAccess::Admin, Some(200)), scoped_key(KeyAccess::Admin)] {
        assert_eq!(
            recover(&mut catalog, one_more, insufficient),
            CommandOutcome::Rejected(CommandRejection::FirstKeyNotAdmin)
        );
    }
    assert_eq!(recover(&mut catalog, one_more, key(KeyAccess::Admin, None)), CommandOutcome::Done);
    assert_eq!(recover(&mut catalog, one_more, key(KeyAccess::Admin, None)), CommandOutcome::Unchanged, "retry");
    let taken = CommandOutcome::Rejected(CommandRejection::KeyTaken { id: KeyId::from_u64(2) });
    assert_eq!(recover(&mut catalog, 2, key(KeyAccess::Admin, None)), taken);
    assert_eq!(remove_as(&mut catalog, one_more, 1, false), CommandOutcome::Done, "the recovered key can manage keys");
}
