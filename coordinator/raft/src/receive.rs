//! Handles Raft RPCs from the other coordinators.
//!
//! Each handler takes and returns JSON. It fails if the body is malformed, or is addressed to a
//! different cluster or member.

use super::network::{AppendResponse, RpcEnvelope, SnapshotMessage};
use super::node::CatalogNode;
use super::types::{Snapshot, TypeConfig, abort_process, newer_format};
use atoll_proto::api::problem::{Problem, ProblemCode};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::atomic::Ordering;

impl CatalogNode {
    /// Handles an `AppendEntries` RPC, which carries log entries or is a heartbeat.
    pub async fn receive_append(&self, body: &[u8]) -> Result<Vec<u8>, Box<Problem>> {
        let request: AppendEntriesRequest<TypeConfig> = match self.decode_message(body) {
            Ok(request) => request,
            Err(problem) => {
                // Check the target first: a misdirected message must not abort this process.
                if let Ok(message) = self.decode_message::<serde_json::Value>(body) {
                    abort_if_newer_format(&message);
                }
                return Err(problem);
            }
        };

        self.shared().leader_contact.store(true, Ordering::Relaxed);
        Ok(encode_response(&self.raft().append_entries(request).await.map(AppendResponse::from)))
    }

    /// Handles a `RequestVote` RPC.
    pub async fn receive_vote(&self, body: &[u8]) -> Result<Vec<u8>, Box<Problem>> {
        let request: VoteRequest<TypeConfig> = self.decode_message(body)?;
        Ok(encode_response(&self.raft().vote(request).await))
    }

    /// Handles an `InstallSnapshot` RPC, which the leader sends to a member that lags too far
    /// behind.
    pub async fn receive_snapshot(&self, body: &[u8]) -> Result<Vec<u8>, Box<Problem>> {
        let SnapshotMessage { vote, meta, content } = self.decode_message(body)?;
        let snapshot = Snapshot { meta, snapshot: content.into_bytes() };
        Ok(encode_response(&self.raft().install_full_snapshot(vote, snapshot).await))
    }

    fn decode_message<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, Box<Problem>> {
        let RpcEnvelope { cluster_id, target, message } = serde_json::from_slice::<RpcEnvelope<T>>(body)
            .map_err(|error| Problem::new(ProblemCode::MalformedJson, error.to_string()))?;

        if cluster_id != self.cluster_id() {
            let detail = "this coordinator belongs to a different cluster";
            return Err(Problem::new(ProblemCode::Forbidden, detail).into());
        }
        if target != self.id().0 {
            let detail = format!("this is coordinator {}, not {target}", self.id());
            return Err(Problem::new(ProblemCode::Forbidden, detail).into());
        }

        Ok(message)
    }
}

/// Aborts the process if `message` contains a command in a newer format. A log entry cannot be
/// skipped, and rejecting it indefinitely would hide the cause.
fn abort_if_newer_format(message: &serde_json::Value) {
    let entries = message.get("entries").and_then(serde_json::Value::as_array);
    if let Some(found) = entries.into_iter().flatten().find_map(newer_format) {
        abort_process(
            "the leader sent a command from a newer version of Atoll; upgrade this coordinator",
            &format!("format {found}"),
        );
    }
}

fn encode_response(response: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(response).expect("Raft responses are plain structs and always serialize")
}
