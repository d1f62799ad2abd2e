//! Runs `atoll sql link` against a separate PostgreSQL server, and compares the views with a plain table.

mod refresh;
mod setup;
mod staleness;

use super::wait_for_rows;
use cluster_tests::api::command_line::CommandOutput;
use cluster_tests::cluster::external_postgres::{ExternalPostgres, has_extension, installed_bin_dirs};
use cluster_tests::cluster::sql;
use cluster_tests::{Cluster, CommandLine, TestClient};
use serde_json::{Value, json};
use std::path::PathBuf;

const NAMESPACES: usize = 24;
/// The database's collation sorts these differently than the workers' collation does.
const WORDS: [&str; 5] = ["apple", "Banana", "cherry", "Date", "éclair"];
const COUNT: &str = "select count(*) from atoll.notes";
/// `{notes}` stands for the view or the plain table. Every query returns rows.
const QUERIES: [&str; 8] = [
    "select (count(*), count(distinct value), avg((metadata ->> 'n')::int), max(value), sum(embedding))::text
       from {notes}",
    "select (c.plan, count(*), sum((n.metadata ->> 'n')::int))::text
       from {notes} n join customers c using (namespace) group by c.plan order by c.plan",
    "select count(*) from {notes} a join {notes} b on a.value = b.value and a.namespace < b.namespace",
    "select value from {notes} order by value",
    "select metadata ->> 'word' from {notes} order by metadata ->> 'word'",
    "select count(*) from {notes} where value < 'c'",
    r#"select count(*) from {notes} where metadata['word'] < '"c"'"#,
    "select (namespace, key, tags)::text from {notes} order by embedding <-> '[40.2,1,0]' limit 5",
];

/// A user's database with an English collation. The role `app` has only the privileges that the guide lists.
struct UserDatabase {
    server: ExternalPostgres,
    atoll: CommandLine,
    client: TestClient,
    /// The URL for the role `app`.
    url: String,
}

impl UserDatabase {
    /// Starts a server whose role `app` has no privileges.
    async fn start_empty(cluster: &Cluster) -> Self {
        let port = cluster.first_port() + 240;
        let server = ExternalPostgres::create_with_binaries(cluster, "user", port, find_postgres()).await;

        let create = "create database app template template0 encoding 'UTF8' locale_provider icu icu_locale 'en'";
        sql::rows(&server.dsn("postgres"), create).await;
        sql::rows(&server.dsn("app"), "create role app login password 'app-password'").await;

        let client = cluster.client();
        let atoll = CommandLine::new(client.base_url());
        Self { server, atoll, client, url: format!("postgres://app:app-password@127.0.0.1:{port}/app") }
    }

    /// Starts a server, and writes the same entries to the collection `notes` and the table `expected`.
    async fn start(cluster: &Cluster) -> Self {
        let database = Self::start_empty(cluster).await;
        let setup = "create extension postgres_fdw; create extension vector;
                     grant usage on foreign data wrapper postgres_fdw to app;
                     grant create on database app to app; grant create on schema public to app";
        database.run_as_admin(setup).await;

        let tables = format!(
            "create table expected (namespace text, key text, value text, metadata jsonb, tags text[], embedding vector);
             create table customers as
                 select 'n' || i as namespace, 'plan ' || i % 3 as plan from generate_series(2, {NAMESPACES}) i"
        );
        database.rows(&tables).await;

        database.client.put("/v1/collections/notes", &json!({"dimensions": 3})).await.expect(201);
        database.write_batch(0).await;
        database
    }

    /// Adds one entry per namespace and word to `notes` and `expected`.
    async fn write_batch(&self, batch: usize) {
        let size = NAMESPACES * WORDS.len();
        let entry = |n: usize| {
            let word = WORDS[n % WORDS.len()];
            json!({"namespace": format!("n{}", n % NAMESPACES), "key": format!("k{n}"), "value": word,
                   "metadata": {"n": n, "word": word}, "tags": [word], "vector": [n, 1, 0]})
        };
        let entries: Value = (batch * size..(batch + 1) * size).map(entry).collect();
        self.client.post("/v1/collections/notes/entries", &json!({"entries": entries})).await.expect(200);

        let insert = format!(
            "insert into expected select * from jsonb_to_recordset('{entries}')
                 as (namespace text, key text, value text, metadata jsonb, tags text[], vector vector)"
        );
        self.rows(&insert).await;
    }

    async fn link(&self, options: &[&str]) -> CommandOutput {
        self.atoll.run(&[&["sql", "link", &self.url], options].concat()).await
    }

    async fn rows(&self, statement: &str) -> Vec<String> {
        sql::rows(&self.url, statement).await
    }

    async fn run_as_admin(&self, statement: &str) {
        sql::rows(&self.server.dsn("app"), statement).await;
    }

    async fn assert_equals_single_table(&self) {
        for query in QUERIES {
            let expected = self.rows(&query.replace("{notes}", "expected")).await;
            assert!(!expected.is_empty(), "{query}");
            assert_eq!(self.rows(&query.replace("{notes}", "atoll.notes")).await, expected, "{query}");
        }
    }

    async fn assert_fails(&self, statement: &str, reason: &str) {
        let error = sql::try_rows(&self.url, statement).await.expect_err(statement);
        assert!(error.contains(reason), "{statement}: {error}");
    }

    async fn wait_until_current(&self) {
        let count = self.rows("select count(*) from expected").await;
        wait_for_rows(&self.url, COUNT, &[&count[0]]).await;
    }
}

/// Returns the `bin` directory of an installed PostgreSQL that has postgres_fdw and pgvector, or panics.
fn find_postgres() -> PathBuf {
    let found =
        installed_bin_dirs().into_iter().find(|bin| has_extension(bin, "postgres_fdw") && has_extension(bin, "vector"));
    found.expect("this test needs a PostgreSQL with postgres_fdw and pgvector in ATOLL_TEST_PG_BINS")
}

/// Creates the reference collection `labels`, with one entry per word.
async fn create_labels(client: &TestClient) {
    client.put("/v1/collections/labels", &json!({"dimensions": null, "distribution": "reference"})).await.expect(201);

    let entries = WORDS.map(|word| json!({"namespace": "all", "key": word, "value": word}));
    client.post("/v1/collections/labels/entries", &json!({"entries": entries})).await.expect(200);
}
