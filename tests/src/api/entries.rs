//! Helpers for entry URLs and write responses.

use serde_json::Value;

/// Returns the URL path of an entry. Every byte of the key is percent-encoded.
pub fn entry_path(collection: &str, namespace: &str, key: &str) -> String {
    let key: String = key.bytes().map(|byte| format!("%{byte:02X}")).collect();
    format!("/v1/collections/{collection}/namespaces/{namespace}/entries/{key}")
}

/// Returns the status of each entry in a write response.
pub fn statuses(response: &Value) -> Vec<&str> {
    let results = response["results"].as_array().unwrap_or_else(|| panic!("no results: {response}"));
    results.iter().map(|result| result["status"].as_str().expect("every result has a status")).collect()
}
