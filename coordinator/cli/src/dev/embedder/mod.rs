//! The local embedder of `atoll dev`: a Python process that downloads and serves all-MiniLM-L6-v2,
//! the sample's model. The cluster does not depend on the process, and never waits for it.

use super::directory::{ClusterDirectory, file_error, write_file};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use std::fs::File;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;

/// The embedder's name in the coordinators' configuration.
pub(super) const NAME: &str = "minilm";
/// The model that the embedder serves.
pub(super) const MODEL: &str = "all-MiniLM-L6-v2";
/// The number of dimensions of the model's vectors.
pub(super) const DIMENSIONS: u32 = 384;
/// The maximum number of texts in one call. The script embeds them one at a time, so a larger call
/// is no faster, and exceeds its timeout on a busy machine.
pub(super) const BATCH_SIZE: u32 = 4;

const SCRIPT: &str = include_str!("server.py");
const RESTART_DELAY: Duration = Duration::from_secs(3);

/// The state of the embedder process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EmbedderState {
    /// The embedder was not requested.
    Disabled,
    /// The embedder is downloading or loading the model. Holds the latest progress message.
    Starting(String),
    /// The embedder has started to accept requests. It is restarted if it exits.
    Serving,
    /// The embedder could not start. Holds the reason.
    Failed(String),
}

/// Starts the embedder on `port` in the background, and returns its state. The channel closes after
/// the last change. The embedder exits with this process, because its stdin is then closed.
pub(super) fn start(directory: &ClusterDirectory, port: Option<u16>) -> watch::Receiver<EmbedderState> {
    let Some(port) = port else { return watch::channel(EmbedderState::Disabled).1 };

    let log_file = directory.log_file("embedder");
    let started = build_command(directory, port).and_then(|mut command| Ok((spawn(&mut command)?, command)));
    let (child, mut command) = match started {
        Ok(started) => started,
        Err(error) => return watch::channel(EmbedderState::Failed(atoll_proto::error_chain(&error))).1,
    };

    let (sender, receiver) = watch::channel(EmbedderState::Starting(format!("loading {MODEL}")));
    tokio::spawn(async move {
        let reason = forward_progress(child, &sender).await;
        if *sender.borrow() != EmbedderState::Serving {
            sender.send_replace(EmbedderState::Failed(format!("{reason} (see {})", log_file.display())));
            return;
        }

        // The state stays `Serving`, so the collection keeps its embedder. Writes then fail until
        // the restart, instead of leaving the vectors of old values in place.
        drop(sender);
        loop {
            print_stderr(format_args!("embedder: the process exited, restarting it (see {})", log_file.display()));
            tokio::time::sleep(RESTART_DELAY).await;
            if let Ok(child) = spawn(&mut command) {
                forward_progress(child, &watch::Sender::new(EmbedderState::Serving)).await;
            }
        }
    });

    receiver
}

fn build_command(directory: &ClusterDirectory, port: u16) -> Result<Command, CommandError> {
    let script = directory.config_dir().join("embedder.py");
    let log_file = directory.log_file("embedder");
    write_file(&script, SCRIPT.trim_end(), 0o644)?;
    let log = File::create(&log_file).map_err(file_error("create", &log_file))?;

    let mut command = Command::new("python3");
    // `-I` keeps the user's own Python packages and settings out of the process.
    command.arg("-I").arg(script).arg(port.to_string());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).process_group(0);
    Ok(command)
}

fn spawn(command: &mut Command) -> Result<Child, CommandError> {
    command.spawn().map_err(|error| CommandError::Failed(format!("failed to run python3: {error}")))
}

/// Publishes each line of the script's output as a state. Returns the reason for the script's exit.
async fn forward_progress(mut child: Child, state: &watch::Sender<EmbedderState>) -> String {
    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let mut reason = "the process exited".to_owned();

    while let Ok(Some(line)) = lines.next_line().await {
        if let Some(error) = line.strip_prefix("error: ") {
            error.clone_into(&mut reason);
        } else {
            state.send_replace(if line == "ready" { EmbedderState::Serving } else { EmbedderState::Starting(line) });
        }
    }

    // The wait only reaps the process.
    let _ = child.wait().await;
    reason
}
