//! Extracts the per-request options from the headers: deadline, session, namespace grant,
//! durability, idempotency key and preconditions.

use crate::auth::ApiCaller;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use crate::read::ReadOptions;
use crate::search::SearchDeadline;
use crate::telemetry::{Operation, RequestTimer};
use crate::write::{Precondition, WriteOptions, WriteSession};
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_postgres::sql::idempotency::{FINGERPRINT_BYTES, IdempotentRequest};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::types::limits;
use atoll_proto::{Durability, ETag, Namespace};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, Method, header};
use sha2::{Digest, Sha256};
use std::time::Duration;
use tokio::time::Instant;

/// The options of a request, from its headers and from the middleware.
///
/// The extractor rejects `If-Match` and `If-None-Match` except on `GET` and `HEAD`. Handlers that
/// support conditional writes use [`EntryWriteOptions`].
#[derive(Clone)]
pub(crate) struct RequestOptions {
    /// The client's deadline, or else the configured default.
    pub(crate) deadline: Instant,
    /// The deadline from `X-Timeout-Ms`, or `None` if the header is absent.
    pub(crate) client_deadline: Option<Instant>,
    pub(crate) session: SessionToken,
    /// The namespaces that the caller may access.
    pub(crate) grant: NamespaceGrant,
    durability: Option<Durability>,
    /// The idempotency key, method, path and precondition headers, or `None` if the request has no
    /// `Idempotency-Key`.
    idempotency: Option<[String; 4]>,
}

impl FromRequestParts<AppState> for RequestOptions {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        if parts.method != Method::GET && parts.method != Method::HEAD {
            reject_preconditions(&parts.headers)?;
        }
        Self::parse(parts, app)
    }
}

/// The options of a single-entry write, including its `If-Match` or `If-None-Match` precondition.
pub(crate) struct EntryWriteOptions {
    pub(crate) options: RequestOptions,
    pub(crate) precondition: Precondition,
}

impl FromRequestParts<AppState> for EntryWriteOptions {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let options = RequestOptions::parse(parts, app)?;
        let precondition = parse_precondition(&parts.headers)?;
        Ok(Self { options, precondition })
    }
}

impl RequestOptions {
    /// Counts the request toward its namespace's traffic, if all of `namespaces` are the same one and the
    /// caller may access it. Hold the result until the request has finished.
    #[must_use]
    pub(crate) fn time_namespace<'a, 'n>(
        &self,
        app: &'a AppState,
        operation: Operation,
        namespaces: impl IntoIterator<Item = &'n Namespace>,
    ) -> Option<RequestTimer<'a>> {
        let mut namespaces = namespaces.into_iter();
        let first = namespaces.next()?;
        if namespaces.any(|other| other != first) || !self.grant.covers(AccessScope::Namespace(first)) {
            return None;
        }

        app.metrics.namespaces.begin_request(first, operation)
    }

    fn parse(parts: &Parts, app: &AppState) -> ApiResult<Self> {
        let client_deadline = client_timeout(&parts.headers, app)?.map(|timeout| Instant::now() + timeout);
        let deadline = client_deadline.unwrap_or_else(|| Instant::now() + default_timeout(app));

        let session = session(&parts.extensions);
        let grant = caller(&parts.extensions)?.grant.clone();
        let durability = requested_durability(&parts.headers)?;
        let idempotency = idempotency_key(&parts.headers)?.map(|key| {
            [key, parts.method.to_string(), parts.uri.path().to_owned(), precondition_headers(&parts.headers)]
        });

        Ok(Self { deadline, client_deadline, session, grant, durability, idempotency })
    }

    /// Returns the options for a part of the request that starts now, and gets the whole default deadline.
    pub(crate) fn for_next_part(&self, app: &AppState) -> Self {
        Self { deadline: self.deadline_or(default_timeout(app)), ..self.clone() }
    }

    pub(crate) fn search_deadline(&self) -> SearchDeadline {
        SearchDeadline { at: self.deadline, is_default: self.client_deadline.is_none() }
    }

    pub(crate) fn into_read_options(self) -> ReadOptions {
        ReadOptions { session: self.session, grant: self.grant, deadline: self.deadline }
    }

    /// Converts to the options of a write. `body` is the raw request body, which is part of the
    /// idempotency fingerprint.
    pub(crate) fn into_write_options(self, body: &[u8]) -> WriteOptions {
        WriteOptions {
            idempotency: self.idempotent_request(body),
            deadline: self.deadline,
            has_client_deadline: self.client_deadline.is_some(),
            session: WriteSession::new(self.session),
            durability: self.durability,
            grant: self.grant,
            wait_permit: Default::default(),
        }
    }

    /// Returns the scoped idempotency key and the request's fingerprint, or `None` if the client
    /// sent no key. The fingerprint is a hash that detects the reuse of a key for another request.
    fn idempotent_request(&self, body: &[u8]) -> Option<IdempotentRequest> {
        let [key, method, path, conditions] = self.idempotency.as_ref()?;
        let key = scoped_idempotency_key(&self.grant, key);

        let mut digest = Sha256::new();
        // The preconditions are part of the fingerprint only if there are any.
        let conditions = Some(conditions.as_bytes()).filter(|conditions| !conditions.is_empty());
        for part in [method.as_bytes(), path.as_bytes(), body].into_iter().chain(conditions) {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }

        Some(IdempotentRequest { key, fingerprint: digest.finalize()[..FINGERPRINT_BYTES].to_vec() })
    }

    /// Returns the client's deadline, or `fallback` from now. For operations that need longer than
    /// the default request timeout.
    pub(crate) fn deadline_or(&self, fallback: Duration) -> Instant {
        self.client_deadline.unwrap_or_else(|| Instant::now() + fallback)
    }
}

/// Returns the stored form of an idempotency key, prefixed with a hash of the grant's namespaces.
///
/// A caller with access to other namespaces can neither detect that a key was used nor collide with
/// it. API keys for the same namespaces share one scope, so a retry still works after a key
/// rotation.
fn scoped_idempotency_key(grant: &NamespaceGrant, idempotency_key: &str) -> String {
    // Header values cannot contain this character, so a client cannot forge a scoped key.
    const SEPARATOR: char = '\u{1f}';
    debug_assert!(!idempotency_key.contains(SEPARATOR), "the key has been validated as header text");

    let Some(namespaces) = grant.namespaces() else { return idempotency_key.to_owned() };

    let digest = Sha256::digest(namespaces.to_string());
    let mut scoped: String = digest.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    scoped.push(SEPARATOR);
    scoped.push_str(idempotency_key);
    scoped
}

/// Returns the caller that the middleware authenticated.
pub(crate) fn caller(extensions: &Extensions) -> ApiResult<&ApiCaller> {
    let caller = extensions.get::<ApiCaller>();
    caller.ok_or_else(|| Problem::new(ProblemCode::Internal, "the request did not pass through authentication").into())
}

/// Returns the session token that the middleware parsed, or an empty token.
pub(crate) fn session(extensions: &Extensions) -> SessionToken {
    extensions.get().cloned().unwrap_or_default()
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> ApiResult<Option<&'a str>> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    match value.to_str() {
        Ok(text) => Ok(Some(text.trim())),
        Err(_) => Err(Problem::invalid("", format!("header {name} must be printable ASCII")).into()),
    }
}

/// Parses `X-Timeout-Ms`. Returns `None` if the header is absent.
pub(crate) fn client_timeout(headers: &HeaderMap, app: &AppState) -> ApiResult<Option<Duration>> {
    let Some(text) = header_text(headers, "x-timeout-ms")? else { return Ok(None) };

    let max = app.limits.deadline_ms_max;
    match text.parse::<u64>() {
        Ok(ms) if (1..=max).contains(&ms) => Ok(Some(Duration::from_millis(ms))),
        Ok(_) | Err(_) => Err(Problem::invalid("", format!("X-Timeout-Ms must be 1 to {max}")).into()),
    }
}

/// Returns the timeout for requests without `X-Timeout-Ms`.
pub(crate) fn default_timeout(app: &AppState) -> Duration {
    Duration::from_millis(app.limits.deadline_ms)
}

/// Parses `X-Durability`. Returns `None` if the header is absent.
pub(crate) fn requested_durability(headers: &HeaderMap) -> ApiResult<Option<Durability>> {
    match header_text(headers, "x-durability")? {
        None => Ok(None),
        Some("quorum") => Ok(Some(Durability::Quorum)),
        Some("local") => Ok(Some(Durability::Local)),
        Some(_) => Err(Problem::invalid("", "X-Durability must be quorum or local").into()),
    }
}

fn idempotency_key(headers: &HeaderMap) -> ApiResult<Option<String>> {
    let Some(key) = header_text(headers, "idempotency-key")? else { return Ok(None) };
    if key.is_empty() || key.len() > limits::MAX_IDEMPOTENCY_KEY_BYTES {
        let detail = format!("Idempotency-Key must be 1 to {} bytes long", limits::MAX_IDEMPOTENCY_KEY_BYTES);
        return Err(Problem::invalid("", detail).into());
    }

    Ok(Some(key.to_owned()))
}

fn parse_precondition(headers: &HeaderMap) -> ApiResult<Precondition> {
    match (header_text(headers, "if-match")?, header_text(headers, "if-none-match")?) {
        (None, None) => Ok(Precondition::None),
        (Some("*"), None) => Ok(Precondition::Exists),
        (Some(text), None) => parse_if_match(text).map(Precondition::IfMatch),
        (None, Some("*")) => Ok(Precondition::Absent),
        (None, Some(_)) => Err(Problem::invalid("", "If-None-Match must be *").into()),
        (Some(_), Some(_)) => Err(Problem::invalid("", "send If-Match or If-None-Match, not both").into()),
    }
}

/// Parses one strong entity tag. A well-formed tag that Atoll did not issue matches no entry.
fn parse_if_match(text: &str) -> ApiResult<ETag> {
    let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    match text.parse() {
        Ok(etag) => Ok(etag),
        Err(_) if unquoted.is_some_and(|tag| !tag.contains('"')) => Ok(ETag::UNMATCHABLE),
        Err(_) => Err(Problem::invalid("", "If-Match must be * or one ETag, as a read or write returned it").into()),
    }
}

/// Returns the precondition headers as text, for the idempotency fingerprint.
fn precondition_headers(headers: &HeaderMap) -> String {
    let lines = [header::IF_MATCH, header::IF_NONE_MATCH].into_iter().filter_map(|name| {
        let value = headers.get(&name)?.to_str().ok()?.trim();
        Some(format!("{name}: {value}\n"))
    });
    lines.collect()
}

/// Rejects `If-Match` and `If-None-Match`, which only single-entry writes can honor.
pub(crate) fn reject_preconditions(headers: &HeaderMap) -> ApiResult<()> {
    if headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH) {
        let detail = "If-Match and If-None-Match are supported only for PUT, PATCH and DELETE of a single entry";
        return Err(Problem::invalid("", detail).into());
    }
    Ok(())
}

/// Returns whether `If-None-Match` is `*` or lists `etag`, using weak comparison.
pub(crate) fn if_none_match_contains(headers: &HeaderMap, etag: &str) -> bool {
    let values = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    let mut tags = values.flat_map(|tags| tags.split(',')).map(str::trim);
    tags.any(|tag| tag == "*" || tag.trim_start_matches("W/") == etag)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::key_scope::KeyNamespaces;

    #[test]
    fn idempotency_keys_are_scoped_to_the_grant() {
        let grant =
            |patterns: &str| NamespaceGrant::for_namespaces(&serde_json::from_str::<KeyNamespaces>(patterns).unwrap());
        let scoped = |patterns: &str| scoped_idempotency_key(&grant(patterns), "k");
        assert_eq!(scoped("[]"), "k", "an unrestricted grant adds no prefix");
        let distinct = [scoped("[]"), scoped(r#"["a"]"#), scoped(r#"["a*"]"#), scoped(r#"["a","b"]"#)];
        assert_eq!(std::collections::BTreeSet::from(distinct.clone()).len(), distinct.len());
        assert_eq!(scoped(r#"["b","a"]"#), distinct[3], "the order of the namespaces does not matter");
        assert!(
            axum::http::HeaderValue::from_str(&distinct[1]).is_err(),
            "a scoped key must not be a valid header value"
        );
    }

    #[test]
    fn fingerprint_depends_on_preconditions() {
        let fingerprint = |headers: &[(header::HeaderName, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
            let options = RequestOptions {
                deadline: Instant::now(),
                client_deadline: None,
                session: SessionToken::default(),
                grant: NamespaceGrant::unrestricted(),
                durability: None,
                idempotency: Some(["k".to_owned(), "PUT".to_owned(), "/".to_owned(), precondition_headers(&headers)]),
            };
            options.idempotent_request(b"{}").unwrap().fingerprint
        };
        let distinct = [
            fingerprint(&[]),
            fingerprint(&[(header::IF_MATCH, "\"1\"")]),
            fingerprint(&[(header::IF_MATCH, "\"2\"")]),
            fingerprint(&[(header::IF_MATCH, "*")]),
            fingerprint(&[(header::IF_NONE_MATCH, "*")]),
        ];
        assert_eq!(std::collections::BTreeSet::from(distinct.clone()).len(), distinct.len());
        assert_eq!(fingerprint(&[(header::IF_MATCH, " \"1\"")]), distinct[1]);
    }

    #[test]
    fn if_none_match_accepts_weak_tags_lists_and_wildcard() {
        let contains = |value: &'static str| {
            let headers = HeaderMap::from_iter([(header::IF_NONE_MATCH, value.parse().unwrap())]);
            if_none_match_contains(&headers, "\"7\"")
        };
        assert!(["\"7\"", "W/\"7\"", "\"6\", \"7\"", "*"].into_iter().all(contains));
        assert!(!["\"6\"", "7", "\"77\"", ""].into_iter().any(contains));
        assert!(!if_none_match_contains(&HeaderMap::new(), "\"7\""));
    }
}
