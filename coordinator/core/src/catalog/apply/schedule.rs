//! Applies the commands for scheduled rebalancing.
//!
//! At each time of the policy's cron schedule, a rebalance run starts or resumes. If the policy has
//! a window, the run pauses when the window ends. All times are Unix seconds from the command.

use crate::catalog::command::ScheduledPlan;
use crate::catalog::{Catalog, CommandOutcome};
use crate::rebalance::{MAX_SCHEDULE_DELAY_SECONDS, RequestedRunState, ScheduleState, ScheduleWindow};
use atoll_proto::CatalogVersion;
use atoll_proto::api::rebalance::RebalancePolicy;

impl Catalog {
    /// Stores a changed policy. Scheduled times up to `now_s` count as handled, and never fire.
    pub(super) fn set_rebalance_policy(&mut self, policy: RebalancePolicy, now_s: i64) -> CommandOutcome {
        let handled_until_s = match &self.schedule {
            Some(schedule) if schedule.policy == policy => return CommandOutcome::Unchanged,
            // Cap this at the tolerated clock skew, so that a clock that once jumped ahead cannot
            // disable the schedule.
            Some(schedule) => schedule.handled_until_s.min(now_s + MAX_SCHEDULE_DELAY_SECONDS).max(now_s),
            None => now_s,
        };

        if let Some(run) = self.rebalance.as_mut().filter(|run| !policy.enabled && !run.is_awaiting_window()) {
            // No later window will resume the run, so let it run to completion.
            run.scheduled = None;
        }

        self.schedule = Some(ScheduleState { policy, handled_until_s });
        CommandOutcome::Done
    }

    /// Moves `handled_until_s` back if a leader with a fast clock set it far in the future, which
    /// would stop the schedule from firing until then.
    pub(super) fn rewind_schedule(&mut self, now_s: i64) -> CommandOutcome {
        let Some(schedule) = self.schedule.as_mut().filter(|schedule| schedule.is_ahead_of(now_s)) else {
            return CommandOutcome::Unchanged;
        };

        schedule.handled_until_s = now_s + MAX_SCHEDULE_DELAY_SECONDS;
        CommandOutcome::Done
    }

    /// Handles the scheduled time `due_s`: resumes the run that awaits a window, or else starts
    /// `plan` unless a run is active. `plan` is `None` if there is nothing to start. `version` is
    /// the catalog version that this command creates.
    pub(super) fn fire_schedule(
        &mut self,
        version: u64,
        due_s: i64,
        now_s: i64,
        plan: Option<ScheduledPlan>,
    ) -> CommandOutcome {
        // A previous leader may already have handled this time.
        let schedule =
            self.schedule.as_ref().filter(|schedule| schedule.policy.enabled && due_s > schedule.handled_until_s);
        let Some(ScheduleState { policy, .. }) = schedule else { return CommandOutcome::Unchanged };

        let until_s = policy.window_minutes.map(|minutes| due_s + 60 * i64::from(minutes));
        let scheduled = Some(ScheduleWindow { until_s });
        let parallel = policy.max_parallel_moves;
        let is_active = self.rebalance.as_ref().is_some_and(|run| run.is_active());

        if let Some(run) = self.rebalance.as_mut().filter(|run| run.is_awaiting_window()) {
            run.requested_state = RequestedRunState::Run;
            run.failures = 0;
            run.scheduled = scheduled;
        } else if let Some(ScheduledPlan { plan_id, planned_at, moves }) = plan.filter(|_| !is_active) {
            let outcome = self.apply_plan(version, plan_id, planned_at, parallel, moves);
            if outcome != CommandOutcome::Done {
                // The plan is stale. Leave the time unhandled, so that the leader computes a new
                // plan.
                return outcome;
            }
            if let Some(run) = &mut self.rebalance {
                run.scheduled = scheduled;
            }
        }

        if let Some(schedule) = &mut self.schedule {
            schedule.handled_until_s = due_s.max(now_s);
        }
        CommandOutcome::Done
    }

    /// Pauses the run that began at `run_began_at`, because its window ended at `until_s`. Does
    /// nothing if that run is no longer running in that window.
    pub(super) fn pause_scheduled_run(&mut self, run_began_at: CatalogVersion, until_s: i64) -> CommandOutcome {
        let this_window = Some(ScheduleWindow { until_s: Some(until_s) });
        let run = self.rebalance.as_mut().filter(|run| run.began_at == run_began_at && run.is_active());
        let Some(run) = run.filter(|run| run.requested_state == RequestedRunState::Run && run.scheduled == this_window)
        else {
            return CommandOutcome::Unchanged;
        };

        run.requested_state = RequestedRunState::Pause;
        CommandOutcome::Done
    }
}

#[cfg(test)]
#[path = "schedule_tests.rs"]
mod tests;
