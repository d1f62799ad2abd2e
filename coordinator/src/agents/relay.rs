//! Forwards a request to an agent through another coordinator, the *relay*.
//!
//! The relay keeps no state, and changes neither the request nor the response. To every protocol, it
//! is therefore only a slower network. See `docs/explanation/partitions.md`.

use atoll_common::http::client::{CallError, InternalClient};
use atoll_core::catalog::Catalog;
use atoll_proto::api::problem::Problem;
use atoll_proto::{CoordinatorId, error_chain};
use atoll_raft::CatalogNode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use std::borrow::Cow;
use std::time::Duration;
use tokio::time::Instant;

/// Path on the internal listener. A `PUT` of a [`RelayRequest`] returns a [`RelayResponse`].
pub const RELAY_PATH: &str = "/internal/v1/relay";

/// The relay gives up this long before its caller, or at 80 % of a short timeout. A call that the
/// caller abandons would close a connection that Raft could reuse.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);

/// A JSON request to an agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AgentRequest {
    pub(super) agent_url: String,
    path: String,
    method: AgentMethod,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum AgentMethod {
    Get,
    Put(Box<RawValue>),
    Post(Box<RawValue>),
}

/// A request that a relay is to forward.
#[derive(Debug, Serialize, Deserialize)]
pub struct RelayRequest<'a> {
    request: Cow<'a, AgentRequest>,
    timeout_ms: u32,
}

/// The result of a relay's call to the agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RelayResponse {
    Succeeded(Box<RawValue>),
    Rejected(Box<Problem>),
    TimedOut,
    /// The agent may or may not have executed the request.
    Failed {
        reason: String,
    },
}

/// Executes another coordinator's request.
pub async fn forward(node: &CatalogNode, RelayRequest { request, timeout_ms }: RelayRequest<'_>) -> RelayResponse {
    // The request will carry the cluster secret, so it must reach only a registered agent.
    let is_registered =
        node.routing_table().catalog.workers.values().any(|worker| worker.agent_url == request.agent_url);
    if !is_registered || !request.path.starts_with('/') {
        return RelayResponse::Failed { reason: "the relay's catalog has no agent at this address".to_owned() };
    }

    let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
    match request.send(node.client(), deadline).await {
        Ok(body) => RelayResponse::Succeeded(body),
        Err(CallError::Rejected { problem, .. }) => RelayResponse::Rejected(problem),
        Err(CallError::Timeout { .. }) => RelayResponse::TimedOut,
        Err(error) => RelayResponse::Failed { reason: error_chain(&error) },
    }
}

/// Returns the ID and internal base URL of every other coordinator.
pub fn relays<'a>(node: &CatalogNode, catalog: &'a Catalog) -> impl Iterator<Item = (CoordinatorId, String)> + use<'a> {
    let local_id = node.id();
    let others = catalog.coordinators.iter().filter(move |(id, _)| **id != local_id);
    others.map(|(id, other)| (*id, other.internal.clone()))
}

impl AgentRequest {
    pub fn get(agent_url: &str, path: &str) -> Self {
        Self { agent_url: agent_url.to_owned(), path: path.to_owned(), method: AgentMethod::Get }
    }

    pub fn put(agent_url: &str, path: &str, body: &impl Serialize) -> Self {
        Self { method: AgentMethod::Put(serialize(body)), ..Self::get(agent_url, path) }
    }

    pub fn post(agent_url: &str, path: &str, body: &impl Serialize) -> Self {
        Self { method: AgentMethod::Post(serialize(body)), ..Self::get(agent_url, path) }
    }

    /// Sends the request directly to the agent.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        client: &InternalClient,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let Self { agent_url, path, method } = self;
        match method {
            AgentMethod::Get => client.get(agent_url, path, deadline).await,
            AgentMethod::Put(body) => client.put(agent_url, path, body, deadline).await,
            AgentMethod::Post(body) => client.post(agent_url, path, body, deadline).await,
        }
    }

    /// Sends the request through the coordinator at the internal base URL `relay_url`.
    ///
    /// # Errors
    ///
    /// [`CallError::Rejected`] always comes from the agent. Any failure of the relay counts as a lost
    /// connection or a timeout.
    pub async fn send_via<T: DeserializeOwned>(
        &self,
        client: &InternalClient,
        relay_url: &str,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = remaining - RESPONSE_MARGIN.min(remaining / 5);
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);

        let request = RelayRequest { request: Cow::Borrowed(self), timeout_ms };
        let response = client.put(relay_url, RELAY_PATH, &request, deadline).await;

        let url = format!("{}{} through {relay_url}", self.agent_url, self.path);
        match response {
            Ok(RelayResponse::Succeeded(body)) => self.parse_response(&body),
            Ok(RelayResponse::Rejected(problem)) => Err(CallError::Rejected { url, problem }),
            Ok(RelayResponse::TimedOut) | Err(CallError::Timeout { .. }) => Err(CallError::Timeout { url }),
            Ok(RelayResponse::Failed { reason }) => Err(CallError::ConnectionLost { url, source: reason.into() }),
            Err(error) => Err(CallError::ConnectionLost { url, source: error.into() }),
        }
    }

    pub(super) fn parse_response<T: DeserializeOwned>(&self, body: &RawValue) -> Result<T, CallError> {
        let url = || format!("{}{}", self.agent_url, self.path);
        serde_json::from_str(body.get()).map_err(|_| CallError::UnexpectedResponse { url: url(), status: 200 })
    }
}

fn serialize(body: &impl Serialize) -> Box<RawValue> {
    to_raw_value(body).expect("internal messages have only string keys, so they serialize to JSON")
}
