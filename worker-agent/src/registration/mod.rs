//! Registers the worker with a coordinator periodically.
//!
//! Each registration is also a heartbeat. The response carries the desired state (the collections
//! and shards that the server must hold), so a lost push from the coordinator is repaired here.
//! Standbys register too, because coordinators have no other source for their addresses.

pub mod client;

use crate::registration::client::RegistrationError;
use crate::replication::GroupMember;
use crate::schema::apply::SchemaApplier;
use crate::state::identity::ClusterMembership;
use crate::state::worker::{ServerState, WorkerContext};
use atoll_common::http::client::InternalClient;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::error_chain;
use atoll_proto::internal::agent::{
    PostgresAddress, PostgresInfo, RegistrationRequest, RegistrationResponse, WorkerRegistration,
};
use atoll_proto::internal::version::MemberVersion;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The delay after every coordinator has failed once, or while there is no server information to
/// register.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay between a failed attempt and the attempt at the next coordinator.
const NEXT_COORDINATOR_DELAY: Duration = Duration::from_millis(100);

/// Registers the worker periodically until `stop` is cancelled. After a failure, the next attempt
/// goes to the next coordinator.
pub async fn run_registration_loop(
    worker: Arc<WorkerContext>,
    applier: Arc<SchemaApplier>,
    member: Option<Arc<GroupMember>>,
    stop: CancellationToken,
) {
    let http_client = InternalClient::new(&worker.credentials.cluster_secret, worker.credentials.peer_tls.clone());
    let mut registrar = WorkerRegistrar {
        worker,
        applier,
        member,
        http_client,
        coordinator_index: 0,
        consecutive_failures: 0,
        has_registered: false,
        last_logged_error: String::new(),
        unanswered: FailureStreak::default(),
    };
    let mut server_state = registrar.worker.server.watch();
    let mut connect_options = registrar.worker.watch_connect_options();

    loop {
        let delay = tokio::select! {
            delay = registrar.attempt(&mut server_state) => delay,
            () = stop.cancelled() => return,
        };

        tokio::select! {
            _ = tokio::time::sleep(delay) => {}
            // Coordinators cannot reach the server until they have its new address.
            _ = connect_options.changed() => {}
            // A server that was promoted to primary needs the desired state at once.
            _ = server_state.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

/// The state of the registration loop.
struct WorkerRegistrar {
    worker: Arc<WorkerContext>,
    applier: Arc<SchemaApplier>,
    /// The worker's failover logic. `None` for an external server.
    member: Option<Arc<GroupMember>>,
    http_client: InternalClient,
    /// The index in the worker's coordinator URLs for the next attempt.
    coordinator_index: usize,
    consecutive_failures: usize,
    /// Whether this process has registered successfully at least once.
    has_registered: bool,
    /// Suppresses repeated log lines. Empty after a success.
    last_logged_error: String,
    /// The attempts that no coordinator has answered since the last success.
    unanswered: FailureStreak,
}

impl WorkerRegistrar {
    /// Waits until the server is ready or a standby, then registers with one coordinator. Returns
    /// the delay before the next attempt.
    async fn attempt(&mut self, server_state: &mut watch::Receiver<ServerState>) -> Duration {
        let can_register = |state: &ServerState| matches!(state, ServerState::Ready(_) | ServerState::Standby);
        let state = server_state.wait_for(can_register).await.map(|state| state.clone());
        if let Ok(ServerState::Ready(_)) = state
            && let Err(error) = self.applier.load_catalog_from_server().await
        {
            // The applier repeats this before it changes anything.
            tracing::debug!(error = error_chain(&error), "failed to read the server's copy of the catalog");
        }

        let Some(request) = state.ok().and_then(|state| self.build_request(&state)) else {
            return RETRY_DELAY;
        };

        let urls = self.worker.coordinator_urls();
        let url = urls[self.coordinator_index % urls.len()].clone();
        let started_at = Instant::now();
        let result = client::register(&self.http_client, &url, &request).await;

        match result.and_then(|response| self.check_cluster_id(response)) {
            Ok(response) => {
                self.consecutive_failures = 0;
                self.unanswered.reset();

                let is_in_quorum = response.is_in_quorum;
                self.handle_response(&url, response).await;
                if !is_in_quorum {
                    self.coordinator_index = (self.coordinator_index + 1) % urls.len();
                    return RETRY_DELAY.min(self.worker.config.poll_interval());
                }

                self.worker.renew_membership_lease(started_at);
                self.worker.config.poll_interval()
            }
            Err(error) => {
                if let RegistrationError::Rejected(problem) = &error
                    && problem.code == ProblemCode::WorkerRemoved
                {
                    self.worker.mark_removed();
                }

                self.coordinator_index = (self.coordinator_index + 1) % urls.len();
                self.consecutive_failures += 1;
                self.log_failed_attempt(&url, &error);
                self.retry_delay(&error)
            }
        }
    }

    fn check_cluster_id(&self, response: RegistrationResponse) -> Result<RegistrationResponse, RegistrationError> {
        match self.worker.membership() {
            Some(membership) if membership.cluster_id != response.cluster_id => {
                Err(RegistrationError::ClusterMismatch {
                    coordinator_cluster: response.cluster_id,
                    worker_cluster: membership.cluster_id,
                })
            }
            Some(_) | None => Ok(response),
        }
    }

    fn build_request(&self, state: &ServerState) -> Option<RegistrationRequest> {
        let server_info = self.server_info(state)?;
        let config = &self.worker.config;
        let connect_options = self.worker.connect_options();
        let host = config.advertised_host(&connect_options.host);

        let worker = WorkerRegistration {
            uid: self.worker.uid(),
            name: config.name.clone(),
            group: config.group.clone(),
            mode: config.mode,
            agent_url: config.agent_url(),
            postgres: PostgresAddress {
                host: host.to_owned(),
                port: connect_options.port,
                database: config.postgres.database.clone(),
            },
            pooler: config.postgres.pooler_address(host),
            server_info,
            capacity: config.capacity,
            location: config.location(),
            incarnation: self.member.as_ref().map(|member| member.incarnation()),
            follows_primary: !config.postgres.endpoints.is_empty(),
            archives: config.archive.is_some(),
            agent_version: MemberVersion::current(),
        };

        let cluster_id = self.worker.membership().map(|membership| membership.cluster_id);
        // Coordinators omit the catalog for a version that is reported as applied.
        let applied_version =
            self.worker.status.applied_version().filter(|applied| !self.applier.lacks_catalog_copy(*applied));
        Some(RegistrationRequest {
            cluster_id,
            applied_version,
            wal: self.worker.status.wal.report().filter(|_| matches!(state, ServerState::Ready(_))),
            stored_catalog: self.worker.catalog.position(),
            worker,
        })
    }

    /// Returns the server information to register, or `None` if there is none.
    ///
    /// A server that is a standby, or that must not start yet, cannot be queried, so its last
    /// persisted information is used. Such a member must still register: after an address change,
    /// coordinators cannot send it the replication state until they have the new address.
    fn server_info(&self, state: &ServerState) -> Option<PostgresInfo> {
        match state {
            ServerState::Ready(server_info) => {
                let server_info = server_info.to_postgres_info();
                // Persist first, because the coordinator may accept the registration even if the
                // response is lost. A failure, such as a full disk, must not prevent the
                // registration.
                if let Err(error) = self.worker.save_server_info(server_info.clone()) {
                    tracing::debug!(error = error_chain(&error), "failed to persist the server information");
                }
                Some(server_info)
            }
            ServerState::Standby => self.worker.identity().server_info,
            ServerState::Down { .. } | ServerState::Rejected { .. } => None,
        }
    }

    /// Persists the cluster membership and the catalog, and starts applying the desired state.
    async fn handle_response(&mut self, url: &str, response: RegistrationResponse) {
        let RegistrationResponse { cluster_id, worker, group, desired, stanza, coordinators, is_in_quorum: _ } =
            response;

        // Only a primary receives a stanza.
        let is_primary = stanza.is_some();
        if let Some(member) = self.member.as_ref().filter(|_| is_primary)
            && let Err(error) = member.replica.mark_used()
        {
            tracing::error!(error = error_chain(&error), "failed to mark the data directory as used");
            return;
        }

        // A new standby's server is writable until its first replication state arrives. It must not be
        // provisioned, not even by a late request that was meant for a primary at this address.
        if !is_primary && self.member.as_ref().is_some_and(|member| !member.has_replication_state()) {
            self.worker.set_passive(true);
        }

        let membership = ClusterMembership { cluster_id: cluster_id.clone(), worker, group };
        if let Err(error) = self.worker.save_membership(membership) {
            tracing::error!(error = error_chain(&error), "failed to persist the cluster membership");
            return;
        }
        if let Err(error) = self.worker.store_catalog(desired.catalog.as_ref()).await {
            // The next registration shows the coordinator that its catalog is outdated.
            tracing::debug!(coordinator = url, %error, "ignoring the response to a registration");
            return;
        }

        if let Err(error) = self.worker.save_coordinators(coordinators) {
            tracing::debug!(error = error_chain(&error), "failed to persist the coordinators' URLs");
        }

        if !self.has_registered || !self.last_logged_error.is_empty() {
            tracing::info!(coordinator = url, cluster_id, worker = worker.0, group = group.0, "registered");
        }
        if let Some(stanza) = stanza {
            self.worker.stanza.get_or_init(|| stanza);
        }

        self.has_registered = true;
        self.last_logged_error.clear();
        self.worker.indexes.set_desired(&desired);

        // Apply in the background, so that slow DDL does not delay the next heartbeat. If the
        // applier is busy, the next response carries the state again. A standby receives its schema
        // through replication.
        if !self.worker.is_passive() && !self.applier.is_busy() {
            let applier = Arc::clone(&self.applier);
            // The applier logs and records its own errors.
            tokio::spawn(async move { applier.apply(desired).await });
        }
    }

    fn log_failed_attempt(&mut self, url: &str, error: &RegistrationError) {
        let message = error.to_string();
        match error {
            RegistrationError::Unreachable { .. } | RegistrationError::UnexpectedResponse { .. } => {
                log_failure!(self.unanswered, message, coordinator = url, "not registered");
            }
            _ if self.last_logged_error == message => {}
            // A retryable rejection, such as during a coordinator's startup or an election, is
            // routine.
            RegistrationError::Rejected(problem) if problem.retryable => {
                tracing::info!(coordinator = url, reason = problem.detail, "not registered yet");
            }
            RegistrationError::Rejected(problem) if problem.code == ProblemCode::RouteNotFound => {
                let reason = "this is the client address: set `coordinators` to `server.internal_listen`";
                tracing::error!(coordinator = url, reason, "registration rejected");
            }
            RegistrationError::Rejected(problem) => {
                tracing::error!(
                    coordinator = url, code = %problem.code, reason = problem.detail, "registration rejected"
                );
            }
            RegistrationError::ClusterMismatch { coordinator_cluster, worker_cluster } => {
                tracing::error!(
                    coordinator = url,
                    coordinator_cluster,
                    worker_cluster,
                    "the coordinator belongs to another cluster"
                );
            }
        }

        self.last_logged_error = message;
    }

    /// Returns the delay before the attempt that follows a failed one.
    fn retry_delay(&self, error: &RegistrationError) -> Duration {
        let all_attempted = self.consecutive_failures.is_multiple_of(self.worker.coordinator_urls().len());
        if !all_attempted {
            return NEXT_COORDINATOR_DELAY;
        }

        match error {
            RegistrationError::ClusterMismatch { .. } => self.worker.config.poll_interval(),
            RegistrationError::Rejected(problem) if !problem.retryable => self.worker.config.poll_interval(),
            RegistrationError::Rejected(_)
            | RegistrationError::Unreachable { .. }
            | RegistrationError::UnexpectedResponse { .. } => RETRY_DELAY,
        }
    }
}
