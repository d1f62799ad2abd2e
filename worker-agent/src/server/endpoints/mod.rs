//! Finds the primary among the configured endpoints of an external server.
//!
//! Replication and failover of these servers are managed outside Atoll, for example by Patroni. The
//! agent probes each endpoint, picks the writable one, and verifies that it holds this
//! worker's data.

mod choice;
pub mod claim;
mod probe;

pub use probe::accepts_writes;

use crate::config::Endpoint;
use crate::state::worker::WorkerContext;
use atoll_proto::error_chain;
use choice::{PrimaryChoice, choose_primary};
use probe::EndpointProbe;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Timeout for probing all endpoints.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter timeout that applies once the current primary has confirmed that it is still writable.
/// The remaining probes then matter only if they reveal a newer primary.
const REMAINING_PROBES_TIMEOUT: Duration = Duration::from_secs(1);

/// No endpoint can be used. `details` lists the probe result of each endpoint.
#[derive(Debug, thiserror::Error)]
pub enum NoPrimaryError {
    /// No endpoint is both reachable and writable. This is normal during a failover.
    #[error("no endpoint accepts writes ({details})")]
    NoneWritable { details: String },
    /// None of the worker's servers is writable, and at least one endpoint was rejected.
    #[error("none of this worker's servers accepts writes, and other servers were rejected ({details})")]
    ForeignServers { details: String },
}

/// Tracks which of the configured endpoints is the primary.
#[derive(Debug)]
pub struct EndpointSelector {
    endpoints: Vec<Endpoint>,
    /// Index of the endpoint that was selected last. `None` before the first selection.
    current: Option<usize>,
    logged: LoggedEndpointState,
}

/// The conditions that were already logged, used to suppress repeated log lines.
#[derive(Debug, Default, PartialEq, Eq)]
struct LoggedEndpointState {
    choice: PrimaryChoice,
    /// True once a primary was identified only by its claim, the worker's UID in `atoll.worker`.
    claim_only: bool,
}

/// The result of probing all endpoints.
struct ProbeRound {
    choice: PrimaryChoice,
    /// A description of each endpoint's state.
    details: String,
}

impl EndpointSelector {
    pub fn new(endpoints: Vec<Endpoint>) -> Self {
        Self { endpoints, current: None, logged: LoggedEndpointState::default() }
    }

    pub fn has_multiple(&self) -> bool {
        self.endpoints.len() > 1
    }

    /// Finds the primary and points the worker's new connections at it.
    ///
    /// A sole endpoint is accepted even if it is down or read-only, because the health check
    /// reports those problems. It is still rejected if it holds other data.
    ///
    /// # Errors
    ///
    /// Fails if no acceptable endpoint is writable.
    pub async fn select_primary(&mut self, worker: &WorkerContext) -> Result<(), NoPrimaryError> {
        let ProbeRound { choice, details, .. } = self.probe_all(worker).await;
        let Some(primary) = choice.primary else {
            if !choice.rejected.is_empty() {
                return Err(NoPrimaryError::ForeignServers { details });
            }
            if self.has_multiple() {
                return Err(NoPrimaryError::NoneWritable { details });
            }
            return Ok(());
        };

        if self.current != Some(primary) {
            let endpoint = &self.endpoints[primary];
            if let Some(previous) = self.current {
                tracing::info!(
                    primary = %endpoint, previous = %self.endpoints[previous], "switching to a new primary endpoint"
                );
            } else if self.has_multiple() {
                tracing::info!(primary = %endpoint, "selected the primary endpoint");
            }
            worker.switch_server(worker.connect_options().with_endpoint(endpoint));
            self.current = Some(primary);
        }
        Ok(())
    }

    /// Probes the endpoints, and returns true if the primary is no longer the selected endpoint.
    pub async fn has_primary_changed(&mut self, worker: &WorkerContext) -> bool {
        if !self.has_multiple() {
            return false;
        }

        let round = self.probe_all(worker).await;
        round.choice.primary.is_some() && round.choice.primary != self.current
    }

    /// Probes all endpoints concurrently.
    async fn probe_all(&mut self, worker: &WorkerContext) -> ProbeRound {
        let options = worker.connect_options();
        let mut tasks = JoinSet::new();
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            let options = options.with_endpoint(endpoint);
            tasks.spawn(async move { (index, EndpointProbe::run(&options).await) });
        }

        let mut probes = BTreeMap::new();
        let mut errors = BTreeMap::new();
        let mut deadline = Instant::now() + PROBE_TIMEOUT;
        while let Ok(Some(Ok((index, probe)))) = timeout_at(deadline, tasks.join_next()).await {
            match probe {
                Ok(probe) => {
                    if self.current == Some(index) && probe.accepts_writes {
                        deadline = deadline.min(Instant::now() + REMAINING_PROBES_TIMEOUT);
                    }
                    probes.insert(index, probe);
                }
                Err(error) => drop(errors.insert(index, error_chain(&error))),
            }
        }

        let choice = choose_primary(&probes, &worker.identity(), self.current);
        let details = self.describe(&choice, &probes, &errors);
        let claim_only = choice.primary.is_some_and(|primary| probes[&primary].system_identifier.is_none());
        self.log_changes(&choice, claim_only);

        ProbeRound { choice, details }
    }

    /// Returns each endpoint's state, for an error message.
    fn describe(
        &self,
        choice: &PrimaryChoice,
        probes: &BTreeMap<usize, EndpointProbe>,
        errors: &BTreeMap<usize, String>,
    ) -> String {
        let mut details = Vec::new();
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            let detail = match (choice.rejected.get(&index), probes.get(&index), errors.get(&index)) {
                (Some(rejection), _, _) => rejection.to_string(),
                (None, Some(EndpointProbe { accepts_writes: true, .. }), _) => "accepts writes".to_owned(),
                (None, Some(_), _) => "read-only".to_owned(),
                (None, None, Some(error)) => error.clone(),
                (None, None, None) => "timed out".to_owned(),
            };
            details.push(format!("{endpoint}: {detail}"));
        }

        details.join("; ")
    }

    /// Logs newly rejected endpoints and additional primaries. Warns once if the primary is
    /// identified only by its claim.
    fn log_changes(&mut self, choice: &PrimaryChoice, claim_only: bool) {
        for (index, rejection) in &choice.rejected {
            if self.logged.choice.rejected.get(index) != Some(rejection) {
                tracing::error!(
                    server = %self.endpoints[*index],
                    reason = %rejection,
                    "rejected an endpoint that is not this worker's server"
                );
            }
        }

        if self.logged.choice.other_primaries != choice.other_primaries {
            for index in &choice.other_primaries {
                tracing::error!(server = %self.endpoints[*index], "ignoring an additional endpoint that accepts writes");
            }
        }

        if claim_only && !self.logged.claim_only {
            tracing::warn!(
                "pg_control_system() is not accessible: the server is identified only by the claim in atoll.worker"
            );
        }

        // Keep earlier rejections, so that a server is not logged again after a missed probe.
        self.logged.choice.rejected.extend(choice.rejected.clone());
        self.logged.choice.other_primaries.clone_from(&choice.other_primaries);
        self.logged.claim_only |= claim_only;
    }
}
