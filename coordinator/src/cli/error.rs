//! Why a command failed, told so that the reader knows what to do next.

use super::output::{Output, say};
use atoll::serve::ServeError;
use atoll_proto::chain;
use atoll_proto::problem::{FieldError, ProblemCode, ShardFailure};
use atoll_trust::{Remedy, TlsFault};
use serde::Deserialize;
use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

/// Exit status of a coordinator that its cluster goes on without: whoever starts it again need not.
pub(crate) const EXIT_REMOVED: u8 = 3;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// The command line asks for something that can't be.
    #[error("{0}")]
    Usage(String),
    /// Nobody listens there.
    #[error("cannot connect to {url}")]
    Unreachable {
        /// The coordinator.
        url: String,
        /// What the network said.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The coordinator took the request and said nothing.
    #[error("{url} gave no answer within {seconds} s")]
    NoAnswer {
        /// The coordinator.
        url: String,
        /// How long it was waited for.
        seconds: u64,
    },
    /// The connection broke in the middle.
    #[error("the connection to {url} broke")]
    Broken {
        /// The coordinator.
        url: String,
        /// What the network said.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The coordinator refused.
    #[error("{}: {}", .0.title, .0.detail)]
    Problem(Box<ShownProblem>),
    /// Whoever answered is no coordinator of this version.
    #[error("{url} answered {status}, which is not an answer of this version of Atoll")]
    Foreign {
        /// Who answered.
        url: String,
        /// The HTTP status.
        status: u16,
        /// What is wrong with the answer.
        source: serde_json::Error,
    },
    /// A file can't be read or written.
    #[error("cannot {doing} {}", path.display())]
    File {
        /// `read`, `write`, …
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A coordinator ended, or could not start.
    #[error(transparent)]
    Serve(Box<ServeError>),
    /// Something is not as it must be; the text says what to do.
    #[error("{0}")]
    Failed(String),
    /// A signal came that means: stop. The text says what is left.
    #[error("{0}")]
    Stopped(String),
    /// Standard output is closed or full.
    #[error("cannot write to standard output")]
    Output(#[source] io::Error),
}

/// A problem document as far as people need it. Lenient, so that one from another version can be shown as well.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ShownProblem {
    title: String,
    detail: String,
    code: String,
    retryable: bool,
    request_id: Option<String>,
    errors: Vec<FieldError>,
    failures: Vec<ShardFailure>,
    /// The document as it came.
    #[serde(skip)]
    pub(crate) text: String,
    /// What to do next, where the command knows better than the code tells.
    #[serde(skip)]
    step: Option<String>,
}

impl ShownProblem {
    /// Reads a problem document.
    pub(crate) fn parse(text: &str) -> Result<Self, serde_json::Error> {
        let problem: Self = serde_json::from_str(text)?;
        if problem.code.is_empty() {
            return Err(serde::de::Error::missing_field("code"));
        }
        Ok(Self { text: text.to_owned(), ..problem })
    }

    /// Whether it is of this code.
    pub(crate) fn is(&self, code: ProblemCode) -> bool {
        self.code == code.as_str()
    }

    fn next_step(&self) -> Option<&str> {
        if self.step.is_some() {
            return self.step.as_deref();
        }
        match self.code.as_str() {
            "unauthenticated" => Some("give a key: --key-file FILE, or ATOLL_KEY in the environment"),
            "forbidden" => Some("use a key that allows it: atoll key list, with an admin key, shows what each allows"),
            "key-not-found" => Some("see which there are: atoll key list"),
            "group-not-found" => Some("see which there are: atoll group list"),
            "collection-not-found" => Some("see which there are: atoll collection list"),
            "collection-settings-conflict" => Some("see what it has: atoll collection show NAME"),
            "already-exists" | "version-mismatch" => Some("see what is stored: atoll get NAMESPACE KEY"),
            "deadline-exceeded" => Some("allow more time: --timeout-ms 10000"),
            "internal" => Some("look for the request id in the coordinator's log"),
            "no-leader" => Some(
                "ask the one that leads (atoll coordinator list); if none does, a majority must be up: atoll doctor",
            ),
            "shard-unavailable" if self.failures.iter().any(|failure| failure.reason == "deadline") => {
                Some("allow more time: --timeout-ms 10000; if that does not help, see what is down: atoll doctor")
            }
            "shard-unavailable" | "not-enough-replicas" => Some("see what is down: atoll doctor"),
            "write-outcome-unknown" => {
                Some("see what became of it before you do it again; of an entry: atoll get NAMESPACE KEY")
            }
            _ if self.retryable => Some("try again in a moment"),
            _ => None,
        }
    }
}

impl CommandError {
    /// All that is to be said of `error`, with its causes: the user sees it once.
    pub(crate) fn failed(error: &dyn Error) -> Self {
        Self::Failed(chain(error))
    }

    /// Whether the coordinator refused for this reason.
    pub(crate) fn is(&self, code: ProblemCode) -> bool {
        matches!(self, Self::Problem(problem) if problem.is(code))
    }

    /// Tells this next step, if there is one, where the coordinator refused for this reason.
    pub(crate) fn advised(mut self, reason: ProblemCode, step: Option<String>) -> Self {
        if let Self::Problem(problem) = &mut self
            && problem.is(reason)
        {
            problem.step = step;
        }
        self
    }

    /// Whether what was asked for may have been done all the same.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::NoAnswer { .. } | Self::Broken { .. } => true,
            Self::Problem(problem) => problem.code == "write-outcome-unknown",
            Self::Usage(_)
            | Self::Unreachable { .. }
            | Self::Foreign { .. }
            | Self::File { .. }
            | Self::Serve(_)
            | Self::Failed(_)
            | Self::Stopped(_)
            | Self::Output(_) => false,
        }
    }

    /// Whether the coordinator has decided: asked again it would say the same.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self, Self::Problem(problem) if !problem.retryable)
    }

    /// Whether nobody reads standard output any more.
    pub(super) fn is_unread(&self) -> bool {
        matches!(self, Self::Output(source) if source.kind() == io::ErrorKind::BrokenPipe)
    }

    /// 2 for bad usage, 3 for a coordinator that was removed, 1 for the rest.
    pub(crate) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Usage(_) => ExitCode::from(2),
            // Whoever reads our output (`head`, a pager) has enough: that is no failure.
            Self::Output(_) if self.is_unread() => ExitCode::SUCCESS,
            Self::Serve(error) if error.is_removal() => ExitCode::from(EXIT_REMOVED),
            Self::Unreachable { .. }
            | Self::NoAnswer { .. }
            | Self::Broken { .. }
            | Self::Problem(_)
            | Self::Foreign { .. }
            | Self::File { .. }
            | Self::Serve(_)
            | Self::Failed(_)
            | Self::Stopped(_)
            | Self::Output(_) => ExitCode::FAILURE,
        }
    }

    /// Tells the user on standard error.
    pub(crate) fn report(&self, output: &Output) {
        if self.is_unread() {
            return;
        }
        if let Self::Problem(problem) = self
            && output.json
        {
            say(problem.text.trim_end());
            return;
        }
        say(format_args!("{} {}", output.red("error:"), chain(self)));
        for line in self.particulars() {
            say(format_args!("  {line}"));
        }
        if let Some(step) = self.next_step() {
            say(format_args!("  next: {step}"));
        }
    }

    fn particulars(&self) -> Vec<String> {
        let Self::Problem(problem) = self else {
            return Vec::new();
        };
        let mut lines = Vec::new();
        for error in &problem.errors {
            if error.detail != problem.detail || !error.pointer.is_empty() {
                lines.push(format!(
                    "{}: {}",
                    if error.pointer.is_empty() { "/" } else { &error.pointer },
                    error.detail
                ));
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
            Self::Unreachable { source, .. } => match source.downcast_ref::<TlsFault>().map(|fault| fault.remedy) {
                Some(Remedy::DialPlainly) => {
                    Some("write http:// in place of https://, or set TLS up there: [server.tls]")
                }
                Some(Remedy::TrustAnother) => {
                    Some("name the authority's certificate: --ca-file FILE, or ATOLL_CA_FILE")
                }
                Some(Remedy::None) => None,
                None => {
                    Some("is a cluster running? start one with: atoll dev (or name another coordinator with --url)")
                }
            },
            Self::NoAnswer { .. } => Some("allow more time with --timeout-ms, or see the coordinator's log"),
            Self::Broken { .. } => Some("see whether the coordinator is up: atoll status"),
            Self::Foreign { .. } => Some("check --url: it must be a coordinator's address for clients"),
            Self::Problem(problem) => problem.next_step(),
            Self::Usage(_) => Some("--help shows what can be asked for"),
            Self::File { .. } | Self::Serve(_) | Self::Failed(_) | Self::Stopped(_) | Self::Output(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::ShardId;
    use atoll_proto::problem::{Problem, ProblemCode};

    fn shown(problem: &Problem) -> CommandError {
        CommandError::Problem(Box::new(ShownProblem::parse(&serde_json::to_string(problem).unwrap()).unwrap()))
    }

    #[test]
    fn a_problem_shows_its_fields_its_request_and_a_next_step() {
        let mut problem = Problem::invalid("/vector", "384 numbers expected, 3 given");
        problem.request_id = Some("r-1".to_owned());
        let error = shown(&problem);
        assert_eq!(error.to_string(), "Validation failed: 384 numbers expected, 3 given");
        assert_eq!(error.particulars(), ["/vector: 384 numbers expected, 3 given", "request id: r-1"]);
        let error = shown(&Problem::new(ProblemCode::CollectionNotFound, "no collection x"));
        assert!(error.next_step().unwrap().contains("atoll collection list"));
    }

    #[test]
    fn shards_that_ran_out_of_time_need_more_of_it() {
        let failed = |reason: &str| {
            let failure = ShardFailure { shard: ShardId(1), group: "g1".to_owned(), reason: reason.to_owned() };
            let mut problem = Problem::new(ProblemCode::ShardUnavailable, "1 of 3 shards gave no answer");
            problem.failures.push(failure);
            shown(&problem)
        };
        assert!(failed("deadline").next_step().unwrap().starts_with("allow more time: --timeout-ms 10000; "));
        assert_eq!(failed("unavailable").next_step(), Some("see what is down: atoll doctor"));
    }

    #[test]
    fn a_command_may_know_the_next_step_of_one_problem() {
        let advised = |code| shown(&Problem::new(code, "")).advised(ProblemCode::EntryNotFound, Some("go".to_owned()));
        assert_eq!(advised(ProblemCode::EntryNotFound).next_step(), Some("go"));
        assert_eq!(advised(ProblemCode::ValidationFailed).next_step(), None);
    }

    #[test]
    fn what_is_no_problem_document_is_told_apart() {
        assert!(ShownProblem::parse("{}").is_err());
        assert!(ShownProblem::parse("<html>").is_err());
        assert!(ShownProblem::parse("{\"code\":\"from-the-future\",\"new\":1}").is_ok());
    }

    #[test]
    fn causes_follow_the_message_once() {
        let source = io::Error::other("disk on fire");
        let error = CommandError::File { doing: "read", path: "x".into(), source };
        assert_eq!(chain(&error), "cannot read x: disk on fire");
    }
}
