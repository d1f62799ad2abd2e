//! Helpers for creating API keys, splitting them into their parts, and detecting leaked secrets.

use crate::api::client::TestClient;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The endpoint that creates and lists API keys.
pub const KEYS_PATH: &str = "/v1/admin/keys";

/// Creates an API key for `namespaces` (all namespaces if empty), and returns the full key.
pub async fn create(admin: &TestClient, access: &str, namespaces: &[&str]) -> String {
    create_expiring(admin, access, namespaces, None).await
}

/// Like [`create`], but the key expires after `ttl_seconds`. With `None`, it never expires.
pub async fn create_expiring(
    admin: &TestClient,
    access: &str,
    namespaces: &[&str],
    ttl_seconds: Option<u64>,
) -> String {
    let name = format!("{access}er");
    let body = json!({"name": name, "access": access, "namespaces": namespaces, "expires_in_seconds": ttl_seconds});
    let created = admin.post(KEYS_PATH, &body).await.expect(200);
    assert_eq!(created.header("cache-control"), "no-store");
    let created: Value = created.json();
    created["key"].as_str().expect("the response contains the new key").to_owned()
}

/// Returns the key's ID, which is not confidential. A key has the form `<prefix>_<id>_<secret>`.
pub fn id(key: &str) -> &str {
    key.split('_').nth(1).expect("a key's second part is its ID")
}

/// Returns the key's secret part, which may itself contain underscores.
pub fn secret(key: &str) -> &str {
    key.splitn(3, '_').nth(2).expect("a key's last part is its secret")
}

/// Returns the URL path for deleting the key.
pub fn key_path(key: &str) -> String {
    format!("{KEYS_PATH}/{}", id(key))
}

/// Returns the files under `directory`, at any depth, that contain one of `texts`.
pub fn files_containing(directory: &Path, texts: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("failed to read the directory").flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(files_containing(&path, texts));
        } else if let Ok(bytes) = std::fs::read(&path)
            && texts.iter().any(|text| contains_text(&bytes, text))
        {
            found.push(path);
        }
    }
    found
}

/// Returns true if `bytes` contains `text`. An empty `text` never matches.
pub fn contains_text(bytes: &[u8], text: &str) -> bool {
    !text.is_empty() && memchr::memmem::find(bytes, text.as_bytes()).is_some()
}
