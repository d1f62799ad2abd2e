//! Serves the web console, whose files are compiled into the binary. The files need no API key:
//! they contain no cluster data, and the console calls the public API with the user's key.

use axum::Router;
use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                                       connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A file in `assets/`.
struct Asset {
    /// The path relative to `assets/`.
    name: &'static str,
    bytes: &'static [u8],
}

macro_rules! assets {
    ($($name:literal),* $(,)?) => {
        &[$(Asset { name: $name, bytes: include_bytes!(concat!("assets/", $name)) }),*]
    };
}

/// Every file in `assets/`.
const ASSETS: &[Asset] = assets![
    "api.js",
    "cluster.js",
    "collection.js",
    "console.css",
    "data.js",
    "dom.js",
    "entry.js",
    "events.js",
    "filter.js",
    "form.js",
    "format.js",
    "icon.svg",
    "import.js",
    "index.html",
    "json.js",
    "keys.js",
    "main.js",
    "moves.js",
    "rebalance.js",
    "recall.js",
    "rows.js",
    "search.js",
    "shard-map.js",
    "snippets.js",
    "timeline.js",
    "traffic.js",
    "ui.js",
    "upload.js",
];

/// Returns the routes of `index.html` at `/`, and of every other file at `/console/<name>`.
pub(super) fn routes() -> Router {
    let mut router = Router::new();
    for &Asset { name, bytes } in ASSETS {
        let path = if name == "index.html" { "/".to_owned() } else { format!("/console/{name}") };
        let content_type = content_type(name).unwrap_or("application/octet-stream");
        let serve =
            move || async move { file_response(content_type, CONTENT_SECURITY_POLICY, Bytes::from_static(bytes)) };
        router = router.route(&path, get(serve));
    }
    router
}

/// Builds the response for a file that a browser loads under the content security `policy`.
pub(super) fn file_response(content_type: &str, policy: &str, body: Bytes) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // The files change with the binary, but their paths do not.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, body).into_response()
}

fn content_type(name: &str) -> Option<&'static str> {
    match name.rsplit_once('.')?.1 {
        "html" => Some("text/html; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    #[test]
    fn asset_list_matches_the_directory() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/http/console/assets");
        let mut files = BTreeSet::new();
        let mut pending = vec![root.clone()];
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            } else {
                files.insert(path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned());
            }
        }
        let listed: BTreeSet<String> = ASSETS.iter().map(|asset| asset.name.to_owned()).collect();
        assert_eq!(listed, files);
    }

    #[test]
    fn every_asset_has_a_content_type() {
        for asset in ASSETS {
            assert!(content_type(asset.name).is_some(), "{}", asset.name);
        }
    }
}
