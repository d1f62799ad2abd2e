//! A cluster with one shard, and the collection `c` of the [`quantized`] and [`keyword`] fixtures.
//!
//! The collection `trickle` has one entry, whose updates keep the agents' checkpoints frequent.

use super::metrics::AgentMetrics;
use super::results;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::PRIMARY_LOSS_LOGS;
use cluster_tests::cluster::{moves, sql, standbys};
use cluster_tests::fixtures::quantized::{insert_sql, near};
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::support::poll;
use cluster_tests::support::processes::{signal, wait_for_exit};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The failpoint before an index reads its table's changes.
pub(super) const BEFORE_POLL: &str = "index-poll";
/// The failpoint after that, which an index reaches only if it lags. Searches can use the index meanwhile.
pub(super) const BEFORE_CHANGES: &str = "index-changes";
/// The failpoint before the agent counts a keyword search's terms.
pub(super) const BEFORE_TERM_COUNTS: &str = "index-term-counts";
/// The failpoint before the agent serves a request to wait for an index.
pub(super) const BEFORE_CATCH_UP: &str = "index-catch-up";
/// The failpoint before a checkpoint takes the indexes' versions.
pub(super) const BEFORE_CHECKPOINT: &str = "index-checkpoint";
/// The failpoint after that, and before the checkpoint's marker is written.
pub(super) const BEFORE_MARKER: &str = "before-index-marker";
/// The failpoint after the server was found to lack the marker of a saved checkpoint.
pub(super) const MARKER_MISSING: &str = "index-marker-missing";

/// Has the effect of TTL expiry on tombstones that are old enough.
const PURGE_TOMBSTONES: &str = "with deleted as (delete from atoll.deleted_rows returning *) \
    insert into atoll.purged_tombstones select table_oid, max(written) from deleted group by table_oid \
    on conflict (table_oid) do update set newest_deleter = excluded.newest_deleter, purged_by = excluded.purged_by";
const UNAVAILABLE_LOGS: [&str; 2] = [r#""code":"shard-unavailable""#, "could not use its index"];

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) client: TestClient,
    /// The primary. Its `agent_pid` is current, but its `postgres_pid` is not.
    pub(super) worker: WorkerLayout,
    /// The shard's schema.
    pub(super) schema: String,
    /// The qualified name of the table of `c`.
    pub(super) table: String,
}

impl Fixture {
    /// Starts one group of `workers` workers, and waits until the primary has indexed the entry `first`.
    pub(super) async fn start(name: &'static str, workers: u16) -> Self {
        let cluster = Cluster::start(ClusterOptions::new(name).replicas(workers).shards(1).short_intervals()).await;
        let client = cluster.client();
        if workers > 1 {
            standbys::wait_until_healthy_with(&client, workers).await;
        }

        client.put("/v1/collections/trickle", &json!({"dimensions": 3})).await.expect(201);
        let entries = json!({"entries": [{"namespace": "n0", "key": "k", "vector": [1, 0, 0]}]});
        client.post("/v1/collections/trickle/entries", &entries).await.expect(200);

        quantized::create(&client).await;
        keyword::enable(&client).await;
        quantized::put(&client, "first", &near()).await;
        results::assert_indexed(&client, "c", &["first"]).await;

        let (worker, table) = quantized::table_of_n0(&cluster, &client).await;
        let schema = table.strip_suffix(".c").unwrap().to_owned();
        Self { cluster, client, worker, schema, table }
    }

    /// Checks the logs and stops the cluster. The warnings that a lost worker causes are always allowed.
    pub(super) async fn finish(self, allowed: &[&str]) {
        self.cluster.finish(&[allowed, &WORKER_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS, &UNAVAILABLE_LOGS].concat()).await;
    }

    /// Runs `statements` on the primary in one transaction, which does not wait for standbys. Retries
    /// while the server restarts. Returns the first column.
    pub(super) async fn sql(&self, statements: &str) -> Vec<String> {
        let dsn = self.worker.socket_dsn();
        let statements = format!("set synchronous_commit = local; {statements}");

        poll::until(&statements, TIMEOUT, async || sql::try_rows(&dsn, &statements).await).await
    }

    /// Deletes the entries of `c` that match both queries, and inserts such an entry with this key.
    pub(super) async fn replace_hit(&self, key: &str) {
        let table = &self.table;

        self.sql(&format!("delete from {table} where value = 'near'; {}", insert_sql(table, key, &near()))).await;
    }

    /// Calls [`results::assert_indexed`] for `c`.
    pub(super) async fn assert_indexed(&self, keys: &[&str]) {
        results::assert_indexed(&self.client, "c", keys).await;
    }

    /// Waits until the primary's index of `c` has all writes.
    pub(super) async fn wait_until_indexed(&self) {
        quantized::wait_until_indexed(&self.client, "c", &near()).await;
    }

    /// Returns the metrics of the primary's agent.
    pub(super) fn metrics(&self) -> AgentMetrics {
        AgentMetrics::of(&self.cluster, &self.worker)
    }

    /// Waits until the primary's agent has saved the present state of its indexes.
    pub(super) async fn wait_until_saved(&self) {
        self.metrics().wait_until_saved(async || self.write_trickle().await).await;
    }

    pub(super) async fn write_trickle(&self) {
        self.sql(&format!("update {}.trickle set version = version + 1", self.schema)).await;
    }

    /// Kills the primary's agent. PostgreSQL keeps running.
    pub(super) async fn kill_agent(&mut self) {
        self.cluster.kill(self.worker.agent_pid).await;
    }

    /// Stops the primary's agent gracefully, and PostgreSQL with it.
    pub(super) async fn stop_agent(&mut self) {
        signal(self.worker.agent_pid, Signal::TERM);

        match self.cluster.spawned_pid(&self.worker.name) {
            Some(_) => self.cluster.wait_for_clean_exit(&self.worker.name).await,
            None => wait_for_exit(&[self.worker.agent_pid]).await,
        }
    }

    pub(super) fn start_agent(&mut self) {
        self.worker.agent_pid = self.cluster.start_member(&self.worker.name);
    }

    /// Kills the primary's server. Its agent restarts it, if the agent is running.
    pub(super) async fn kill_postgres(&mut self) {
        let postmaster = self.cluster.postmaster(&self.worker).unwrap();

        self.cluster.kill_postgres(postmaster).await;
    }

    /// Ends the connections of the primary's indexes, so that its agent reopens the saved ones.
    pub(super) async fn terminate_index_connections(&self) {
        assert!(!self.sql(quantized::TERMINATE_CONNECTIONS).await.is_empty(), "the indexes have no connection");
    }

    pub(super) async fn purge_tombstones(&self) {
        self.sql(PURGE_TOMBSTONES).await;
    }

    /// Changes the language of the text index of `c` while the agent is down.
    pub(super) async fn change_language(&self, language: &str) {
        let settings = json!({"dimensions": near().len(), "text_index": {"language": language}});
        let request = self.client.request(Method::PUT, "/v1/collections/c").header("X-Timeout-Ms", "3000");

        let problem = request.json(&settings).send().await.expect_problem(503, "shard-unavailable");
        assert!(problem["detail"].as_str().unwrap().contains("the change is recorded"), "{problem}");
    }

    /// Returns the primary's index directory.
    pub(super) fn index_directory(&self) -> PathBuf {
        PathBuf::from(format!("{}.index", self.worker.data_dir.display()))
    }

    /// Enables a failpoint for all agents, without waiting for one to reach it.
    pub(super) fn enable_failpoint(&self, failpoint: &str) {
        let directory = self.cluster.failpoint_dir();
        let _ = std::fs::remove_file(directory.join(format!("{failpoint}.reached")));

        std::fs::write(directory.join(failpoint), "").unwrap();
    }

    /// Enables a failpoint, and waits until an agent has reached it.
    pub(super) async fn pause_at(&self, failpoint: &str) {
        self.enable_failpoint(failpoint);

        moves::wait_for_failpoint(&self.cluster, failpoint, TIMEOUT).await;
    }

    pub(super) fn resume(&self, failpoint: &str) {
        std::fs::remove_file(self.cluster.failpoint_dir().join(failpoint)).unwrap();
    }
}
