//! The task that begins the moves of a plan while this coordinator leads. The catalog itself notes how they end.

use super::acknowledges;
use crate::agents::AgentBoard;
use crate::raft::CatalogNode;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// For the catalog to take note.
const PROPOSE_WITHIN: Duration = Duration::from_secs(5);
/// Between two tries of what could not be recorded.
const AGAIN_AFTER: Duration = Duration::from_millis(500);
/// Whether groups acknowledge writes changes without a new view.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// The running task; dropping it ends it. Cancelled anywhere, nothing is lost: the next leader goes on from the catalog's record.
pub struct PlanRunner {
    _task: AbortOnDropHandle<()>,
}

impl PlanRunner {
    /// Starts it. It sleeps unless this coordinator leads.
    pub fn start(node: CatalogNode, board: AgentBoard) -> Self {
        Self {
            _task: AbortOnDropHandle::new(tokio::spawn(async move {
                node.while_leading(|| begin_moves(&node, &board)).await
            })),
        }
    }
}

/// Goes on until cancelled, or until there are no more views.
async fn begin_moves(node: &CatalogNode, board: &AgentBoard) {
    let mut views = node.watch();
    loop {
        let next = views.borrow_and_update().catalog.next_of_plan(|group| acknowledges(board, group));
        let Some(command) = next else {
            if let Ok(Err(_)) = timeout(LOOK_EVERY, views.changed()).await {
                return;
            }
            continue;
        };
        // What becomes of it stands in the next view. A command that comes too late does nothing.
        if let Err(error) = node.propose(command, Instant::now() + PROPOSE_WITHIN).await {
            tracing::warn!(%error, "a planned move could not be begun; will retry");
            sleep(AGAIN_AFTER).await;
        }
        if views.has_changed().is_err() {
            return;
        }
    }
}
