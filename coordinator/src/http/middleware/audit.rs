//! The audit log. It records the API key, method, path and status of admin changes, backups and
//! denied requests. Bodies are never logged, so it contains no vectors, values or secrets.

use atoll_proto::api::api_key::{KeyAccess, KeyId};
use axum::http::{Method, StatusCode};
use tracing::Span;

/// The `tracing` target of audit events. `RUST_LOG=info,audit=off` disables them, and a subscriber
/// can route them elsewhere.
const LOG_TARGET: &str = "audit";
/// A backup is read-only, but is audited because it exposes all data.
const BACKUP_PATH: &str = "/v1/admin/backup";

/// Audits one in-flight request. Dropping the guard without calling `finish` logs that the client
/// disconnected, because the request may still have taken effect.
pub(crate) struct AuditGuard<'a> {
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    pub(super) span: &'a Span,
    /// The access level that the route requires, or `None` if it needs no key.
    pub(crate) access: Option<KeyAccess>,
    /// The ID of the caller's key. For a denied request, the ID that the client claimed.
    pub(crate) key: Option<KeyId>,
    /// Whether every route that needs a key is audited.
    pub(super) audit_all_requests: bool,
    /// Whether the request is waiting for its key to appear in the catalog. A client that
    /// disconnects during this wait is audited like a denied one.
    pub(super) is_awaiting_key: bool,
    pub(super) is_finished: bool,
}

impl AuditGuard<'_> {
    /// Logs the response status if the request was denied or its route is audited.
    pub(crate) fn finish(mut self, status: StatusCode) {
        debug_assert!(!self.is_awaiting_key, "a response follows the wait for the key");

        self.is_finished = true;
        if is_denial(status) || self.is_audited() {
            self.span.in_scope(|| log_request(self.method, self.path, self.key_label(), status));
        }
    }

    fn is_audited(&self) -> bool {
        let is_read = matches!(*self.method, Method::GET | Method::HEAD);
        let is_sensitive = self.access == Some(KeyAccess::Admin) && (!is_read || self.path == BACKUP_PATH);
        is_sensitive || (self.audit_all_requests && self.access.is_some())
    }

    fn key_label(&self) -> String {
        self.key.map_or_else(|| "none".to_owned(), |key| key.to_string())
    }
}

impl Drop for AuditGuard<'_> {
    fn drop(&mut self) {
        if self.is_finished || !(self.is_audited() || self.is_awaiting_key) {
            return;
        }

        let method = self.method;
        let path = self.path;
        let key = self.key_label();
        self.span.in_scope(|| {
            tracing::info!(
                target: LOG_TARGET, %method, path, key, "audit: the client disconnected before the response was sent"
            );
        });
    }
}

/// Writes an audit event for a completed request. `key` identifies the caller.
pub(crate) fn log_request(method: &Method, path: &str, key: impl AsRef<str>, status: StatusCode) {
    tracing::info!(target: LOG_TARGET, %method, path, key = key.as_ref(), status = status.as_u16(), "audit");
}

pub(super) fn is_denial(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_requests_are_audited_only_with_the_setting() {
        let method = Method::POST;
        let span = Span::none();
        let is_audited = |access, audit_all_requests| {
            let method = &method;
            let path = "/v1/x";
            let span = &span;
            let key = None;
            let is_awaiting_key = false;
            AuditGuard { method, path, span, access, key, audit_all_requests, is_awaiting_key, is_finished: true }
                .is_audited()
        };
        assert!(is_audited(Some(KeyAccess::Admin), false) && !is_audited(Some(KeyAccess::Write), false));
        assert!(is_audited(Some(KeyAccess::Read), true) && !is_audited(None, true));
    }
}
