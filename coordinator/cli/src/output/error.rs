//! The CLI's error type, its exit statuses, and its rendering with a suggested next step.

use super::{CliOutput, print_stderr};
use atoll_client::{ApiError, BuildError, Client, Error as RequestError};
use atoll_common::{TlsDiagnosis, TlsError, TlsRemedy};
use atoll_coordinator::server::ServeError;
use atoll_proto::api::problem::{FailureReason, ProblemCode};
use atoll_proto::error_chain;
use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

/// Exit status of a coordinator that was removed from its cluster. A supervisor should not restart
/// it.
pub(crate) const EXIT_REMOVED: u8 = 3;

/// An error that ends a command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// The command-line arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// A request to the coordinator failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The coordinator returned an error for which the command has a specific next step.
    #[error("{problem}")]
    WithNextStep {
        problem: Box<ApiError>,
        /// Replaces the default next step for the error's code.
        step: String,
    },
    /// A file operation failed.
    #[error("cannot {operation} {}", path.display())]
    File {
        /// The verb for the message, such as `read` or `write`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A coordinator failed to start, or stopped with an error.
    #[error(transparent)]
    Serve(Box<ServeError>),
    /// Any other failure. The message should include what to do next.
    #[error("{0}")]
    Failed(String),
    /// A signal interrupted the command. The message describes the state that it left.
    #[error("{0}")]
    Interrupted(String),
    /// Standard output is closed or full.
    #[error("cannot write to standard output")]
    Output(#[source] io::Error),
}

impl From<BuildError> for CommandError {
    fn from(mut error: BuildError) -> Self {
        match &mut error {
            BuildError::InvalidUrl { .. } => return Self::Usage(error.to_string()),
            // Name the flag that the user set, not the client builder's option.
            BuildError::Tls(TlsError::Read { setting: key, .. } | TlsError::InvalidContent { setting: key, .. })
                if key == "ca_file" =>
            {
                *key = "--ca-file".to_owned();
            }
            BuildError::InvalidApiKey | BuildError::Tls(_) => {}
        }

        Self::from_chain(&error)
    }
}

impl CommandError {
    /// Flattens `error` and its sources into one message.
    pub(crate) fn from_chain(error: &dyn Error) -> Self {
        Self::Failed(error_chain(error))
    }

    /// Reports a streaming response that is incomplete although the transport saw no error.
    pub(crate) fn invalid_stream(client: &Client, reason: &str) -> Self {
        RequestError::ConnectionLost { url: client.url().to_owned(), source: reason.into() }.into()
    }

    /// Reports a line of a successful streaming response that cannot be parsed.
    pub(crate) fn invalid_line(client: &Client, source: serde_json::Error) -> Self {
        RequestError::UnexpectedResponse { url: client.url().to_owned(), status: 200, source }.into()
    }

    /// Attaches `step` as the next step if the coordinator returned an error with this code.
    pub(crate) fn with_next_step(self, code: ProblemCode, step: Option<String>) -> Self {
        match (self, step) {
            (Self::Request(RequestError::Api(problem)), Some(step)) if problem.is(code) => {
                Self::WithNextStep { problem, step }
            }
            (error, _) => error,
        }
    }

    fn problem(&self) -> Option<&ApiError> {
        let (Self::Request(RequestError::Api(problem)) | Self::WithNextStep { problem, .. }) = self else {
            return None;
        };
        Some(problem)
    }

    /// Returns whether the reader of standard output has closed the pipe.
    pub(super) fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::Output(source) if source.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Returns 2 for a usage error, 3 for a removed coordinator, 0 for a broken pipe and 1
    /// otherwise.
    pub(crate) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Usage(_) => ExitCode::from(2),
            // The reader, such as `head` or a pager, has all the output that it needs.
            Self::Output(_) if self.is_broken_pipe() => ExitCode::SUCCESS,
            Self::Serve(error) if error.is_removal() => ExitCode::from(EXIT_REMOVED),
            Self::Request(_)
            | Self::WithNextStep { .. }
            | Self::File { .. }
            | Self::Serve(_)
            | Self::Failed(_)
            | Self::Interrupted(_)
            | Self::Output(_) => ExitCode::FAILURE,
        }
    }

    /// Prints the error, its details and a next step to standard error. With `--json`, an API error
    /// is printed as its raw problem document.
    pub(crate) fn report(&self, output: &CliOutput) {
        if self.is_broken_pipe() {
            return;
        }
        if let Some(problem) = self.problem()
            && output.json
        {
            print_stderr(problem.document.trim_end());
            return;
        }

        print_stderr(format_args!("{} {}", output.red("error:"), error_chain(self)));
        for line in self.details() {
            print_stderr(format_args!("  {line}"));
        }
        if let Some(step) = self.next_step() {
            print_stderr(format_args!("  next: {step}"));
        }
    }

    fn details(&self) -> Vec<String> {
        let Some(problem) = self.problem() else {
            return Vec::new();
        };

        let mut lines = Vec::new();
        for error in &problem.errors {
            if error.detail != problem.detail {
                let pointer = if error.pointer.is_empty() { "/" } else { &error.pointer };
                lines.push(format!("{pointer}: {}", error.detail));
            } else if !error.pointer.is_empty() {
                lines.push(format!("field: {}", error.pointer));
            }
        }

        for failure in &problem.failures {
            lines.push(format!("shard {} of group {}: {}", failure.shard, failure.group, failure.reason));
        }
        if let Some(id) = &problem.request_id {
            lines.push(format!("request id: {id}"));
        }

        lines
    }

    fn next_step(&self) -> Option<&str> {
        match self {
            Self::Request(error) => request_next_step(error),
            Self::WithNextStep { step, .. } => Some(step),
            Self::Usage(_) => Some("run the command with --help to see its options"),
            Self::File { .. } | Self::Serve(_) | Self::Failed(_) | Self::Interrupted(_) | Self::Output(_) => None,
        }
    }
}

fn request_next_step(error: &RequestError) -> Option<&'static str> {
    match error {
        RequestError::Unreachable { source, .. } => {
            match source.downcast_ref::<TlsDiagnosis>().map(|diagnosis| diagnosis.remedy) {
                Some(TlsRemedy::UsePlainHttp) => {
                    Some("use http:// instead of https://, or configure [server.tls] on the coordinator")
                }
                Some(TlsRemedy::TrustOtherCa) => Some("pass the CA certificate with --ca-file FILE, or ATOLL_CA_FILE"),
                Some(TlsRemedy::None) => None,
                None => Some("start a cluster with atoll dev, or pass the --url of a running coordinator"),
            }
        }
        RequestError::Timeout { .. } => Some("increase --timeout-ms, or check the coordinator's log"),
        RequestError::ConnectionLost { .. } => Some("check that the coordinator is running: atoll status"),
        RequestError::UnexpectedResponse { .. } => Some("check that --url is a coordinator's client address"),
        RequestError::Api(problem) => problem_next_step(problem),
        RequestError::InvalidRequest(_) => None,
    }
}

fn problem_next_step(problem: &ApiError) -> Option<&'static str> {
    // A coordinator of another version may return an unknown code.
    let code = ProblemCode::ALL.iter().copied().find(|code| problem.is(*code));

    match code {
        Some(ProblemCode::Unauthenticated) => Some("pass an API key with --key-file FILE, or set ATOLL_KEY"),
        Some(ProblemCode::Forbidden) => Some(
            "use an API key with the required permission; to list permissions, run atoll key list with an admin key",
        ),
        Some(ProblemCode::KeyNotFound) => Some("list the API keys: atoll key list"),
        Some(ProblemCode::GroupNotFound) => Some("list the groups: atoll group list"),
        Some(ProblemCode::CollectionNotFound) => Some("list the collections: atoll collection list"),
        Some(ProblemCode::AliasNotFound) => Some("list the aliases: atoll alias list"),
        Some(ProblemCode::DeadlineExceeded) => Some("increase the timeout: --timeout-ms 10000"),
        Some(ProblemCode::Internal) => Some("look for the request id in the coordinator's log"),
        Some(ProblemCode::NoLeader) => Some(
            "connect to the leader (atoll coordinator list); if there is none, check that a majority of \
                 coordinators is running: atoll doctor",
        ),
        Some(ProblemCode::ShardUnavailable)
            if problem.failures.iter().any(|failure| failure.reason == FailureReason::Deadline) =>
        {
            Some("increase the timeout: --timeout-ms 10000; if that does not help, check the cluster: atoll doctor")
        }
        Some(ProblemCode::ShardUnavailable | ProblemCode::NotEnoughReplicas) => Some("check the cluster: atoll doctor"),
        Some(ProblemCode::WriteOutcomeUnknown) => Some("check whether the change was applied before you retry it"),
        _ if problem.retryable => Some("try again in a moment"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::ShardId;
    use atoll_proto::api::problem::{Problem, ShardFailure};

    fn to_command_error(problem: &Problem) -> CommandError {
        CommandError::Request(ApiError::parse(&serde_json::to_string(problem).unwrap()).unwrap().into())
    }

    #[test]
    fn api_error_shows_fields_request_id_and_next_step() {
        let mut problem = Problem::invalid("/vector", "expected 384 dimensions, got 3");
        problem.request_id = Some("r-1".to_owned());
        let error = to_command_error(&problem);
        assert_eq!(error.to_string(), "Validation failed: expected 384 dimensions, got 3");
        assert_eq!(error.details(), ["field: /vector", "request id: r-1"]);
        let error = to_command_error(&Problem::new(ProblemCode::CollectionNotFound, "no collection x"));
        assert!(error.next_step().unwrap().contains("atoll collection list"));
    }

    #[test]
    fn shard_deadline_suggests_a_longer_timeout() {
        let error_for = |reason: FailureReason| {
            let failure = ShardFailure { shard: ShardId(1), group: "g1".to_owned(), reason };
            let mut problem = Problem::new(ProblemCode::ShardUnavailable, "1 of 3 shards failed to respond");
            problem.failures.push(failure);
            to_command_error(&problem)
        };
        assert!(
            error_for(FailureReason::Deadline)
                .next_step()
                .unwrap()
                .starts_with("increase the timeout: --timeout-ms 10000; ")
        );
        assert_eq!(error_for(FailureReason::Unavailable).next_step(), Some("check the cluster: atoll doctor"));
    }

    #[test]
    fn custom_next_step_applies_only_to_its_code() {
        let error_for = |code| {
            to_command_error(&Problem::new(code, "")).with_next_step(ProblemCode::EntryNotFound, Some("go".to_owned()))
        };
        assert_eq!(error_for(ProblemCode::EntryNotFound).next_step(), Some("go"));
        assert_eq!(error_for(ProblemCode::ValidationFailed).next_step(), None);
    }

    #[test]
    fn unreadable_ca_file_is_reported_by_its_flag() {
        let error = Client::builder("https://host").ca_file("/nonexistent/ca.pem").build().unwrap_err();
        assert!(CommandError::from(error).to_string().starts_with("--ca-file: "));
    }

    #[test]
    fn error_chain_includes_each_source_once() {
        let source = io::Error::other("disk on fire");
        let error = CommandError::File { operation: "read", path: "x".into(), source };
        assert_eq!(error_chain(&error), "cannot read x: disk on fire");
    }
}
