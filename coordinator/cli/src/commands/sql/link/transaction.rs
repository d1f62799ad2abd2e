//! One atomic change to a link in the user's database.
//!
//! The scripts are `DO` blocks, which take no parameters. They read transaction-local settings whose
//! names start with `atoll_link.` instead.

use super::layout::LinkPlan;
use crate::commands::postgres::connect;
use crate::commands::sql::psql::QueryError;
use crate::output::error::CommandError;
use atoll_proto::{SqlLoginName, error_chain};
use postgres_protocol::escape::escape_identifier;
use secrecy::{ExposeSecret, SecretString};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

/// Under a stricter isolation level, the transaction would miss a change whose lock it has waited for.
const BEGIN: &str = "begin isolation level read committed read write";
const HAS_SCHEMA: &str = "select exists (select from pg_namespace where nspname = $1::text)";
const SAVE_SETTINGS: &str = "update _link set table_schema = $1, login = $2, ca_file = $3";
const DISABLED_VIEWS: &str = "select string_to_array(current_setting('atoll_link.disabled_views'), ',')";

/// An open transaction that holds a link's lock. Dropping it rolls the change back.
pub(super) struct LinkTransaction {
    client: Client,
    schema: String,
}

/// A SQL login and its password.
#[derive(Debug)]
pub(super) struct Credentials {
    pub(super) login: SqlLoginName,
    pub(super) password: SecretString,
}

/// The settings that a link keeps between refreshes. A new link has none.
#[derive(Debug)]
pub(super) struct StoredSettings {
    pub(super) credentials: Option<Credentials>,
    pub(super) ca_file: Option<String>,
}

impl LinkTransaction {
    /// Connects to `address`, which is a URL after `://`, and locks the link in `schema`.
    pub(super) async fn begin(address: &str, schema: &str) -> Result<Self, QueryError> {
        let client = Box::pin(connect(address, "the linked database")).await?;
        let transaction = Self { client, schema: schema.to_owned() };

        transaction.run(BEGIN).await?;
        transaction.set("atoll_link.schema", schema).await?;
        transaction.run(include_str!("lock.sql")).await?;
        Ok(transaction)
    }

    /// Fails unless the link exists.
    pub(super) async fn require_link(&self) -> Result<(), QueryError> {
        let row = self.client.query_one(HAS_SCHEMA, &[&self.schema]).await.map_err(classify)?;
        if row.get(0) {
            return Ok(());
        }

        let message = format!("the database has no link in schema {}; check the URL and --schema", self.schema);
        Err(CommandError::Failed(message).into())
    }

    /// Creates the missing extensions, and the link's schema if it is missing.
    pub(super) async fn prepare(&self, extensions: &[&str]) -> Result<StoredSettings, QueryError> {
        self.set("atoll_link.extensions", &extensions.join(",")).await?;
        self.run(include_str!("prepare.sql")).await?;
        self.enter_schema().await
    }

    /// Replaces the link's foreign tables and views, and commits. Returns the views of dropped
    /// collections that remain because other objects depend on them.
    pub(super) async fn replace(self, plan: &LinkPlan<'_>, password: &SecretString) -> Result<Vec<String>, QueryError> {
        self.set("atoll_link.plan", &serde_json::to_string(plan).expect("the plan serializes to JSON")).await?;
        self.set("atoll_link.password", password.expose_secret()).await?;

        self.run(include_str!("create_tables.sql")).await?;
        self.run(include_str!("replace_views.sql")).await?;
        self.run(include_str!("drop_tables.sql")).await?;

        let login = plan.login.as_str();
        self.client.execute(SAVE_SETTINGS, &[&plan.table_schema, &login, &plan.ca_file]).await.map_err(classify)?;
        let disabled_views = self.client.query_one(DISABLED_VIEWS, &[]).await.map_err(classify)?.get(0);

        self.run("commit").await?;
        Ok(disabled_views)
    }

    /// Drops the link and commits. Returns the login that the link used.
    pub(super) async fn remove(self) -> Result<Option<SqlLoginName>, QueryError> {
        self.require_link().await?;
        let settings = self.enter_schema().await?;

        self.run(include_str!("drop_views.sql")).await?;
        self.run(include_str!("drop_tables.sql")).await?;

        let schema = escape_identifier(&self.schema);
        self.run(&format!("drop table _link; drop function _fail; drop schema {schema}; commit")).await?;
        Ok(settings.credentials.map(|credentials| credentials.login))
    }

    /// Puts the link's schema on the search path, and reads its settings.
    async fn enter_schema(&self) -> Result<StoredSettings, QueryError> {
        self.set("search_path", &format!("pg_catalog, {}, pg_temp", escape_identifier(&self.schema))).await?;
        let row = self.client.query_one(include_str!("read_settings.sql"), &[]).await.map_err(classify)?;

        let login = row.get::<_, Option<&str>>(0).and_then(|name| SqlLoginName::parse(name).ok());
        let password = row.get::<_, Option<String>>(1).map(SecretString::from);
        let credentials = login.zip(password).map(|(login, password)| Credentials { login, password });
        Ok(StoredSettings { credentials, ca_file: row.get(2) })
    }

    async fn set(&self, name: &str, value: &str) -> Result<(), QueryError> {
        self.client.execute("select set_config($1, $2, true)", &[&name, &value]).await.map(drop).map_err(classify)
    }

    async fn run(&self, statements: &str) -> Result<(), QueryError> {
        self.client.batch_execute(statements).await.map_err(classify)
    }
}

/// Converts a statement's error to a message with a next step, and decides whether to retry.
fn classify(error: tokio_postgres::Error) -> QueryError {
    let Some(error) = error.as_db_error() else {
        let message = format!("lost the connection to the linked database: {}; try again", error_chain(&error));
        return CommandError::Failed(message).into();
    };

    let code = error.code();
    let is_locked = [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED].contains(code);
    let step = if is_locked {
        Some("end the transactions that use the link's views, and try again")
    } else if *code == SqlState::DEPENDENT_OBJECTS_STILL_EXIST {
        // PostgreSQL's hint is CASCADE, which this command does not offer.
        Some("drop those objects, and try again")
    } else {
        error.hint()
    };

    let mut message = error.message().trim_end().to_owned();
    message.extend(error.detail().map(|detail| format!("\n  {detail}")));
    message.extend(step.map(|step| format!("\n  next: {step}")));

    // `create_tables.sql` raises the second code for a shard that has just moved.
    if is_locked || *code == SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE {
        QueryError::Transient(message)
    } else {
        CommandError::Failed(message).into()
    }
}
