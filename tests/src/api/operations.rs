//! A table of every HTTP API operation with the authorization that it requires. The authorization
//! tests iterate over the table.

use serde_json::{Value, json};

/// The access level that an API key needs for an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequiredAccess {
    /// No API key is needed.
    Public,
    Read,
    Write,
    Admin,
}

/// The namespaces that an API key must cover for an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NamespaceReach {
    /// No particular namespace, so a key that is restricted to some namespaces is sufficient.
    None,
    /// The namespace in the request's path or body.
    One,
    /// All namespaces, so a restricted key is never sufficient.
    All,
}

/// One operation of the HTTP API.
#[derive(Debug, Clone, Copy)]
pub struct ApiOperation {
    /// The HTTP method, in lowercase as in the OpenAPI document.
    pub method: &'static str,
    /// The path template from the OpenAPI document.
    pub path: &'static str,
    pub access: RequiredAccess,
    pub reach: NamespaceReach,
    /// Builds a request body for the given namespace. Most admin operations get `null`, even if
    /// they need a body.
    pub body: fn(&str) -> Value,
}

const fn op(
    method: &'static str,
    path: &'static str,
    access: RequiredAccess,
    reach: NamespaceReach,
    body: fn(&str) -> Value,
) -> ApiOperation {
    ApiOperation { method, path, access, reach, body }
}

fn no_body(_: &str) -> Value {
    Value::Null
}

fn entry(namespace: &str) -> Value {
    json!({"namespace": namespace, "key": "k", "value": "v", "vector": [1, 0, 0]})
}

fn id(namespace: &str) -> Value {
    json!({"namespace": namespace, "key": "k"})
}

fn search(namespace: &str) -> Value {
    json!({"vector": [1, 0, 0], "namespaces": [namespace]})
}

fn update(namespace: &str) -> Value {
    json!({"namespace": namespace, "filter": {"must": [{"field": "key", "eq": "k"}]}, "patch": {"tags": []}})
}

const ENTRY: &str = "/v1/collections/{c}/namespaces/{ns}/entries/{key}";

use NamespaceReach::{All, None as No, One};
use RequiredAccess::{Admin, Public, Read, Write};

/// All API operations. A test compares this table with the OpenAPI document, so every new operation
/// must be added here.
pub const OPERATIONS: &[ApiOperation] = &[
    op("get", "/v1/collections", Read, No, no_body),
    op("get", "/v1/collections/{c}", Read, No, no_body),
    op("put", "/v1/collections/{c}", Admin, No, |_| json!({"dimensions": 3})),
    op("patch", "/v1/collections/{c}", Admin, No, |_| json!({"ttl_seconds": null})),
    op("post", "/v1/collections/{c}/reindex", Admin, No, no_body),
    op("delete", "/v1/collections/{c}", Admin, No, no_body),
    op("get", "/v1/aliases", Read, No, no_body),
    op("get", "/v1/aliases/{name}", Read, No, no_body),
    op("put", "/v1/aliases/{name}", Admin, No, |_| json!({"collection": "nothing"})),
    op("delete", "/v1/aliases/{name}", Admin, No, no_body),
    op("post", "/v1/collections/{c}/entries", Write, One, |ns| json!({"entries": [entry(ns)]})),
    op("post", "/v1/collections/{c}/entries/append", Write, One, |ns| json!({"namespace": ns, "entries": []})),
    op("put", ENTRY, Write, One, |_| json!({"value": "v", "vector": [1, 0, 0]})),
    op("patch", ENTRY, Write, One, |_| json!({"value": "w"})),
    op("post", "/v1/collections/{c}/entries/update", Write, One, update),
    op("get", ENTRY, Read, One, no_body),
    op("post", "/v1/collections/{c}/entries/get", Read, One, |ns| json!({"ids": [id(ns)]})),
    op("post", "/v1/collections/{c}/entries/list", Read, One, |ns| json!({"namespace": ns})),
    op("post", "/v1/collections/{c}/entries/count", Read, One, |ns| json!({"namespace": ns})),
    op("post", "/v1/collections/{c}/search", Read, One, search),
    op("post", "/v1/collections/{c}/search/explain", Read, One, search),
    // Each search of a batch is authorized separately, and gets its own result or problem.
    op("post", "/v1/collections/{c}/search/batch", Read, No, |ns| json!({"searches": [search(ns)]})),
    op("get", "/v1/collections/{c}/recall", Read, All, no_body),
    op("post", "/v1/collections/{c}/recall", Read, One, |ns| json!({"namespaces": [ns], "sample": 1, "k": 1})),
    op("get", "/v1/collections/{c}/namespaces", Read, No, no_body),
    op("get", "/v1/collections/{c}/namespaces/{ns}", Read, One, no_body),
    // An export can be limited to a namespace by a query parameter, which the path template omits.
    op("get", "/v1/collections/{c}/export", Read, All, no_body),
    // Each line of an import is accepted or rejected separately.
    op("post", "/v1/collections/{c}/import", Write, No, entry),
    op("post", "/v1/collections/{c}/reembed", Admin, No, no_body),
    op("delete", "/v1/collections/{c}/reembed", Admin, No, no_body),
    op("post", "/v1/collections/{c}/restore", Admin, No, no_body),
    op("get", "/v1/admin/backup", Admin, All, no_body),
    op("post", "/v1/admin/backup/credentials", Admin, No, no_body),
    op("delete", ENTRY, Write, One, no_body),
    op("post", "/v1/collections/{c}/entries/delete", Write, One, |ns| json!({"ids": [id(ns)]})),
    op("delete", "/v1/collections/{c}/namespaces/{ns}", Write, One, no_body),
    op("get", "/healthz", Public, No, no_body),
    op("get", "/readyz", Public, No, no_body),
    op("get", "/version", Public, No, no_body),
    op("get", "/v1/admin/cluster", Admin, No, no_body),
    op("post", "/v1/admin/coordinators", Admin, No, no_body),
    op("delete", "/v1/admin/coordinators/{id}", Admin, No, no_body),
    op("get", "/v1/admin/workers", Admin, No, no_body),
    op("get", "/v1/admin/events", Admin, No, no_body),
    op("get", "/v1/admin/traffic", Admin, No, no_body),
    op("get", "/v1/admin/groups", Admin, No, no_body),
    op("post", "/v1/admin/groups/{group}/drain", Admin, No, no_body),
    op("post", "/v1/admin/groups/{group}/activate", Admin, No, no_body),
    op("post", "/v1/admin/groups/{group}/acknowledge-loss", Admin, No, no_body),
    op("post", "/v1/admin/groups/{group}/failover", Admin, No, no_body),
    op("post", "/v1/admin/groups/{group}/accept-loss", Admin, No, no_body),
    op("patch", "/v1/admin/groups/{group}", Admin, No, no_body),
    op("delete", "/v1/admin/groups/{group}", Admin, No, no_body),
    op("get", "/v1/admin/shards", Admin, No, no_body),
    op("post", "/v1/admin/shards/{shard}/split", Admin, No, no_body),
    op("post", "/v1/admin/shards/{shard}/compact", Admin, No, no_body),
    // An empty body would start a job.
    op("post", "/v1/admin/namespaces/{ns}/isolate", Admin, No, |_| json!({"to": "nothing"})),
    op("post", "/v1/admin/namespaces/{ns}/spread", Admin, No, no_body),
    op("get", "/v1/admin/findings", Admin, No, no_body),
    op("get", "/v1/admin/moves", Admin, No, no_body),
    op("post", "/v1/admin/moves", Admin, No, no_body),
    op("get", "/v1/admin/moves/{id}", Admin, No, no_body),
    op("post", "/v1/admin/moves/{id}/cancel", Admin, No, no_body),
    op("get", "/v1/admin/builds", Admin, No, no_body),
    op("get", "/v1/admin/embedders", Admin, No, no_body),
    op("get", "/v1/admin/archive", Admin, No, no_body),
    op("post", "/v1/admin/archive/backups", Admin, No, no_body),
    op("post", "/v1/admin/archive/restore-points", Admin, No, no_body),
    op("post", "/v1/admin/rebalance/plan", Admin, No, no_body),
    op("get", "/v1/admin/rebalance/plan/{id}", Admin, No, no_body),
    op("post", "/v1/admin/rebalance/apply", Admin, No, no_body),
    op("post", "/v1/admin/rebalance/pause", Admin, No, no_body),
    op("post", "/v1/admin/rebalance/resume", Admin, No, no_body),
    op("post", "/v1/admin/rebalance/cancel", Admin, No, no_body),
    op("get", "/v1/admin/rebalance/status", Admin, No, no_body),
    op("get", "/v1/admin/rebalance/policy", Admin, No, no_body),
    op("put", "/v1/admin/rebalance/policy", Admin, No, no_body),
    op("get", "/v1/admin/keys", Admin, No, no_body),
    op("post", "/v1/admin/keys", Admin, No, no_body),
    op("delete", "/v1/admin/keys/{id}", Admin, No, no_body),
    op("get", "/v1/admin/sql/logins", Admin, No, no_body),
    op("post", "/v1/admin/sql/logins", Admin, No, no_body),
    op("delete", "/v1/admin/sql/logins/{login}", Admin, No, no_body),
    op("get", "/v1/sql/shards", Read, All, no_body),
    op("get", "/v1/sql/reference", Read, All, no_body),
    op("get", "/v1/sql/namespaces/{ns}", Read, One, no_body),
];

impl ApiOperation {
    /// Returns the path with its parameters filled in for `namespace`.
    pub fn path_for(&self, namespace: &str) -> String {
        // Admin operations target a collection that does not exist, to leave `notes` intact.
        let collection = if self.access == Admin { "nothing" } else { "notes" };
        let path = self.path.replace("{c}", collection).replace("{ns}", namespace);
        path.replace("{key}", "k").replace(['{', '}'], "")
    }

    /// Returns `"<method> <path>"`, the format of [`documented_operations`].
    pub fn name(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// Returns `"<method> <path>"` for every operation of an OpenAPI document, sorted.
pub fn documented_operations(openapi: &Value) -> Vec<String> {
    let paths = openapi["paths"].as_object().expect("an OpenAPI document has paths");
    let methods = ["get", "put", "post", "patch", "delete"];
    let operations_of_path = |(path, item): (&String, &Value)| {
        methods.iter().filter(|method| item.get(**method).is_some()).map(|method| format!("{method} {path}")).collect()
    };
    let mut names: Vec<String> = paths.iter().flat_map::<Vec<String>, _>(operations_of_path).collect();
    names.sort();
    names
}
