//! `atoll sql link` and `unlink`: expose the collections in another database through postgres_fdw.
//!
//! ADR 0037 explains why a stale link fails instead of returning wrong rows.

mod layout;
mod transaction;

use super::logins::{check_applied, login_path, parse_login_name};
use super::psql::QueryError;
use super::query::{create_login, retry};
use crate::commands::connection::read_trimmed;
use crate::commands::postgres::is_postgres_scheme;
use crate::commands::signals::ShutdownSignals;
use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize, print_stderr};
use atoll_client::Client;
use atoll_proto::{CollectionName, SqlLoginName, error_chain};
use layout::Layout;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::OnceCell;
use transaction::{Credentials, LinkTransaction};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const AFTER_HELP: &str = "\
Examples:
  atoll sql link postgres://app@db/app            Create or refresh the views in the schema atoll
  atoll sql link postgres://app@db/app --watch    Refresh them whenever the cluster changes
  psql postgres://app@db/app -c 'select namespace, count(*) from atoll.notes group by 1'

The database needs PostgreSQL 14 or newer with postgres_fdw and pgvector, and network access to the
workers' PostgreSQL ports. Anyone who may select from a view reads all namespaces.

Without --login, an admin key creates a login for a new link. The link stores its login and
--worker-ca-file, so a refresh needs only a read key.";

/// Arguments of `atoll sql link`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct LinkArgs {
    #[command(flatten)]
    location: LinkLocation,
    /// Keep running, and refresh the link when shards, primaries or collections change.
    #[arg(long)]
    watch: bool,
    /// Read the shards with this login from `atoll sql grant`.
    #[arg(long, value_name = "NAME", value_parser = parse_login_name, requires = "password_file")]
    login: Option<SqlLoginName>,
    /// File that contains the login's password.
    #[arg(long, value_name = "FILE", requires = "login")]
    password_file: Option<PathBuf>,
    /// CA certificates (PEM) of the workers, if they use TLS. This is a path on the database's host.
    #[arg(long, value_name = "PATH")]
    worker_ca_file: Option<String>,
}

/// The database and the schema of a link.
#[derive(Debug, clap::Args)]
pub(super) struct LinkLocation {
    /// Your database, as postgres://USER@HOST/DATABASE. The password may be in PGPASSWORD.
    database_url: String,
    /// Schema of the link's views.
    #[arg(long, value_name = "NAME", default_value = "atoll", value_parser = parse_schema_name)]
    schema: String,
}

/// Creates and refreshes one link.
struct Linker<'a> {
    client: &'a Client,
    output: &'a CliOutput,
    address: &'a str,
    schema: &'a str,
}

/// The settings of the command's first refresh. Later ones use the link's stored settings, so that
/// another command can change them meanwhile.
struct InitialSettings {
    credentials: Option<Credentials>,
    ca_file: Option<String>,
    /// The login that this command has created, because the link had none.
    created: OnceCell<Credentials>,
}

/// The result of a refresh.
struct Refresh {
    layout: Layout,
    login: SqlLoginName,
    previous_login: Option<SqlLoginName>,
    /// The views of dropped collections that other objects depend on.
    disabled_views: Vec<String>,
}

impl LinkArgs {
    pub(super) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let linker = Linker { client, output, address: self.location.address()?, schema: &self.location.schema };

        let password = self.password_file.as_deref().map(|file| read_trimmed(file, "the password")).transpose()?;
        let credentials =
            self.login.zip(password).map(|(login, password)| Credentials { login, password: password.into() });
        let initial = InitialSettings { credentials, ca_file: self.worker_ca_file, created: OnceCell::new() };

        // From here on, a signal does not keep an unused login from being revoked.
        let mut signals = ShutdownSignals::listen()?;
        let result = retry(&mut signals, || linker.refresh(Some(&initial))).await;

        if let Some(Credentials { login, .. }) = initial.created.get()
            && !result.as_ref().is_ok_and(|refresh| refresh.login == *login)
            && let Err(error) = client.delete(&login_path(login)).await
        {
            print_stderr(format_args!("warning: failed to revoke the unused login {login}: {error}"));
        }

        let refresh = result?;
        linker.report(&refresh)?;
        if !self.watch {
            return Ok(());
        }

        tokio::select! {
            result = Box::pin(linker.watch(refresh.layout)) => result,
            () = signals.recv() => Ok(()),
        }
    }
}

impl LinkLocation {
    /// Runs `atoll sql unlink`.
    pub(super) async fn unlink(&self, output: &CliOutput) -> Result<(), CommandError> {
        let address = self.address()?;
        let remove = || async move { LinkTransaction::begin(address, &self.schema).await?.remove().await };
        let login = retry(&mut ShutdownSignals::listen()?, remove).await?;

        if output.json {
            return output.print_line(json!({"schema": self.schema, "login": login}));
        }

        output.print_line(format_args!("removed the link in schema {}", self.schema))?;
        if let Some(login) = &login {
            print_unused_login(login);
        }
        Ok(())
    }

    /// Returns the URL after `://`. The error does not quote the URL, which may hold a password.
    fn address(&self) -> Result<&str, CommandError> {
        match self.database_url.split_once("://") {
            Some((scheme, address)) if is_postgres_scheme(scheme) => Ok(address),
            Some(_) | None => Err(CommandError::Usage("expected a URL: postgres://USER@HOST/DATABASE".to_owned())),
        }
    }
}

impl Linker<'_> {
    /// Refreshes the link whenever the layout differs from `linked`. Returns only if it cannot print.
    async fn watch(&self, linked: Layout) -> Result<(), CommandError> {
        let mut linked = Some(linked);
        let mut last_warning = None;

        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;

            let result = match Layout::fetch(self.client).await {
                Ok(layout) if linked.as_ref() == Some(&layout) => {
                    last_warning = None;
                    continue;
                }
                Ok(_) => {
                    // A refresh that fails may have committed.
                    linked = None;
                    self.refresh(None).await
                }
                Err(error) => Err(error.into()),
            };

            let warning = match result {
                Ok(refresh) => {
                    self.report(&refresh)?;
                    linked = Some(refresh.layout);
                    continue;
                }
                Err(QueryError::Transient(message)) => message,
                Err(QueryError::Final(error)) => error_chain(&error),
            };

            if last_warning.as_ref() != Some(&warning) {
                print_stderr(format_args!("warning: failed to refresh the link, will retry: {warning}"));
                last_warning = Some(warning);
            }
        }
    }

    /// Points the link at the current layout, in one transaction. Without `initial`, the link must exist.
    async fn refresh(&self, initial: Option<&InitialSettings>) -> Result<Refresh, QueryError> {
        let transaction = LinkTransaction::begin(self.address, self.schema).await?;
        if initial.is_none() {
            transaction.require_link().await?;
        }

        // The link's lock keeps a concurrent refresh from overwriting this layout with an older one.
        let layout = Layout::fetch(self.client).await?;
        let stored = transaction.prepare(layout.extensions()).await?;

        let given = initial.and_then(|initial| initial.credentials.as_ref());
        let Credentials { login, password } = match (given.or(stored.credentials.as_ref()), initial) {
            (Some(credentials), _) => credentials,
            (None, Some(initial)) => initial.created.get_or_try_init(|| self.create_login()).await?,
            (None, None) => {
                let message = "the link's user mappings are missing; run `atoll sql link` again".to_owned();
                return Err(CommandError::Failed(message).into());
            }
        };
        let ca_file = initial.and_then(|initial| initial.ca_file.as_deref()).or(stored.ca_file.as_deref());

        let table_schema = format!("{}_{:08x}", self.schema, rand::random::<u32>());
        let disabled_views = transaction.replace(&layout.plan(table_schema, login, ca_file), password).await?;

        let login = login.clone();
        let previous_login = stored.credentials.map(|credentials| credentials.login);
        Ok(Refresh { layout, login, previous_login, disabled_views })
    }

    async fn create_login(&self) -> Result<Credentials, CommandError> {
        let created = create_login(self.client, "link", None).await?;
        if let Err(error) = check_applied(&created.pending, "the link's login cannot read everything yet") {
            print_stderr(format_args!("warning: {error}"));
        }

        Ok(Credentials { login: created.login.name, password: created.password.into() })
    }

    fn report(&self, Refresh { layout, login, previous_login, disabled_views }: &Refresh) -> Result<(), CommandError> {
        let schema = self.schema;
        for view in disabled_views {
            print_stderr(format_args!(
                "warning: {schema}.{view} now raises an error, because its collection was dropped; drop the \
                 objects that depend on the view, and run `atoll sql link` again"
            ));
        }
        if let Some(previous) = previous_login.as_ref().filter(|previous| *previous != login) {
            print_unused_login(previous);
        }

        if self.output.json {
            let collections: Vec<_> = layout.collections.iter().map(|collection| &collection.name).collect();
            return self.output.print_line(json!({
                "schema": schema,
                "login": login,
                "shards": layout.shards.len(),
                "collections": collections,
                "disabled_views": disabled_views,
            }));
        }

        let collections = pluralize(layout.collections.len() as u64, "collection");
        let shards = pluralize(layout.shards.len() as u64, "shard");
        self.output.print_line(format_args!("linked {collections} on {shards} in schema {schema}, with login {login}"))
    }
}

fn print_unused_login(login: &SqlLoginName) {
    print_stderr(format_args!("the link no longer uses login {login}; to revoke it, run `atoll sql revoke {login}`"));
}

/// Accepts the names that collections can have, which leave room for the foreign servers' suffix.
fn parse_schema_name(text: &str) -> Result<String, &'static str> {
    let name = CollectionName::parse(text).ok().map(|name| name.to_string());
    name.ok_or("expected 1 to 48 lowercase letters, digits or underscores, a letter first")
}
