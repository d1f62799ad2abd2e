//! Proposes catalog commands: directly if this coordinator is the leader, and otherwise by
//! forwarding them to the leader, at most one hop. If there is no leader, a proposal waits for one
//! until its deadline.

use super::node::{CatalogNode, LeaderLocation};
use atoll_common::http::client::CallError;
use atoll_core::catalog::{CatalogCommand, CommandEnvelope, CommandOutcome, FORMAT};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::version::MIN_PROTOCOL;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Internal endpoint that takes a `POST` of [`ForwardedCommand`] and returns [`CommittedCommand`].
pub const PROPOSE_PATH: &str = "/internal/v1/catalog/propose";

/// Delay before retrying a proposal after a leader change.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A command that a follower forwards to the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ForwardedCommand {
    pub envelope: CommandEnvelope,
    /// The time left until the follower's deadline.
    pub timeout_ms: u64,
}

/// The result of a command that was committed and applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CommittedCommand {
    /// The state machine's result, which may be a rejection.
    pub outcome: CommandOutcome,
    /// The index of the command's log entry.
    pub index: u64,
}

/// The reason why a command is not known to have been committed.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// No leader was available before the deadline. The command was not applied and can be retried.
    #[error("the catalog has no leader")]
    NoLeader,
    /// The deadline passed or the leader was lost after the command was sent. The command may have
    /// been committed, or may still be.
    #[error("the outcome is unknown: the leader did not respond in time")]
    OutcomeUnknown,
    /// This coordinator is shutting down. The command was not applied.
    #[error("this coordinator is shutting down")]
    Stopped,
    /// The leader rejected the command, for example because it runs an older version or its catalog is
    /// outdated. Also returned if it runs a newer version and its response cannot be parsed.
    #[error("the leader rejected the command")]
    Rejected(#[source] Box<Problem>),
}

/// The result of one attempt to propose a command.
enum AttemptOutcome {
    Committed(CommittedCommand),
    /// The command was not committed, because the target is unreachable or no longer the leader.
    NotLeader,
    /// The command may or may not have been committed.
    Unknown,
    Failed(ProposeError),
}

impl CatalogNode {
    /// Proposes a command. Once it is committed, waits up to the deadline for it to be applied
    /// locally, so that the caller can read its own write.
    ///
    /// The command is retried if the leader changes. That is safe because commands are idempotent:
    /// they declare a desired state, or identify exactly the object that they apply to.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. After [`ProposeError::OutcomeUnknown`], or if the future is cancelled,
    /// the command may or may not take effect.
    pub async fn propose(&self, command: CatalogCommand, deadline: Instant) -> Result<CommittedCommand, ProposeError> {
        self.check_allowed(&command).await?;

        let envelope = CommandEnvelope::new(command);
        let started = Instant::now();
        let mut may_have_committed = false;

        loop {
            if self.metrics().running_state.is_err() {
                return Err(if may_have_committed { ProposeError::OutcomeUnknown } else { ProposeError::Stopped });
            }
            let Some(leader) = self.wait_for_leader(deadline, |_| true).await else {
                return Err(if may_have_committed { ProposeError::OutcomeUnknown } else { ProposeError::NoLeader });
            };

            let attempt = tokio::select! {
                biased;
                attempt = self.propose_once(&leader, &envelope, deadline) => attempt,
                // A hung or partitioned leader may never respond, so give up on it once another is
                // elected.
                Some(_) = self.wait_for_leader(deadline, |current| *current != leader) => AttemptOutcome::Unknown,
            };

            match attempt {
                AttemptOutcome::Committed(committed) => {
                    self.record_commit_latency(&leader, started);
                    self.wait_for_applied(committed.index, deadline).await;
                    return Ok(committed);
                }
                AttemptOutcome::Failed(error) => return Err(error),
                AttemptOutcome::NotLeader => {}
                AttemptOutcome::Unknown => may_have_committed = true,
            }

            let retry_at = Instant::now() + PROPOSE_RETRY_DELAY;
            if retry_at >= deadline {
                return Err(if may_have_committed { ProposeError::OutcomeUnknown } else { ProposeError::NoLeader });
            }
            sleep_until(retry_at).await;
        }
    }

    /// Waits until this coordinator has applied every command that was committed before the call.
    /// Acts as a read barrier, since the local catalog may lag behind what a client has seen on
    /// another coordinator.
    ///
    /// # Errors
    ///
    /// Fails if a no-op command cannot be committed and applied by the deadline.
    pub async fn catch_up(&self, deadline: Instant) -> Result<(), ProposeError> {
        let index = self.propose(CatalogCommand::CatchUp, deadline).await?.index;
        if *self.shared().applied.index.borrow() < index {
            return Err(ProposeError::OutcomeUnknown);
        }

        self.shared().caught_up.store(true, Ordering::Release);
        Ok(())
    }

    /// Returns true if [`Self::catch_up`] has succeeded since startup. Until then, the local
    /// catalog may lack changes that were committed while this coordinator was down.
    pub fn has_caught_up(&self) -> bool {
        self.shared().caught_up.load(Ordering::Acquire)
    }

    /// Proposes a command that a follower forwarded.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if this coordinator is not the leader, or has lost its quorum.
    /// The command is not forwarded again; the follower retries instead.
    pub async fn propose_forwarded(&self, forwarded: ForwardedCommand) -> Result<CommittedCommand, ProposeError> {
        if forwarded.envelope.format > FORMAT {
            // The command might parse, but once in the log it would abort every coordinator that
            // runs this version.
            let detail = "the leader runs an older version that does not support this command: upgrade it first";
            return Err(ProposeError::Rejected(Problem::new(ProblemCode::MalformedJson, detail).into()));
        }

        let deadline = Instant::now() + Duration::from_millis(forwarded.timeout_ms);
        self.propose_without_forwarding(forwarded.envelope, deadline).await
    }

    /// Like [`Self::propose`], for a decision that rests on this leader's own observations. A deposed
    /// leader was probably partitioned, so its decisions must not reach its successor.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if this coordinator is not the leader, or has lost its quorum.
    pub async fn propose_as_leader(
        &self,
        command: CatalogCommand,
        deadline: Instant,
    ) -> Result<CommittedCommand, ProposeError> {
        let started = Instant::now();
        let committed = self.propose_without_forwarding(CommandEnvelope::new(command), deadline).await?;

        self.record_commit_latency(&LeaderLocation::Local, started);
        self.wait_for_applied(committed.index, deadline).await;
        Ok(committed)
    }

    async fn propose_without_forwarding(
        &self,
        envelope: CommandEnvelope,
        deadline: Instant,
    ) -> Result<CommittedCommand, ProposeError> {
        if self.leader() != Some(LeaderLocation::Local) {
            return Err(ProposeError::NoLeader);
        }
        self.check_allowed(&envelope.command).await?;

        match propose_local(self, envelope, deadline).await {
            AttemptOutcome::Committed(committed) => Ok(committed),
            AttemptOutcome::NotLeader => Err(ProposeError::NoLeader),
            AttemptOutcome::Unknown => Err(ProposeError::OutcomeUnknown),
            AttemptOutcome::Failed(error) => Err(error),
        }
    }

    /// Waits until the log entry at `index` has been applied locally. Returns without an error at
    /// the deadline, because the entry is committed regardless.
    pub async fn wait_for_applied(&self, index: u64, deadline: Instant) {
        let mut applied = self.shared().applied.index.clone();
        // An error means that the deadline passed or Raft stopped. Either way, stop waiting.
        let _ = timeout_at(deadline, applied.wait_for(|applied| *applied >= index)).await;
    }

    /// Rejects a change that a member could not read, and any while the workers may have a newer catalog.
    async fn check_allowed(&self, command: &CatalogCommand) -> Result<(), ProposeError> {
        let format = command.format();
        if format > MIN_PROTOCOL
            && let Some(member) =
                self.routing_table().catalog.find_outdated_member(format, &self.coordinator_versions())
        {
            let detail = format!("{member} is down, or runs a release without this feature: upgrade it first");
            return Err(ProposeError::Rejected(Problem::invalid("", detail).into()));
        }

        if command.is_allowed_while_outdated() {
            return Ok(());
        }
        self.comparison().check_current().await.map_err(ProposeError::Rejected)
    }

    fn record_commit_latency(&self, leader: &LeaderLocation, started: Instant) {
        let Some(observer) = self.shared().commit_observer.get() else { return };

        let role = if *leader == LeaderLocation::Local { "leader" } else { "follower" };
        observer(role, started.elapsed());
    }

    async fn propose_once(
        &self,
        leader: &LeaderLocation,
        envelope: &CommandEnvelope,
        deadline: Instant,
    ) -> AttemptOutcome {
        match leader {
            LeaderLocation::Local => propose_local(self, envelope.clone(), deadline).await,
            LeaderLocation::Remote(member) => self.propose_remote(&member.internal, envelope, deadline).await,
        }
    }

    async fn propose_remote(
        &self,
        internal_url: &str,
        envelope: &CommandEnvelope,
        deadline: Instant,
    ) -> AttemptOutcome {
        let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis() as u64;
        let forwarded = ForwardedCommand { envelope: envelope.clone(), timeout_ms };

        match self.client().forward(internal_url, PROPOSE_PATH, &forwarded, deadline).await {
            Ok(committed) => AttemptOutcome::Committed(committed),
            Err(CallError::Rejected { problem, .. }) if problem.code == ProblemCode::NoLeader => {
                AttemptOutcome::NotLeader
            }
            Err(CallError::Rejected { problem, .. }) if problem.code == ProblemCode::WriteOutcomeUnknown => {
                AttemptOutcome::Unknown
            }
            // The request is well-formed, so the leader's version must predate this command.
            Err(CallError::Rejected { problem, .. }) if problem.code == ProblemCode::MalformedJson => {
                let detail = "the leader runs an older version that does not support this change: upgrade it first";
                AttemptOutcome::Failed(ProposeError::Rejected(Problem::new(ProblemCode::NoLeader, detail).into()))
            }
            Err(CallError::Rejected { problem, .. }) => AttemptOutcome::Failed(ProposeError::Rejected(problem)),
            // The command was committed, but this version cannot parse the outcome. A retry would
            // get the same response.
            Err(CallError::UnexpectedResponse { status: 200, url }) => {
                let detail = format!(
                    "the leader runs a different version and its response could not be parsed, so the \
                     change may have been applied: upgrade this coordinator (response from {url})"
                );
                let problem = Problem::new(ProblemCode::WriteOutcomeUnknown, detail);
                AttemptOutcome::Failed(ProposeError::Rejected(problem.into()))
            }
            Err(error) if error.may_have_taken_effect() => AttemptOutcome::Unknown,
            Err(_) => AttemptOutcome::NotLeader,
        }
    }
}

async fn propose_local(node: &CatalogNode, mut envelope: CommandEnvelope, deadline: Instant) -> AttemptOutcome {
    debug_assert!(envelope.format <= FORMAT, "a newer command in the log would abort this process");

    envelope.timeline = Some(node.shared().timeline);
    envelope.unix_ms = Some(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64);

    let (responder, receiver) = ProgressResponder::complete_only();
    let queued = timeout_at(deadline, node.raft().client_write_ff(envelope, Some(responder))).await;
    let Ok(Ok(())) = queued else { return AttemptOutcome::Unknown };

    // The receiver outlives a cancelled caller, because openraft logs a warning if it cannot respond.
    let Ok(Ok(Ok(result))) = timeout_at(deadline, tokio::spawn(receiver)).await else {
        // The deadline passed or Raft stopped, possibly after the entry was sent.
        return AttemptOutcome::Unknown;
    };

    match result {
        Ok(response) => {
            AttemptOutcome::Committed(CommittedCommand { outcome: response.data, index: response.log_id.index })
        }
        // Also returned by a leader that has no recent acknowledgement from a quorum.
        Err(ClientWriteError::ForwardToLeader(_)) => AttemptOutcome::NotLeader,
        // A new leader overwrote the entry here, but a later one may still commit another node's copy.
        Err(ClientWriteError::LogEntryDiscarded(_)) => AttemptOutcome::Unknown,
        Err(error @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_))) => {
            unreachable!("a catalog command changes no membership and has no precondition: {error}")
        }
    }
}
