//! `atoll rebalance policy`: shows and changes the policy for scheduled rebalancing.

use super::{MEASURES, gib_to_bytes, measure_label, parse_threshold};
use crate::commands::one_of;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, pluralize};
use atoll_client::Client;
use atoll_proto::api::rebalance::{BalanceBy, RebalancePolicy, RebalancePolicyInfo};
use atoll_proto::types::limits;

const POLICY_PATH: &str = "/v1/admin/rebalance/policy";

pub(super) const AFTER_HELP: &str = "\
Examples:
  atoll rebalance policy            Show the policy
  atoll rebalance policy --enable   Enable the schedule (by default, Sundays at 02:00 UTC)
  atoll rebalance policy --disable  Disable the schedule
  atoll rebalance policy --enable --schedule '30 1 * * 1-5' --window-minutes 180
                                    Start moves on weekdays between 01:30 and 04:30 UTC

Options that you omit keep their current values. The schedule is initially disabled, and --schedule
does not enable it.

At each scheduled time, the leader creates a plan and applies it, unless the plan is empty or
another rebalance is in progress. A scheduled time is skipped if the cluster has no leader within
5 minutes of it.";

/// Arguments of `atoll rebalance policy`. Without any, the command only shows the policy.
#[derive(Debug, clap::Args)]
pub(crate) struct PolicyArgs {
    /// Enable scheduled rebalancing.
    #[arg(long)]
    enable: bool,
    /// Disable scheduled rebalancing. A running rebalance continues to completion, and a paused one
    /// stays paused.
    #[arg(long, conflicts_with = "enable")]
    disable: bool,
    /// Cron schedule in UTC: minute, hour, day of month, month and day of week (0 is Sunday).
    /// Initially `0 2 * * 0`.
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Measure of load to balance: size in bytes, number of rows, number of shards, or query load.
    /// Initially bytes.
    #[arg(long, value_name = "MEASURE", value_parser = one_of::<BalanceBy>(MEASURES))]
    by: Option<BalanceBy>,
    /// Tolerated deviation of a group's load from the mean, from 0.01 to 1. Initially 0.2, which
    /// means 20 %.
    #[arg(long, value_name = "FRACTION", value_parser = parse_threshold)]
    threshold: Option<f64>,
    /// Maximum number of concurrent moves, up to 100. At most 2 involve one group. Initially 1.
    #[arg(
        long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_PARALLEL_MOVES))
    )]
    max_parallel_moves: Option<u32>,
    /// Start moves only for this many minutes after each scheduled time (1 to 10080). Remaining
    /// moves wait for the next scheduled time. Initially unlimited.
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u32).range(1..=10_080))]
    window_minutes: Option<u32>,
    /// Remove the --window-minutes limit, so that each rebalance runs to completion.
    #[arg(long, conflicts_with = "window_minutes")]
    no_window: bool,
    /// Size in GiB above which plans and `atoll doctor` suggest resharding a shard. Initially 50.
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u32).range(1..))]
    max_shard_gib: Option<u32>,
}

impl PolicyArgs {
    /// Updates the policy with the given options, if any, and prints it.
    pub(super) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let response = client.get(POLICY_PATH).await?;
        let current: RebalancePolicyInfo = response.json()?;

        // `--enable` sends the policy even if it is unchanged, because that reactivates a schedule
        // that a wrong clock has suppressed.
        let enable_requested = self.enable;
        let updated = self.apply_to(current.policy.clone());
        if updated == current.policy && !enable_requested {
            return output.print_response(&response, |info: RebalancePolicyInfo| render_policy(&info));
        }

        let response = client.put(POLICY_PATH, &updated).await?;
        output.print_response(&response, |info: RebalancePolicyInfo| render_policy(&info))
    }

    fn apply_to(self, current: RebalancePolicy) -> RebalancePolicy {
        let Self {
            enable,
            disable,
            schedule,
            by,
            threshold,
            max_parallel_moves,
            window_minutes,
            no_window,
            max_shard_gib,
        } = self;

        RebalancePolicy {
            enabled: enable || current.enabled && !disable,
            by: by.unwrap_or(current.by),
            threshold: threshold.unwrap_or(current.threshold),
            schedule: schedule.unwrap_or(current.schedule),
            max_parallel_moves: max_parallel_moves.unwrap_or(current.max_parallel_moves),
            window_minutes: if no_window { None } else { window_minutes.or(current.window_minutes) },
            max_shard_bytes: max_shard_gib.map_or(current.max_shard_bytes, gib_to_bytes),
        }
    }
}

fn render_policy(info: &RebalancePolicyInfo) -> String {
    let RebalancePolicyInfo { policy, next_at } = info;
    let RebalancePolicy { enabled, by, threshold, schedule, max_parallel_moves, window_minutes, max_shard_bytes } =
        policy;

    let by = measure_label(*by);
    let size_limit = format_bytes(*max_shard_bytes);
    let next = if !*enabled {
        "off: run `atoll rebalance policy --enable` to turn it on".to_owned()
    } else if let Some(next_at) = next_at {
        format!("next at {next_at}")
    } else {
        "never due".to_owned()
    };
    let window = match window_minutes {
        Some(minutes) => {
            format!("moves start for {}, then the rest wait for the next scheduled time", pluralize(*minutes, "minute"))
        }
        None => "none: each rebalance runs to completion".to_owned(),
    };

    format!(
        "schedule      {schedule} (UTC), {next}\n\
         window        {window}\n\
         balance by    {by}, to within {:.0} % of the mean\n\
         moves         {max_parallel_moves} at a time\n\
         shard size    resharding is suggested above {size_limit}",
        threshold * 100.0
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: PolicyArgs,
    }

    fn args(flags: &[&str]) -> PolicyArgs {
        TestCli::try_parse_from(["policy"].iter().chain(flags)).unwrap().args
    }

    #[test]
    fn omitted_options_keep_their_values() {
        let current = RebalancePolicy { window_minutes: Some(60), enabled: true, ..RebalancePolicy::default() };
        assert_eq!(args(&[]).apply_to(current.clone()), current);
        let updated = args(&["--schedule", "0 3 * * *", "--by", "count"]).apply_to(current.clone());
        let schedule = "0 3 * * *".to_owned();
        assert_eq!(updated, RebalancePolicy { schedule, by: BalanceBy::Count, ..current.clone() });
        let off = args(&["--disable", "--no-window"]).apply_to(current.clone());
        assert_eq!(off, RebalancePolicy { enabled: false, window_minutes: None, ..current });
        assert!(args(&["--enable"]).apply_to(off).enabled);
    }

    #[test]
    fn policy_shows_next_scheduled_time() {
        let policy = RebalancePolicy { enabled: true, ..RebalancePolicy::default() };
        let next_at = Some("2026-11-29T02:00:00Z".to_owned());
        let text = render_policy(&RebalancePolicyInfo { policy, next_at });
        assert!(text.contains("0 2 * * 0 (UTC), next at 2026-11-29T02:00:00Z"), "{text}");
        let off = render_policy(&RebalancePolicyInfo { policy: RebalancePolicy::default(), next_at: None });
        assert!(off.contains("off: run `atoll rebalance policy --enable`"), "{off}");
    }
}
