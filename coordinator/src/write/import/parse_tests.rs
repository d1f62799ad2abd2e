#![allow(clippy::unwrap_used)]
use super::*;
use atoll_core::catalog::testing;
use atoll_core::routing::RoutingTable;
use atoll_core::routing::grants::NamespaceGrant;
use std::sync::Arc;

#[test]
fn restore_accepts_metadata_that_grew_in_storage() {
    let catalog = testing::two_groups(&["w1", "w2"]);
    let mut collection = catalog.collections.values().next().unwrap().clone();
    collection.settings.dimensions = None;
    let routing = Arc::new(RoutingTable::new(Arc::new(catalog), None));
    let name = collection.name.clone();
    let scope = CollectionScope {
        routing,
        name,
        collection: Arc::new(collection),
        grant: NamespaceGrant::unrestricted(),
        requested_durability: None,
    };
    let entry = |number: &str| {
        let numbers = [number].repeat(10_000).join(",");
        format!(r#"{{"namespace":"n","key":"k","metadata":{{"a":[{numbers}]}}}}"#)
    };
    assert!(parse_line(&scope, ImportFormat::Entries, entry("1e18").as_bytes()).is_ok());
    let stored = entry("1000000000000000000");
    assert!(parse_line(&scope, ImportFormat::Entries, stored.as_bytes()).is_err());
    let written = r#"{"version":1,"created_at":"2026-01-02T03:04:05Z","updated_at":"2026-01-02T03:04:05Z"}"#;
    let line = format!(r#"{{"entry":{stored},"written":{written}}}"#);
    assert!(parse_line(&scope, ImportFormat::Backup, line.as_bytes()).is_ok());
}

#[test]
fn parse_error_is_abbreviated() {
    let line = format!(r#"{{"namespace":"n","key":"k","tags":"{}"}}"#, "ä".repeat(35_000));
    let detail = parse_json::<NewEntry>(line.as_bytes()).unwrap_err().detail;
    assert_eq!(detail.chars().count(), MAX_REASON_CHARS + 1, "{detail}");
    assert!(detail.starts_with("invalid type: string \"ä"), "{detail}");
    assert!(detail.contains("ä\", expected a sequence"), "{detail}");
}
