//! Runs one background task per pending catalog item, such as a shard move, while this coordinator
//! is the Raft leader.

use super::CatalogNode;
use atoll_core::catalog::Catalog;
use atoll_proto::error_chain;
use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{self, JoinSet};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

/// Interval at which tasks are restarted if they exited while their item is still pending, whether
/// they panicked or could make no further progress.
const TASK_RESTART_INTERVAL: Duration = Duration::from_secs(2);

/// A handle to a set of leader-only tasks. Dropping it aborts them.
///
/// The tasks may be cancelled at any point without losing work, because the next leader resumes
/// from the same catalog.
pub struct LeaderTasks {
    _task: AbortOnDropHandle<()>,
}

impl LeaderTasks {
    /// Spawns `drive(item)` for each item that `list_pending` finds in the catalog. Idle while this
    /// coordinator is not the leader.
    pub fn start<I, F>(
        node: CatalogNode,
        list_pending: impl Fn(&Catalog) -> Vec<I> + Send + Sync + 'static,
        drive: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Self
    where
        I: Copy + Eq + Hash + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let leadership = node.shared().leadership.clone();
        Self::start_in_role(node, leadership, list_pending, drive)
    }

    /// Like [`Self::start`], for tasks that the leader may delegate. They run while `role` is true.
    pub fn start_in_role<I, F>(
        node: CatalogNode,
        role: watch::Receiver<bool>,
        list_pending: impl Fn(&Catalog) -> Vec<I> + Send + Sync + 'static,
        drive: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Self
    where
        I: Copy + Eq + Hash + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let task =
            tokio::spawn(async move { node.while_in_role(role, || drive_all(&node, &list_pending, &drive)).await });
        Self { _task: AbortOnDropHandle::new(task) }
    }
}

/// Runs until it is cancelled or the routing table channel closes.
async fn drive_all<I, F>(node: &CatalogNode, list_pending: impl Fn(&Catalog) -> Vec<I>, drive: impl Fn(I) -> F)
where
    I: Copy + Eq + Hash,
    F: Future<Output = ()> + Send + 'static,
{
    let mut routing = node.watch_routing();
    let mut tasks = JoinSet::new();
    let mut running: HashMap<I, task::Id> = HashMap::new();
    let mut exited: HashSet<I> = HashSet::new();
    let mut restart_ticker = interval(TASK_RESTART_INTERVAL);
    restart_ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let catalog = routing.borrow_and_update().catalog.clone();
        for id in list_pending(&catalog) {
            if !running.contains_key(&id) && !exited.contains(&id) {
                let task = tasks.spawn(drive(id));
                running.insert(id, task.id());
            }
        }

        debug_assert_eq!(running.len(), tasks.len(), "each task drives exactly one item");

        tokio::select! {
            changed = routing.changed() => if changed.is_err() { return },
            Some(result) = tasks.join_next_with_id() => {
                let task = match &result {
                    Ok((task, ())) => *task,
                    Err(error) => {
                        tracing::error!(error = error_chain(error), "a leader task panicked; will retry");
                        error.id()
                    }
                };
                exited.extend(running.extract_if(|_, running_task| *running_task == task).map(|(id, _)| id));
            }
            _ = restart_ticker.tick() => exited.clear(),
        }
    }
}
