//! `atoll sql` without a subcommand: finds the shards, obtains a login and runs psql.

use super::logins::{check_applied, login_path};
use super::psql::{Psql, QueryError};
use super::rows::CombinedRows;
use crate::commands::connection::read_trimmed;
use crate::commands::signals::ShutdownSignals;
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::Client;
use atoll_client::path::percent_encode;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::api::sql::{CreateSqlLoginRequest, CreateSqlLoginResponse, SQL_LOGINS_PATH, SqlShard, SqlShardList};
use atoll_proto::{Namespace, ShardId, SqlLoginName};
use futures::{StreamExt, TryStreamExt, stream};
use postgres_protocol::escape::escape_literal;
use secrecy::SecretString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The number of shards that are queried at a time. It is below a login's connection limit.
const MAX_CONCURRENT_SHARDS: usize = 4;
const TEMPORARY_LOGIN_SECONDS: u64 = 60 * 60;
/// Attempts continue for this long after the first one that met a moving shard.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The options that select the shards, the login and the statement.
#[derive(Debug, clap::Args)]
pub(super) struct QueryArgs {
    /// Connect to the shard that holds this namespace.
    #[arg(short, long)]
    namespace: Option<Namespace>,
    /// Connect to this shard, for example one of a spread namespace.
    #[arg(long, value_name = "ID")]
    shard: Option<u32>,
    /// Run --command on every shard, or on every shard of --namespace, and combine the rows.
    #[arg(long, requires = "statement", conflicts_with = "shard")]
    all_shards: bool,
    /// Run this statement and exit.
    #[arg(short = 'c', long = "command", value_name = "SQL")]
    statement: Option<String>,
    /// Print the rows as CSV, with a column for the shard.
    #[arg(long, requires = "statement")]
    csv: bool,
    /// Use this login from `atoll sql grant`. Its password comes from --password-file, PGPASSWORD or
    /// ~/.pgpass.
    #[arg(long, value_name = "NAME")]
    login: Option<SqlLoginName>,
    /// File that contains the login's password.
    #[arg(long, value_name = "FILE", requires = "login")]
    password_file: Option<PathBuf>,
    /// CA certificates (PEM) of the PostgreSQL servers, if they use TLS. Defaults to psql's own setting.
    #[arg(long, value_name = "FILE")]
    postgres_ca_file: Option<PathBuf>,
    /// The psql binary.
    #[arg(long, value_name = "FILE", default_value = "psql")]
    psql: PathBuf,
    /// Further arguments for psql.
    #[arg(last = true, value_name = "PSQL_ARGUMENT", conflicts_with_all = ["all_shards", "csv"])]
    psql_arguments: Vec<String>,
}

impl QueryArgs {
    pub(super) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        if self.namespace.is_none() && self.shard.is_none() && !self.all_shards {
            return Err(CommandError::Usage("pass --namespace, --shard or --all-shards, or a subcommand".to_owned()));
        }
        if output.json && (self.statement.is_none() || self.csv || !self.psql_arguments.is_empty()) {
            return Err(CommandError::Usage("--json needs --command, without --csv or arguments for psql".to_owned()));
        }

        // From here on, a signal does not keep a temporary login from being revoked.
        let mut signals = ShutdownSignals::listen()?;
        if let Some(name) = &self.login {
            let password = self.password_file.as_deref().map(|file| read_trimmed(file, "the password")).transpose()?;
            return self.execute(client, &self.psql(name, password), &mut signals, output).await;
        }

        let CreateSqlLoginResponse { login, password, pending } =
            create_login(client, "temp", Some(TEMPORARY_LOGIN_SECONDS)).await?;
        if let Err(error) = check_applied(&pending, "the temporary login cannot read everything yet") {
            print_stderr(format_args!("warning: {error}"));
        }

        let result = self.execute(client, &self.psql(&login.name, Some(password)), &mut signals, output).await;
        if let Err(error) = client.delete(&login_path(&login.name)).await {
            print_stderr(format_args!("warning: failed to revoke {}, which expires by itself: {error}", login.name));
        }

        result
    }

    fn psql(&self, login: &SqlLoginName, password: Option<String>) -> Psql {
        Psql {
            program: self.psql.clone(),
            role: login.role(),
            password: password.map(SecretString::from),
            ca_file: self.postgres_ca_file.clone(),
        }
    }

    async fn execute(
        &self,
        client: &Client,
        psql: &Psql,
        signals: &mut ShutdownSignals,
        output: &CliOutput,
    ) -> Result<(), CommandError> {
        let combines_rows = self.all_shards || self.csv || output.json;
        if combines_rows && let Some(statement) = self.statement.as_deref() {
            let rows = retry(signals, || self.query_shards(client, psql, statement)).await?;
            self.print_scope_notes(rows.shard_count);
            if output.json {
                return output.print_line(rows.json());
            }

            let text = if self.csv { rows.csv() } else { rows.table() };
            return output.print_untrusted(&text);
        }

        let (shard, search_path) = retry(signals, || self.locate_shard(client, psql)).await?;
        self.print_scope_notes(1);

        let statement = self.statement.iter().map(|statement| format!("--command={statement}"));
        let arguments: Vec<String> = statement.chain(self.psql_arguments.iter().cloned()).collect();
        psql.open(&shard, &search_path, &arguments).await
    }

    /// Warns that a statement on `shard_count` shards does not act as it would on a single table.
    fn print_scope_notes(&self, shard_count: usize) {
        if let Some(namespace) = &self.namespace {
            print_stderr(format_args!(
                "note: the tables also contain the other namespaces of the shard; to exclude them, add: where \
                 namespace = {}",
                escape_literal(namespace.as_str()).trim_start()
            ));
        }
        if shard_count > 1 {
            print_stderr(format_args!(
                "note: {shard_count} shards ran the statement separately, so aggregates, ORDER BY and LIMIT apply per \
                 shard; for merged results, use atoll sql link"
            ));
        }
    }

    /// Returns the selected shard and its search path.
    async fn locate_shard(&self, client: &Client, psql: &Psql) -> Result<(SqlShard, String), QueryError> {
        let shard = self.list_shards(client).await?.remove(0);
        let search_path = psql.search_path(&shard).await?;
        Ok((shard, search_path))
    }

    /// Queries the shards of one listing. A retry starts over, because a resharding job changes which
    /// rows each shard holds.
    async fn query_shards(&self, client: &Client, psql: &Psql, statement: &str) -> Result<CombinedRows, QueryError> {
        let shards = self.list_shards(client).await?;
        let queries = stream::iter(shards)
            .map(|shard| async move { psql.query(&shard, statement).await.map(|result| (shard.shard, result)) });
        let results: Vec<_> = queries.buffered(MAX_CONCURRENT_SHARDS).try_collect().await?;

        let mismatch = || CommandError::Failed("the shards returned different columns; see `atoll doctor`".to_owned());
        Ok(CombinedRows::new(results).ok_or_else(mismatch)?)
    }

    /// Returns at least one shard, and exactly one without `--all-shards`.
    async fn list_shards(&self, client: &Client) -> Result<Vec<SqlShard>, CommandError> {
        let path = match &self.namespace {
            Some(namespace) => format!("/v1/sql/namespaces/{}", percent_encode(namespace.as_str())),
            None => "/v1/sql/shards".to_owned(),
        };
        let SqlShardList { mut shards } = client.get(&path).await?.json()?;

        let ids = shards.iter().map(|shard| shard.shard.to_string()).collect::<Vec<_>>().join(", ");
        shards.retain(|shard| self.shard.is_none_or(|id| shard.shard == ShardId(id)));
        match shards.len() {
            0 => Err(CommandError::Usage(format!("--shard must be one of {ids}"))),
            2.. if !self.all_shards => Err(CommandError::Usage(format!(
                "the namespace is spread over shards {ids}; choose one with --shard, or pass --all-shards and --command"
            ))),
            _ => Ok(shards),
        }
    }
}

/// Repeats `attempt` while it fails transiently, until the timeout or a shutdown signal.
pub(super) async fn retry<T, F: Future<Output = Result<T, QueryError>>>(
    signals: &mut ShutdownSignals,
    attempt: impl Fn() -> F,
) -> Result<T, CommandError> {
    let mut first_failure = None;
    loop {
        let result = tokio::select! {
            result = Box::pin(attempt()) => result,
            () = signals.recv() => return Err(CommandError::Interrupted("the command was stopped".to_owned())),
        };

        match result {
            Ok(value) => return Ok(value),
            Err(QueryError::Final(error)) => return Err(error),
            Err(QueryError::Transient(message)) => {
                if first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIMEOUT {
                    return Err(CommandError::Failed(message));
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Creates a login whose name is `prefix` and a random suffix.
pub(super) async fn create_login(
    client: &Client,
    prefix: &str,
    expires_in_seconds: Option<u64>,
) -> Result<CreateSqlLoginResponse, CommandError> {
    let name = SqlLoginName::parse(&format!("{prefix}_{:08x}", rand::random::<u32>())).expect("the name is valid");
    let body = CreateSqlLoginRequest { name, all_namespaces: true, expires_in_seconds };

    let step = "pass --login with a login from `atoll sql grant`, or use an admin key".to_owned();
    match client.post(SQL_LOGINS_PATH, &body).await {
        Ok(response) => Ok(response.json()?),
        Err(error) => Err(CommandError::from(error).with_next_step(ProblemCode::Forbidden, Some(step))),
    }
}
