//! The maintainer's task that creates and starts rebalancing plans at the scheduled times.
//! `atoll_core::rebalance` decides what is due, and the catalog records which times have been
//! handled.

use super::Rebalancer;
use atoll_common::{FailureStreak, log_failure};
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome, ScheduledPlan};
use atoll_core::rebalance::{BalancePolicy, ScheduleAction, due_action};
use atoll_proto::api::rebalance::{GroupParticipation, RebalanceReport};
use atoll_raft::CatalogNode;
use jiff::Timestamp;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// Interval between checks of the schedule, whose resolution is one minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for committing a command to the catalog.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit for postponing a due plan until all agents have reported. A new maintainer may not have
/// every status yet, but a failed agent must not block the schedule.
const MAX_AGENT_WAIT_SECONDS: i64 = 30;

/// Handle of the task. Dropping it aborts the task, which is safe at any point: the next maintainer
/// resumes from the catalog.
pub struct RebalanceScheduler {
    _task: AbortOnDropHandle<()>,
}

impl RebalanceScheduler {
    /// Spawns the task, which is idle unless this coordinator is the maintainer.
    pub fn start(node: CatalogNode, is_maintainer: watch::Receiver<bool>, rebalancer: Rebalancer) -> Self {
        let task =
            tokio::spawn(async move { node.while_in_role(is_maintainer, || run_schedule(&node, &rebalancer)).await });
        Self { _task: AbortOnDropHandle::new(task) }
    }
}

/// Runs until it is cancelled or the catalog node shuts down.
async fn run_schedule(node: &CatalogNode, rebalancer: &Rebalancer) {
    let routing_watch = node.watch_routing();
    let maintainer_since_s = Timestamp::now().as_second();
    let mut failures = FailureStreak::default();

    while routing_watch.has_changed().is_ok() {
        let now_s = Timestamp::now().as_second();
        let catalog = routing_watch.borrow().catalog.clone();

        if let Some(command) = next_command(&catalog, rebalancer, maintainer_since_s, now_s).await {
            match node.propose(command, Instant::now() + PROPOSE_TIMEOUT).await {
                Ok(committed) => {
                    failures.reset();
                    log_outcome(&committed.outcome);
                }
                Err(error) => {
                    let error = error.to_string();
                    log_failure!(failures, error, "failed to commit a scheduled rebalancing action; will retry");
                }
            }
        }

        sleep(CHECK_INTERVAL).await;
    }
}

fn log_outcome(outcome: &CommandOutcome) {
    match outcome {
        CommandOutcome::Done => tracing::info!("handled a scheduled rebalancing action"),
        CommandOutcome::Rejected(rejection) => {
            tracing::info!(%rejection, "the scheduled rebalancing plan was rejected; will retry")
        }
        CommandOutcome::Unchanged
        | CommandOutcome::CoordinatorAdded { .. }
        | CommandOutcome::WorkerRegistered { .. }
        | CommandOutcome::CollectionPut { .. }
        | CommandOutcome::MoveStarted { .. } => {}
    }
}

/// Returns the command to propose now, or `None` if nothing is due or the plan should wait for
/// agent reports. Times are Unix seconds.
async fn next_command(
    catalog: &Catalog,
    rebalancer: &Rebalancer,
    maintainer_since_s: i64,
    now_s: i64,
) -> Option<CatalogCommand> {
    let (due_s, needs_plan) = match due_action(catalog.schedule.as_ref(), catalog.rebalance.as_ref(), now_s)? {
        ScheduleAction::Pause { run_began_at, until_s } => {
            return Some(CatalogCommand::PauseScheduledRun { run_began_at, until_s });
        }
        ScheduleAction::Trigger { due_s, needs_plan } => (due_s, needs_plan),
    };

    let policy = &catalog.schedule.as_ref()?.policy;
    let Some(policy) = BalancePolicy::new(policy.by, policy.threshold).filter(|_| needs_plan) else {
        return Some(CatalogCommand::FireSchedule { due_s, now_s, plan: None });
    };

    let planned = rebalancer.plan(policy, None).await;
    let summary = &planned.summary;
    if !all_groups_reported(&summary.report) && should_wait_for_agents(due_s, maintainer_since_s, now_s) {
        return None;
    }

    let plan = (!planned.moves.is_empty()).then(|| ScheduledPlan {
        plan_id: summary.plan_id.clone(),
        planned_at: summary.catalog_version,
        moves: planned.moves.clone(),
    });
    Some(CatalogCommand::FireSchedule { due_s, now_s, plan })
}

/// Returns true if missing agent reports may still arrive. The wait starts at the due time, or when
/// this coordinator became the maintainer if that was later.
fn should_wait_for_agents(due_s: i64, maintainer_since_s: i64, now_s: i64) -> bool {
    now_s - due_s.max(maintainer_since_s) < MAX_AGENT_WAIT_SECONDS
}

/// Returns true if every group is reachable and, unless it is draining, has reported its shard
/// sizes.
fn all_groups_reported(report: &RebalanceReport) -> bool {
    report.groups.iter().all(|group| match group.state {
        GroupParticipation::Active | GroupParticipation::Draining => true,
        GroupParticipation::Unreachable | GroupParticipation::Uncounted => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_wait_starts_at_the_later_of_due_time_and_election() {
        let waits = |maintainer_since_s, now_s| should_wait_for_agents(1_000, maintainer_since_s, now_s);
        assert_eq!([waits(0, 1_029), waits(0, 1_030)], [true, false], "elected before the due time");
        assert_eq!([waits(1_100, 1_129), waits(1_100, 1_130)], [true, false], "elected after the due time");
    }
}
