//! A cluster with a source server, follower processes, and a comparison that does not use `--verify`.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandOutput;
use cluster_tests::cluster::external_postgres::{ExternalPostgres, SUPERUSER};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::support::processes::{binary_path, signal};
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Longer than the time after which a follower repairs late writes.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const BY_TENANT: [&str; 2] = ["--namespace-column", "tenant"];
/// The comparison skips entries whose key has this prefix.
pub(super) const FOREIGN_PREFIX: &str = "foreign";

/// A cluster, and a server with the tables to import. A table's collection has the same name.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) source: ExternalPostgres,
}

/// A running `atoll import --follow`. Dropping it sends SIGKILL.
pub(super) struct Follower {
    child: Child,
    log: PathBuf,
}

/// The compared fields of an entry.
#[derive(Debug, PartialEq)]
struct Content {
    value: Value,
    metadata: Value,
    vector: Option<Vec<f32>>,
}

impl Fixture {
    pub(super) async fn start(options: ClusterOptions) -> Self {
        let cluster = Cluster::start(options).await;
        let source = ExternalPostgres::create(&cluster, "source", cluster.first_port() + 240).await;
        let fixture = Self { cluster, source };

        fixture.sql("create extension vector").await;
        fixture.sql("alter system set wal_level = logical").await;
        fixture.sql("alter system set fsync = off").await;
        fixture.source.kill().await;
        fixture.source.start();
        fixture
    }

    /// Stops both sides. `allowed` lists the warnings that the cluster may have logged.
    pub(super) async fn finish(self, allowed: &[&str]) {
        self.source.kill().await;
        self.cluster.finish(allowed).await;
    }

    /// Returns the first column of the result.
    pub(super) async fn sql(&self, statements: &str) -> Vec<String> {
        sql::rows(&self.source.dsn("atoll"), statements).await
    }

    /// Creates a table with `rows` rows of 3 tenants, and its collection.
    pub(super) async fn create_table(&self, table: &str, rows: u32) {
        self.create_collection(table, 3).await;
        self.sql(&format!(
            "create table {table} (id int primary key, tenant text not null, content text, embedding vector(3), rank int)"
        ))
        .await;
        self.insert(table, 1, rows).await;
    }

    /// Like [`Self::create_table`], with a replica identity that includes the tenant.
    pub(super) async fn create_followable_table(&self, table: &str, rows: u32) {
        self.create_table(table, rows).await;
        self.sql(&format!("alter table {table} replica identity full")).await;
    }

    pub(super) async fn create_collection(&self, name: &str, dimensions: u32) {
        self.cluster
            .client()
            .put(&format!("/v1/collections/{name}"), &json!({"dimensions": dimensions}))
            .await
            .expect(201);
    }

    pub(super) async fn insert(&self, table: &str, first_id: u32, last_id: u32) {
        self.sql(&format!(
            "insert into {table} (id, tenant, content, embedding)
            select n, 't' || n % 3, 'row ' || n, array[n, 0.1, 1]::vector from generate_series({first_id}, {last_id}) n"
        ))
        .await;
    }

    /// Writes an entry without the source's tag.
    pub(super) async fn put(&self, collection: &str, namespace: &str, key: &str) {
        let path = format!("/v1/collections/{collection}/namespaces/{namespace}/entries/{key}");
        let response = self.cluster.client().put(&path, &json!({"vector": [1, 2, 3]})).await;
        assert!(response.status < 300, "{}", response.text());
    }

    /// Returns `namespace:key` of all entries.
    pub(super) async fn entry_ids(&self, collection: &str) -> Vec<String> {
        index_entries(self.cluster.client().export(collection, None).await).into_keys().collect()
    }

    /// Runs `atoll import` to its end.
    pub(super) async fn import(&self, table: &str, mode: &[&str], options: &[&str]) -> CommandOutput {
        let arguments = self.import_arguments(table, &[mode, options].concat());
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        CommandLine::new(self.cluster.client().base_url()).run(&arguments).await
    }

    pub(super) fn follow(&self, table: &str, options: &[&str]) -> Follower {
        let log = self.cluster.scratch_dir().join(format!("follower-{table}-{:08x}.log", rand::random::<u32>()));
        let file = File::create(&log).unwrap();

        let mut command = Command::new(binary_path("atoll"));
        command.args(self.import_arguments(table, options)).arg("--follow");
        command
            .env("ATOLL_URL", self.cluster.client().base_url())
            .env("ATOLL_FAILPOINT_DIR", self.cluster.scratch_dir());
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        Follower { child: command.spawn().unwrap(), log }
    }

    /// Runs the statements that a failed `--follow` prints, and returns them.
    pub(super) async fn run_printed_statements(&self, table: &str, options: &[&str]) -> Vec<String> {
        let output = self.import(table, &["--follow"], options).await.expect(1);
        let statements = output.stderr.lines().map(str::trim).filter(|line| line.ends_with(';'));
        let statements: Vec<String> = statements.map(str::to_owned).collect();
        assert!(!statements.is_empty(), "{}", output.stderr);

        for statement in &statements {
            self.sql(statement).await;
        }
        statements
    }

    /// Waits until the slot has confirmed all WAL so far.
    pub(super) async fn wait_for_slot(&self, table: &str) {
        let lsn = self.sql("select pg_current_wal_flush_lsn()").await.remove(0);
        let statement = slot_query(table, &format!("confirmed_flush_lsn >= '{lsn}'"));

        poll::until("the slot to advance", WAIT_TIMEOUT, async || match self.sql(&statement).await {
            rows if rows == ["t"] => Ok(()),
            rows => Err(format!("{rows:?}")),
        })
        .await;
    }

    /// Waits until the collection equals a table that has the columns of [`Self::create_table`].
    pub(super) async fn wait_until_equal(&self, table: &str) {
        let entries = format!(
            "select tenant as namespace, id::text as key, content as value, embedding::real[] as vector,
                jsonb_strip_nulls(to_jsonb(t) - array['tenant', 'id', 'content', 'embedding']) as metadata
            from {table} t where embedding is null or vector_norm(embedding) > 0"
        );
        self.wait_for_entries(table, &entries).await;
    }

    /// Waits until the collection has exactly the entries that the query `entries` returns.
    pub(super) async fn wait_for_entries(&self, collection: &str, entries: &str) {
        let rows = self.sql(&format!("select to_json(entry) from ({entries}) entry")).await;
        let expected = index_entries(rows.iter().map(|row| serde_json::from_str(row).unwrap()).collect());

        poll::until(&format!("collection {collection} to equal its table"), WAIT_TIMEOUT, async || {
            let mut stored = self.cluster.client().export(collection, None).await;
            stored.retain(|entry| !entry["key"].as_str().is_some_and(|key| key.starts_with(FOREIGN_PREFIX)));
            let stored = index_entries(stored);

            let ids: BTreeSet<&String> = expected.keys().chain(stored.keys()).collect();
            match ids.into_iter().find(|id| expected.get(*id) != stored.get(*id)) {
                Some(id) => Err(format!(
                    "{id}: {:.300} != {:.300}",
                    format!("{:?}", stored.get(id)),
                    format!("{:?}", expected.get(id))
                )),
                None => Ok(()),
            }
        })
        .await;
    }

    fn import_arguments(&self, table: &str, options: &[&str]) -> Vec<String> {
        let url = format!("postgres://{SUPERUSER}:admin%27s@127.0.0.1:{}/atoll?sslmode=disable", self.source.port());
        let arguments = ["import", &url, "--table", table, "--collection", table];
        arguments.iter().chain(options).map(|argument| (*argument).to_owned()).collect()
    }
}

impl Follower {
    /// Returns the standard output and the standard error so far.
    pub(super) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    pub(super) async fn wait_for_log(&self, fragment: &str) {
        let check = async || if self.log().contains(fragment) { Ok(()) } else { Err(self.log()) };
        poll::until(&format!("the follower to print `{fragment}`"), WAIT_TIMEOUT, check).await;
    }

    /// Returns the exit status.
    pub(super) async fn wait_for_exit(&mut self) -> Option<i32> {
        let check = async || self.child.try_wait().unwrap().ok_or_else(|| self.log());
        poll::until("the follower to exit", WAIT_TIMEOUT, check).await.code()
    }

    /// Sends SIGTERM, and asserts that the follower was running and exits successfully.
    pub(super) async fn stop(mut self) {
        signal(self.child.id(), Signal::TERM);
        assert_eq!(self.wait_for_exit().await, Some(0), "{}", self.log());
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();

        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Returns a query for an expression over the slots of a collection.
pub(super) fn slot_query(collection: &str, expression: &str) -> String {
    format!("select {expression} from pg_replication_slots where slot_name like 'atoll_{collection}_%'")
}

fn index_entries(entries: Vec<Value>) -> BTreeMap<String, Content> {
    let index = |mut entry: Value| {
        let id = format!("{}:{}", entry["namespace"].as_str().unwrap_or("?"), entry["key"].as_str().unwrap_or("?"));
        let vector = entry["vector"].as_array().map(|list| list.iter().map(|x| x.as_f64().unwrap() as f32).collect());
        (id, Content { value: entry["value"].take(), metadata: entry["metadata"].take(), vector })
    };
    entries.into_iter().map(index).collect()
}
