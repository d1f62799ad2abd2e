//! HTTP client for the worker agents' internal API.

use super::relay::AgentRequest;
use super::route_finder::RouteFinder;
use atoll_common::http::client::{CallError, InternalClient};
use atoll_core::catalog::Worker;
use atoll_proto::WorkerId;
use atoll_proto::api::archive::ArchiveStatus;
use atoll_proto::internal::agent::{
    AgentStatus, DESIRED_STATE_PATH, DesiredState, DesiredStateAck, FRESH_STATUS_PATH, KNOWN_INDEXES_QUERY,
    KNOWN_TABLES_QUERY, STATUS_PATH,
};
use atoll_proto::internal::archive::{ARCHIVE_COMMAND_PATH, ARCHIVE_STATUS_PATH, ArchiveCommand, ArchiveResponse};
use atoll_proto::internal::catalog_copy::{CATALOG_PATH, CatalogCopy, CopyStatus, StoredCatalog};
use atoll_proto::internal::index::{
    CANDIDATES_PATH, CATCH_UP_PATH, CandidateRequest, CandidateResponse, CatchUpRequest, StatisticsRequest,
    StatisticsResponse, TERM_STATISTICS_PATH,
};
use atoll_proto::internal::moves::{MOVE_PATH, MoveCommand, MoveResponse};
use atoll_proto::internal::namespace_usage::{NAMESPACE_USAGE_PATH, UsageRequest, UsageResponse};
use atoll_proto::internal::replication::{MemberReport, STATE_UPDATE_PATH, StateUpdate};
use atoll_proto::internal::server_issue::{ISSUES_PATH, ServerIssue};
use atoll_proto::internal::sql_access::{GROUP_REMOVAL_PATH, GroupRemoval, SQL_ACCESS_PATH, SqlAccessAck};
use atoll_raft::CatalogNode;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

/// Sends requests to worker agents, addressed by base URL. Clones share a connection pool.
///
/// Every method returns a [`CallError`] if the request fails or its deadline passes.
#[derive(Clone)]
pub struct AgentClient {
    client: InternalClient,
    /// `None` if the client uses only direct links.
    route_finder: Option<RouteFinder>,
}

impl AgentClient {
    /// Creates a client that uses only direct links, and so observes this coordinator's own reachability.
    pub fn new(client: InternalClient) -> Self {
        Self { client, route_finder: None }
    }

    /// Creates a client for control tasks. If a link is broken, it relays [`Self::status`], desired
    /// states, and the requests for moves and archives.
    pub fn with_relays(node: &CatalogNode) -> Self {
        Self { client: node.client().clone(), route_finder: Some(RouteFinder::new(node.clone())) }
    }

    /// Returns the agent's current status, including that of its PostgreSQL server.
    pub async fn status(&self, agent_url: &str, deadline: Instant) -> Result<AgentStatus, CallError> {
        self.send(AgentRequest::get(agent_url, STATUS_PATH), deadline).await
    }

    /// Like [`Self::status`], but the tables and the indexes are sent only if they differ from those of `previous`.
    async fn status_since(
        &self,
        agent_url: &str,
        previous: Option<&AgentStatus>,
        deadline: Instant,
    ) -> Result<AgentStatus, CallError> {
        let Some(known) = previous else { return self.status(agent_url, deadline).await };

        let tables = known.tables_id.map(|id| format!("{KNOWN_TABLES_QUERY}{id}"));
        let indexes = known.indexes_id.map(|id| format!("{KNOWN_INDEXES_QUERY}{id}"));
        let parameters: Vec<String> = tables.into_iter().chain(indexes).collect();

        let path = format!("{STATUS_PATH}?{}", parameters.join("&"));
        let mut status: AgentStatus = self.client.get(agent_url, &path, deadline).await?;

        if known.tables_id.is_some() && status.tables_id == known.tables_id {
            status.tables.clone_from(&known.tables);
        }
        if known.indexes_id.is_some() && status.indexes_id == known.indexes_id {
            status.quantized_indexes.clone_from(&known.quantized_indexes);
            status.text_indexes.clone_from(&known.text_indexes);
        }

        Ok(status)
    }

    /// Like [`Self::status`], but verifies that the agent belongs to the worker `id`. If it does not,
    /// the next request resolves the address and connects again.
    ///
    /// An agent with the worker's name is no error, because it may be a replacement that has not been
    /// admitted yet. Unchanged table statistics are taken from `previous`, an earlier result of this method.
    pub async fn worker_status(
        &self,
        id: WorkerId,
        worker: &Worker,
        previous: Option<&AgentStatus>,
        deadline: Instant,
    ) -> Result<AgentStatus, CallError> {
        let status = self.status_since(&worker.agent_url, previous, deadline).await?;
        if status.worker == Some(id) {
            return Ok(status);
        }

        self.client.forget_peer(&worker.agent_url);
        if status.name == worker.name {
            return Ok(status);
        }

        let reason = format!("the address leads to the agent of worker {}", status.name);
        Err(CallError::Unreachable { url: worker.agent_url.clone(), source: reason.into() })
    }

    /// Makes the agent recount the rows of its changed tables, and returns its status.
    pub async fn fresh_status(&self, agent_url: &str, deadline: Instant) -> Result<AgentStatus, CallError> {
        self.client.get(agent_url, FRESH_STATUS_PATH, deadline).await
    }

    /// Requests the sizes of the namespaces that may have reached their quota.
    pub async fn namespace_usage(
        &self,
        agent_url: &str,
        request: &UsageRequest,
        deadline: Instant,
    ) -> Result<UsageResponse, CallError> {
        self.client.post(agent_url, NAMESPACE_USAGE_PATH, request, deadline).await
    }

    /// Requests a search's candidates from the agent's indexes.
    pub async fn candidates(
        &self,
        agent_url: &str,
        request: &CandidateRequest,
        deadline: Instant,
    ) -> Result<CandidateResponse, CallError> {
        self.client.post_binary(agent_url, CANDIDATES_PATH, request, deadline).await
    }

    /// Requests the positions and term statistics of the agent's text indexes.
    pub async fn term_statistics(
        &self,
        agent_url: &str,
        request: &StatisticsRequest,
        deadline: Instant,
    ) -> Result<StatisticsResponse, CallError> {
        self.client.post_binary(agent_url, TERM_STATISTICS_PATH, request, deadline).await
    }

    /// Waits until the index of one of the agent's tables has caught up.
    pub async fn catch_up(
        &self,
        agent_url: &str,
        request: &CatchUpRequest,
        deadline: Instant,
    ) -> Result<(), CallError> {
        self.client.post_binary(agent_url, CATCH_UP_PATH, request, deadline).await
    }

    /// Makes the agent check for schema drift, and returns all known problems of its server. The
    /// agent waits up to 1 s for the check, so a slower check's findings are not included.
    pub async fn issues(&self, agent_url: &str, deadline: Instant) -> Result<Vec<ServerIssue>, CallError> {
        self.client.get(agent_url, ISSUES_PATH, deadline).await
    }

    /// Sends the desired state and waits until the agent has applied it to its server.
    ///
    /// After an error or cancellation, the state may or may not have been applied. The request is
    /// idempotent, so it is safe to retry.
    pub async fn put_desired_state(
        &self,
        agent_url: &str,
        desired: &DesiredState,
        deadline: Instant,
    ) -> Result<DesiredStateAck, CallError> {
        self.send(AgentRequest::put(agent_url, DESIRED_STATE_PATH, desired), deadline).await
    }

    /// Offers the agent a copy of the catalog, and returns the position of the copy that it then stores.
    /// Without a `copy`, the request changes nothing.
    pub async fn put_catalog_copy(
        &self,
        agent_url: &str,
        copy: Option<&CatalogCopy>,
        deadline: Instant,
    ) -> Result<CopyStatus, CallError> {
        self.client.put(agent_url, CATALOG_PATH, &copy, deadline).await
    }

    /// Returns the agent's copy of the catalog.
    pub async fn stored_catalog(&self, agent_url: &str, deadline: Instant) -> Result<StoredCatalog, CallError> {
        self.client.get(agent_url, CATALOG_PATH, deadline).await
    }

    /// Sends the desired state and waits until the agent has applied its SQL logins. Idempotent.
    pub async fn put_sql_access(
        &self,
        agent_url: &str,
        desired: &DesiredState,
        deadline: Instant,
    ) -> Result<SqlAccessAck, CallError> {
        self.send(AgentRequest::put(agent_url, SQL_ACCESS_PATH, desired), deadline).await
    }

    /// Reports the removal of the agent's group, and waits until it has revoked its SQL logins. Idempotent.
    pub async fn report_group_removal(
        &self,
        agent_url: &str,
        removal: &GroupRemoval,
        deadline: Instant,
    ) -> Result<(), CallError> {
        self.send(AgentRequest::post(agent_url, GROUP_REMOVAL_PATH, removal), deadline).await
    }

    /// Sends the agent a command to execute one step of a shard move.
    ///
    /// After an error or cancellation, the step may or may not have run. The request is idempotent,
    /// so it is safe to retry.
    pub async fn send_move_command(
        &self,
        agent_url: &str,
        command: &MoveCommand,
        deadline: Instant,
    ) -> Result<MoveResponse, CallError> {
        self.send(AgentRequest::put(agent_url, MOVE_PATH, command), deadline).await
    }

    /// Makes the agent read its repository, and returns the state of its group's archive.
    pub async fn archive_status(&self, agent_url: &str, deadline: Instant) -> Result<ArchiveStatus, CallError> {
        self.send(AgentRequest::get(agent_url, ARCHIVE_STATUS_PATH), deadline).await
    }

    /// Sends a primary's agent a command for a base backup or a restore point.
    pub async fn send_archive_command(
        &self,
        agent_url: &str,
        command: &ArchiveCommand,
        deadline: Instant,
    ) -> Result<ArchiveResponse, CallError> {
        self.send(AgentRequest::post(agent_url, ARCHIVE_COMMAND_PATH, command), deadline).await
    }

    /// Sends the agent its group's replication state and returns the member's report. Idempotent.
    pub async fn send_state_update(
        &self,
        agent_url: &str,
        update: &StateUpdate,
        deadline: Instant,
    ) -> Result<MemberReport, CallError> {
        self.client.put(agent_url, STATE_UPDATE_PATH, update, deadline).await
    }

    /// Returns the member's report, even if it has no replication state yet.
    pub async fn member_report(&self, agent_url: &str, deadline: Instant) -> Result<MemberReport, CallError> {
        self.send(AgentRequest::get(agent_url, STATE_UPDATE_PATH), deadline).await
    }

    async fn send<T: DeserializeOwned>(&self, request: AgentRequest, deadline: Instant) -> Result<T, CallError> {
        let Some(route_finder) = &self.route_finder else { return request.send(&self.client, deadline).await };

        let body = Box::pin(route_finder.send(&request, deadline)).await?;
        request.parse_response(&body)
    }
}
