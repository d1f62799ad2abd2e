//! Clients that each use one namespace through one coordinator, so that they observe a fault for as
//! long as it lasts.
//!
//! They insert realistic vectors under keys that nothing overwrites, so a lost write stays visible.
//! They also search the [`mixed`] clients' entries with a staleness bound.

use super::session::{Call, Session, write_outcome};
use super::{Role, mixed};
use crate::api::entries::entry_path;
use crate::data::seeded::SeededRng;
use crate::history::{OperationKind, ReadGuarantee, WriteOperation};
use atoll_proto::internal::replication::FailoverTiming;
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

/// The collection for the inserts, which must exist.
pub(crate) const COLLECTION: &str = "memories";
pub(crate) const DIMENSIONS: usize = 768;
/// The prefix of the inserted keys.
pub(crate) const KEY_PREFIX: &str = "insert-";

const MAX_STALENESS: Duration = Duration::from_secs(5);
/// A coordinator that has missed a failover can read from the old primary until its lease expires.
const PRIMARY_LEASE: Duration = Duration::from_millis(FailoverTiming::DEFAULT.lease_ms());

/// Returns a client for each coordinator and each namespace of `run`.
pub(crate) fn roles(run: u32, coordinators: u16, request_timeout: Duration) -> Vec<Role> {
    let mut roles = Vec::new();
    for namespace in mixed::namespaces(run) {
        for coordinator in 0..usize::from(coordinators) {
            let random = SeededRng::new(u64::from(run) << 8 | roles.len() as u64);
            let namespace = namespace.clone();
            roles.push(Role::Pinned(PinnedClient { coordinator, namespace, request_timeout, random, sequence: 0 }));
        }
    }

    roles
}

/// The state of one client.
pub(crate) struct PinnedClient {
    /// The coordinator's index.
    pub(super) coordinator: usize,
    namespace: String,
    request_timeout: Duration,
    random: SeededRng,
    sequence: u64,
}

impl PinnedClient {
    pub(super) async fn step(&mut self, session: &mut Session) {
        self.sequence += 1;

        match self.sequence % 4 {
            0 => self.insert(session).await,
            1 => self.search_nearest(session).await,
            2 => self.list(session, mixed::search_body(&self.namespace, "primary"), PRIMARY_LEASE).await,
            _ => {
                let mut body = mixed::search_body(&self.namespace, "eventual");
                body["max_staleness_ms"] = json!(MAX_STALENESS.as_millis() as u64);
                self.list(session, body, MAX_STALENESS).await;
            }
        }
    }

    async fn insert(&mut self, session: &mut Session) {
        let key = format!("{KEY_PREFIX}{}-{}", self.coordinator, self.sequence);
        let body = json!({"value": self.sequence.to_string(), "vector": self.random.vector(DIMENSIONS)});
        let call = self.call(Method::PUT, entry_path(COLLECTION, &self.namespace, &key), body);

        let invoked = session.now();
        let outcome = write_outcome(session.send(&call).await.as_ref());

        let keys = vec![mixed::history_key(&self.namespace, &key)];
        session.record(invoked, OperationKind::Write(WriteOperation { keys, content: Some(self.sequence), outcome }));
    }

    async fn search_nearest(&mut self, session: &mut Session) {
        let body = json!({"vector": self.random.vector(DIMENSIONS), "namespaces": [self.namespace]});
        session.send(&self.call(Method::POST, format!("/v1/collections/{COLLECTION}/search"), body)).await;
    }

    async fn list(&self, session: &mut Session, body: Value, max_staleness: Duration) {
        let call = self.call(Method::POST, format!("/v1/collections/{}/search", mixed::COLLECTION), body);
        mixed::search(session, &call, &self.namespace, ReadGuarantee::Bounded(max_staleness)).await;
    }

    fn call(&self, method: Method, path: String, body: Value) -> Call {
        let call =
            Call::new(&self.namespace, method, path, Some(body), |response| matches!(response.status, 200 | 201));
        Call { timeout: self.request_timeout, ..call }
    }
}
