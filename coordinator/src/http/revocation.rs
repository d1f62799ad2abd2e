//! Detects that a running request's API key was removed or has expired. Requests whose duration the
//! client controls then end: streams, and requests that wait for their body.

use crate::auth::ApiCaller;
use crate::http::state::AppState;
use jiff::Timestamp;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval at which a key's expiry is checked. A removal is detected at once.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the caller's key against the latest catalog.
pub(crate) fn is_still_authorized(app: &AppState, caller: &ApiCaller) -> bool {
    let routing = app.node.routing_table();
    caller.is_still_authorized(&routing.catalog, app.requires_api_keys, Timestamp::now().as_second())
}

/// Completes when the caller is no longer authorized. Cancel safe.
pub(crate) async fn wait_until_revoked(app: &AppState, caller: &ApiCaller) {
    let mut routing_watch = app.node.watch_routing();
    while is_still_authorized(app, caller) {
        let changed = timeout(EXPIRY_CHECK_INTERVAL, routing_watch.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            // The channel is closed because the coordinator is shutting down.
            sleep(EXPIRY_CHECK_INTERVAL).await;
        }
    }
}
