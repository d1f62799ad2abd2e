//! `atoll rebalance`: defines the subcommands and renders rebalance plans.
//!
//! A plan lists the shard moves that would balance the groups. [`run`] applies a plan and tracks
//! its progress, and [`policy`] configures scheduled rebalancing.

mod policy;
mod run;

pub(super) use run::{drain_group, has_incoming_moves};

use crate::commands::one_of;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, format_table, or_dash, pluralize};
use atoll_client::{Client, Response};
use atoll_proto::GroupName;
use atoll_proto::api::rebalance::{
    BalanceBy, GroupBalance, GroupParticipation, PlannedMove, RebalancePlan, RebalanceReport, RebalanceRequest,
    StayReason, UnmovedShards,
};
use atoll_proto::types::limits;
use std::fmt::Arguments;

const AFTER_HELP: &str = "\
Examples:
  atoll rebalance plan                             Plan moves that balance the groups by size
  atoll rebalance plan --by count --threshold 0.1  Balance shard counts to within 10 % of the mean
  atoll rebalance plan --by load                   Balance the rows read and written per second

This command moves nothing. Run `atoll rebalance apply` to execute a plan. Groups are balanced in
proportion to their capacity, which is the `capacity` setting of the primary's agent.

Where moves do not suffice, the plan suggests commands that split a shard, or isolate or spread a
namespace. Applying the plan does not run them.";

/// The valid values of `--by`.
pub(crate) const MEASURES: &[&str] = &["bytes", "rows", "count", "load"];

/// Maximum number of rows in a table and of lines in the list of reasons. `--json` is not limited.
const MAX_LISTED_LINES: usize = 40;

/// Subcommands of `atoll rebalance`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RebalanceCommand {
    /// Preview the shard moves that would balance the groups, with their reasons and cost.
    #[command(after_help = AFTER_HELP)]
    Plan(PlanArgs),
    /// Execute a rebalance plan and show its progress.
    ///
    /// Searches and writes continue during the moves. Ctrl-C only stops the progress display. To
    /// stop the moves, use `atoll rebalance pause` or `atoll rebalance cancel`.
    ///
    /// Example: `atoll rebalance apply --by count --yes`
    Apply(run::ApplyArgs),
    /// Show the progress of the current or most recent rebalance.
    Status {
        /// Show live progress until the rebalance ends or is paused. Exits with status 1 unless all
        /// moves succeed.
        #[arg(long)]
        wait: bool,
    },
    /// Pause the rebalance. Moves in progress continue, but no new moves start.
    ///
    /// The schedule does not resume it: run `atoll rebalance resume`.
    Pause,
    /// Resume a paused rebalance.
    ///
    /// A rebalance also pauses automatically after 3 failed moves. Once resumed with this command,
    /// a scheduled rebalance ignores the policy's --window-minutes.
    Resume,
    /// Cancel the rebalance and roll back the moves in progress. Moves that have already switched
    /// to their target group are not undone.
    Cancel,
    /// Show or change the policy for scheduled rebalancing.
    #[command(after_help = policy::AFTER_HELP)]
    Policy(policy::PolicyArgs),
}

/// Arguments of `atoll rebalance plan`.
#[derive(Debug, clap::Args)]
pub(crate) struct PlanArgs {
    /// Measure of load to balance: size in bytes, number of rows, number of shards, or query load.
    #[arg(long, value_name = "MEASURE", default_value = "bytes", value_parser = one_of::<BalanceBy>(MEASURES))]
    by: BalanceBy,
    /// Tolerated deviation of a group's load from the mean, from 0.01 to 1 (0.2 means 20 %).
    #[arg(long, value_name = "FRACTION", default_value_t = 0.2, value_parser = parse_threshold)]
    threshold: f64,
    /// Suggest resharding for shards larger than this many GiB. Defaults to the policy's limit.
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u32).range(1..))]
    max_shard_gib: Option<u32>,
}

impl RebalanceCommand {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::Plan(args) => {
                let response = args.request_plan(client).await?;
                output.print_response(&response, |plan: RebalancePlan| render_plan(&plan))
            }
            Self::Apply(args) => args.run(client, output).await,
            Self::Status { wait } => run::show_status(wait, client, output).await,
            Self::Pause => run::control_run("pause", client, output).await,
            Self::Resume => run::control_run("resume", client, output).await,
            Self::Cancel => run::control_run("cancel", client, output).await,
            Self::Policy(args) => args.run(client, output).await,
        }
    }
}

impl PlanArgs {
    async fn request_plan(self, client: &Client) -> Result<Response, CommandError> {
        let Self { by, threshold, max_shard_gib } = self;
        let request = RebalanceRequest { by, threshold, max_shard_bytes: max_shard_gib.map(gib_to_bytes) };
        Ok(client.post("/v1/admin/rebalance/plan", &request).await?)
    }
}

/// Returns the objects that keep shards of `group` from moving, as a sentence. Returns `None` if there
/// are none, or if planning fails.
pub(super) async fn describe_pinned_shards(group: &GroupName, client: &Client) -> Option<String> {
    // Pinned shards do not depend on the measure or the threshold.
    let args = PlanArgs { by: BalanceBy::Count, threshold: 1.0, max_shard_gib: None };
    let plan: RebalancePlan = args.request_plan(client).await.ok()?.json().ok()?;

    let is_pinned = |stay: &UnmovedShards| stay.reason == StayReason::Pinned && stay.group == group.as_str();
    plan.report.stays.into_iter().find(is_pinned).map(|stay| stay.detail)
}

fn gib_to_bytes(gib: u32) -> u64 {
    u64::from(gib) << 30
}

fn measure_label(by: BalanceBy) -> &'static str {
    match by {
        BalanceBy::Bytes => "bytes",
        BalanceBy::Rows => "rows",
        BalanceBy::Count => "number of shards",
        BalanceBy::Load => "query load",
    }
}

fn parse_threshold(text: &str) -> Result<f64, String> {
    let fraction: f64 = text.parse().map_err(|_| format!("{text:?} is not a number"))?;

    let allowed = limits::REBALANCE_THRESHOLD_RANGE;
    if !allowed.contains(&fraction) {
        return Err(format!("must be between {} and {}", allowed.start(), allowed.end()));
    }

    Ok(fraction)
}

fn render_plan(plan: &RebalancePlan) -> String {
    let RebalanceReport { groups, moves, stays, suggestions, .. } = &plan.report;
    let mut text = render_summary(plan);

    text.push('\n');
    text.push_str(&groups_table(groups));
    if !moves.is_empty() {
        text.push_str("\n\n");
        text.push_str(&moves_table(moves));
    }

    let reasons = unmoved_reasons(groups, stays);
    if !reasons.is_empty() {
        text.push('\n');
    }
    for reason in reasons.iter().take(MAX_LISTED_LINES) {
        text.push('\n');
        text.push_str(reason);
    }
    text.push_str(&omitted_note(reasons.len()));

    if !suggestions.is_empty() {
        text.push_str("\n\nSuggested resharding, which applying the plan does not run:");
    }
    for suggestion in suggestions.iter().take(MAX_LISTED_LINES) {
        text.push_str(&format!("\n  {}\n    {}", suggestion.command, suggestion.reason));
    }
    text.push_str(&omitted_note(suggestions.len()));

    text
}

/// Renders the lines above a plan's tables. Each line ends with a newline.
fn render_summary(plan: &RebalancePlan) -> String {
    let RebalanceReport { by, threshold, imbalance_before, imbalance_after, groups, moves, cost, .. } = &plan.report;
    let by = measure_label(*by);
    let mut text = format!("plan          {} at catalog version {}, by {by}\n", plan.plan_id, plan.catalog_version);

    let percent = |fraction: f64| format!("{:.0} %", fraction * 100.0);
    let imbalance = if groups.iter().any(|group| group.state == GroupParticipation::Uncounted) {
        "unknown until all groups are counted".to_owned()
    } else {
        format!("{} before, {} after", percent(*imbalance_before), percent(*imbalance_after))
    };
    push_line(&mut text, format_args!("imbalance     {imbalance}, {} allowed", percent(*threshold)));
    push_line(&mut text, format_args!("moves         {}", summarize_moves(plan)));

    if !moves.is_empty() {
        let size = format!("{} and {}", format_bytes(cost.bytes), pluralize(cost.rows, "row"));
        let duration = format_minutes(cost.minutes);
        push_line(&mut text, format_args!("cost          {size}, {duration} if run sequentially"));

        let pause = format!("about {} ms (at most {} ms)", cost.write_pause_ms, cost.write_pause_ms_max);
        push_line(&mut text, format_args!("              writes to each shard pause once for {pause}"));
    }

    text
}

fn push_line(text: &mut String, line: Arguments<'_>) {
    text.push_str(&format!("{line}\n"));
}

fn summarize_moves(plan: &RebalancePlan) -> String {
    let report = &plan.report;
    match report.moves.len() as u64 {
        0 if report.groups.iter().all(|group| group.obstacle.is_none()) => "none needed".to_owned(),
        0 => "none would help: see below".to_owned(),
        moves => {
            let shards: u64 = report.groups.iter().map(|group| u64::from(group.before.shards)).sum();
            format!("{moves} of {}", pluralize(shards, "shard"))
        }
    }
}

fn format_minutes(minutes: f64) -> String {
    if minutes < 1.0 {
        "less than a minute".to_owned()
    } else {
        format!("about {}", pluralize(minutes.round() as u64, "minute"))
    }
}

/// Renders the groups in name order. If there are too many, lists only those furthest from the mean
/// load.
fn groups_table(groups: &[GroupBalance]) -> String {
    let mut listed: Vec<&GroupBalance> = groups.iter().collect();
    if listed.len() > MAX_LISTED_LINES {
        let distance =
            |group: &GroupBalance| group.before.utilization.map_or(f64::MAX, |utilization| (utilization - 1.0).abs());
        listed.sort_by(|a, b| distance(b).total_cmp(&distance(a)));
        listed.truncate(MAX_LISTED_LINES);
    }

    let rows = listed.into_iter().map(|group| {
        let GroupBalance { group, state, capacity, before, after, obstacle: _ } = group;
        let relative =
            |utilization: Option<f64>| or_dash(utilization.map(|relative| format!("{:.0} %", relative * 100.0)));

        [
            group.clone(),
            participation_label(*state).to_owned(),
            capacity.to_string(),
            format_change(before.shards.to_string(), after.shards.to_string()),
            format_change(before.rows.to_string(), after.rows.to_string()),
            format_change(format_bytes(before.bytes), format_bytes(after.bytes)),
            format_change(relative(before.utilization), relative(after.utilization)),
        ]
    });

    let table = format_table(&["GROUP", "STATE", "CAPACITY>", "SHARDS>", "ROWS>", "SIZE>", "UTILIZATION>"], rows);
    table + &omitted_note(groups.len())
}

fn participation_label(participation: GroupParticipation) -> &'static str {
    match participation {
        GroupParticipation::Active => "active",
        GroupParticipation::Draining => "draining",
        GroupParticipation::Unreachable => "unreachable",
        GroupParticipation::Uncounted => "uncounted",
    }
}

/// Formats `before → after`, or a single value if the two are equal.
fn format_change(before: String, after: String) -> String {
    if before == after { before } else { format!("{before} → {after}") }
}

fn moves_table(moves: &[PlannedMove]) -> String {
    let rows = moves.iter().take(MAX_LISTED_LINES).map(|planned| {
        let PlannedMove { shard, from, to, rows, bytes: size, detail, .. } = planned;
        [shard.to_string(), from.clone(), to.clone(), rows.to_string(), format_bytes(*size), detail.clone()]
    });
    format_table(&["SHARD>", "FROM", "TO", "ROWS>", "SIZE>", "REASON"], rows) + &omitted_note(moves.len())
}

/// Returns the reasons why groups remain unbalanced and why shards do not move, one per line.
fn unmoved_reasons(groups: &[GroupBalance], stays: &[UnmovedShards]) -> Vec<String> {
    let mut reasons = Vec::new();
    for group in groups {
        if let Some(obstacle) = &group.obstacle {
            reasons.push(format!("{}: {obstacle}", group.group));
        }
    }

    let (balanced, others): (Vec<_>, Vec<_>) = stays.iter().partition(|stay| stay.reason == StayReason::Balanced);
    for stay in others {
        let examples: Vec<String> = stay.examples.iter().map(ToString::to_string).collect();
        let ellipsis = if stay.shards as usize > examples.len() { ", …" } else { "" };
        let shards = pluralize(stay.shards, "shard");
        reasons.push(format!(
            "unmoved: {shards} of {} ({}{ellipsis}): {}",
            stay.group,
            examples.join(", "),
            stay.detail
        ));
    }

    let shards: u64 = balanced.iter().map(|stay| u64::from(stay.shards)).sum();
    if shards > 0 {
        let group_count = pluralize(balanced.len() as u64, "group");
        reasons.push(format!("unmoved: {} of {group_count} within the threshold", pluralize(shards, "shard")));
    }

    reasons
}

/// Returns a line with the number of omitted items, or an empty string if all `total` items are
/// listed.
fn omitted_note(total: usize) -> String {
    match total.checked_sub(MAX_LISTED_LINES) {
        None | Some(0) => String::new(),
        Some(omitted) => format!("\n… and {omitted} more (use --json to see all)"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use serde_json::{Value, json};

    fn plan() -> Value {
        let load = |shards, utilization: f64| json!({"shards":shards,"rows":10,"bytes":2048,"utilization":utilization});
        let group = |name, before, after| {
            json!({
                "group":name,"state":"active","capacity":100,"before":before,"after":after,"obstacle":null
            })
        };
        json!({"plan_id":"p1","catalog_version":42,"report":{
            "by":"bytes","threshold":0.2,"imbalance_before":1.0,"imbalance_after":0.0,
            "groups":[group("g1", load(2, 2.0), load(1, 1.0)), group("g2", load(0, 0.0), load(1, 1.0))],
            "moves":[{"shard":7,"from":"g1","to":"g2","rows":5,"bytes":1024,"reason":"too-full","detail":"g1 is full",
                      "from_before":2.0,"from_after":1.0,"to_before":0.0,"to_after":1.0}],
            "stays":[{"group":"g1","reason":"balanced","shards":1,"examples":[3],"detail":"balanced"}],
            "cost":{"moves":1,"rows":5,"bytes":1024,"minutes":0.1,"write_pause_ms":50,"write_pause_ms_max":500}}})
    }

    #[test]
    fn plan_shows_loads_before_and_after_with_reasons() {
        let text = render_plan(&serde_json::from_value(plan()).unwrap());
        for expected in [
            "plan          p1 at catalog version 42, by bytes\n",
            "imbalance     100 % before, 0 % after, 20 % allowed\n",
            "moves         1 of 2 shards\n",
            "cost          1.0 KiB and 5 rows, less than a minute if run sequentially\n",
            "2 → 1",
            "200 % → 100 %",
            "g1 is full",
            "unmoved: 1 shard of 1 group within the threshold",
        ] {
            assert!(text.contains(expected), "no `{expected}` in:\n{text}");
        }
    }

    #[test]
    fn empty_plan_distinguishes_balanced_from_unimprovable() {
        let mut plan: RebalancePlan = serde_json::from_value(plan()).unwrap();
        plan.report.moves.clear();
        assert!(render_plan(&plan).contains("none needed"));
        plan.report.groups[0].obstacle = Some("it has only one shard".to_owned());
        let text = render_plan(&plan);
        assert!(text.contains("none would help") && text.contains("g1: it has only one shard"), "{text}");
    }

    #[test]
    fn imbalance_is_unknown_while_a_group_is_uncounted() {
        let mut plan: RebalancePlan = serde_json::from_value(plan()).unwrap();
        plan.report.groups[0].state = GroupParticipation::Uncounted;
        assert!(render_plan(&plan).contains("imbalance     unknown"));
    }

    #[test]
    fn large_plan_is_truncated() {
        let mut plan: RebalancePlan = serde_json::from_value(plan()).unwrap();
        let report = &mut plan.report;
        report.moves = vec![report.moves[0].clone(); 1_000];
        report.groups = vec![report.groups[0].clone(); 1_000];
        report.stays = vec![UnmovedShards { reason: StayReason::TooLarge, ..report.stays[0].clone() }; 1_000];
        let text = render_plan(&plan);
        // Each of the 3 lists shows 40 of its 1,000 items.
        assert!(text.lines().count() < 140, "{}", text.lines().count());
        assert_eq!(text.matches("… and 960 more (use --json to see all)").count(), 3, "{text}");
    }

    #[tokio::test]
    async fn plan_options_are_sent_in_the_request() {
        let fake = FakeCoordinator::with_response(200, &plan().to_string()).await;
        let command = RebalanceCommand::Plan(PlanArgs { by: BalanceBy::Count, threshold: 0.1, max_shard_gib: None });
        command.run(&fake.client(), &CliOutput::detect(true)).await.unwrap();
        let request = fake.next_request().await;
        assert!(
            request.starts_with("POST /v1/admin/rebalance/plan ")
                && request.ends_with(r#"{"by":"count","threshold":0.1}"#)
        );
    }

    #[test]
    fn out_of_range_threshold_is_rejected() {
        assert_eq!(parse_threshold("0.2"), Ok(0.2));
        for invalid in ["0", "1.01", "x", "nan"] {
            assert!(parse_threshold(invalid).is_err(), "{invalid}");
        }
    }
}
