//! `atoll embedder`: lists the embedders that a coordinator's configuration defines.

use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash, print_stderr};
use atoll_client::Client;
use atoll_proto::api::admin::EmbedderList;

/// Subcommands of `atoll embedder`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum EmbedderCommand {
    /// List the coordinator's embedders, with their models and the collections that use them.
    List,
}

impl EmbedderCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let response = client.get("/v1/admin/embedders").await?;
        output.print_response(&response, |EmbedderList { embedders }| {
            if embedders.is_empty() {
                print_stderr(
                    "no embedder is configured; add an [embedders.NAME] section to the coordinators' configuration, or \
                     run atoll dev with --embedder",
                );
            }

            let rows = embedders.into_iter().map(|embedder| {
                let names: Vec<String> = embedder.collections.iter().map(ToString::to_string).collect();
                [embedder.name, embedder.model, or_dash((!names.is_empty()).then(|| names.join(", ")))]
            });
            format_table(&["NAME", "MODEL", "COLLECTIONS"], rows)
        })
    }
}
