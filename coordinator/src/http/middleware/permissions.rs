//! Maps each route to the access level that an API key needs for it. Unlisted API routes require
//! admin access, so a forgotten route fails closed.

use crate::http::mcp::MCP_PATH;
use atoll_proto::api::api_key::KeyAccess;
use axum::http::Method;

/// Paths with this prefix require an API key once any key exists.
const API_PREFIX: &str = "/v1/";

/// Returns the access level that a request requires, or `None` if it needs no key. `route` is the
/// matched route template, or `None` if no route matches `path`.
pub(crate) fn required_access(method: &Method, route: Option<&str>, path: &str) -> Option<KeyAccess> {
    let Some(route) = route else {
        // Only authenticated clients may learn that an API path does not exist.
        return path.starts_with(API_PREFIX).then_some(KeyAccess::Read);
    };
    if route == MCP_PATH {
        // Each tool sends an API request, which is authorized separately.
        return Some(KeyAccess::Read);
    }
    if !route.starts_with(API_PREFIX) {
        // Health checks, metrics and the other service endpoints are public.
        return None;
    }

    if matches!((method.as_str(), route), ("GET" | "HEAD", "/v1/aliases" | "/v1/aliases/{name}")) {
        return Some(KeyAccess::Read);
    }
    if matches!(
        (method.as_str(), route),
        ("GET" | "HEAD", "/v1/sql/shards" | "/v1/sql/reference" | "/v1/sql/namespaces/{ns}")
    ) {
        return Some(KeyAccess::Read);
    }

    let Some(suffix) = route.strip_prefix("/v1/collections") else { return Some(KeyAccess::Admin) };
    Some(match (method.as_str(), suffix) {
        ("GET" | "HEAD", "" | "/{c}" | "/{c}/namespaces" | "/{c}/namespaces/{ns}" | "/{c}/recall" | "/{c}/export")
        | ("GET" | "HEAD", "/{c}/namespaces/{ns}/entries/{key}")
        | ("POST", "/{c}/entries/get" | "/{c}/entries/list" | "/{c}/entries/count")
        | ("POST", "/{c}/search" | "/{c}/search/explain" | "/{c}/search/batch" | "/{c}/recall") => KeyAccess::Read,
        ("POST", "/{c}/entries" | "/{c}/entries/append" | "/{c}/import")
        | ("POST", "/{c}/entries/update" | "/{c}/entries/delete")
        | ("PUT" | "PATCH" | "DELETE", "/{c}/namespaces/{ns}/entries/{key}")
        | ("DELETE", "/{c}/namespaces/{ns}") => KeyAccess::Write,
        (_, _) => KeyAccess::Admin,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use utoipa::openapi::path::{Operation, PathItem};

    /// The collection routes that do more than read or write entries.
    const ADMIN_ROUTES: [(&str, &str); 7] = [
        ("POST", "/v1/collections/{c}/reembed"),
        ("DELETE", "/v1/collections/{c}/reembed"),
        ("POST", "/v1/collections/{c}/reindex"),
        ("PUT", "/v1/collections/{c}"),
        ("PATCH", "/v1/collections/{c}"),
        ("DELETE", "/v1/collections/{c}"),
        ("POST", "/v1/collections/{c}/restore"),
    ];
    const READ_ONLY_SUFFIXES: [&str; 8] = [
        "/entries/get",
        "/entries/list",
        "/entries/count",
        "/search",
        "/search/explain",
        "/search/batch",
        "/recall",
        "/export",
    ];

    fn operations(item: &PathItem) -> impl Iterator<Item = (&'static str, &Operation)> {
        let all = [
            ("GET", &item.get),
            ("PUT", &item.put),
            ("POST", &item.post),
            ("PATCH", &item.patch),
            ("DELETE", &item.delete),
        ];
        all.into_iter().filter_map(|(method, operation)| Some((method, operation.as_ref()?)))
    }

    #[test]
    fn every_documented_route_requires_the_expected_access() {
        let api = crate::http::openapi();
        let mut checked = 0;
        for (path, item) in &api.paths.paths {
            for (method, _) in operations(item) {
                let expected = match path.strip_prefix("/v1/collections") {
                    None if method == "GET" && path.starts_with("/v1/aliases") => Some(KeyAccess::Read),
                    None if path.starts_with("/v1/sql/") => Some(KeyAccess::Read),
                    None if path.starts_with("/v1/") => Some(KeyAccess::Admin),
                    None => None,
                    Some(_) if ADMIN_ROUTES.contains(&(method, path.as_str())) => Some(KeyAccess::Admin),
                    Some(_) if method == "GET" => Some(KeyAccess::Read),
                    Some(rest) if READ_ONLY_SUFFIXES.iter().any(|suffix| rest.ends_with(suffix)) => {
                        Some(KeyAccess::Read)
                    }
                    Some(_) => Some(KeyAccess::Write),
                };
                assert_eq!(
                    required_access(&Method::try_from(method).unwrap_or_default(), Some(path), path),
                    expected,
                    "{method} {path}"
                );
                checked += 1;
            }
        }
        assert!(checked > 40, "{checked} operations");
    }

    #[test]
    fn unlisted_routes_fail_closed() {
        let access_for = |route: &str| required_access(&Method::GET, Some(route), route);
        assert_eq!(access_for("/v1/collections/{c}/secrets"), Some(KeyAccess::Admin));
        assert_eq!(access_for("/healthz"), None);
        let unmatched = |path: &str| required_access(&Method::GET, None, path);
        assert_eq!(unmatched("/v1/nothing"), Some(KeyAccess::Read));
        assert_eq!(["/v2/collections", "/", "/V1/collections", "//v1/collections"].map(unmatched), [None; 4]);
        assert_eq!(
            required_access(&Method::OPTIONS, Some("/v1/collections"), "/v1/collections"),
            Some(KeyAccess::Admin)
        );
    }
}
