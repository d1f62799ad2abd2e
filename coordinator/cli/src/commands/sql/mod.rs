//! `atoll sql`: runs psql on the shards, links them into another database, and manages the read-only
//! logins for both.

mod link;
mod logins;
mod psql;
mod query;
mod rows;

use crate::output::CliOutput;
use crate::output::error::CommandError;
use atoll_client::Client;

const AFTER_HELP: &str = "\
Examples:
  atoll sql --namespace team-a:ada                           Open psql on the namespace's shard
  atoll sql --namespace team-a:ada -c 'table notes' -- -x    Run one query, with options for psql
  atoll sql --all-shards -c 'select count(*) from notes'     Run a query on every shard
  atoll sql grant analyst --all-namespaces                   Create a login
  atoll sql --namespace team-a:ada --login analyst           Use it, with the password in PGPASSWORD
  atoll sql link postgres://app@db/app                       Join and aggregate all shards in that database

Each collection is a table. --namespace selects a shard and does not filter its rows: a query sees
all namespaces of the shard.

Without --login, an admin key gets a temporary login. It is revoked at exit, and expires after
1 hour.";

/// Arguments of `atoll sql`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct SqlArgs {
    #[command(subcommand)]
    subcommand: Option<SqlCommand>,
    #[command(flatten)]
    query: query::QueryArgs,
}

/// Subcommands of `atoll sql`.
#[derive(Debug, clap::Subcommand)]
enum SqlCommand {
    /// Create or refresh one view per collection in your own database, through postgres_fdw.
    ///
    /// That database then computes joins, aggregates and sorts over all shards. After a move, a split or
    /// a failover, the views raise an error until the link is refreshed. A refresh is atomic, and keeps
    /// your grants and dependent views.
    Link(link::LinkArgs),
    /// Remove a link from your database.
    ///
    /// Changes nothing if your own objects depend on the link's views. Does not revoke the link's login.
    Unlink(link::LinkLocation),
    #[command(flatten)]
    Login(logins::LoginCommand),
}

/// Runs the subcommand, or psql if there is none.
pub(crate) async fn run(args: SqlArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    match args.subcommand {
        Some(SqlCommand::Link(args)) => Box::pin(args.run(client, output)).await,
        Some(SqlCommand::Unlink(location)) => Box::pin(location.unlink(output)).await,
        Some(SqlCommand::Login(command)) => command.run(client, output).await,
        None => Box::pin(args.query.run(client, output)).await,
    }
}
