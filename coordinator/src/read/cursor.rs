//! Pagination cursors. A cursor encodes the position at which a page ended. It is signed with
//! HMAC-SHA-256, so that forged cursors and cursors of another listing are rejected.

use atoll_postgres::sql::list::PageCursor;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::sync::Arc;

/// Length of the truncated HMAC. A cursor is base64url of the format version (1 byte), the position
/// as JSON, and this tag.
const TAG_BYTES: usize = 16;
const FORMAT_VERSION: u8 = 2;

/// Signs and verifies cursors. All coordinators use the cluster secret, so a cursor is valid on any
/// of them.
#[derive(Clone)]
pub struct CursorSigner(Arc<dyn Fn() -> Vec<String> + Send + Sync>);

impl CursorSigner {
    /// Creates a signer. `cluster_secrets` returns the current secrets: the first one signs, and
    /// any of them verifies.
    pub fn new(cluster_secrets: impl Fn() -> Vec<String> + Send + Sync + 'static) -> Self {
        Self(Arc::new(cluster_secrets))
    }

    /// Encodes a position as a cursor that is valid only for the listing `list_id`.
    pub(super) fn sign(&self, list_id: &str, after: &PageCursor) -> String {
        let mut bytes = vec![FORMAT_VERSION];
        bytes.extend(serde_json::json!(after).to_string().into_bytes());

        let secret = self.0().into_iter().next().unwrap_or_default();
        let tag = mac(&secret, list_id, &bytes).finalize().into_bytes();
        bytes.extend_from_slice(&tag[..TAG_BYTES]);

        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a cursor. Returns `None` if it is malformed or was not signed for `list_id`.
    pub(super) fn verify(&self, list_id: &str, cursor: &str) -> Option<PageCursor> {
        let bytes = URL_SAFE_NO_PAD.decode(cursor).ok()?;
        let body_len = bytes.len().checked_sub(TAG_BYTES)?;
        let (body, tag) = bytes.split_at(body_len);

        let is_signed = self.0().iter().any(|secret| mac(secret, list_id, body).verify_truncated_left(tag).is_ok());
        if !is_signed {
            return None;
        }

        let position = body.strip_prefix(&[FORMAT_VERSION])?;
        serde_json::from_slice(position).ok()
    }
}

fn mac(secret: &str, list_id: &str, body: &[u8]) -> Hmac<Sha256> {
    let mut mac =
        <Hmac<Sha256> as KeyInit>::new_from_slice(secret.as_bytes()).expect("HMAC accepts keys of any length");

    mac.update(b"atoll cursor v1");
    mac.update(&(list_id.len() as u64).to_be_bytes());
    mac.update(list_id.as_bytes());
    mac.update(body);

    mac
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_postgres::sql::list::SortValue;

    fn signer_with(secrets: &'static [&str]) -> CursorSigner {
        CursorSigner::new(|| secrets.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn cursor_verifies_only_for_its_list_and_secret() {
        let signer = signer_with(&["secret"]);
        let value = SortValue::Time(1_700_000_000_000_001);
        let after = PageCursor { value, namespace: "n".to_owned(), key: "k\u{202e}'".to_owned() };
        let cursor = signer.sign("list a", &after);
        assert_eq!(signer.verify("list a", &cursor), Some(after));
        assert_eq!(signer.verify("list b", &cursor), None);
        assert_eq!(signer_with(&["other"]).verify("list a", &cursor), None);
        assert!(
            signer_with(&["new", "secret"]).verify("list a", &cursor).is_some(),
            "the old secret is accepted during rotation"
        );
        for invalid in ["", "AAAA", "!!", &cursor[1..], &format!("{cursor}A")] {
            assert_eq!(signer.verify("list a", invalid), None, "{invalid}");
        }
    }
}
