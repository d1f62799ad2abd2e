//! Sends the agent's restore reports to the coordinators, and publishes their instructions.

use crate::config::AgentConfig;
use crate::config::credentials::AgentCredentials;
use atoll_common::http::client::{CallError, InternalClient};
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::error_chain;
use atoll_proto::internal::restore::{RESTORE_PATH, RecoveryJob, RestoreInstruction, RestoreReport, SchemaRepairs};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between a failed report and the attempt at the next coordinator.
const NEXT_COORDINATOR_DELAY: Duration = Duration::from_millis(100);

/// An instruction to recover a stanza, and possibly to activate it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RestoreCommand {
    pub(super) job: RecoveryJob,
    /// `None` until the coordinators have decided to activate the recovered data.
    pub(super) repairs: Option<SchemaRepairs>,
}

/// The connection to the coordinators. A repeated instruction does not notify the watchers.
pub(super) struct Reporter<'a> {
    coordinators: &'a [String],
    client: InternalClient,
    /// The attempt that last requested a listing.
    listings: watch::Sender<Option<String>>,
    commands: watch::Sender<Option<RestoreCommand>>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(config: &'a AgentConfig, credentials: &AgentCredentials) -> Self {
        Self {
            coordinators: &config.coordinators,
            client: InternalClient::new(&credentials.cluster_secret, credentials.peer_tls.clone()),
            listings: watch::Sender::new(None),
            commands: watch::Sender::new(None),
        }
    }

    pub(super) fn watch_listings(&self) -> watch::Receiver<Option<String>> {
        self.listings.subscribe()
    }

    pub(super) fn watch_commands(&self) -> watch::Receiver<Option<RestoreCommand>> {
        self.commands.subscribe()
    }

    /// Sends the current report every second, until a coordinator responds that no restore concerns
    /// this worker. After a failure, the next report goes to the next coordinator.
    pub(super) async fn report_until_initialize(&self, report: &watch::Sender<RestoreReport>) {
        let mut index = 0;
        let mut failures = FailureStreak::default();
        let mut has_logged_wait = false;

        loop {
            let url = self.coordinators[index].trim_end_matches('/');
            let body = report.borrow().clone();
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            let result: Result<RestoreInstruction, CallError> =
                self.client.post(url, RESTORE_PATH, &body, deadline).await;

            match result {
                Ok(RestoreInstruction::Initialize) => return,
                Ok(RestoreInstruction::List { attempt }) => publish(&self.listings, attempt),
                Ok(RestoreInstruction::Recover(job)) => publish(&self.commands, RestoreCommand { job, repairs: None }),
                Ok(RestoreInstruction::Activate { job, repairs }) => {
                    publish(&self.commands, RestoreCommand { job, repairs: Some(repairs) });
                }
                Ok(RestoreInstruction::Wait) => {
                    if !std::mem::replace(&mut has_logged_wait, true) {
                        tracing::info!(coordinator = url, "waiting for the coordinators' next restore instruction");
                    }
                }
                Err(error) => {
                    // A coordinator that is starting or has no leader yet is routine.
                    if !matches!(&error, CallError::Rejected { problem, .. } if problem.retryable) {
                        log_failure!(failures, error_chain(&error), "waiting for a coordinator before initdb");
                    } else if failures.record(&error_chain(&error), Instant::now().into_std()).is_some() {
                        tracing::info!(reason = error_chain(&error), "waiting for a coordinator before initdb");
                    }

                    index = (index + 1) % self.coordinators.len();
                    tokio::time::sleep(if index == 0 { REPORT_INTERVAL } else { NEXT_COORDINATOR_DELAY }).await;
                    continue;
                }
            }

            failures.reset();
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Stores `value`, and notifies the watchers if it is new.
fn publish<T: PartialEq>(sender: &watch::Sender<Option<T>>, value: T) {
    sender.send_if_modified(|current| {
        let is_new = current.as_ref() != Some(&value);
        *current = Some(value);
        is_new
    });
}
