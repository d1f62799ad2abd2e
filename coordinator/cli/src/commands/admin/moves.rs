//! `atoll shard move` and `atoll move`: start, watch, list, show and cancel shard moves.
//!
//! A move copies a shard to another group by logical replication. At the cutover, writes pause and
//! ownership switches. Moves run in the cluster, so they continue if the command exits.

use crate::commands::poll::{POLL_INTERVAL, get_with_retry};
use crate::commands::signals::cancel_on_ctrl_c;
use crate::output::error::CommandError;
use crate::output::eta::EtaEstimator;
use crate::output::{CliOutput, format_bytes, format_table, or_dash};
use atoll_client::{Client, Response};
use atoll_proto::ShardId;
use atoll_proto::api::moves::{DEFAULT_MAX_WRITE_PAUSE_MS, MoveInfo, MoveList, MovePhase, StartMoveRequest};
use indicatif::{ProgressBar, ProgressStyle};
use std::time::Instant;

/// Subcommands of `atoll move`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum MoveSubcommand {
    /// List shard moves, newest first. The cluster retains about 200 finished moves.
    List,
    /// Show the status of a move.
    Show {
        /// ID of the move (see `atoll move list`).
        id: u64,
        /// Show live progress until the move ends. Exits with status 1 if it fails or is cancelled.
        #[arg(long)]
        wait: bool,
    },
    /// Cancel a move and roll it back, leaving the shard on its source group.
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
    /// Maximum pause of writes to the shard at the cutover, in milliseconds (50 to 4000). A cutover
    /// that would take longer is aborted and retried. The move fails after 20 aborted cutovers.
    #[arg(long, value_name = "MS", default_value_t = DEFAULT_MAX_WRITE_PAUSE_MS)]
    max_write_pause_ms: u32,
    /// Return as soon as the move has started.
    #[arg(long)]
    no_wait: bool,
}

impl StartMoveArgs {
    /// Starts the move and, unless `--no-wait` is set, watches it until it ends.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { shard, to, max_write_pause_ms, no_wait } = self;
        let body = StartMoveRequest { shard: ShardId(shard), to, max_write_pause_ms };
        let response = client.post("/v1/admin/moves", &body).await?;
        let started: MoveInfo = response.json()?;
        if no_wait {
            return output.print_response(&response, |started: MoveInfo| render_move(&started));
        }
        watch_move(started.id.0, client, output).await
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
    let MoveInfo { phase, shard, error, .. } = response.json()?;
    if phase == MovePhase::Done {
        return Ok(());
    }
    let reason = error.map(|reason| format!(": {reason}")).unwrap_or_default();
    Err(CommandError::Failed(format!(
        "move {id} ended in phase {phase}{reason}; shard {shard} remains on its source group"
    )))
}

async fn poll_until_terminal(id: u64, client: &Client, bar: &ProgressBar) -> Result<Response, CommandError> {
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
    let (done, total) = (format_bytes(info.bytes_done), format_bytes(info.bytes_total));
    format!("{} {}/{} rows, {done}/{total}{lag}", info.phase, info.rows_done, info.rows_total)
}

fn render_move(info: &MoveInfo) -> String {
    let mut text = format!("move {}: shard {} from {} to {}\n", info.id, info.shard, info.from, info.to);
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
            info.shard.to_string(),
            info.from.clone(),
            info.to.clone(),
            info.phase.to_string(),
            format!("{}/{}", info.rows_done, info.rows_total),
            or_dash(info.lag_bytes.map(format_bytes)),
            or_dash(info.write_pause_ms.map(|ms| format!("{ms} ms"))),
            or_dash(info.error.clone()),
        ]
    });
    format_table(&["MOVE>", "SHARD>", "FROM", "TO", "PHASE", "ROWS>", "LAG>", "PAUSE>", "ERROR"], rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::moves::MoveIndexProgress;

    #[test]
    fn move_is_rendered_with_pause_indexes_and_wait_reason() {
        let info: MoveInfo = serde_json::from_value(serde_json::json!({
            "id":12,"shard":7,"from":"g1","to":"g3","phase":"done","rows_done":10,"rows_total":10,"bytes_done":2048,
            "bytes_total":2048,"indexes":null,"lag_bytes":null,"write_pause_ms":41,"attempts":0,"error":null}))
        .unwrap();
        assert!(render_move(&info).contains("write pause  41 ms"), "{}", render_move(&info));
        assert!(moves_table(std::slice::from_ref(&info)).contains("12      7  g1    g3  done"), "alignment");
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
