//! Reads an agent's index counters. They restart at 0 with the agent.

use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, TestClient};
use http::Method;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The metrics endpoint of one agent. Each method waits until the agent is listening.
pub(super) struct AgentMetrics(TestClient);

impl AgentMetrics {
    pub(super) fn of(cluster: &Cluster, worker: &WorkerLayout) -> Self {
        let config = std::fs::read_to_string(cluster.dev_dir().join(format!("config/{}.toml", worker.name))).unwrap();
        let listen = config.lines().find_map(|line| line.strip_prefix("listen = ")).unwrap().trim_matches('"');

        Self(TestClient::new(&format!("http://{listen}")))
    }

    /// Returns the number of finished builds, of all tables.
    pub(super) async fn builds(&self) -> u64 {
        self.counter("atoll_agent_index_builds_total").await
    }

    /// Waits until a collection's indexes have exactly `expected` rows. Unlike a search, this requests no poll.
    pub(super) async fn wait_for_rows(&self, collection: &str, expected: u64) {
        let name = format!("atoll_agent_index_rows{{collection=\"{collection}\"}}");

        poll::until(&format!("{expected} indexed rows of {collection}"), TIMEOUT, async || {
            let rows = self.counter(&name).await;
            if rows == expected { Ok(()) } else { Err(format!("{rows} rows")) }
        })
        .await;
    }

    /// Waits until the agent has finished more than `previous` builds.
    pub(super) async fn wait_for_build_after(&self, previous: u64) {
        poll::until("an index to be built", TIMEOUT, async || {
            let builds = self.builds().await;
            if builds > previous { Ok(()) } else { Err(format!("{builds} builds")) }
        })
        .await;
    }

    /// Waits until the indexes' present state is saved. That takes 2 checkpoints, because the next one
    /// may have started already.
    ///
    /// Checkpoints are frequent only while an index changes, so `write` is called repeatedly.
    pub(super) async fn wait_until_saved(&self, write: impl AsyncFn()) {
        let name = "atoll_agent_index_checkpoints_total";
        let target = self.counter(name).await + 2;

        poll::until("the indexes to be saved", TIMEOUT, async || {
            write().await;

            let checkpoints = self.counter(name).await;
            if checkpoints >= target { Ok(()) } else { Err(format!("{checkpoints} of {target} checkpoints")) }
        })
        .await;
    }

    async fn counter(&self, name: &str) -> u64 {
        poll::until("the agent's metrics", TIMEOUT, async || {
            let text = self.0.request(Method::GET, "/metrics").try_send().await?.text();
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok());

            value.ok_or_else(|| format!("{name} is missing"))
        })
        .await
    }
}
