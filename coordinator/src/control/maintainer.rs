//! Tracks whether this coordinator is the *maintainer*, which repairs stale reference copies and plans
//! scheduled rebalances.
//!
//! These tasks use their coordinator's own connections and status polls, which no relay carries. The
//! leader is the maintainer, unless another coordinator is less impaired. It names its choice in its
//! health reports, so a late report can leave 2 maintainers for a moment. That is safe: the catalog
//! accepts only a copy's latest repair, and only one plan for each scheduled time.

use super::readiness::Readiness;
use atoll_raft::CatalogNode;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a channel that is true while this coordinator is the maintainer. The task that updates it
/// ends with the last receiver.
pub(crate) fn watch_role(node: CatalogNode, readiness: Arc<Readiness>) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);

    tokio::spawn(async move {
        loop {
            let maintainer = readiness.choose_maintainer().or_else(|| node.reported_maintainer());
            let is_maintainer = maintainer == Some(node.id());
            if sender.send_replace(is_maintainer) != is_maintainer {
                tracing::info!(is_maintainer, "the maintainer changed");
            }

            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                () = sender.closed() => return,
            }
        }
    });

    receiver
}
