//! Sends Raft RPCs to the other coordinators, as JSON over HTTP.
//!
//! Every message names its target cluster and member, so that the receiver can reject a misdirected
//! one. Raft itself would accept it.

use super::types::{RaftMember, SnapshotMeta, TypeConfig, Vote};
use atoll_common::http::client::{CallError, InternalClient};
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, RemoteError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::future::Future;
use std::sync::Arc;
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

type RpcFailure<E> = RPCError<u64, RaftMember, E>;

/// Creates a [`RaftPeerClient`] for each member.
pub(super) struct HttpNetworkFactory {
    pub(super) client: InternalClient,
    pub(super) cluster_id: Arc<str>,
}

/// Sends Raft RPCs to one member.
pub(super) struct RaftPeerClient {
    client: InternalClient,
    cluster_id: Arc<str>,
    target: u64,
    internal_url: String,
}

impl RaftNetworkFactory<TypeConfig> for HttpNetworkFactory {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, target: u64, node: &RaftMember) -> RaftPeerClient {
        RaftPeerClient {
            client: self.client.clone(),
            cluster_id: self.cluster_id.clone(),
            target,
            internal_url: node.internal.clone(),
        }
    }
}

impl RaftPeerClient {
    async fn send<M: Serialize, A: DeserializeOwned, E: std::error::Error + DeserializeOwned>(
        &self,
        path: &str,
        message: M,
        timeout: Duration,
    ) -> Result<A, RpcFailure<E>> {
        let message = RpcEnvelope { cluster_id: self.cluster_id.to_string(), target: self.target, message };
        let deadline = Instant::now() + timeout;
        let response: Result<Result<A, E>, CallError> =
            self.client.post(&self.internal_url, path, &message, deadline).await;

        match response {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(RemoteError::new(self.target, error).into()),
            // The timeout has already caused a delay. `NetworkError` makes Raft retry immediately.
            Err(error @ CallError::Timeout { .. }) => Err(NetworkError::new(&error).into()),
            // Other errors occur quickly. `Unreachable` makes Raft back off, which avoids a busy
            // loop while a member is down.
            Err(error) => Err(Unreachable::new(&error).into()),
        }
    }
}

impl RaftNetwork<TypeConfig> for RaftPeerClient {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcFailure<RaftError<u64>>> {
        self.send(APPEND_PATH, request, option.hard_ttl()).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcFailure<RaftError<u64>>> {
        self.send(VOTE_PATH, request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let content = match String::from_utf8(*snapshot.snapshot) {
            Ok(content) => content,
            Err(error) => return Err(Unreachable::new(&error).into()),
        };

        let message = SnapshotMessage { vote, meta: snapshot.meta, content };
        let request = self.send::<_, _, Fatal<u64>>(SNAPSHOT_PATH, message, option.hard_ttl());
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = request => response.map_err(streaming_error),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_RETRY_DELAY))
    }
}

fn streaming_error(error: RpcFailure<Fatal<u64>>) -> StreamingError<TypeConfig, Fatal<u64>> {
    match error {
        RPCError::Timeout(error) => error.into(),
        RPCError::Unreachable(error) => error.into(),
        RPCError::PayloadTooLarge(error) => Unreachable::new(&error).into(),
        RPCError::Network(error) => error.into(),
        RPCError::RemoteError(error) => error.into(),
    }
}
