//! Sends Raft RPCs to the other coordinators, as JSON over HTTP.
//!
//! Every message names its target cluster and member, so that the receiver can reject a misdirected
//! one. Raft itself would accept it.
//!
//! A member gets no heartbeats while log entries or a snapshot fail to reach it. A link with a wrong
//! MTU passes only heartbeats, which would keep a leader in office that cannot commit anything.

use super::types::{LogId, RaftMember, Snapshot, SnapshotMeta, TypeConfig, Vote};
use atoll_common::http::client::{CallError, InternalClient};
use atoll_proto::internal::replication::FailoverTiming;
use openraft::errors::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{OptionalSend, RaftNetworkFactory};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Path of the `AppendEntries` RPC on the internal listener.
pub const APPEND_PATH: &str = "/raft/v1/append";
/// Path of the `RequestVote` RPC.
pub const VOTE_PATH: &str = "/raft/v1/vote";
/// Path of the `InstallSnapshot` RPC.
pub const SNAPSHOT_PATH: &str = "/raft/v1/snapshot";

/// Delay before retrying an unreachable member. Well below the election timeout, so that a member
/// that recovers is contacted by the leader before it starts an election.
const UNREACHABLE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A Raft message with its target cluster and member.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RpcEnvelope<T> {
    pub(super) cluster_id: String,
    pub(super) target: u64,
    pub(super) message: T,
}

/// A complete snapshot, sent in a single request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotMessage {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    /// The JSON contents of the snapshot file.
    pub(super) content: String,
}

/// The serialized form of openraft's [`AppendResult`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AppendResponse {
    /// The member's log matches the leader's up to this entry.
    Accepted(Option<LogId>),
    /// The member lacks this entry, which precedes those of the request.
    Conflict(LogId),
    /// The member has cast this vote, which supersedes the leader's.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(matching) => Self::Accepted(matching),
            Err(AppendError::Conflict { log_id, .. }) => Self::Conflict(log_id),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl From<AppendResponse> for AppendResult<TypeConfig> {
    fn from(response: AppendResponse) -> Self {
        match response {
            AppendResponse::Accepted(matching) => Ok(matching),
            // Without a hint, the leader finds the last matching entry by binary search.
            AppendResponse::Conflict(log_id) => Err(AppendError::Conflict { log_id, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        }
    }
}

/// Creates a [`RaftPeerClient`] for each member.
pub(super) struct HttpNetworkFactory {
    client: InternalClient,
    cluster_id: Arc<str>,
    append_timeout: Duration,
    stall_flags: BTreeMap<u64, StallFlag>,
}

/// Sends Raft RPCs to one member.
pub(super) struct RaftPeerClient {
    client: InternalClient,
    cluster_id: Arc<str>,
    target: u64,
    internal_url: String,
    /// Replaces openraft's timeout, the heartbeat interval, which a busy or distant member would always miss.
    append_timeout: Duration,
    /// Whether this client sends only heartbeats.
    is_for_heartbeats: bool,
    stall_flag: StallFlag,
}

/// Set while log entries or a snapshot fail to reach a member. Raft then retries until the member
/// responds. All clients of a member share one flag.
#[derive(Clone, Default)]
struct StallFlag(Arc<Mutex<Option<Delivery>>>);

#[derive(Clone, Copy)]
struct Delivery {
    sent_at: Instant,
    has_failed: bool,
}

impl StallFlag {
    fn is_set(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|latest| latest.has_failed)
    }

    /// Ignores a delivery that a later one has overtaken, because Raft does not retry it.
    fn record(&self, delivery: Delivery) {
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.is_none_or(|latest| latest.sent_at <= delivery.sent_at) {
            *latest = Some(delivery);
        }
    }
}

impl HttpNetworkFactory {
    pub(super) fn new(client: InternalClient, cluster_id: Arc<str>, timing: FailoverTiming) -> Self {
        let append_timeout = Duration::from_millis(timing.append_timeout_ms());
        Self { client, cluster_id, append_timeout, stall_flags: BTreeMap::new() }
    }
}

impl RaftNetworkFactory<TypeConfig> for HttpNetworkFactory {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, target: u64, node: &RaftMember) -> RaftPeerClient {
        RaftPeerClient {
            client: self.client.clone(),
            cluster_id: self.cluster_id.clone(),
            target,
            internal_url: node.internal.clone(),
            append_timeout: self.append_timeout,
            is_for_heartbeats: false,
            stall_flag: self.stall_flags.entry(target).or_default().clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftMember) -> RaftPeerClient {
        RaftPeerClient { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

impl RaftPeerClient {
    /// Sends `message` and returns the response `A`. The member responds with `E` if its Raft has stopped.
    async fn send<A: DeserializeOwned, E: std::error::Error + DeserializeOwned + 'static>(
        &self,
        path: &str,
        message: impl Serialize,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let message = RpcEnvelope { cluster_id: self.cluster_id.to_string(), target: self.target, message };
        let deadline = Instant::now() + timeout;
        let response: Result<Result<A, E>, CallError> =
            self.client.post(&self.internal_url, path, &message, deadline).await;

        match response {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(Unreachable::new(&error).into()),
            // The timeout has already caused a delay. `NetworkError` makes Raft retry at once, at first.
            Err(error @ CallError::Timeout { .. }) => Err(NetworkError::new(&error).into()),
            // Other errors occur quickly. `Unreachable` makes Raft back off, which avoids a busy
            // loop while a member is down.
            Err(error) => Err(Unreachable::new(&error).into()),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for RaftPeerClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if self.is_for_heartbeats && self.stall_flag.is_set() {
            return Err(Unreachable::from_string("log entries do not reach the coordinator").into());
        }

        let sent_at = Instant::now();
        let has_entries = !request.entries.is_empty();
        let response =
            self.send::<AppendResponse, RaftError<TypeConfig>>(APPEND_PATH, request, self.append_timeout).await;

        // Raft need not retry a request without entries, so its failure must not set the flag.
        if !self.is_for_heartbeats && (has_entries || response.is_ok()) {
            self.stall_flag.record(Delivery { sent_at, has_failed: response.is_err() });
        }
        Ok(response?.into())
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.send::<_, RaftError<TypeConfig>>(VOTE_PATH, request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let content = match String::from_utf8(snapshot.snapshot) {
            Ok(content) => content,
            Err(error) => return Err(Unreachable::new(&error).into()),
        };

        let sent_at = Instant::now();
        let message = SnapshotMessage { vote, meta: snapshot.meta, content };
        let request = self.send::<_, Fatal<TypeConfig>>(SNAPSHOT_PATH, message, option.hard_ttl());
        let response = tokio::select! {
            closed = cancel => return Err(closed.into()),
            response = request => response,
        };

        self.stall_flag.record(Delivery { sent_at, has_failed: response.is_err() });
        Ok(response?)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_RETRY_DELAY)))
    }
}
