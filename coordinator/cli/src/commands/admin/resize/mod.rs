//! `atoll shard resize`: splits shards until the cluster has a given number of them.
//!
//! The command stores no state. It plans again from the cluster's shards before each batch of
//! splits, so it can be repeated after an interruption.

mod plan;

use super::moves::{active_jobs, describe_job, progress_line};
use crate::commands::confirm::Confirmation;
use crate::commands::poll::{POLL_INTERVAL, get_with_retry, retry_transient};
use crate::commands::signals::cancel_on_ctrl_c;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, format_table, or_dash, pluralize, print_stderr};
use atoll_client::Client;
use atoll_proto::ShardId;
use atoll_proto::api::admin::{ShardInfo, ShardList};
use atoll_proto::api::moves::{DEFAULT_MAX_WRITE_PAUSE_MS, MoveInfo, MoveKind, MovePhase, NewShardRequest};
use atoll_proto::types::limits::MAX_MOVES_PER_GROUP;
use indicatif::{ProgressBar, ProgressStyle};
use plan::{SharedShard, apply_job, plan_rounds};
use serde_json::json;

const SHARDS_PATH: &str = "/v1/admin/shards";
/// The number of shard IDs that the plan lists for one round.
const MAX_LISTED_SHARDS: usize = 12;

/// Arguments of `atoll shard resize`.
#[derive(Debug, clap::Args)]
pub(crate) struct ResizeArgs {
    /// Total number of shards afterwards, including those of isolated and spread namespaces.
    #[arg(long, value_name = "N")]
    shards: usize,
    /// Print the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Maximum pause of writes to a shard at its cutover, in milliseconds (50 to 4000).
    #[arg(long, value_name = "MS", default_value_t = DEFAULT_MAX_WRITE_PAUSE_MS)]
    max_write_pause_ms: u32,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl ResizeArgs {
    /// Prints the plan and, unless `--dry-run` is set, executes it.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let mut jobs = active_jobs(client).await?;
        jobs.retain(|job| job.kind != MoveKind::Move);
        let ShardList { mut shards } = client.get(SHARDS_PATH).await?.json()?;
        let current = shards.len();

        for job in &jobs {
            print_stderr(format_args!("move {} is in progress, and finishes first: {}", job.id, describe_job(job)));
            if job.phase != MovePhase::Cancelling {
                apply_job(&mut shards, job.kind, &job.sources, &job.targets);
            }
        }

        let expected = shards.len();
        let rounds = if (current..expected).contains(&self.shards) { Vec::new() } else { self.plan(&shards)? };
        if !output.json && expected != current {
            output.print_line(format_args!("the jobs in progress lead from {current} to {expected} shards"))?;
        }
        if !output.json && !rounds.is_empty() {
            output.print_line(render_plan(expected, &rounds))?;
        }

        if self.dry_run && output.json {
            let plan = json!({"shard_count": current, "shard_count_after_active_jobs": expected, "rounds": rounds});
            return output.print_line(plan);
        }

        if !self.dry_run {
            // Even an empty plan leads to splits if a job in progress fails.
            if current.min(expected) < self.shards {
                let question = format!("Grow the cluster to {} shards? Splits cannot be undone.", self.shards);
                self.confirmation.require(&question, "split the shards, which cannot be undone")?;
            }
            self.split_with_progress(client).await?;
        }

        let response = get_with_retry(client, SHARDS_PATH).await?;
        output.print_response(&response, |list: ShardList| {
            format!("the cluster has {}", pluralize(list.shards.len() as u64, "shard"))
        })
    }

    fn plan(&self, shards: &[ShardInfo]) -> Result<Vec<Vec<SharedShard>>, CommandError> {
        plan_rounds(shards, self.shards).map_err(|error| CommandError::Failed(error.to_string()))
    }

    /// Runs the splits with a progress bar, until they end or the user presses Ctrl-C.
    async fn split_with_progress(&self, client: &Client) -> Result<(), CommandError> {
        let bar = ProgressBar::new(self.shards as u64);
        let style = ProgressStyle::with_template("{bar:30} {pos}/{len} shards\n{msg}");
        bar.set_style(style.expect("the template is well-formed"));

        let interrupt_message = format!(
            "stopped; the splits in progress continue in the cluster, but no more are started: run `atoll shard \
             resize --shards {}` to continue",
            self.shards
        );
        let result = cancel_on_ctrl_c(self.split_until_done(client, &bar), &interrupt_message).await;
        bar.finish_and_clear();
        result
    }

    /// Runs batches of splits until the cluster has enough shards. Stops after a batch in which a
    /// split has failed or was cancelled.
    async fn split_until_done(&self, client: &Client, bar: &ProgressBar) -> Result<(), CommandError> {
        let request = NewShardRequest { to: None, max_write_pause_ms: self.max_write_pause_ms };
        loop {
            // Read the jobs first. In the other order, a job that ends between the requests would
            // be missing from both responses.
            let mut jobs = active_jobs(client).await?;
            let ShardList { shards } = get_with_retry(client, SHARDS_PATH).await?.json()?;
            bar.set_position(shards.len() as u64);

            let rounds = if shards.len() < self.shards { self.plan(&shards)? } else { Vec::new() };
            let next_splits = rounds.first().into_iter().flatten().filter_map(|split| split.shard);
            // The new shards may all go to one group. A queued split would start even after an interrupt.
            let batch: Vec<ShardId> = next_splits.take(MAX_MOVES_PER_GROUP).collect();

            // Another resharding job changes the plan, and a shard that is moving cannot be split.
            jobs.retain(|job| job.kind != MoveKind::Move || batch.contains(&job.shard));
            if !jobs.is_empty() {
                watch_jobs(&mut jobs, client, bar).await?;
                continue;
            }
            if batch.is_empty() {
                return Ok(());
            }

            for shard in batch {
                jobs.push(client.split_shard(shard, &request).await?);
            }
            watch_jobs(&mut jobs, client, bar).await?;

            if let Some(job) = jobs.iter().find(|job| job.phase != MovePhase::Done) {
                let reason = job.error.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
                return Err(CommandError::Failed(format!(
                    "the split of shard {} (move {}) ended in phase {}{reason}; run `atoll shard resize --shards {}` \
                     to continue",
                    job.shard, job.id, job.phase, self.shards
                )));
            }
        }
    }
}

/// Updates `jobs` and shows their progress until all of them have ended.
async fn watch_jobs(jobs: &mut [MoveInfo], client: &Client, bar: &ProgressBar) -> Result<(), CommandError> {
    while jobs.iter().any(|job| !job.phase.is_terminal()) {
        tokio::time::sleep(POLL_INTERVAL).await;

        let mut lines = Vec::new();
        for job in jobs.iter_mut().filter(|job| !job.phase.is_terminal()) {
            let id = job.id;
            *job = retry_transient(async || client.get_move(id).await).await?;
            if job.phase.is_terminal() {
                let pause = or_dash(job.write_pause_ms.map(|ms| format!("{ms} ms")));
                let line = format!("move {id}: {}: {}, write pause {pause}", describe_job(job), job.phase);
                bar.suspend(|| print_stderr(line));
            } else {
                lines.push(format!("{}: {}", describe_job(job), progress_line(job)));
            }
        }

        bar.set_message(lines.join("\n"));
    }

    Ok(())
}

fn render_plan(current: usize, rounds: &[Vec<SharedShard>]) -> String {
    let mut total = current;
    let rows = rounds.iter().enumerate().map(|(index, round)| {
        total += round.len();
        let known = round.iter().filter_map(|split| split.shard).take(MAX_LISTED_SHARDS);
        let mut names: Vec<String> = known.map(|shard| shard.to_string()).collect();
        if names.len() < round.len() {
            names.push(format!("{} more", round.len() - names.len()));
        }

        let bytes = format_bytes(round.iter().map(|split| split.bytes).sum());
        [(index + 1).to_string(), round.len().to_string(), bytes, total.to_string(), names.join(", ")]
    });

    format_table(&["ROUND>", "SPLITS>", "COPIES>", "SHARDS AFTER>", "SHARDS TO SPLIT"], rows)
}
