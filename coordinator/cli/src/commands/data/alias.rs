//! `atoll alias`: sets, lists and removes the aliases of collections.

use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table};
use atoll_client::{Client, path};
use atoll_proto::CollectionName;
use atoll_proto::api::collection::{AliasInfo, AliasList, PutAliasRequest};
use atoll_proto::api::problem::ProblemCode;

/// Subcommands of `atoll alias`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum AliasCommand {
    /// Create an alias, or atomically point it to another collection.
    Set {
        /// Name of the alias.
        name: CollectionName,
        /// Collection that the alias points to.
        collection: CollectionName,
    },
    /// List aliases and their collections.
    List,
    /// Remove an alias. Its collection is not affected.
    Remove {
        /// Name of the alias.
        name: CollectionName,
    },
}

impl AliasCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::Set { name, collection } => {
                let step = format!("see the collection that has this name: atoll collection show {name}");
                let response = client.put(&path::alias(&name), &PutAliasRequest { collection }).await;
                let response = response.map_err(|error| {
                    CommandError::from(error).with_next_step(ProblemCode::AlreadyExists, Some(step))
                })?;

                output.print_response(&response, |alias: AliasInfo| {
                    format!("alias {} points to collection {}", alias.name, alias.collection)
                })
            }
            Self::List => {
                let response = client.get("/v1/aliases").await?;
                output.print_response(&response, |list: AliasList| {
                    let rows = list.aliases.iter().map(|alias| [alias.name.to_string(), alias.collection.to_string()]);
                    format_table(&["ALIAS", "COLLECTION"], rows)
                })
            }
            Self::Remove { name } => {
                let response = client.delete(&path::alias(&name)).await?;
                output.print_response(&response, |alias: AliasInfo| format!("alias {} removed", alias.name))
            }
        }
    }
}
