//! `atoll sql`: runs psql on the shards, and manages the read-only logins that it uses.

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

Each collection is a table. --namespace selects a shard and does not filter its rows: a query sees
all namespaces of the shard.

Without --login, an admin key gets a temporary login. It is revoked at exit, and expires after
1 hour.";

/// Arguments of `atoll sql`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct SqlArgs {
    #[command(subcommand)]
    subcommand: Option<logins::LoginCommand>,
    #[command(flatten)]
    query: query::QueryArgs,
}

/// Runs the subcommand, or psql if there is none.
pub(crate) async fn run(args: SqlArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    match args.subcommand {
        Some(command) => command.run(client, output).await,
        None => Box::pin(args.query.run(client, output)).await,
    }
}
