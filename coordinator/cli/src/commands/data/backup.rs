//! `atoll backup`: streams a backup of all collections to a file or to standard output.

use super::export::{download, output_file, remove_partial};
use crate::commands::admin::archive::ArchiveCommand;
use crate::commands::signals::wait_for_shutdown;
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::Client;
use atoll_proto::api::backup::{BackupControlLine, BackupTrailer};
use std::path::PathBuf;

const AFTER_HELP: &str = "\
The subcommands manage point-in-time recovery. Without one, the command writes a logical backup.

That backup contains each collection's settings and its entries, with their versions and timestamps.
It also has the aliases, the isolated and spread namespaces and the rebalancing policy. API keys and
SQL logins need --credentials. The cluster topology is not included.

Writes can continue while it runs, and every write acknowledged before it started is included. Each
server is read from its own snapshot. The snapshots are usually taken within milliseconds of each
other, but are not atomic across servers.

Examples:
  atoll backup --output monday.jsonl.gz
  atoll restore monday.jsonl.gz
  atoll backup point before-upgrade";

/// Arguments of `atoll backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct BackupArgs {
    /// Write to this file, gzipped if it ends in .gz. The file appears only once it is complete
    /// (default: standard output).
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Include the hashes of the API keys and of the SQL logins' passwords.
    #[arg(long)]
    credentials: bool,
    #[command(subcommand)]
    command: Option<ArchiveCommand>,
}

/// Runs the subcommand. Without one, downloads the backup and verifies that it ends with its trailer,
/// the line with the entry count.
pub(crate) async fn run(args: BackupArgs, client: &Client, cli_output: &CliOutput) -> Result<(), CommandError> {
    if let Some(command) = args.command {
        if args.output.is_some() {
            return Err(CommandError::Usage("--output cannot be used with a subcommand".to_owned()));
        }
        if args.credentials {
            return Err(CommandError::Usage("--credentials cannot be used with a subcommand".to_owned()));
        }
        return command.run(client, cli_output).await;
    }

    let output = output_file(args.output);
    let path = if args.credentials { "/v1/admin/backup?credentials=true" } else { "/v1/admin/backup" };
    let result = tokio::select! {
        result = download(client, path, output.as_deref(), parse_trailer) => result,
        // A signal needs handling only if there is a partial file to remove.
        error = wait_for_shutdown("backup"), if output.is_some() => Err(error),
    };

    if let (Err(_), Some(target)) = (&result, &output) {
        // Otherwise, a scheduled job that uses a new name each time would fill the disk with
        // partial files.
        remove_partial(target);
    }

    let (_, BackupTrailer { entries }) = match result {
        // Other commands treat a closed pipe as success, but here it truncates the backup.
        Err(CommandError::Output(source)) => {
            return Err(CommandError::Failed(format!(
                "the backup is incomplete: failed to write to standard output: {source}"
            )));
        }
        result => result?,
    };

    let destination = output.map_or_else(String::new, |file| format!(" in {}", file.display()));
    print_stderr(format_args!("{entries} entries backed up{destination}"));
    Ok(())
}

/// Parses the last line of a backup. Returns `None` if the backup is truncated.
fn parse_trailer(last_line: &[u8]) -> Option<BackupTrailer> {
    let Ok(BackupControlLine::End(trailer)) = serde_json::from_slice(last_line) else { return None };
    Some(trailer)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;

    #[tokio::test]
    async fn existing_file_is_replaced_only_by_a_complete_backup() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("all.jsonl");
        std::fs::write(&target, "yesterday's").unwrap();
        let entry = "{\"entry\":{},\"written\":{}}\n";
        let complete = format!("{entry}{{\"end\":{{\"entries\":1}}}}\n");
        for (body, is_complete) in [("", false), ("<html></html>", false), (entry, false), (complete.as_str(), true)] {
            let fake = FakeCoordinator::with_response(200, body).await;
            let args = BackupArgs { output: Some(target.clone()), credentials: false, command: None };
            let result = run(args, &fake.client(), &CliOutput::detect(false)).await;
            assert_eq!(result.is_ok(), is_complete, "{body}");
            let expected = if is_complete { body } else { "yesterday's" };
            assert_eq!(std::fs::read_to_string(&target).unwrap(), expected);
            assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1, "no partial file should remain");
        }
    }
}
