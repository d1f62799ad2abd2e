//! Request errors, organized by what the client can do about them, and their conversion to problem
//! documents (RFC 9457). A 5xx document never contains SQL, PostgreSQL messages or host names:
//! those go only to the log. It may name groups and workers.

use atoll_fairness::memory::MemoryError;
use atoll_postgres::pool::ShardError;
use atoll_proto::CollectionName;
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::api::problem::{FailureReason, FieldError, Problem, ProblemCode, ShardFailure};
use atoll_proto::types::quota::QuotaLimit;
use std::fmt::Display;
use tokio::time::error::Elapsed;

/// The failure of a search, read or write request.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// One or more fields are invalid.
    #[error("the request is invalid")]
    Invalid(Vec<FieldError>),
    #[error("collection {0} does not exist")]
    CollectionNotFound(CollectionName),
    /// A collection was dropped while a backup that includes it was running.
    #[error("collection {0} was dropped during the backup")]
    DroppedDuringBackup(CollectionName),
    /// A backup would lack the entries of these schemas, and could expire the last backup that has them.
    #[error("tables in {} were recreated empty", .0.join(", "))]
    ShardsEmptied(Vec<String>),
    /// A backup's spool is full, and waiting for its client would keep the snapshots open for too long.
    #[error("the client reads the backup at less than {} MiB/s", min_bytes_per_second >> 20)]
    BackupClientTooSlow { min_bytes_per_second: u64 },
    #[error("failed to use the backup's temporary files")]
    Spool(#[source] std::io::Error),
    /// The request began before the collection switched to the tables and the model of a re-embedding job.
    #[error("collection {0} has switched to new vectors")]
    Reembedded(CollectionName),
    /// Some of the collection's tables have not been created yet.
    #[error("collection {0} is being created")]
    CollectionNotReady(CollectionName),
    /// The cluster is still waiting for its initial groups, so no shard has an owner.
    #[error("{registered} of {expected} groups have registered")]
    ShardsNotPlaced {
        registered: usize,
        /// The value of `cluster.initial_groups`.
        expected: u32,
    },
    #[error("the entry does not exist")]
    EntryNotFound,
    /// Every entry of a batch failed, or a write was rejected up front because the shard's group
    /// (a primary and its standbys) cannot commit it on a quorum of its workers.
    #[error("no entry was written")]
    NoEntriesWritten {
        /// The first entry's problem code, or `NotEnoughReplicas`.
        code: ProblemCode,
        /// One error per entry, or a single error for a missing quorum.
        errors: Vec<FieldError>,
    },
    /// The entry's version does not match the request's precondition.
    #[error("the entry is at version {current:?}")]
    VersionMismatch {
        /// `None` if the entry does not exist.
        current: Option<i64>,
    },
    /// The cursor was not issued by this cluster for this listing.
    #[error("the cursor does not belong to this listing")]
    BadCursor,
    /// The request covers a namespace that its API key may not access.
    #[error("the API key may not access all requested namespaces")]
    NamespaceForbidden,
    /// An API key that is restricted to some namespaces requested PostgreSQL's plans.
    #[error("the API key may not read PostgreSQL's plans")]
    PgPlanForbidden,
    /// The API key was deleted or expired while the request was running.
    #[error("the API key is no longer valid")]
    ApiKeyInvalidated,
    #[error("the idempotency key was used for another request")]
    IdempotencyKeyReused,
    /// The write would add to a namespace that is full.
    #[error(transparent)]
    QuotaExceeded(QuotaLimit),
    /// The write would add data to a group whose disk space is below the reserve.
    #[error("group {group} is out of disk space")]
    DiskFull { group: String },
    /// One or more shards failed to respond.
    #[error("{} of {total} shards failed to respond", failures.len())]
    ShardsFailed {
        failures: Vec<ShardFailure>,
        /// Number of shards that were queried, or 1 for a read that stops at its first failure.
        total: usize,
        /// The first failure's cause. It is logged, and helps to choose the problem code.
        #[source]
        cause: Box<ShardError>,
    },
    /// A write to a reference collection (one full copy per group) missed some copies, and they
    /// could not be marked as stale in the catalog.
    #[error("{} of {total} additional copies did not apply the write", failures.len())]
    ReferenceCopiesStale {
        failures: Vec<ShardFailure>,
        /// Number of copies other than the one that was written first.
        total: usize,
        /// The first failure's cause, for the log.
        #[source]
        cause: Box<ShardError>,
    },
    /// A delete or an update succeeded on some shards and failed on others.
    #[error("the {operation} failed on {} of {total} shards", failures.len())]
    PartialWrite {
        /// `delete` or `update`.
        operation: &'static str,
        /// Number of entries that the successful shards deleted or updated.
        changed: u64,
        failures: Vec<ShardFailure>,
        /// Number of shards that the request was sent to.
        total: usize,
        /// Number of further shards that the request skipped after the failure.
        untried: usize,
        /// The first failure's cause, for the log.
        #[source]
        cause: Box<ShardError>,
    },
    /// A delete without a limit has committed some of its batches, and stopped.
    #[error("the delete stopped after {deleted} entries")]
    DeleteIncomplete {
        deleted: u64,
        /// The key up to which a delete by filter is complete.
        resume_after: Option<String>,
        /// The failure of a batch, for the log. `None` if the deadline was too near for another batch.
        #[source]
        cause: Option<Box<RequestError>>,
    },
    /// A write may or may not have been applied.
    #[error("the outcome of the write is unknown")]
    OutcomeUnknown {
        /// The cause, for the log.
        #[source]
        cause: Box<ShardError>,
    },
    /// The collection's embedder did not produce the request's vectors.
    #[error("failed to embed text")]
    Embedding {
        code: ProblemCode,
        /// The message for the client.
        detail: String,
        /// The cause, for the log.
        #[source]
        cause: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("the deadline was exceeded")]
    DeadlineExceeded,
    /// The client neither sent nor read any data within the idle timeout.
    #[error("the client was idle for {seconds} s")]
    ClientIdle { seconds: u64 },
    /// The request exceeds its API key's share of the memory budget.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The workers' queues are too long.
    #[error("too many requests are in progress")]
    Overloaded,
    #[error("a request task panicked")]
    TaskPanicked(#[source] tokio::task::JoinError),
}

impl From<FieldError> for RequestError {
    fn from(error: FieldError) -> Self {
        Self::Invalid(vec![error])
    }
}

impl RequestError {
    /// Returns a validation error for the field at the JSON pointer `pointer`.
    pub fn invalid(pointer: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::Invalid(vec![FieldError { pointer: pointer.into(), detail: detail.into() }])
    }

    /// Returns the cause if the request failed for lack of memory.
    pub fn memory_error(&self) -> Option<MemoryError> {
        if let Self::ShardsFailed { cause, .. } = self
            && let ShardError::Memory(error) = **cause
        {
            return Some(error);
        }

        if let Self::Memory(error) = self { Some(*error) } else { None }
    }

    /// Converts the error to a problem document. The caller adds the path and the request ID.
    pub fn to_problem(&self) -> Problem {
        match self {
            RequestError::Invalid(errors) => {
                let summary = format!("{} fields are invalid; see errors", errors.len());
                fields_problem(ProblemCode::ValidationFailed, summary, errors)
            }
            RequestError::NoEntriesWritten { code, errors } => {
                fields_problem(*code, "no entry was written; see errors".to_owned(), errors)
            }
            RequestError::CollectionNotFound(name) => Problem::new(
                ProblemCode::CollectionNotFound,
                format!("collection {name} does not exist; GET /v1/collections lists the collections"),
            ),
            RequestError::DroppedDuringBackup(name) => Problem::new(
                ProblemCode::CollectionNotFound,
                format!("collection {name} was dropped during the backup, or re-embedded; start a new backup"),
            ),
            RequestError::ShardsEmptied(_) => Problem::new(
                ProblemCode::ShardUnavailable,
                format!(
                    "the backup would be incomplete, because {self}: restore their entries, or accept the loss by \
                     clearing the finding `shard-emptied` (see `atoll doctor`)"
                ),
            ),
            RequestError::BackupClientTooSlow { .. } => Problem::new(
                ProblemCode::DeadlineExceeded,
                format!(
                    "{self}, and the coordinator has no disk space to hold the rest; use a faster client, or \
                     enlarge the disk of `cluster.data_dir`"
                ),
            ),
            RequestError::Spool(_) => {
                Problem::new(ProblemCode::Internal, format!("{self}; check the disk of `cluster.data_dir`"))
            }
            RequestError::Reembedded(_) => Problem::new(
                ProblemCode::ShardUnavailable,
                format!("{self} during the request; retry it, but not with vectors of the old model"),
            ),
            RequestError::CollectionNotReady(name) => Problem::new(
                ProblemCode::ShardUnavailable,
                format!("collection {name} is still being created on some shards; retry shortly"),
            ),
            RequestError::ShardsNotPlaced { registered, expected } => Problem::new(
                ProblemCode::ShardUnavailable,
                format!("the cluster is waiting for workers: {registered} of {expected} groups have registered"),
            ),
            RequestError::EntryNotFound => Problem::new(ProblemCode::EntryNotFound, "the entry does not exist"),
            RequestError::VersionMismatch { current } => {
                let detail = match current {
                    Some(version) => format!(
                        "the precondition does not match the entry's version {version}; read the entry \
                         again for its ETag"
                    ),
                    None => "the entry does not exist".to_owned(),
                };
                Problem::new(ProblemCode::VersionMismatch, detail)
            }
            RequestError::BadCursor => Problem::new(
                ProblemCode::BadCursor,
                "the cursor does not belong to this listing: use the same collection, namespace, filter and \
                 order, or start again without a cursor",
            ),
            RequestError::NamespaceForbidden => Problem::new(
                ProblemCode::Forbidden,
                "the API key is restricted to some namespaces: request only namespaces or a prefix that it \
                 covers",
            ),
            RequestError::PgPlanForbidden => Problem::new(
                ProblemCode::Forbidden,
                "the API key is restricted to some namespaces: omit `pg_plan`, which reveals row counts of whole \
                 tables",
            ),
            RequestError::ApiKeyInvalidated => Problem::new(
                ProblemCode::Unauthenticated,
                "the API key was deleted or expired during the request; retry the unconfirmed part with a valid key",
            ),
            RequestError::IdempotencyKeyReused => Problem::new(
                ProblemCode::IdempotencyKeyReused,
                "this Idempotency-Key was used for another request in the last 24 hours; use a new key",
            ),
            RequestError::QuotaExceeded(limit) => Problem::new(ProblemCode::QuotaExceeded, limit.to_string()),
            RequestError::DiskFull { group } => Problem::new(
                ProblemCode::DiskFull,
                format!(
                    "group {group} is nearly out of disk space, so it accepts only reads and deletes; enlarge the \
                     disk, drop a collection or move shards away (see `atoll doctor`)"
                ),
            ),
            RequestError::ShardsFailed { failures, total, cause } => shards_problem(failures, *total, cause),
            RequestError::ReferenceCopiesStale { failures, total, .. } => {
                let stale = failures.len();
                let detail =
                    format!("written, but {stale} of {total} additional copies did not apply the write; retry it");
                partial_write_problem(detail, failures)
            }
            RequestError::PartialWrite { operation, changed, failures, total, untried, .. } => {
                let failed = failures.len();
                let total = total + untried;
                let skipped = if *untried > 0 { format!(" and was not tried on {untried}") } else { String::new() };
                let entries = if *changed == 1 { "entry" } else { "entries" };
                let detail = format!(
                    "the {operation} failed on {failed} of {total} shards{skipped}; it changed {changed} {entries} on \
                     the others; retry it unchanged"
                );
                partial_write_problem(detail, failures)
            }
            RequestError::DeleteIncomplete { deleted, resume_after, .. } => {
                let mut detail = format!("{self}, which stay deleted; send the same request again until it succeeds");
                if resume_after.is_some() {
                    detail.push_str(", each time with the latest resume_after as a query parameter");
                }

                let problem = Problem::new(ProblemCode::DeleteIncomplete, detail);
                Problem { deleted: Some(*deleted), resume_after: resume_after.clone(), ..problem }
            }
            RequestError::OutcomeUnknown { .. } => Problem::new(
                ProblemCode::WriteOutcomeUnknown,
                "the write was not confirmed: it may or may not be applied and durable; retry with the same \
                 Idempotency-Key",
            ),
            RequestError::Embedding { code, detail, .. } => Problem::new(*code, detail),
            RequestError::DeadlineExceeded => {
                Problem::new(ProblemCode::DeadlineExceeded, "the deadline was exceeded; raise it with X-Timeout-Ms")
            }
            RequestError::ClientIdle { seconds } => Problem::new(
                ProblemCode::DeadlineExceeded,
                format!("the client sent or read no data for {seconds} s; retry the unconfirmed part"),
            ),
            RequestError::TaskPanicked(_) => {
                Problem::new(ProblemCode::Internal, "internal error; search the log for the request ID")
            }
            RequestError::Memory(error) => memory_problem(*error),
            RequestError::Overloaded => {
                Problem::new(ProblemCode::Overloaded, "too many requests are in progress; retry shortly")
            }
        }
    }
}

/// Builds a problem that lists `errors`. Its detail is the only error's message, or else `summary`.
fn fields_problem(code: ProblemCode, summary: String, errors: &[FieldError]) -> Problem {
    let detail = match errors {
        [error] => error.detail.clone(),
        _ => summary,
    };

    let mut problem = Problem::new(code, detail);
    problem.errors = errors.to_vec();
    problem
}

fn memory_problem(error: MemoryError) -> Problem {
    let code = match error {
        MemoryError::TooLarge { .. } => ProblemCode::MemoryLimitExceeded,
        MemoryError::Overloaded => ProblemCode::Overloaded,
    };
    Problem::new(code, error.to_string())
}

/// Builds the problem for a partially applied write. Its code must not imply that nothing was
/// written.
fn partial_write_problem(detail: String, failures: &[ShardFailure]) -> Problem {
    let mut problem = Problem::new(ProblemCode::ShardUnavailable, detail);
    problem.failures = failures.to_vec();
    problem
}

/// Builds the problem for failed shards, choosing its code from `cause` and the failures' reasons.
fn shards_problem(failures: &[ShardFailure], total: usize, cause: &ShardError) -> Problem {
    let all_reasons_in = |reasons: &[FailureReason]| {
        !failures.is_empty() && failures.iter().all(|failure| reasons.contains(&failure.reason))
    };
    let all_reasons_are = |reason: FailureReason| all_reasons_in(&[reason]);
    let any_reason_is = |reason: FailureReason| failures.iter().any(|failure| failure.reason == reason);

    let summary = match total {
        // A multi-shard read also has a total of 1, because it stops at the first failure.
        1 => "a shard failed to respond".to_owned(),
        _ => format!("{} of {total} shards failed to respond", failures.len()),
    };

    let mut problem = if matches!(cause, ShardError::Rejected { .. } | ShardError::MalformedRow { .. }) {
        Problem::new(ProblemCode::Internal, "a shard failed to execute the request; search the log for the request ID")
    } else if let ShardError::Memory(error) = cause {
        memory_problem(*error)
    } else if any_reason_is(FailureReason::Overloaded)
        && all_reasons_in(&[FailureReason::Overloaded, FailureReason::Deadline])
    {
        Problem::new(ProblemCode::Overloaded, format!("{summary}: too many requests are queued for their workers"))
    } else if cause.is_connection_limit() {
        let reason = "a worker's PostgreSQL has no free connection (too_many_connections); see atoll doctor";
        Problem::new(ProblemCode::ShardUnavailable, format!("{summary}: {reason}"))
    } else if let ShardError::IndexUnavailable { cause: FallbackReason::TooFewCandidates, .. } = cause {
        let reason =
            "too few of the index's candidates qualified, and an exact scan did not finish before the deadline";
        let advice = "narrow the scope or the filter, replace `contains` on `value` with a quoted phrase, \
                      or raise X-Timeout-Ms";
        Problem::new(ProblemCode::DeadlineExceeded, format!("{reason}; {advice}"))
    } else if let ShardError::IndexUnavailable { .. } = cause {
        let advice = "retry, or raise X-Timeout-Ms; `atoll status` shows the state of the indexes";
        Problem::new(ProblemCode::ShardUnavailable, format!("{summary}: {cause}; {advice}"))
    } else if all_reasons_are(FailureReason::Fenced) {
        Problem::new(
            ProblemCode::WriteFenced,
            format!("{summary}: a move to another group is in its cutover; retry shortly"),
        )
    } else if all_reasons_are(FailureReason::Deadline) && failures.len() == total {
        Problem::new(
            ProblemCode::DeadlineExceeded,
            format!("{summary} before the deadline; raise it with X-Timeout-Ms"),
        )
    } else {
        let timed_out = matches!(cause, ShardError::Unreachable { source, .. } if source.is::<Elapsed>());
        let hint = if timed_out { ": timed out waiting for a connection (X-Timeout-Ms may be too low)" } else { "" };
        Problem::new(
            ProblemCode::ShardUnavailable,
            format!("{summary}{hint}; see failures, and this coordinator's GET /v1/admin/findings (atoll doctor)"),
        )
    };

    problem.failures = failures.to_vec();
    problem
}

/// Shortens a deserialization error to its first `head_chars` and last `tail_chars` characters.
/// serde quotes the entire offending value and ends with what it expected, so both ends matter.
pub(crate) fn abbreviate_error(error: &impl Display, head_chars: usize, tail_chars: usize) -> String {
    let text = error.to_string();
    let chars = text.chars().count();
    if chars <= head_chars + tail_chars {
        return text;
    }

    let head = text.chars().take(head_chars);
    let tail = text.chars().skip(chars - tail_chars);
    head.chain(['…']).chain(tail).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::ShardId;
    use atoll_proto::api::problem::FailureReason::{Deadline, Overloaded, Unavailable};

    /// Returns the problem code of a search over 3 shards with these failure reasons.
    fn problem_code(reasons: &[FailureReason]) -> ProblemCode {
        let failure =
            |reason: &FailureReason| ShardFailure { shard: ShardId(1), group: "g".to_owned(), reason: *reason };
        let cause = Box::new(ShardError::Overloaded { worker: "w".to_owned() });
        RequestError::ShardsFailed { failures: reasons.iter().map(failure).collect(), total: 3, cause }
            .to_problem()
            .code
    }

    #[test]
    fn overload_is_distinguished_from_unavailable_workers() {
        assert_eq!(problem_code(&[Overloaded]), ProblemCode::Overloaded);
        assert_eq!(
            problem_code(&[Deadline, Overloaded, Deadline]),
            ProblemCode::Overloaded,
            "queueing used up the deadline"
        );
        assert_eq!(problem_code(&[Overloaded, Unavailable]), ProblemCode::ShardUnavailable);
        assert_eq!(problem_code(&[Deadline, Deadline, Deadline]), ProblemCode::DeadlineExceeded);
        assert_eq!(problem_code(&[Deadline]), ProblemCode::ShardUnavailable, "the other shards responded in time");
        assert_eq!(problem_code(&[]), ProblemCode::ShardUnavailable);
    }
}
