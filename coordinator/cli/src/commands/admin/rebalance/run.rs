//! `atoll rebalance apply`, `status`, `pause`, `resume` and `cancel`: start, watch and control a
//! rebalance run, which is the execution of a plan. Also drives the runs of `atoll group drain`.
//!
//! A plan is a list of shard moves between groups. A run executes in the cluster, so it continues
//! if the command exits.

use super::{PlanArgs, render_plan};
use crate::commands::admin::moves::progress_line;
use crate::commands::confirm::Confirmation;
use crate::commands::poll::{POLL_INTERVAL, get_with_retry};
use crate::commands::signals::cancel_on_ctrl_c;
use crate::output::error::CommandError;
use crate::output::eta::EtaEstimator;
use crate::output::{CliOutput, format_table, or_dash, pluralize};
use atoll_client::{Client, Response};
use atoll_proto::GroupName;
use atoll_proto::api::admin::{GroupList, GroupState};
use atoll_proto::api::moves::MoveList;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::api::rebalance::{
    ApplyPlanRequest, BalanceBy, RebalancePlan, RebalanceRunState, RebalanceStatus, RunMoveCounts, RunMoveInfo,
    RunMoveState,
};
use atoll_proto::types::limits;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use std::time::Instant;

const STATUS_PATH: &str = "/v1/admin/rebalance/status";
/// The message for a Ctrl-C while watching a run.
const INTERRUPT_MESSAGE: &str = "stopped watching; the rebalance continues in the cluster: run \
                                 `atoll rebalance status --wait` to watch it again, or `atoll rebalance pause` or \
                                 `atoll rebalance cancel` to stop it";
/// Maximum number of rounds in a drain. Each round waits for other moves or applies one plan. A
/// single plan is usually enough.
const MAX_DRAIN_ROUNDS: u32 = 5;
/// The threshold of the plans that a drain creates. Equals the default of `--threshold`.
const DRAIN_BALANCE_THRESHOLD: f64 = 0.2;

/// Arguments of `atoll rebalance apply`.
#[derive(Debug, clap::Args)]
pub(crate) struct ApplyArgs {
    /// ID of a plan that `atoll rebalance plan` created on the same coordinator, which caches its
    /// last 8 plans. The plan is applied without a prompt, or rejected if groups or moves have
    /// changed since. Cannot be combined with planning options. If omitted, the command creates
    /// a plan, shows it and prompts for confirmation.
    #[arg(value_name = "PLAN_ID", conflicts_with_all = ["by", "threshold", "max_shard_gib"])]
    plan_id: Option<String>,
    #[command(flatten)]
    plan: PlanArgs,
    #[command(flatten)]
    confirmation: Confirmation,
    /// Maximum number of concurrent moves, up to 100. At most 2 involve one group.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_PARALLEL_MOVES))
    )]
    max_parallel_moves: u32,
    /// Return as soon as the rebalance has started.
    #[arg(long)]
    no_wait: bool,
}

impl ApplyArgs {
    /// Applies the plan, creating one if no ID was given. Watches the run unless `--no-wait` is
    /// set.
    pub(super) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { plan_id, plan, confirmation, max_parallel_moves, no_wait } = self;
        let plan_id = match plan_id {
            Some(plan_id) => plan_id,
            None => {
                let response = plan.request_plan(client).await?;
                let plan: RebalancePlan = response.json()?;
                if plan.report.moves.is_empty() {
                    return output.print_response(&response, |plan: RebalancePlan| render_plan(&plan));
                }

                if !output.json {
                    // With `--yes`, apply the plan even if stdout is closed (`… --yes | head`).
                    let printed = output.print_line_strict(render_plan(&plan));
                    if !confirmation.yes {
                        printed?;
                    }
                }

                let question = format!("Apply {}?", pluralize(plan.report.moves.len() as u64, "move"));
                confirmation.require(&question, "apply the plan")?;
                plan.plan_id
            }
        };

        let request = ApplyPlanRequest { plan_id, max_parallel_moves };
        let response = client.post("/v1/admin/rebalance/apply", &request).await?;
        if no_wait {
            return print_status(&response, output);
        }

        watch_and_report(client, output).await
    }
}

/// Moves all shards off a draining group.
///
/// Replans up to `MAX_DRAIN_ROUNDS` times, because a move that was already in progress may deliver
/// another shard to the group. `Ok` does not guarantee that the group is empty, so the caller must
/// check. `interrupt_message` is the error for a Ctrl-C while waiting for an earlier run.
pub(crate) async fn drain_group(
    group: &GroupName,
    max_parallel_moves: u32,
    client: &Client,
    output: &CliOutput,
    interrupt_message: &str,
) -> Result<(), CommandError> {
    for _ in 0..MAX_DRAIN_ROUNDS {
        // Wait for any earlier run to end. That run skips its moves to the draining group.
        let status: RebalanceStatus = client.get(STATUS_PATH).await?.json()?;
        if matches!(status.state, RebalanceRunState::Running | RebalanceRunState::Cancelling) {
            let response = watch_until_idle(client, interrupt_message).await?;

            // The earlier run may belong to a previous invocation of this drain. If the operator
            // cancelled it, do not start it again.
            let last_status: RebalanceStatus = response.json()?;
            let was_draining = last_status.moves.iter().any(|info| info.from == group.as_str());
            if was_draining && last_status.state == RebalanceRunState::Cancelled {
                return ensure_run_succeeded(&response);
            }
            continue;
        }

        if status.state == RebalanceRunState::Paused {
            return Err(CommandError::Failed(format!(
                "another rebalance is paused; run `atoll rebalance resume` or `atoll rebalance cancel`, \
                 then retry: atoll group drain {group}"
            )));
        }

        // Check for incoming moves before counting shards, so that a shard that arrives between the
        // two requests appears in at least one of them.
        let has_incoming = has_incoming_moves(group, client).await?;
        let groups: GroupList = client.get("/v1/admin/groups").await?.json()?;
        let Some(info) = groups.groups.iter().find(|info| info.group == group.as_str()) else { return Ok(()) };
        if info.state != GroupState::Draining {
            return Err(CommandError::Failed(format!(
                "group {group} was reactivated during the drain and keeps its remaining shards"
            )));
        }

        if info.shards == 0 {
            if !has_incoming {
                return Ok(());
            }
            wait_for_incoming_moves(group, client).await?;
            continue;
        }

        let plan = PlanArgs { by: BalanceBy::default(), threshold: DRAIN_BALANCE_THRESHOLD, max_shard_gib: None };
        let plan: RebalancePlan = plan.request_plan(client).await?.json()?;
        if !output.json {
            // A failure to print must not abort the drain.
            let _ = output.print_line(format_args!("{}\n", render_plan(&plan)));
        }

        if plan.report.moves.is_empty() {
            if !has_incoming {
                return Ok(());
            }
            wait_for_incoming_moves(group, client).await?;
            continue;
        }

        let body = ApplyPlanRequest { plan_id: plan.plan_id, max_parallel_moves };
        match client.post("/v1/admin/rebalance/apply", &body).await {
            Ok(_) => {}
            // The catalog changed after the plan was created, so plan again.
            Err(error) if error.is(ProblemCode::StalePlan) => continue,
            Err(error) => return Err(error.into()),
        }

        let response = watch_until_idle(client, INTERRUPT_MESSAGE).await?;
        if !output.json {
            let _ = print_status(&response, output);
        }
        ensure_run_succeeded(&response)?;
    }

    Ok(())
}

/// Prints the status of the current or most recent run. With `wait`, first watches the run until it
/// is idle.
pub(super) async fn show_status(wait: bool, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    if wait {
        return watch_and_report(client, output).await;
    }

    let response = client.get(STATUS_PATH).await?;
    print_status(&response, output)
}

/// Pauses, resumes or cancels the run. `action` is the last segment of the API path.
pub(super) async fn control_run(action: &str, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let response = client.post(&format!("/v1/admin/rebalance/{action}"), &serde_json::json!({})).await?;
    output.print_response(&response, |status: RebalanceStatus| summary_line(&status))
}

async fn watch_and_report(client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let response = watch_until_idle(client, INTERRUPT_MESSAGE).await?;
    print_status(&response, output)?;
    ensure_run_succeeded(&response)
}

/// Shows progress bars until the run is idle, and returns the last status response. Ctrl-C ends the
/// wait with `interrupt_message`.
async fn watch_until_idle(client: &Client, interrupt_message: &str) -> Result<Response, CommandError> {
    let mut bars = RebalanceProgressBars::new();
    let result = cancel_on_ctrl_c(poll_until_idle(client, &mut bars), interrupt_message).await;
    bars.clear();
    result
}

/// Returns whether a job with a target on `group` is in progress. One that started before the group
/// was marked as draining continues.
pub(crate) async fn has_incoming_moves(group: &GroupName, client: &Client) -> Result<bool, CommandError> {
    let list: MoveList = get_with_retry(client, "/v1/admin/moves").await?.json()?;
    let mut targets = list.moves.iter().filter(|info| !info.phase.is_terminal()).flat_map(|info| &info.targets);
    Ok(targets.any(|target| target.group == group.as_str()))
}

async fn wait_for_incoming_moves(group: &GroupName, client: &Client) -> Result<(), CommandError> {
    while has_incoming_moves(group, client).await? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns an error unless the status in `response` shows that every move succeeded.
fn ensure_run_succeeded(response: &Response) -> Result<(), CommandError> {
    let RebalanceStatus { state, counts: RunMoveCounts { failed, skipped, cancelled, .. }, note, .. } =
        response.json()?;

    let reason = match state {
        RebalanceRunState::Done | RebalanceRunState::None if failed + skipped + cancelled == 0 => return Ok(()),
        RebalanceRunState::Done | RebalanceRunState::None => format!(
            "{} failed, {cancelled} cancelled, {skipped} skipped; run `atoll rebalance plan` to see the \
             remaining moves",
            pluralize(failed, "move")
        ),
        RebalanceRunState::Cancelled => "the rebalance was cancelled; completed moves were not undone".to_owned(),
        RebalanceRunState::Running | RebalanceRunState::Paused | RebalanceRunState::Cancelling => {
            let note = note.map(|note| format!(": {note}")).unwrap_or_default();
            format!("the rebalance is paused{note}; run `atoll rebalance resume` to continue")
        }
    };

    Err(CommandError::Failed(reason))
}

/// Polls until the run is idle: it has ended, or it is paused with no move in progress.
async fn poll_until_idle(client: &Client, bars: &mut RebalanceProgressBars) -> Result<Response, CommandError> {
    loop {
        let response = get_with_retry(client, STATUS_PATH).await?;
        let status: RebalanceStatus = response.json()?;
        bars.update(&status);

        match status.state {
            RebalanceRunState::Done | RebalanceRunState::Cancelled | RebalanceRunState::None => return Ok(response),
            RebalanceRunState::Paused if status.counts.in_progress == 0 => return Ok(response),
            RebalanceRunState::Running | RebalanceRunState::Paused | RebalanceRunState::Cancelling => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// One progress bar for the entire run, and one for each move in progress.
struct RebalanceProgressBars {
    overall: ProgressBar,
    per_move: Vec<ProgressBar>,
    time_left: EtaEstimator,
    display: MultiProgress,
}

impl RebalanceProgressBars {
    fn new() -> Self {
        let display = MultiProgress::new();
        Self { overall: Self::add_bar(&display), per_move: Vec::new(), time_left: EtaEstimator::default(), display }
    }

    fn add_bar(display: &MultiProgress) -> ProgressBar {
        let style = ProgressStyle::with_template("{bar:30} {msg}").expect("the template is well-formed");
        display.add(ProgressBar::new(1).with_style(style))
    }

    fn update(&mut self, status: &RebalanceStatus) {
        let RunMoveCounts { total, waiting, in_progress, .. } = status.counts;
        self.overall.set_length(u64::from(total.max(1)));
        self.overall.set_position(u64::from(total - waiting - in_progress));
        let note = status.note.as_ref().map(|note| format!("; {note}")).unwrap_or_default();
        self.overall.set_message(summary_line(status) + &note);

        while self.per_move.len() < in_progress as usize {
            self.per_move.push(Self::add_bar(&self.display));
        }

        let mut moving = status.moves.iter().filter_map(|info| info.progress.as_ref());
        for bar in &self.per_move {
            let Some(info) = moving.next() else {
                bar.set_position(0);
                bar.set_message("");
                continue;
            };

            bar.set_length(info.rows_total.max(1));
            bar.set_position(info.rows_done);
            let time_left = self.time_left.format_suffix(info, Instant::now());
            let progress = progress_line(info);
            bar.set_message(format!("shard {} {} → {}: {progress}{time_left}", info.shard, info.from, info.to));
        }
    }

    fn clear(&self) {
        // A failure is harmless, because it means that the terminal is closed.
        let _ = self.display.clear();
    }
}

fn print_status(response: &Response, output: &CliOutput) -> Result<(), CommandError> {
    output.print_response(response, |status: RebalanceStatus| render_status(&status))
}

fn summary_line(status: &RebalanceStatus) -> String {
    let RunMoveCounts { total, waiting, in_progress, moved, cancelled, failed, skipped } = status.counts;
    let state = match status.state {
        RebalanceRunState::None => return "no rebalance has run yet".to_owned(),
        RebalanceRunState::Running => "running",
        RebalanceRunState::Paused => "paused",
        RebalanceRunState::Cancelling => "cancelling",
        RebalanceRunState::Cancelled => "cancelled",
        RebalanceRunState::Done => "done",
    };

    let mut text = format!("{state}: {moved} of {} done", pluralize(total, "move"));
    for (number, label) in [
        (in_progress, "in progress"),
        (waiting, "not started"),
        (cancelled, "cancelled"),
        (failed, "failed"),
        (skipped, "skipped"),
    ] {
        if number > 0 {
            text.push_str(&format!(", {number} {label}"));
        }
    }

    text
}

fn render_status(status: &RebalanceStatus) -> String {
    let mut text = summary_line(status);
    if let Some(plan_id) = &status.plan_id {
        text = format!("plan {plan_id} {text}");
    }
    if let Some(note) = &status.note {
        text.push_str(&format!("\n{note}"));
    }

    if status.moves.is_empty() {
        return text;
    }

    let detail = |info: &RunMoveInfo| {
        info.progress.as_ref().map(progress_line).or_else(|| info.error.clone()).unwrap_or_default()
    };
    let state = |info: &RunMoveInfo| match info.state {
        RunMoveState::Waiting => "waiting",
        RunMoveState::InProgress => "in progress",
        RunMoveState::Moved => "moved",
        RunMoveState::Cancelled => "cancelled",
        RunMoveState::Failed => "failed",
        RunMoveState::Skipped => "skipped",
    };

    let rows = status.moves.iter().map(|info| {
        let id = or_dash(info.id.map(|id| id.to_string()));
        [info.shard.to_string(), info.from.clone(), info.to.clone(), state(info).to_owned(), id, detail(info)]
    });
    format!("{text}\n\n{}", format_table(&["SHARD>", "FROM", "TO", "STATE", "MOVE>", "DETAIL"], rows))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use serde_json::{Value, json};

    fn status(state: &str, error: Value) -> Value {
        let failed = u32::from(!error.is_null());
        json!({"plan_id": "p1", "state": state, "max_parallel_moves": 1, "note": null,
            "counts": {"total": 2, "waiting": 0, "in_progress": 0, "moved": 2 - failed, "cancelled": 0, "failed": failed,
                "skipped": 0},
            "moves": [{"shard": 3, "from": "g1", "to": "g4", "state": "moved", "id": 9, "progress": null, "error": null},
                {"shard": 4, "from": "g2", "to": "g4", "state": "failed", "id": 12, "progress": null, "error": error}]})
    }

    #[tokio::test]
    async fn apply_sends_plan_and_waits_until_done() {
        let running = status("running", json!(null)).to_string();
        let done = status("done", json!(null)).to_string();
        let fake = FakeCoordinator::with_responses(vec![(200, &running), (200, &running), (200, &done)]).await;
        let plan = PlanArgs { by: Default::default(), threshold: 0.2, max_shard_gib: None };
        let args = ApplyArgs {
            plan_id: Some("p1".to_owned()),
            plan,
            confirmation: Confirmation { yes: false },
            max_parallel_moves: 2,
            no_wait: false,
        };
        args.run(&fake.client(), &CliOutput::detect(true)).await.unwrap();
        let request = fake.next_request().await;
        assert!(request.ends_with(r#"{"plan_id":"p1","max_parallel_moves":2}"#), "{request}");
    }

    #[tokio::test]
    async fn failed_move_is_listed_and_fails_the_command() {
        let failed_run = status("done", json!("disk full"));
        let fake = FakeCoordinator::with_response(200, &failed_run.to_string()).await;
        let error = watch_and_report(&fake.client(), &CliOutput::detect(true)).await.unwrap_err();
        assert!(error.to_string().contains("1 move failed"), "{error}");
        let text = render_status(&serde_json::from_value(failed_run).unwrap());
        assert!(text.contains("disk full") && text.contains("done: 1 of 2 moves done, 1 failed"), "{text}");
    }

    async fn drain_g1(responses: &[Value]) -> String {
        let responses: Vec<String> = responses.iter().map(Value::to_string).collect();
        let fake =
            FakeCoordinator::with_responses(responses.iter().map(|response| (200, response.as_str())).collect()).await;
        drain_group(&"g1".parse().unwrap(), 1, &fake.client(), &CliOutput::detect(true), "")
            .await
            .unwrap_err()
            .to_string()
    }

    #[tokio::test]
    async fn repeated_drain_does_not_restart_a_cancelled_run() {
        let error = drain_g1(&[status("running", json!(null)), status("cancelled", json!(null))]).await;
        assert!(error.contains("the rebalance was cancelled"), "{error}");
    }

    #[tokio::test]
    async fn drain_stops_if_group_is_reactivated() {
        let group = json!({"group": "g1", "state": "active", "generation": 1, "replicas": 1, "write_quorum": 1,
            "primary": "w1", "in_sync": [],
            "members": [], "shards": 1, "bytes": 0});
        let error = drain_g1(&[status("done", json!(null)), json!({"moves": []}), json!({"groups": [group]})]).await;
        assert!(error.contains("reactivated during the drain"), "{error}");
    }

    #[tokio::test]
    async fn paused_run_error_suggests_resume() {
        let fake = FakeCoordinator::with_response(200, &status("paused", json!(null)).to_string()).await;
        let error = watch_and_report(&fake.client(), &CliOutput::detect(true)).await.unwrap_err();
        assert!(error.to_string().contains("atoll rebalance resume"), "{error}");
    }
}
