//! A PostgreSQL server with pgvector, alone or as the coordinator of a Citus cluster.
//!
//! The benchmark creates the `vector` extension and one table per corpus. All settings are per session.

mod clients;
mod statements;

use super::{Clients, EF_STEPS, HYBRID_DEPTH, ImportTime, Setting, Settings, System, import_progress};
use crate::corpus::Corpus;
use crate::workload::{Ranking, Scenario, SearchKind, Searches, Upserts};
use anyhow::{Result, anyhow, bail, ensure};
use async_trait::async_trait;
use atoll_common::PostgresTls;
use clients::{PreparedSession, SearchClient, UpsertClient, borrow_all, row_values};
use futures::future::try_join_all;
use postgres_protocol::escape::escape_literal;
use serde_json::{Value, json};
use statements::{HIT_COLUMNS, INDEXABLE_COLUMNS, Parameters};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio_postgres::binary_copy::BinaryCopyInWriter;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// pgvector's default.
const DEFAULT_EF: usize = 40;
const CITUS_POOL_SIZE: &str = "citus.max_adaptive_executor_pool_size";

/// Without iterative scans, a search with a WHERE clause returns too few rows. `work_mem` limits them.
const COMMON_SETTINGS: [(&str, &str); 2] = [("hnsw.iterative_scan", "relaxed_order"), ("work_mem", "64MB")];
/// A generic plan would treat every namespace as one of average size.
const SINGLE_SERVER_SETTINGS: [(&str, &str); 1] = [("plan_cache_mode", "force_custom_plan")];
/// Each session keeps one connection to each worker, which suits many concurrent clients.
const CITUS_SETTINGS: [(&str, &str); 3] = [
    (CITUS_POOL_SIZE, "1"),
    ("citus.max_cached_conns_per_worker", "1"),
    ("citus.max_cached_connection_lifetime", "-1"),
];

/// Options that apply to both pgvector and Citus.
#[derive(Debug, clap::Args)]
pub(crate) struct PostgresOptions {
    /// Setting for the sessions with pgvector and Citus (repeatable).
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_setting)]
    settings: Vec<(String, String)>,
    /// CA certificate of a pgvector or Citus server whose URL has `sslmode=require`.
    #[arg(long, value_name = "FILE")]
    postgres_ca_file: Option<PathBuf>,
}

/// A server, and the corpus's table on it.
pub(crate) struct Postgres {
    /// Needs no quoting.
    table: String,
    has_text_index: bool,
    config: Config,
    tls: PostgresTls,
    /// `None` unless the table is distributed by Citus.
    shard_count: Option<u32>,
    settings: BTreeMap<String, String>,
    /// The sessions stay open for the whole run, like Atoll's pooled connections, because a new backend is
    /// slow until it has mapped the shared buffers.
    sessions: RefCell<Vec<Rc<Client>>>,
}

impl Postgres {
    /// Connects to a single server, or to Citus if `shard_count` is given. The password may be in `PGPASSWORD`.
    pub(crate) async fn connect(
        url: &str,
        shard_count: Option<u32>,
        options: &PostgresOptions,
        corpus: &Corpus,
        has_text_index: bool,
    ) -> Result<Self> {
        // The parser's message is omitted, because it can quote a part of the password.
        let mut config: Config = url.parse().map_err(|_| anyhow!("expected postgres://user@host:port/database"))?;
        if let (None, Ok(password)) = (config.get_password(), std::env::var("PGPASSWORD")) {
            config.password(password);
        }

        let tls = match (config.get_ssl_mode() == SslMode::Require, &options.postgres_ca_file) {
            (true, Some(file)) => PostgresTls::verify_full(file)?,
            (true, None) => bail!("sslmode=require needs --postgres-ca-file"),
            (false, _) => PostgresTls::off(),
        };
        config.ssl_mode(tls.ssl_mode()).connect_timeout(CONNECT_TIMEOUT).application_name("atoll-bench");

        let own_settings = if shard_count.is_some() { &CITUS_SETTINGS[..] } else { &SINGLE_SERVER_SETTINGS };
        let defaults = COMMON_SETTINGS.iter().chain(own_settings);
        let defaults = defaults.map(|(name, value)| (name.to_string(), value.to_string()));
        let settings = defaults.chain(options.settings.iter().cloned()).collect();

        let shard_suffix = shard_count.map(|shards| format!("_{shards}")).unwrap_or_default();
        let text_suffix = if has_text_index { "_text" } else { "" };
        let table = format!("{}{shard_suffix}{text_suffix}", corpus.table_name());
        let server = Self { table, has_text_index, config, tls, shard_count, settings, sessions: RefCell::default() };

        server.execute("create extension if not exists vector").await?;
        let has_citus = server.versions().await?.contains_key("citus");
        ensure!(has_citus || shard_count.is_none(), "the database lacks the extension citus");

        Ok(server)
    }

    /// Returns a session that no client uses.
    async fn session(&self) -> Result<Rc<Client>> {
        let is_idle = |session: &&Rc<Client>| Rc::strong_count(session) == 1 && !session.is_closed();
        if let Some(session) = self.sessions.borrow().iter().find(is_idle) {
            return Ok(Rc::clone(session));
        }

        let (session, connection) = self.config.connect(self.tls.clone()).await?;
        // A connection error also fails the pending statement, which reports it.
        tokio::spawn(connection);
        for (name, value) in &self.settings {
            session.batch_execute(&format!("set {name} = {}", escape_literal(value))).await?;
        }

        let session = Rc::new(session);
        self.sessions.borrow_mut().push(Rc::clone(&session));
        Ok(session)
    }

    async fn execute(&self, statements: &str) -> Result<()> {
        Ok(self.session().await?.batch_execute(statements).await?)
    }

    async fn versions(&self) -> Result<BTreeMap<String, String>> {
        let statement = "select extname::text, extversion from pg_extension where extname in ('vector', 'citus') \
                         union all select 'postgresql', current_setting('server_version')";
        let rows = self.session().await?.query(statement, &[]).await?;

        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Returns true if an import has finished, and no upsert has left a row behind.
    async fn holds(&self, corpus: &Corpus) -> Result<bool> {
        let session = self.session().await?;

        let last_index = format!("{}_hnsw", self.table);
        let is_indexed: bool = session.query_one("select to_regclass($1) is not null", &[&last_index]).await?.get(0);
        if !is_indexed {
            return Ok(false);
        }

        let rows: i64 = session.query_one(&format!("select count(*) from {}", self.table), &[]).await?.get(0);
        Ok(rows == corpus.rows.len() as i64)
    }

    async fn copy(&self, corpus: &Corpus) -> Result<()> {
        let session = self.session().await?;
        let table = &self.table;

        // The type of a vector has no fixed OID.
        let select = session.prepare(&format!("select {HIT_COLUMNS}, embedding from {table}")).await?;
        let types: Vec<_> = select.columns().iter().map(|column| column.type_().clone()).collect();

        let sink =
            session.copy_in(&format!("copy {table} ({HIT_COLUMNS}, embedding) from stdin (format binary)")).await?;
        let mut writer = pin!(BinaryCopyInWriter::new(sink, &types));

        let progress = import_progress(corpus);
        for entries in corpus.batches()? {
            for entry in entries? {
                writer.as_mut().write(&borrow_all(&row_values(entry))).await?;
                progress.inc(1);
            }
        }
        writer.finish().await?;

        progress.finish_and_clear();
        Ok(())
    }

    /// Prepares a statement in `count` sessions, and applies the setting to them.
    async fn prepare_sessions(&self, statement: &str, setting: Setting, count: usize) -> Result<Vec<PreparedSession>> {
        let ef = if let Setting::Ef(ef) = setting { ef } else { DEFAULT_EF };

        let mut settings = self.settings.clone();
        settings.insert("hnsw.ef_search".to_owned(), ef.to_string());
        settings.retain(|name, _| !name.starts_with("citus."));

        let set_config = |(name, value): (&String, &String)| {
            format!("set_config({}, {}, false)", escape_literal(name), escape_literal(value))
        };
        let calls = settings.iter().map(set_config).collect::<Vec<_>>().join(", ");

        // Citus does not forward SET to its workers, where the index scans run. But it pushes a target list
        // down to every shard, and a session reuses its connection to each worker.
        let configure = match self.shard_count {
            Some(_) => format!("select {calls} from {} limit 1", self.table),
            None => format!("select {calls}"),
        };

        let prepare = async |_| {
            let session = self.session().await?;
            session.batch_execute(&configure).await?;
            Ok(PreparedSession { statement: session.prepare(statement).await?, session })
        };
        try_join_all((0..count).map(prepare)).await
    }
}

#[async_trait(?Send)]
impl System for Postgres {
    fn name(&self) -> &'static str {
        if self.shard_count.is_some() { "Citus" } else { "pgvector" }
    }

    async fn describe(&self) -> Result<Value> {
        let statement = "select name, current_setting(name) from pg_settings where name in ('shared_buffers', \
                         'maintenance_work_mem', 'fsync', 'synchronous_commit', 'jit', 'random_page_cost')";
        let rows = self.session().await?.query(statement, &[]).await?;

        let mut settings: BTreeMap<String, String> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        settings.extend(self.settings.clone());

        Ok(json!({"versions": self.versions().await?, "shards": self.shard_count, "settings": settings}))
    }

    async fn import(&self, corpus: &Corpus) -> Result<Option<ImportTime>> {
        let table = &self.table;
        let vacuum = format!("vacuum analyze {table}");

        if self.holds(corpus).await? {
            self.execute(&vacuum).await?;
            return Ok(None);
        }

        self.execute(&format!("drop table if exists {table}")).await?;
        self.execute(&statements::create_table(table, corpus.vectors.dimensions, self.has_text_index)).await?;
        if let Some(shards) = self.shard_count {
            self.execute(&format!("select create_distributed_table('{table}', 'namespace', shard_count => {shards})"))
                .await?;
        }

        let started = Instant::now();
        self.copy(corpus).await?;
        let load_seconds = started.elapsed().as_secs_f64();

        eprintln!("{}: copied the rows in {load_seconds:.0} s; building the HNSW index", self.name());
        for statement in statements::create_indexes(table) {
            self.execute(&statement).await?;
        }
        let total_seconds = started.elapsed().as_secs_f64();

        self.execute(&vacuum).await?;
        Ok(Some(ImportTime { load_seconds, total_seconds }))
    }

    async fn prepare(&self, scenario: Scenario) -> Result<()> {
        let table = &self.table;

        match scenario {
            Scenario::Search(_, kind) => {
                let columns = kind.filter.map(|filter| filter.field()).into_iter();
                for column in columns.chain(scenario.uses_text().then_some("words")) {
                    self.execute(&statements::create_column_index(table, column)).await?;
                }
            }
            Scenario::Upsert(_) => {
                for column in INDEXABLE_COLUMNS {
                    self.execute(&format!("drop index if exists {table}_{column}")).await?;
                }
            }
        }

        Ok(())
    }

    fn settings(&self, kind: SearchKind) -> Settings {
        match kind.ranking {
            Ranking::Vector => {
                // On Citus, each shard has only a part of the hits.
                let steps = EF_STEPS.into_iter().filter(|ef| *ef >= kind.k || self.shard_count.is_some());
                Settings::Tunable(steps.map(Setting::Ef).collect())
            }
            Ranking::BestPerDocument | Ranking::Hybrid => Settings::Fixed(vec![Setting::Ef(HYBRID_DEPTH)]),
            Ranking::Keyword => Settings::Fixed(vec![Setting::Default]),
        }
    }

    async fn searchers<'a>(&self, searches: &'a Searches<'a>, setting: Setting, count: usize) -> Result<Clients<'a>> {
        let encode = |search| statements::search(&self.table, search, searches.kind, setting);
        let (statement, _) = encode(&searches.searches[0]);
        let parameters: Rc<[Parameters]> = searches.searches.iter().map(|search| encode(search).1).collect();

        let sessions = self.prepare_sessions(&statement, setting, count).await?;
        let client = |session| SearchClient { session, searches: Rc::clone(&parameters) };
        Ok(sessions.into_iter().map(|session| Box::new(client(session)) as _).collect())
    }

    async fn writers<'a>(&self, upserts: &'a Upserts<'a>, count: usize) -> Result<Clients<'a>> {
        let sessions = self.prepare_sessions(&statements::upsert(&self.table), Setting::Default, count).await?;

        Ok(sessions.into_iter().map(|session| Box::new(UpsertClient { session, upserts }) as _).collect())
    }

    async fn delete_namespaces(&self, prefix: &str) -> Result<()> {
        let statement = format!("delete from {} where starts_with(namespace, $1)", self.table);
        self.session().await?.execute(&statement, &[&prefix]).await?;

        Ok(())
    }
}

fn parse_setting(text: &str) -> Result<(String, String), &'static str> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._".contains(c));
    let (name, value) = text.split_once('=').filter(|(name, _)| is_name(name)).ok_or("expected NAME=VALUE")?;

    match name.to_ascii_lowercase().as_str() {
        "hnsw.ef_search" => Err("the benchmark chooses this setting to reach --recall"),
        CITUS_POOL_SIZE => Err("further connections to the workers would lack the session's settings"),
        name => Ok((name.to_owned(), value.to_owned())),
    }
}
