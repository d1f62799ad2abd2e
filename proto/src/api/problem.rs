//! Error responses, in the problem details format of RFC 9457. `docs/reference/errors.md` describes
//! the codes.

use serde::{Deserialize, Serialize};
use std::fmt;

// `$code` is a `tt` because utoipa cannot see through the invisible group around a forwarded
// `literal`. It would list the variant names instead of the codes.
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:tt, $status:literal, $title:literal, $retryable:literal;)*) => {
        /// The machine-readable error codes. Clients can match on a code, because its meaning never
        /// changes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        pub enum ProblemCode {
            $($(#[$doc])* #[serde(rename = $code)] $name,)*
        }

        impl ProblemCode {
            /// All problem codes.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the code as it appears in JSON.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => $code,)* }
            }

            /// Returns the HTTP status: 4xx for a client error, 500 for a bug in Atoll, 502 for a
            /// faulty embedder, 503 or 504 for a transient failure, and 507 for a full disk.
            pub fn status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// Returns the human-readable title, which is fixed for each code.
            pub fn title(self) -> &'static str {
                match self { $(Self::$name => $title,)* }
            }

            /// Returns whether the same request may succeed later.
            pub fn retryable(self) -> bool {
                match self { $(Self::$name => $retryable,)* }
            }
        }
    };
}

codes! {
    /// The request body is not valid JSON.
    MalformedJson = "malformed-json", 400, "Malformed JSON", false;
    /// The port accepts only TLS connections.
    TlsRequired = "tls-required", 400, "TLS required", false;
    /// The cursor was not issued by this cluster for this listing.
    BadCursor = "bad-cursor", 400, "Bad cursor", false;
    /// The session token is malformed, or comes from an incompatible version.
    BadSessionToken = "bad-session-token", 400, "Bad session token", false;
    /// The API key is missing or unknown.
    Unauthenticated = "unauthenticated", 401, "Unauthenticated", false;
    /// The API key does not permit this request.
    Forbidden = "forbidden", 403, "Forbidden", false;
    /// The cluster has no API keys, and does not trust the request's `Host` or `Origin`.
    UntrustedOrigin = "untrusted-origin", 403, "Untrusted origin", false;
    /// The write would add to a namespace that has reached its quota.
    QuotaExceeded = "quota-exceeded", 403, "Quota exceeded", false;
    /// The collection does not exist.
    CollectionNotFound = "collection-not-found", 404, "Collection not found", false;
    /// The alias does not exist.
    AliasNotFound = "alias-not-found", 404, "Alias not found", false;
    /// The entry does not exist.
    EntryNotFound = "entry-not-found", 404, "Entry not found", false;
    /// No endpoint has this path.
    RouteNotFound = "route-not-found", 404, "Route not found", false;
    /// The move does not exist.
    MoveNotFound = "move-not-found", 404, "Move not found", false;
    /// The group does not exist.
    GroupNotFound = "group-not-found", 404, "Group not found", false;
    /// The API key does not exist.
    KeyNotFound = "key-not-found", 404, "Key not found", false;
    /// The SQL login does not exist.
    LoginNotFound = "login-not-found", 404, "Login not found", false;
    /// The rebalance plan, rebalance run or coordinator does not exist.
    OperationNotFound = "operation-not-found", 404, "Operation not found", false;
    /// The endpoint does not support this HTTP method.
    MethodNotAllowed = "method-not-allowed", 405, "Method not allowed", false;
    /// The response is not available in any format that the client accepts.
    NotAcceptable = "not-acceptable", 406, "Not acceptable", false;
    /// The collection already exists with different immutable settings.
    CollectionSettingsConflict = "collection-settings-conflict", 409, "Collection settings conflict", false;
    /// The collection cannot be dropped, because an alias points to it.
    CollectionInUse = "collection-in-use", 409, "Collection in use", false;
    /// The shard is already being moved.
    MoveInProgress = "move-in-progress", 409, "Move in progress", true;
    /// The cluster has changed since the plan or command was prepared.
    StalePlan = "stale-plan", 409, "Stale plan", false;
    /// The group is still needed, or has not been drained.
    GroupInUse = "group-in-use", 409, "Group in use", false;
    /// Deleting this API key would leave the cluster without an admin key, or open to everyone.
    KeyInUse = "key-in-use", 409, "Key in use", false;
    /// The resource to create already exists.
    AlreadyExists = "already-exists", 409, "Already exists", false;
    /// The worker has been removed from the cluster.
    WorkerRemoved = "worker-removed", 410, "Worker removed", false;
    /// The entry's current version does not satisfy the request's precondition.
    VersionMismatch = "version-mismatch", 412, "Version mismatch", false;
    /// The request body is too large.
    BodyTooLarge = "body-too-large", 413, "Body too large", false;
    /// The request body's media type is not supported.
    UnsupportedMediaType = "unsupported-media-type", 415, "Unsupported media type", false;
    /// A field of the request is invalid.
    ValidationFailed = "validation-failed", 422, "Validation failed", false;
    /// The idempotency key was already used for a different request.
    IdempotencyKeyReused = "idempotency-key-reused", 422, "Idempotency key reused", false;
    /// The collection's embedder rejected a text, for example because it is too long.
    TextRejected = "text-rejected", 422, "Text rejected", false;
    /// The request needs more of the coordinator's memory than its API key may use.
    MemoryLimitExceeded = "memory-limit-exceeded", 422, "Memory limit exceeded", false;
    /// The client has exceeded its rate limit.
    RateLimited = "rate-limited", 429, "Rate limited", true;
    /// The service is at capacity.
    Overloaded = "overloaded", 429, "Overloaded", true;
    /// An unexpected error occurred in Atoll.
    Internal = "internal", 500, "Internal error", false;
    /// The collection's embedder is misconfigured, or returned vectors that do not fit.
    EmbedderFailed = "embedder-failed", 502, "Embedder failed", false;
    /// The collection's embedder did not respond, or this coordinator does not have it.
    EmbedderUnavailable = "embedder-unavailable", 503, "Embedder unavailable", true;
    /// A shard did not respond.
    ShardUnavailable = "shard-unavailable", 503, "Shard unavailable", true;
    /// Writes are blocked while a move switches the shard to another group.
    WriteFenced = "write-fenced", 503, "Write fenced", true;
    /// The catalog currently has no Raft leader.
    NoLeader = "no-leader", 503, "No leader", true;
    /// The workers store a newer catalog than the coordinators have.
    CatalogOutdated = "catalog-outdated", 503, "Catalog outdated", true;
    /// Too few replicas are available to acknowledge a write.
    NotEnoughReplicas = "not-enough-replicas", 503, "Not enough replicas", true;
    /// The request's deadline expired.
    DeadlineExceeded = "deadline-exceeded", 504, "Deadline exceeded", true;
    /// The write may or may not have been committed.
    WriteOutcomeUnknown = "write-outcome-unknown", 504, "Write outcome unknown", true;
    /// A delete has removed only some of its entries. The same request continues it.
    DeleteIncomplete = "delete-incomplete", 504, "Delete incomplete", true;
    /// A worker's disk is nearly full, so its group accepts no writes but deletes.
    DiskFull = "disk-full", 507, "Disk full", false;
}

impl fmt::Display for ProblemCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error response (RFC 9457).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Problem {
    /// The problem type: `urn:atoll:problem:<code>`.
    #[serde(rename = "type")]
    pub type_uri: String,
    /// A human-readable summary, which is fixed for each code.
    pub title: String,
    /// The HTTP status code.
    pub status: u16,
    /// The machine-readable error code.
    pub code: ProblemCode,
    /// A human-readable explanation of this occurrence, and how to resolve it.
    pub detail: String,
    /// The path of the request.
    pub instance: Option<String>,
    /// Whether the same request may succeed later.
    pub retryable: bool,
    /// The ID of the request in the coordinator's logs.
    pub request_id: Option<String>,
    /// The W3C `traceparent` header of the request, if it had one.
    pub traceparent: Option<String>,
    /// The invalid fields, if any.
    pub errors: Vec<FieldError>,
    /// The shards that failed, if any.
    pub failures: Vec<ShardFailure>,
    /// Present only with `delete-incomplete`: the number of deleted entries that no later response
    /// counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted: Option<u64>,
    /// Present only with `delete-incomplete`: the value for the next request's query parameter
    /// `resume_after`. It is opaque.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume_after: Option<String>,
}

/// A validation error in one request field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldError {
    /// A JSON pointer (RFC 6901) into the request body. Empty if the error concerns the entire
    /// body, the path, the query string or a header.
    pub pointer: String,
    /// The reason why the field is invalid.
    pub detail: String,
}

/// A shard that failed to serve its part of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardFailure {
    /// The shard's ID.
    pub shard: crate::ShardId,
    /// The group that owns the shard.
    pub group: String,
    /// The cause of the failure.
    pub reason: FailureReason,
}

/// The cause of a shard's failure. `stale` means that the table is not where it was expected, and
/// `fenced` that a move is blocking the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum FailureReason {
    /// The worker is unreachable, or cannot serve the request at the moment.
    Unavailable,
    /// The shard did not respond before the deadline.
    Deadline,
    /// Too many requests are waiting for the worker, or the coordinator lacks memory for the rows.
    Overloaded,
    /// An index could not serve the search, and an exact scan did not finish in time.
    IndexUnavailable,
    /// The table is not where it was expected.
    Stale,
    /// A move is blocking the shard while it switches groups.
    Fenced,
    /// An unexpected error occurred.
    // Unknown reasons parse as this one, so that responses of other versions are readable.
    #[serde(other)]
    Internal,
}

impl FailureReason {
    /// Returns the reason as it appears in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::Deadline => "deadline",
            Self::Overloaded => "overloaded",
            Self::IndexUnavailable => "index_unavailable",
            Self::Stale => "stale",
            Self::Fenced => "fenced",
            Self::Internal => "internal",
        }
    }
}

impl fmt::Display for FailureReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Problem {
    /// Creates a problem. The HTTP layer fills in the request's path and ID later.
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        Self {
            type_uri: format!("urn:atoll:problem:{code}"),
            title: code.title().to_owned(),
            status: code.status(),
            code,
            detail: detail.into(),
            instance: None,
            retryable: code.retryable(),
            request_id: None,
            traceparent: None,
            errors: Vec::new(),
            failures: Vec::new(),
            deleted: None,
            resume_after: None,
        }
    }

    /// Creates a `validation-failed` problem for the field at the JSON pointer `pointer`.
    pub fn invalid(pointer: impl Into<String>, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        let mut problem = Self::new(ProblemCode::ValidationFailed, detail.clone());
        problem.errors.push(FieldError { pointer: pointer.into(), detail });
        problem
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
    }
}

impl std::error::Error for Problem {}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn codes_are_unique_and_match_their_json_form() {
        let mut unique = std::collections::BTreeSet::new();
        for code in ProblemCode::ALL {
            assert!(unique.insert(code.as_str()));
            assert_eq!(serde_json::to_value(code).unwrap(), code.as_str());
            assert!((400..=599).contains(&code.status()));
        }
    }

    #[test]
    fn failure_reasons_match_their_json_form() {
        for text in ["unavailable", "deadline", "overloaded", "index_unavailable", "stale", "fenced", "internal"] {
            let reason: FailureReason = serde_json::from_value(text.into()).unwrap();
            assert_eq!(reason.as_str(), text);
        }
    }

    #[test]
    fn unknown_failure_reason_parses_as_internal() {
        let reason: FailureReason = serde_json::from_str(r#""unknown""#).unwrap();
        assert_eq!(reason, FailureReason::Internal);
    }
}
