//! Records in the catalog that copies of a reference collection have missed a write.

use atoll_core::catalog::{CatalogCommand, CommandOutcome, CommandRejection};
use atoll_proto::{CatalogVersion, CollectionId, GroupId, error_chain};
use atoll_raft::{CatalogNode, ProposeError};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The timeout of one attempt in the background.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A collection's copy on a group.
pub(super) type CopyId = (CollectionId, GroupId);

/// Marks copies as stale, so that the maintainer repairs them. Clones share one background task.
#[derive(Clone)]
pub(super) struct StaleMarker {
    node: CatalogNode,
    retries: mpsc::UnboundedSender<CopyId>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum MarkError {
    /// A later attempt may succeed.
    #[error(transparent)]
    NotCommitted(#[from] ProposeError),
    /// One of the copies has become authoritative.
    #[error(transparent)]
    Rejected(#[from] CommandRejection),
}

impl StaleMarker {
    /// Starts the background task, which ends when the last clone is dropped.
    pub(super) fn start(node: CatalogNode) -> Self {
        let (retries, receiver) = mpsc::unbounded_channel();
        tokio::spawn(retry_marks(node.clone(), receiver));
        Self { node, retries }
    }

    /// Marks copies as stale, and returns the catalog version at which they were marked.
    pub(super) async fn mark(
        &self,
        collection: CollectionId,
        groups: BTreeSet<GroupId>,
        deadline: Instant,
    ) -> Result<CatalogVersion, MarkError> {
        propose_mark(&self.node, collection, groups, deadline).await
    }

    /// Marks copies as stale as soon as the catalog accepts changes. The request does not survive a
    /// restart, so the caller must not acknowledge its write.
    pub(super) fn mark_in_background(&self, collection: CollectionId, groups: BTreeSet<GroupId>) {
        for group in groups {
            // The task ends early only at shutdown.
            let _ = self.retries.send((collection, group));
        }
    }
}

/// Marks each requested copy with a proposal that starts after the request. An earlier mark does not
/// suffice, because its repair may already have passed the rows of the missed write.
async fn retry_marks(node: CatalogNode, mut requests: mpsc::UnboundedReceiver<CopyId>) {
    while let Some(first) = requests.recv().await {
        let mut pending = BTreeSet::from([first]);

        while let Some((collection, group)) = pending.pop_first() {
            let deadline = Instant::now() + ATTEMPT_TIMEOUT;
            match propose_mark(&node, collection, BTreeSet::from([group]), deadline).await {
                Ok(_) | Err(MarkError::Rejected(_)) => {}
                Err(MarkError::NotCommitted(ProposeError::Stopped)) => return,
                Err(MarkError::NotCommitted(error)) => {
                    let error = error_chain(&error);
                    tracing::debug!(%collection, %group, error, "a reference copy is not marked as stale yet");

                    pending.insert((collection, group));
                    sleep(RETRY_DELAY).await;
                }
            }

            // The set bounds the backlog of a long outage by the number of copies.
            while let Ok(copy) = requests.try_recv() {
                pending.insert(copy);
            }
        }
    }
}

async fn propose_mark(
    node: &CatalogNode,
    collection: CollectionId,
    groups: BTreeSet<GroupId>,
    deadline: Instant,
) -> Result<CatalogVersion, MarkError> {
    let proposed = node.propose(CatalogCommand::MarkCopiesStale { collection, groups }, deadline).await?;
    if let CommandOutcome::Rejected(rejection) = proposed.outcome {
        return Err(rejection.into());
    }

    Ok(CatalogVersion(node.routing_table().catalog.version_at(proposed.index)))
}
