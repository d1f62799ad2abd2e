//! Gives a coordinator with an empty data directory its identity, by creating or joining a cluster.
//!
//! A peer that does not respond may hold the cluster's catalog. A coordinator with peers therefore
//! creates a cluster only after every peer has reported that it has no identity either.

use super::storage::identity::CoordinatorIdentity;
use atoll_common::http::client::{CallError, InternalClient};
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::internal::join::{JOIN_PATH, JoinRequest, JoinResponse, UNJOINED_PATH};
use atoll_proto::{CoordinatorId, error_chain};
use futures::future::join_all;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The ID of the coordinator that creates the cluster.
pub(super) const FIRST_ID: CoordinatorId = CoordinatorId(1);
/// The name of the identity file in the data directory.
pub(super) const IDENTITY_FILE: &str = "identity.json";

const JOIN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for one join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for asking a peer whether it has an identity.
const UNJOINED_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns true if the data directory certainly has no identity.
pub fn lacks_identity(data_dir: &Path) -> bool {
    data_dir.join(IDENTITY_FILE).try_exists().is_ok_and(|exists| !exists)
}

/// Returns true if the coordinator with the internal base URL `url` reports that it has no identity.
/// A response from another coordinator, to which a stale address may lead, does not count.
pub(super) async fn is_unjoined(client: &InternalClient, url: &str) -> bool {
    let response: Result<Option<String>, CallError> =
        client.get(url, UNJOINED_PATH, Instant::now() + UNJOINED_TIMEOUT).await;

    let Ok(Some(responder)) = response else { return false };
    if responder != url {
        client.forget_peer(url);
    }
    responder == url
}

/// Obtains the cluster and coordinator IDs from one of `peers`. If `may_create` is set and no peer has
/// an identity, creates a new cluster's ID instead. Waits indefinitely.
pub(super) async fn obtain_identity(
    client: &InternalClient,
    peers: &[String],
    request: &JoinRequest,
    may_create: bool,
) -> CoordinatorIdentity {
    if peers.is_empty() && !may_create {
        tracing::warn!(
            "cannot join a cluster: cluster.join lists no other coordinator; add one, or if none has its data, see \
             \"Recover the catalog\" in docs/how-to/coordinators.md"
        );
    }

    let mut failures = FailureStreak::default();
    loop {
        if may_create && are_all_unjoined(client, peers).await {
            let cluster_id = format!("{:032x}", rand::random::<u128>());
            tracing::info!(cluster_id, "creating a new cluster");
            return CoordinatorIdentity::new(cluster_id, FIRST_ID);
        }

        for url in peers {
            let error = match client.post(url, JOIN_PATH, request, Instant::now() + JOIN_TIMEOUT).await {
                Ok(JoinResponse { cluster_id, id }) => return CoordinatorIdentity::new(cluster_id, id),
                Err(error) => error,
            };
            log_failure!(failures, error_chain(&error), "cannot join the cluster yet");
        }

        sleep(JOIN_RETRY_DELAY).await;
    }
}

async fn are_all_unjoined(client: &InternalClient, peers: &[String]) -> bool {
    let reports = join_all(peers.iter().map(|url| is_unjoined(client, url))).await;
    !reports.contains(&false)
}
