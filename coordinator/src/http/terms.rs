//! How a request is to be carried out, as its headers say: by when, for whom, how often, and on what condition.

use super::problem::{Answer, ApiError};
use super::state::App;
use crate::access::Caller;
use crate::read::ReadTerms;
use crate::workers::idempotency::Ticket;
use crate::write::{Precondition, SessionLog, WriteTerms};
use atoll_core::access::Grant;
use atoll_core::freshness::SessionToken;
use atoll_proto::problem::{Problem, ProblemCode};
use atoll_proto::{ETag, limits};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, Method, header};
use sha2::{Digest, Sha256};
use std::time::Duration;
use tokio::time::Instant;

/// What headers say about how to carry out a request.
pub(super) struct Terms {
    /// When an answer is due.
    pub(super) deadline: Instant,
    /// When an answer is due, if the client named it.
    pub(super) asked: Option<Instant>,
    /// The session it belongs to.
    pub(super) session: SessionToken,
    /// What it may touch.
    pub(super) grant: Grant,
    /// Its idempotency key, method, path and conditions as the client wrote them, if it is to happen once.
    once: Option<[String; 4]>,
}

impl FromRequestParts<App> for Terms {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        if parts.method != Method::GET && parts.method != Method::HEAD {
            refuse_preconditions(&parts.headers)?;
        }
        Self::of(parts, app)
    }
}

/// The terms of a write of one entry, and when it may happen.
pub(super) struct EntryTerms {
    pub(super) terms: Terms,
    pub(super) precondition: Precondition,
}

impl FromRequestParts<App> for EntryTerms {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        Ok(Self { terms: Terms::of(parts, app)?, precondition: precondition(&parts.headers)? })
    }
}

impl Terms {
    fn of(parts: &Parts, app: &App) -> Answer<Self> {
        let asked = timeout(&parts.headers, app)?.map(|timeout| Instant::now() + timeout);
        let named = |key| [key, parts.method.to_string(), parts.uri.path().to_owned(), conditions(&parts.headers)];
        Ok(Self {
            deadline: asked.unwrap_or_else(|| Instant::now() + usual_timeout(app)),
            asked,
            session: session(&parts.extensions),
            grant: caller(&parts.extensions)?.grant.clone(),
            once: idempotency_key(&parts.headers)?.map(named),
        })
    }

    /// The terms of a read.
    pub(super) fn of_read(self) -> ReadTerms {
        ReadTerms::new(self.session, self.grant, self.deadline)
    }

    /// The terms of a write with this body.
    pub(super) fn of_write(self, body: &[u8]) -> WriteTerms {
        let ticket = self.ticket(body);
        let (session, turn) = (SessionLog::new(self.session), Default::default());
        WriteTerms { ticket, deadline: self.deadline, session, grant: self.grant, turn }
    }

    /// Names the request, if the client wants it to happen once.
    fn ticket(&self, body: &[u8]) -> Option<Ticket> {
        let [key, method, path, conditions] = self.once.as_ref()?;
        let key = within_grant(&self.grant, key);
        let mut digest = Sha256::new();
        // Most have none, and are named as they were before conditions counted.
        let conditions = Some(conditions.as_bytes()).filter(|conditions| !conditions.is_empty());
        for part in [method.as_bytes(), path.as_bytes(), body].into_iter().chain(conditions) {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        Some(Ticket { key, digest: digest.finalize().to_vec() })
    }

    /// When an answer is due to what takes longer than a search by nature.
    pub(super) fn deadline_or(&self, usual: Duration) -> Instant {
        self.asked.unwrap_or_else(|| Instant::now() + usual)
    }
}

/// An idempotency key as it is kept: who is let in to other namespaces does not learn that it was used, nor is he kept from using it. Keys
/// to the same namespaces share them, so a request may be sent again with the key that followed the first one.
fn within_grant(grant: &Grant, idempotency_key: &str) -> String {
    let Some(namespaces) = grant.namespaces() else { return idempotency_key.to_owned() };
    let digest = Sha256::digest(namespaces.to_string());
    // No header has this character, so that nobody can name another one's key.
    const BETWEEN: char = '\u{1f}';
    let mut kept: String = digest.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    kept.push(BETWEEN);
    kept.push_str(idempotency_key);
    kept
}

/// Whose request it is, as the middleware has found out.
pub(super) fn caller(extensions: &Extensions) -> Answer<&Caller> {
    let caller = extensions.get::<Caller>();
    caller.ok_or_else(|| Problem::new(ProblemCode::Internal, "it was not looked whose request this is").into())
}

/// The session that a request belongs to, as the middleware has read it.
pub(super) fn session(extensions: &Extensions) -> SessionToken {
    extensions.get().cloned().unwrap_or_default()
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Answer<Option<&'a str>> {
    match headers.get(name) {
        None => Ok(None),
        Some(value) => match value.to_str() {
            Ok(text) => Ok(Some(text.trim())),
            Err(_) => Err(Problem::invalid("", format!("header {name} is not plain text")).into()),
        },
    }
}

/// How much time the client gives, if it says so.
pub(super) fn timeout(headers: &HeaderMap, app: &App) -> Answer<Option<Duration>> {
    let Some(text) = header_text(headers, "x-timeout-ms")? else { return Ok(None) };
    let max = app.limits.deadline_ms_max;
    match text.parse::<u64>() {
        Ok(ms) if (1..=max).contains(&ms) => Ok(Some(Duration::from_millis(ms))),
        Ok(_) | Err(_) => Err(Problem::invalid("", format!("X-Timeout-Ms must be 1 to {max}")).into()),
    }
}

/// How much time there is otherwise.
pub(super) fn usual_timeout(app: &App) -> Duration {
    Duration::from_millis(app.limits.deadline_ms)
}

fn idempotency_key(headers: &HeaderMap) -> Answer<Option<String>> {
    let Some(key) = header_text(headers, "idempotency-key")? else { return Ok(None) };
    if key.is_empty() || key.len() > limits::IDEMPOTENCY_KEY_BYTES {
        let detail = format!("Idempotency-Key must have 1 to {} bytes", limits::IDEMPOTENCY_KEY_BYTES);
        return Err(Problem::invalid("", detail).into());
    }
    Ok(Some(key.to_owned()))
}

fn precondition(headers: &HeaderMap) -> Answer<Precondition> {
    match (header_text(headers, "if-match")?, header_text(headers, "if-none-match")?) {
        (None, None) => Ok(Precondition::None),
        (Some("*"), None) => Ok(Precondition::Exists),
        (Some(text), None) => if_match(text).map(Precondition::IfMatch),
        (None, Some("*")) => Ok(Precondition::Absent),
        (None, Some(_)) => Err(Problem::invalid("", "If-None-Match must be *").into()),
        (Some(_), Some(_)) => Err(Problem::invalid("", "give If-Match or If-None-Match, not both").into()),
    }
}

/// Parses one strong entity tag. A well-formed tag that Atoll did not issue matches no entry.
fn if_match(text: &str) -> Answer<ETag> {
    let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    match text.parse() {
        Ok(etag) => Ok(etag),
        Err(_) if unquoted.is_some_and(|tag| !tag.contains('"')) => Ok(ETag::UNMATCHABLE),
        Err(_) => Err(Problem::invalid("", "If-Match must be * or one ETag, as a read or write returned it").into()),
    }
}

fn conditions(headers: &HeaderMap) -> String {
    let given = [header::IF_MATCH, header::IF_NONE_MATCH].into_iter().filter_map(|name| {
        let value = headers.get(&name)?.to_str().ok()?.trim();
        Some(format!("{name}: {value}\n"))
    });
    given.collect()
}

/// Refuses what only a write of one entry can promise to keep.
pub(super) fn refuse_preconditions(headers: &HeaderMap) -> Answer<()> {
    if headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH) {
        let detail = "If-Match and If-None-Match go with one entry: its PUT, PATCH or DELETE";
        return Err(Problem::invalid("", detail).into());
    }
    Ok(())
}

/// Whether a reader has this version already: `If-None-Match` names its ETag.
pub(super) fn is_known(headers: &HeaderMap, etag: &str) -> bool {
    let given = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    given.flat_map(|tags| tags.split(',')).map(str::trim).any(|tag| tag == "*" || tag.trim_start_matches("W/") == etag)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::key_namespaces::KeyNamespaces;

    #[test]
    fn idempotency_keys_of_other_namespaces_are_others() {
        let grant = |patterns: &str| Grant::of(&serde_json::from_str::<KeyNamespaces>(patterns).unwrap());
        let kept = |patterns: &str| within_grant(&grant(patterns), "k");
        assert_eq!(kept("[]"), "k", "as before there were keys");
        let different = [kept("[]"), kept(r#"["a"]"#), kept(r#"["a*"]"#), kept(r#"["a","b"]"#)];
        assert_eq!(std::collections::BTreeSet::from(different.clone()).len(), different.len());
        assert_eq!(kept(r#"["b","a"]"#), different[3], "of the same namespaces");
        assert!(axum::http::HeaderValue::from_str(&different[1]).is_err(), "nobody can send it");
    }

    #[test]
    fn a_request_under_other_conditions_is_another_one() {
        let ticket = |headers: &[(header::HeaderName, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
            let terms = Terms {
                deadline: Instant::now(),
                asked: None,
                session: SessionToken::default(),
                grant: Grant::everything(),
                once: Some(["k".to_owned(), "PUT".to_owned(), "/".to_owned(), conditions(&headers)]),
            };
            terms.ticket(b"{}").unwrap().digest
        };
        let different = [
            ticket(&[]),
            ticket(&[(header::IF_MATCH, "\"1\"")]),
            ticket(&[(header::IF_MATCH, "\"2\"")]),
            ticket(&[(header::IF_MATCH, "*")]),
            ticket(&[(header::IF_NONE_MATCH, "*")]),
        ];
        assert_eq!(std::collections::BTreeSet::from(different.clone()).len(), different.len());
        assert_eq!(ticket(&[(header::IF_MATCH, " \"1\"")]), different[1]);
    }

    #[test]
    fn a_reader_names_what_it_has() {
        let known = |given: &'static str| {
            let headers = HeaderMap::from_iter([(header::IF_NONE_MATCH, given.parse().unwrap())]);
            is_known(&headers, "\"7\"")
        };
        assert!(["\"7\"", "W/\"7\"", "\"6\", \"7\"", "*"].into_iter().all(known));
        assert!(!["\"6\"", "7", "\"77\"", ""].into_iter().any(known));
        assert!(!is_known(&HeaderMap::new(), "\"7\""));
    }
}
