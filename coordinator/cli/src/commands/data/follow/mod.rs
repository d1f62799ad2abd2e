//! `atoll import` with `--mirror`, `--follow`, `--verify` or `--unfollow`: keeps a collection equal to
//! a PostgreSQL table. `docs/explanation/following.md` describes the protocol.
//!
//! - `follower`, `mirror`, `verify` and `unfollow` are the commands. They share the `sweep`, and
//!   report through `progress`.
//! - `source` accesses the table and the replication slot, and `target` accesses the collection.
//! - `changes`, `pgoutput`, `layout`, `row` and `state` decide, and perform no I/O.

mod changes;
mod error;
mod follower;
mod layout;
mod mirror;
mod pgoutput;
mod progress;
mod row;
mod source;
mod state;
mod sweep;
mod target;
mod unfollow;
mod verify;

use super::import::TableImport;
use crate::output::CliOutput;
use crate::output::error::CommandError;
use atoll_client::Client;
use clap::ArgGroup;

/// The options of `atoll import` that keep a collection equal to a table.
#[derive(Debug, clap::Args)]
#[command(
    next_help_heading = "Mirroring a PostgreSQL table",
    group = ArgGroup::new("table_mode").requires("table").conflicts_with_all(["vectors", "skip", "limit", "dry_run", "row_keys", "prune", "allow_duplicates"])
)]
pub(crate) struct FollowOptions {
    /// Write the rows that differ, and delete this table's entries whose rows are gone.
    #[arg(long, group = "table_mode")]
    mirror: bool,
    /// Mirror the table, and then apply its changes until the command is stopped. Creates a
    /// publication and a replication slot at the source, and resumes from them.
    #[arg(long, group = "table_mode", conflicts_with = "wait_for_index")]
    follow: bool,
    /// Compare the table with the collection row by row, and fail if they differ. Changes nothing.
    #[arg(long, group = "table_mode", conflicts_with_all = ["create", "rejects", "wait_for_index"])]
    verify: bool,
    /// Drop the replication slot and the publication of --follow. The entries stay.
    #[arg(long, group = "table_mode", conflicts_with = "create")]
    unfollow: bool,
    /// Treat all entries of the collection, or of --namespace, as this table's. Entries without a
    /// row are then deleted even if another import or client wrote them.
    #[arg(long, requires = "table_mode")]
    exclusive: bool,
}

impl FollowOptions {
    /// Returns whether [`run`] replaces the plain import.
    pub(crate) fn is_set(&self) -> bool {
        self.mirror || self.follow || self.verify || self.unfollow
    }
}

/// The inputs of one command.
struct Job<'a> {
    import: TableImport<'a>,
    options: &'a FollowOptions,
    client: &'a Client,
    output: &'a CliOutput,
}

/// Runs the command that `options` select.
pub(crate) async fn run(
    import: TableImport<'_>,
    options: &FollowOptions,
    client: &Client,
    output: &CliOutput,
) -> Result<(), CommandError> {
    debug_assert!(options.is_set(), "a plain import does not come here");
    let job = Job { import, options, client, output };

    let result = if options.follow {
        Box::pin(follower::run(&job)).await
    } else if options.mirror {
        Box::pin(mirror::run(&job)).await
    } else if options.verify {
        Box::pin(verify::run(&job)).await
    } else {
        Box::pin(unfollow::run(&job)).await
    };

    result.map_err(CommandError::from)
}
