//! Handles a coordinator that starts with other addresses than the catalog has recorded.

use super::node::CatalogNode;
use super::types::RaftMember;
use atoll_core::catalog::CatalogCommand;
use atoll_proto::error_chain;
use openraft::ChangeMembers;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Timeout for recording the addresses, which involves no other node.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

impl CatalogNode {
    /// Records changed addresses if this coordinator is the only one. Otherwise it only warns:
    /// its peers keep using the old addresses, and another node may be running there.
    pub(super) async fn reconcile_addresses(&self, local: &RaftMember) {
        let routing = self.routing_table();
        let Some(recorded) = routing.catalog.coordinators.get(&self.id()) else { return };

        let is_unchanged = strip_scheme(&recorded.internal) == strip_scheme(&local.internal)
            && strip_scheme(&recorded.http) == strip_scheme(&local.http);
        if is_unchanged {
            return;
        }

        if routing.catalog.coordinators.len() > 1 {
            tracing::warn!(
                known_internal = recorded.internal,
                internal = local.internal,
                known_http = recorded.http,
                http = local.http,
                "the configured addresses differ from those in the catalog; restore them, or, while the other \
                 coordinators have a leader, remove this coordinator and join it again as a new one"
            );
            return;
        }

        match self.record_addresses(local).await {
            Ok(()) => tracing::info!(internal = local.internal, http = local.http, "recorded the new addresses"),
            Err(error) => tracing::warn!(error, "failed to record the new addresses; the next start tries again"),
        }
    }

    /// Updates Raft's membership and then the catalog, so that a crash between them is noticed at
    /// the next start.
    async fn record_addresses(&self, local: &RaftMember) -> Result<(), String> {
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        self.catch_up(deadline).await.map_err(|error| error_chain(&error))?;

        let change = ChangeMembers::SetNodes(BTreeMap::from([(self.id().0, local.clone())]));
        let changed = timeout_at(deadline, self.raft().change_membership(change, true)).await;
        changed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;

        let command = CatalogCommand::SetCoordinatorAddresses {
            id: self.id(),
            http: local.http.clone(),
            internal: local.internal.clone(),
        };
        self.propose(command, deadline).await.map(drop).map_err(|error| error_chain(&error))
    }
}

/// Returns `url` without its scheme. Addresses are compared this way because TLS may be enabled
/// after they were recorded in the catalog.
fn strip_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}
