//! `atoll shard move` and `atoll move`: start, watch, list, show and cancel shard moves.
//! Resharding jobs are watched, listed and cancelled in the same way.
//!
//! A move copies a shard to another group while requests continue. At the cutover, writes pause and
//! ownership switches. Moves run in the cluster, so they continue if the command exits.

use crate::commands::poll::{POLL_INTERVAL, get_with_retry};
use crate::commands::signals::cancel_on_ctrl_c;
use crate::output::error::CommandError;
use crate::output::eta::EtaEstimator;
use crate::output::{CliOutput, format_bytes, format_table, or_dash};
use atoll_client::{Client, Response};
use atoll_proto::ShardId;
use atoll_proto::api::moves::{
    DEFAULT_MAX_WRITE_PAUSE_MS, MoveInfo, MoveKind, MoveList, MovePhase, MoveShard, StartMoveRequest,
};
use indicatif::{ProgressBar, ProgressStyle};
use std::time::Instant;

/// Subcommands of `atoll move`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum MoveSubcommand {
    /// List moves and resharding jobs, newest first. The cluster retains about 200 finished ones.
    List,
    /// Show the status of a move or a resharding job.
    Show {
        /// ID of the move (see `atoll move list`).
        id: u64,
        /// Show live progress until the move ends. Exits with status 1 if it fails or is cancelled.
        #[arg(long)]
        wait: bool,
    },
    /// Cancel a move or a resharding job and roll it back, leaving its shards unchanged.
    ///
    /// The request is rejected once ownership has switched to the target group.
    Cancel {
        /// ID of the move (see `atoll move list`).
        id: u64,
    },
}

/// Arguments of `atoll shard move`.
#[derive(Debug, clap::Args)]
pub(crate) struct StartMoveArgs {
    /// ID of the shard (see `atoll shard list`).
    shard: u32,
    /// Name of the target group (see `atoll group list`).
    #[arg(long, value_name = "GROUP")]
    to: String,
    #[command(flatten)]
    job: JobOptions,
}

/// The options of the commands that start one move or resharding job.
#[derive(Debug, clap::Args)]
pub(crate) struct JobOptions {
    /// Maximum pause of writes to the shard at the cutover, in milliseconds (50 to 4000). A cutover
    /// that would take longer is aborted and retried. The move fails after 20 aborted cutovers.
    #[arg(long, value_name = "MS", default_value_t = DEFAULT_MAX_WRITE_PAUSE_MS)]
    pub(super) max_write_pause_ms: u32,
    /// Return as soon as the move has started.
    #[arg(long)]
    no_wait: bool,
}

impl StartMoveArgs {
    /// Starts the move and, unless `--no-wait` is set, watches it until it ends.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { shard, to, job } = self;
        let body = StartMoveRequest { shard: ShardId(shard), to, max_write_pause_ms: job.max_write_pause_ms };
        let started: MoveInfo = client.post("/v1/admin/moves", &body).await?.json()?;
        job.follow(&started, client, output).await
    }
}

impl JobOptions {
    /// Watches a job until it ends, or only prints it if `--no-wait` is set.
    pub(super) async fn follow(&self, job: &MoveInfo, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        if !self.no_wait {
            return watch_move(job.id.0, client, output).await;
        }

        if output.json { output.print_line(serde_json::json!(job)) } else { output.print_line(render_move(job)) }
    }
}

impl MoveSubcommand {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::List => {
                let response = client.get("/v1/admin/moves").await?;
                output.print_response(&response, |list: MoveList| moves_table(&list.moves))
            }
            Self::Show { id, wait: true } => watch_move(id, client, output).await,
            Self::Show { id, wait: false } => {
                let response = client.get(&format!("/v1/admin/moves/{id}")).await?;
                output.print_response(&response, |info: MoveInfo| render_move(&info))
            }
            Self::Cancel { id } => {
                let response = client.post(&format!("/v1/admin/moves/{id}/cancel"), &serde_json::json!({})).await?;
                output.print_response(&response, |info: MoveInfo| format!("move {} is {}", info.id, info.phase))
            }
        }
    }
}

/// Shows a progress bar until the move ends. Returns an error if the move failed or was cancelled.
async fn watch_move(id: u64, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let bar = ProgressBar::new(1);
    let style = ProgressStyle::with_template("{bar:30} {msg}").expect("the template is well-formed");
    bar.set_style(style);

    let interrupt_message = format!(
        "stopped watching; the move continues in the cluster: run `atoll move show {id} --wait` to watch it \
         again, or `atoll move cancel {id}` to cancel it"
    );
    let result = cancel_on_ctrl_c(poll_until_terminal(id, client, &bar), &interrupt_message).await;
    bar.finish_and_clear();

    let response = result?;
    output.print_response(&response, |info: MoveInfo| render_move(&info))?;

    let MoveInfo { kind, phase, shard, error, .. } = response.json()?;
    if phase == MovePhase::Done {
        return Ok(());
    }

    let reason = error.map(|reason| format!(": {reason}")).unwrap_or_default();
    let outcome = if kind == MoveKind::Move {
        format!("shard {shard} remains on its source group")
    } else {
        "the shards are unchanged".to_owned()
    };
    Err(CommandError::Failed(format!("move {id} ended in phase {phase}{reason}; {outcome}")))
}

/// Shows a job's progress on `bar` until the job ends, and returns the last response.
pub(crate) async fn poll_until_terminal(id: u64, client: &Client, bar: &ProgressBar) -> Result<Response, CommandError> {
    let mut time_left = EtaEstimator::default();
    loop {
        let response = get_with_retry(client, &format!("/v1/admin/moves/{id}")).await?;
        let info: MoveInfo = response.json()?;

        bar.set_length(info.rows_total.max(1));
        bar.set_position(info.rows_done);
        bar.set_message(progress_line(&info) + &time_left.format_suffix(&info, Instant::now()));

        if info.phase.is_terminal() {
            return Ok(response);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the moves and resharding jobs that have not ended, newest first.
pub(super) async fn active_jobs(client: &Client) -> Result<Vec<MoveInfo>, CommandError> {
    let MoveList { moves } = get_with_retry(client, "/v1/admin/moves").await?.json()?;
    Ok(moves.into_iter().filter(|job| !job.phase.is_terminal()).collect())
}

/// Describes a job's purpose, such as `split of shard 3 into 3 (g1) and 12 (g2)`.
pub(super) fn describe_job(info: &MoveInfo) -> String {
    let namespace = or_dash(info.namespace.as_ref());
    let is_new = |target: &&MoveShard| info.sources.iter().all(|source| source.shard != target.shard);
    let targets = list_shards(info.targets.iter());
    let created = list_shards(info.targets.iter().filter(is_new));

    match info.kind {
        MoveKind::Move => format!("shard {} from {} to {}", info.shard, info.from, info.to),
        MoveKind::Split => format!("split of shard {} into {targets}", info.shard),
        MoveKind::Isolate => format!("isolation of namespace {namespace} on shard {created}"),
        MoveKind::Spread => format!("spread of namespace {namespace} over shards {created}"),
        MoveKind::Merge => format!("merge of namespace {namespace} into shard {targets}"),
        MoveKind::Compact => format!("compaction of shard {targets}"),
    }
}

/// Formats shards as `3 (g1), 4 (g2) and 5 (g3)`.
fn list_shards<'a>(shards: impl Iterator<Item = &'a MoveShard>) -> String {
    let names: Vec<String> = shards.map(|MoveShard { shard, group }| format!("{shard} ({group})")).collect();
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        Some(_) | None => names.concat(),
    }
}

/// Returns a one-line summary of a move's progress.
pub(crate) fn progress_line(info: &MoveInfo) -> String {
    let lag = info.lag_bytes.map(|lag| format!(", lag {}", format_bytes(lag))).unwrap_or_default();
    let waits = info.waits.as_ref().map(|waits| format!(", waiting: {waits}")).unwrap_or_default();

    if let (MovePhase::Indexing, Some(indexes)) = (info.phase, &info.indexes) {
        return format!("{} {} %, {}/{} indexes{lag}{waits}", info.phase, indexes.percent, indexes.done, indexes.total);
    }
    if !waits.is_empty() {
        return format!("{}{lag}{waits}", info.phase);
    }

    let done = format_bytes(info.bytes_done);
    let total = format_bytes(info.bytes_total);
    format!("{} {}/{} rows, {done}/{total}{lag}", info.phase, info.rows_done, info.rows_total)
}

fn render_move(info: &MoveInfo) -> String {
    let mut text = format!("move {}: {}\n", info.id, describe_job(info));
    if info.kind != MoveKind::Move {
        text.push_str(&format!("  sources      {}\n", list_shards(info.sources.iter())));
    }

    text.push_str(&format!("  phase        {}\n", info.phase));
    text.push_str(&format!("  rows         {} of {}\n", info.rows_done, info.rows_total));
    text.push_str(&format!("  size         {} of {}\n", format_bytes(info.bytes_done), format_bytes(info.bytes_total)));

    let indexes = info.indexes.map(|builds| format!("{} of {}, {} %", builds.done, builds.total, builds.percent));
    text.push_str(&format!("  indexes      {}\n", or_dash(indexes)));
    text.push_str(&format!("  lag          {}\n", or_dash(info.lag_bytes.map(format_bytes))));
    text.push_str(&format!("  write pause  {}\n", or_dash(info.write_pause_ms.map(|ms| format!("{ms} ms")))));
    text.push_str(&format!("  aborted      {} cutover attempts\n", info.attempts));
    text.push_str(&format!("  waiting      {}\n", or_dash(info.waits.as_deref())));
    text.push_str(&format!("  error        {}", or_dash(info.error.as_deref())));
    text
}

fn moves_table(moves: &[MoveInfo]) -> String {
    let rows = moves.iter().map(|info| {
        [
            info.id.to_string(),
            describe_job(info),
            info.phase.to_string(),
            format!("{}/{}", info.rows_done, info.rows_total),
            or_dash(info.lag_bytes.map(format_bytes)),
            or_dash(info.write_pause_ms.map(|ms| format!("{ms} ms"))),
            or_dash(info.error.clone()),
        ]
    });

    format_table(&["MOVE>", "JOB", "PHASE", "ROWS>", "LAG>", "PAUSE>", "ERROR"], rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::moves::MoveIndexProgress;

    fn finished_move() -> MoveInfo {
        serde_json::from_value(serde_json::json!({
            "kind":"move","sources":[{"shard":7,"group":"g1"}],"targets":[{"shard":7,"group":"g3"}],
            "id":12,"shard":7,"from":"g1","to":"g3","phase":"done","rows_done":10,"rows_total":10,"bytes_done":2048,
            "bytes_total":2048,"indexes":null,"lag_bytes":null,"write_pause_ms":41,"attempts":0,"error":null}))
        .unwrap()
    }

    #[test]
    fn resharding_job_is_described_by_its_targets() {
        let describe = |kind, targets: &[u32]| {
            let targets = targets.iter().map(|id| MoveShard { shard: ShardId(*id), group: format!("g{id}") }).collect();
            describe_job(&MoveInfo { kind, namespace: "acme".parse().ok(), targets, ..finished_move() })
        };
        assert_eq!(describe(MoveKind::Split, &[7, 8]), "split of shard 7 into 7 (g7) and 8 (g8)");
        assert_eq!(describe(MoveKind::Isolate, &[7, 8]), "isolation of namespace acme on shard 8 (g8)");
        let spread = describe(MoveKind::Spread, &[7, 1, 2, 3]);
        assert_eq!(spread, "spread of namespace acme over shards 1 (g1), 2 (g2) and 3 (g3)");
        assert_eq!(describe(MoveKind::Merge, &[7]), "merge of namespace acme into shard 7 (g7)");
    }

    #[test]
    fn move_is_rendered_with_pause_indexes_and_wait_reason() {
        let info = finished_move();
        assert!(render_move(&info).contains("write pause  41 ms"), "{}", render_move(&info));
        assert!(moves_table(std::slice::from_ref(&info)).contains("12  shard 7 from g1 to g3  done"), "alignment");
        let indexes = Some(MoveIndexProgress { done: 3, total: 14, percent: 41 });
        let indexing = MoveInfo { phase: MovePhase::Indexing, indexes, ..info };
        assert_eq!(progress_line(&indexing), "indexing 41 %, 3/14 indexes");
        assert!(render_move(&indexing).contains("indexes      3 of 14, 41 %"), "{}", render_move(&indexing));
        let waits = Some("blocked by an open transaction".to_owned());
        let waiting = MoveInfo { phase: MovePhase::Preparing, waits, ..indexing };
        assert_eq!(progress_line(&waiting), "preparing, waiting: blocked by an open transaction");
        assert!(
            render_move(&waiting).contains("waiting      blocked by an open transaction"),
            "{}",
            render_move(&waiting)
        );
    }
}
