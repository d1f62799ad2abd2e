//! Decides when scheduled rebalancing starts or pauses a run. The caller supplies the time.
//!
//! The catalog records how far the schedule has been handled, so each scheduled time fires at most
//! once across leader changes. A time is skipped if no leader handles it within
//! [`MAX_SCHEDULE_DELAY_SECONDS`], or if a run is already active. A run that was paused at the end
//! of its window (the period in which it may start moves) resumes at the next scheduled time.

use super::RebalanceRun;
use atoll_proto::CatalogVersion;
use atoll_proto::api::rebalance::RebalancePolicy;
use atoll_proto::types::schedule::CronSchedule;
use serde::{Deserialize, Serialize};

/// The maximum delay with which a scheduled time still fires. It allows for a leader election and
/// for agent reports to arrive.
pub const MAX_SCHEDULE_DELAY_SECONDS: i64 = 300;

/// The rebalance policy and the progress of its schedule, as stored in the catalog.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScheduleState {
    pub policy: RebalancePolicy,
    /// Scheduled times up to and including this one have been handled. In Unix seconds.
    pub handled_until_s: i64,
}

impl ScheduleState {
    /// Returns true if `handled_until_s` is further in the future than clock skew can explain. A
    /// leader's clock was then wrong, and the schedule is stalled.
    pub fn is_ahead_of(&self, now_s: i64) -> bool {
        self.handled_until_s > now_s + MAX_SCHEDULE_DELAY_SECONDS
    }
}

/// An action that the schedule requires from the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScheduleAction {
    /// A scheduled time has arrived.
    Trigger {
        /// The scheduled time, in Unix seconds.
        due_s: i64,
        /// True if a new plan is needed. False if a run is already active.
        needs_plan: bool,
    },
    /// The window of a scheduled run has ended.
    Pause {
        /// The catalog version at which the run started.
        run_began_at: CatalogVersion,
        /// The end of the window, in Unix seconds.
        until_s: i64,
    },
}

/// Returns the action that is due at `now_s` (Unix seconds), if any.
pub fn due_action(state: Option<&ScheduleState>, run: Option<&RebalanceRun>, now_s: i64) -> Option<ScheduleAction> {
    let run = run.filter(|run| run.is_active());
    // Pause first. If two windows are adjacent, the next trigger then resumes the run.
    run.and_then(|run| due_pause(run, now_s)).or_else(|| due_trigger(state, run, now_s))
}

fn due_trigger(state: Option<&ScheduleState>, run: Option<&RebalanceRun>, now_s: i64) -> Option<ScheduleAction> {
    let state = state.filter(|state| state.policy.enabled)?;
    let schedule = CronSchedule::parse(&state.policy.schedule).ok()?;

    // Subtract one more second, so that a time exactly at the maximum delay still fires.
    let due_s = schedule.next_after(state.handled_until_s.max(now_s - MAX_SCHEDULE_DELAY_SECONDS - 1))?;
    (due_s <= now_s).then_some(ScheduleAction::Trigger { due_s, needs_plan: run.is_none() })
}

/// Returns a pause if the run's window has ended. The policy is not consulted, because disabling it
/// already removes the window from a running run.
fn due_pause(run: &RebalanceRun, now_s: i64) -> Option<ScheduleAction> {
    let until_s = run.scheduled?.until_s.filter(|until_s| *until_s <= now_s && !run.is_awaiting_window())?;
    Some(ScheduleAction::Pause { run_began_at: run.began_at, until_s })
}

#[cfg(test)]
#[path = "schedule_tests.rs"]
mod tests;
