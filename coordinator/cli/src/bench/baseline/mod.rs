//! The baseline: a PostgreSQL server with pgvector, optionally distributed by Citus.
//!
//! The benchmark creates the `vector` extension if necessary and one table per collection. All
//! settings are per session, so nothing else on the server changes.

mod client;
mod loader;
mod table;

pub(super) use loader::Source;
pub(super) use table::{Statements, filter_document};

use super::target::Target;
use crate::output::error::CommandError;
use atoll_common::PostgresTls;
use atoll_proto::api::admin::ClusterInfo;
use atoll_proto::error_chain;
use postgres_protocol::escape::escape_literal;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use table::Table;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CITUS_POOL_SIZE: &str = "citus.max_adaptive_executor_pool_size";

/// One cached connection per worker and session, kept open; see `client.rs`.
const CITUS_SETTINGS: [(&str, &str); 3] = [
    (CITUS_POOL_SIZE, "1"),
    ("citus.max_cached_conns_per_worker", "1"),
    ("citus.max_cached_connection_lifetime", "-1"),
];

/// Options that select and configure the baseline.
#[derive(Debug, clap::Args)]
pub(super) struct BaselineArgs {
    /// Compare with this pgvector or Citus server. Creates the `vector` extension and the table
    /// `atoll_bench_<collection>`, which remains afterwards. Loading replaces the table of an
    /// earlier run. The password may be in PGPASSWORD.
    #[arg(long, value_name = "URL")]
    baseline: Option<String>,
    /// PostgreSQL setting for the baseline's sessions (repeatable). By default, the benchmark sets
    /// `hnsw.iterative_scan=relaxed_order`, and limits Citus to one connection per worker and
    /// session.
    #[arg(long, value_name = "NAME=VALUE", requires = "baseline", value_parser = parse_setting)]
    baseline_set: Vec<(String, String)>,
    /// Connect to the baseline with TLS and verify its certificate against this CA.
    #[arg(long, value_name = "FILE", requires = "baseline")]
    baseline_ca_file: Option<PathBuf>,
}

/// A baseline server and the benchmark's table on it.
pub(super) struct Baseline {
    pub(super) table: Table,
    config: Config,
    tls: PostgresTls,
    /// Versions of PostgreSQL and the extensions, by name.
    versions: BTreeMap<String, String>,
    /// `None` unless the server runs Citus.
    shard_count: Option<u32>,
    /// Settings of every session.
    settings: BTreeMap<String, String>,
    /// Sessions of the load clients. They stay open for the whole run, like Atoll's pooled
    /// connections, because a new backend is slow until it has mapped the shared buffers.
    sessions: RefCell<Vec<Rc<Client>>>,
}

impl BaselineArgs {
    /// Returns whether `--baseline` was given.
    pub(super) fn is_enabled(&self) -> bool {
        self.baseline.is_some()
    }
}

impl Baseline {
    /// Connects and detects Citus. Returns `None` without `--baseline`.
    pub(super) async fn connect(args: &BaselineArgs, target: &Target<'_>) -> Result<Option<Self>, CommandError> {
        let Some(url) = &args.baseline else { return Ok(None) };
        let (config, tls) = connection_config(url, args)?;
        let table = Table::new(target.collection, target.schema);
        let (versions, settings) = (BTreeMap::new(), BTreeMap::new());
        let mut baseline =
            Self { table, config, tls, versions, shard_count: None, settings, sessions: RefCell::default() };

        let session = baseline.session().await?;
        session.batch_execute("create extension if not exists vector").await.map_err(sql_error)?;
        let versions = "select extname::text, extversion from pg_extension where extname in ('vector', 'citus') \
                        union all select 'postgresql', current_setting('server_version')";
        let rows = session.query(versions, &[]).await.map_err(sql_error)?;
        baseline.versions = rows.iter().map(|row| (row.get(0), row.get(1))).collect();

        // Without iterative scans, a search with a WHERE clause returns too few rows.
        baseline.settings.insert("hnsw.iterative_scan".to_owned(), "relaxed_order".to_owned());
        if baseline.versions.contains_key("citus") {
            let cluster: ClusterInfo = target.client.get("/v1/admin/cluster").await?.json()?;
            baseline.shard_count = Some(cluster.shard_count);
            baseline.settings.extend(CITUS_SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())));
        }
        baseline.settings.extend(args.baseline_set.iter().cloned());
        Ok(Some(baseline))
    }

    /// Describes the server for the report, without its address or credentials.
    pub(super) fn describe(&self) -> Value {
        json!({"versions": self.versions, "shard_count": self.shard_count, "settings": self.settings})
    }

    /// Deletes the rows of all namespaces that start with `prefix`.
    pub(super) async fn delete_namespaces(&self, prefix: &str) -> Result<(), CommandError> {
        let sql = format!("delete from {} where starts_with(namespace, $1)", self.table.name);
        self.session().await?.execute(&sql, &[&prefix]).await.map(drop).map_err(sql_error)
    }

    /// Opens a connection and applies the session settings.
    async fn session(&self) -> Result<Client, CommandError> {
        let (session, connection) = self.config.connect(self.tls.clone()).await.map_err(sql_error)?;
        // A connection error also fails the pending statement, which reports it.
        tokio::spawn(connection);
        for (name, value) in &self.settings {
            session.batch_execute(&format!("set {name} = {}", escape_literal(value))).await.map_err(sql_error)?;
        }
        Ok(session)
    }
}

fn connection_config(url: &str, args: &BaselineArgs) -> Result<(Config, PostgresTls), CommandError> {
    // The parser's message is omitted because it can quote part of the password.
    let invalid = |_| CommandError::Usage("invalid --baseline; expected postgres://user@host:port/database".to_owned());
    let mut config: Config = url.parse().map_err(invalid)?;
    if let (None, Ok(password)) = (config.get_password(), std::env::var("PGPASSWORD")) {
        config.password(password);
    }
    let tls = match &args.baseline_ca_file {
        Some(file) => PostgresTls::verify_full(file).map_err(|error| CommandError::from_chain(&error))?,
        None if config.get_ssl_mode() == SslMode::Require => {
            return Err(CommandError::Usage("sslmode=require needs --baseline-ca-file".to_owned()));
        }
        None => PostgresTls::off(),
    };
    config.ssl_mode(tls.ssl_mode()).connect_timeout(CONNECT_TIMEOUT).application_name("atoll bench");
    Ok((config, tls))
}

fn parse_setting(text: &str) -> Result<(String, String), &'static str> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._".contains(c));
    let (name, value) = text.split_once('=').filter(|(name, _)| is_name(name)).ok_or("expected NAME=VALUE")?;
    if name.eq_ignore_ascii_case("hnsw.ef_search") {
        return Err("use --baseline-ef for hnsw.ef_search");
    }
    Ok((name.to_ascii_lowercase(), value.to_owned()))
}

fn sql_error(error: tokio_postgres::Error) -> CommandError {
    CommandError::Failed(format!("baseline: {}", error_chain(&error)))
}
