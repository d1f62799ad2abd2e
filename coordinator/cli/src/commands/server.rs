//! `atoll serve`, `atoll config` and `atoll openapi`: the commands that use the coordinator library.

use crate::output::CliOutput;
use crate::output::error::CommandError;
use atoll_coordinator::config::Config;
use atoll_coordinator::control::archive::RestoreFlags;
use schemars::schema_for;
use serde::Serialize;
use std::path::PathBuf;

/// Arguments of `atoll serve`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServeArgs {
    /// Configuration file (TOML). Environment variables of the form `ATOLL__SECTION__KEY` override
    /// its settings.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Shut down when standard input is closed, so that the coordinator exits with its parent
    /// process.
    #[arg(long)]
    stop_on_stdin_eof: bool,
    /// Recover from permanent quorum loss by making this coordinator the only member.
    ///
    /// The catalog is the cluster's metadata, and changing it needs a majority of the coordinators.
    /// Use this option if a majority is permanently lost. The coordinator removes all others and becomes
    /// the leader. New coordinators can then join.
    ///
    /// If the workers store changes that this coordinator lacks, it serves nothing until you run
    /// `atoll coordinator recover`. If the other coordinators' disks still exist, restart those
    /// coordinators instead. The option is rejected while another coordinator responds.
    ///
    /// Pass this option once, manually, to one coordinator. Never start the other coordinators with
    /// their old data afterwards.
    #[arg(long)]
    force_new_cluster: bool,
    /// Restore the cluster from the agents' archive, to a time, a restore point or `latest`.
    ///
    /// TARGET is a time with an offset (2026-12-30T08:15:00Z), a restore point's ID, the name of a
    /// restore point (the newest with that name), or `latest`.
    ///
    /// Pass this option to the coordinator that bootstraps a new cluster. Start the agents with empty
    /// data directories, the original group names and the original `archive` settings. If the restore
    /// fails, the coordinator exits, and you can start it again with another target.
    #[arg(long, value_name = "TARGET", conflicts_with = "force_new_cluster")]
    restore_to: Option<String>,
    /// ID of the cluster to restore, or a prefix. Needed only if several clusters cover TARGET.
    #[arg(long, value_name = "ID", requires = "restore_to")]
    restore_from: Option<String>,
}

/// Arguments of `atoll config`.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    /// Configuration file (TOML), required unless --schema is set. The command reads this file and
    /// its own environment, and does not contact a running coordinator. Secrets appear only as file
    /// paths.
    #[arg(long, value_name = "FILE", required_unless_present = "schema")]
    config: Option<PathBuf>,
    /// Print the JSON Schema of all settings instead of reading a file.
    #[arg(long)]
    schema: bool,
}

/// Runs a coordinator until it shuts down.
pub(crate) async fn serve(args: ServeArgs) -> Result<(), CommandError> {
    let options = atoll_coordinator::server::ServeOptions {
        stop_on_stdin_eof: args.stop_on_stdin_eof,
        force_new_cluster: args.force_new_cluster,
        restore: RestoreFlags { target: args.restore_to, cluster_prefix: args.restore_from },
    };
    atoll_coordinator::server::run(&args.config, options).await.map_err(|error| CommandError::Serve(Box::new(error)))
}

/// Prints the configuration that `serve` would use or, with `--schema`, its JSON Schema.
pub(crate) fn print_config(args: &ConfigArgs, output: &CliOutput) -> Result<(), CommandError> {
    let text = match &args.config {
        Some(file) if !args.schema => {
            let config = Config::load(file).map_err(|error| CommandError::from_chain(&error))?;
            if output.json {
                to_pretty_json(&config)?
            } else {
                toml::to_string(&config).map_err(|error| CommandError::from_chain(&error))?
            }
        }
        Some(_) | None => to_pretty_json(&schema_for!(Config))?,
    };

    output.print_line(text.trim_end())
}

/// Prints the document that a coordinator serves at `/openapi.json`.
pub(crate) fn print_openapi(output: &CliOutput) -> Result<(), CommandError> {
    output.print_line(to_pretty_json(&atoll_coordinator::http::openapi())?)
}

fn to_pretty_json(value: &impl Serialize) -> Result<String, CommandError> {
    serde_json::to_string_pretty(value).map_err(|error| CommandError::from_chain(&error))
}
