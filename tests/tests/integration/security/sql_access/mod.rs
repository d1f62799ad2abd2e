//! SQL access: what a login can reach, how its grants follow the shards, and `atoll sql`.

#![allow(clippy::unwrap_used)]

mod external_server;
mod hostile;
mod link;
mod privileges;
mod psql;
mod topology;

use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The value of every entry outside the namespaces that start with `a:`.
const SECRET: &str = "secret-7c1e";
/// The agents log this if a busy machine keeps a table locked.
const ACCESS_RETRY_LOG: &str = "failed to apply the SQL logins";
/// Disables the timeouts that would end a session without the agent.
const NO_TIMEOUTS: &str = "set idle_in_transaction_session_timeout = 0; set statement_timeout = 0";

struct Login {
    role: String,
    password: String,
}

impl Login {
    /// Creates a login. Some groups may not have applied it yet.
    async fn grant(client: &TestClient, name: &str) -> Self {
        let body = json!({"name": name, "all_namespaces": true});
        Self::from_response(&client.post(SQL_LOGINS_PATH, &body).await.expect(200).json())
    }

    fn from_response(created: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        Self { role: text(&created["login"]["role"]), password: text(&created["password"]) }
    }

    fn dsn(&self, worker: &WorkerLayout) -> String {
        format!("postgresql://{}:{}@{}", self.role, self.password, worker.dsn.split_once('@').unwrap().1)
    }

    /// Waits until the login sees exactly the namespaces `expected` in `notes`, over all shards.
    async fn wait_for_namespaces(&self, client: &TestClient, expected: &[&str]) {
        poll::until(&format!("{} to see {expected:?}", self.role), TIMEOUT, async || {
            let list = client.get("/v1/sql/shards").await.expect(200).json();
            let mut seen = Vec::new();
            for shard in list["shards"].as_array().unwrap() {
                let dsn = format!("postgresql://{}:{}@127.0.0.1:{}/atoll", self.role, self.password, shard["port"]);
                let statement = format!("select namespace from {}.notes", shard["schema"].as_str().unwrap());
                seen.extend(sql::try_rows(&dsn, &statement).await?);
            }
            seen.sort();
            assert!(seen.iter().all(|name| expected.contains(&name.as_str())), "{} sees {seen:?}", self.role);
            if seen == expected { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
    }
}

/// Creates `notes`, and writes the entry `k` to each namespace.
async fn load(client: &TestClient, namespaces: &[&str]) {
    client.put("/v1/collections/notes", &json!({"dimensions": 3})).await.expect(201);
    let entry = |namespace: &&str| {
        let value = if namespace.starts_with("a:") { "own" } else { SECRET };
        json!({"namespace": namespace, "key": "k", "value": value, "vector": [1, 0, 0]})
    };
    let entries: Vec<Value> = namespaces.iter().map(entry).collect();
    client.post("/v1/collections/notes/entries", &json!({"entries": entries})).await.expect(200);
}

async fn wait_for_rows(dsn: &str, statement: &str, expected: &[&str]) {
    poll::until(&format!("`{statement}` to return {expected:?}"), TIMEOUT, async || {
        let rows = sql::try_rows(dsn, statement).await?;
        if rows == expected { Ok(()) } else { Err(format!("{rows:?}")) }
    })
    .await;
}

/// Waits until no session of a login is left. A standby's sessions of a dropped role have no user name.
async fn wait_for_no_sessions(dsn: &str) {
    let statement = "select pid from pg_stat_activity
                      where backend_type = 'client backend' and coalesce(usename ~ '^atoll_sql', true)";
    wait_for_rows(dsn, statement, &[]).await;
}

/// Runs statements that never finish, and checks that the agent terminates their session.
async fn expect_termination(dsn: &str, statements: &str) {
    let result = tokio::time::timeout(TIMEOUT, sql::try_rows(&unrestricted(dsn), statements)).await;
    let error = result.expect(statements).expect_err(statements);
    assert!(error.contains("E57P01") || error.contains("Closed"), "{statements}: {error}");
}

/// Returns a DSN whose sessions may write and have no statement timeout.
fn unrestricted(dsn: &str) -> String {
    let separator = if dsn.contains('?') { '&' } else { '?' };
    format!("{dsn}{separator}options=-cdefault_transaction_read_only%3Doff%20-cstatement_timeout%3D0")
}

/// Returns the path of the psql that belongs to the cluster's servers.
fn psql_path(cluster: &Cluster) -> String {
    let postmaster = cluster.postmaster(&cluster.layout().workers[0]).unwrap();
    let postgres = std::fs::read_link(format!("/proc/{postmaster}/exe")).unwrap();
    postgres.with_file_name("psql").to_str().unwrap().to_owned()
}
