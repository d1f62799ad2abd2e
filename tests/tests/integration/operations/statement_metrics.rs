//! Verifies that managed servers load `pg_stat_statements`, and hide it from SQL logins.

#![allow(clippy::unwrap_used)]

use crate::api::metrics::MetricsSnapshot;
use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::findings;
use cluster_tests::cluster::external_postgres::{has_extension, installed_bin_dirs};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const TEXTS_SQL: &str = "select query from atoll_monitoring.pg_stat_statements";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs pg_stat_statements"]
async fn statements_are_counted_by_role_and_hidden_from_sql_logins() {
    let has_both = |bin: &PathBuf| has_extension(bin, "pg_stat_statements") && has_extension(bin, "vector");
    let bin = installed_bin_dirs().into_iter().find(has_both);
    let bin = bin.expect("this test needs a PostgreSQL with pg_stat_statements and pgvector in ATOLL_TEST_PG_BINS");
    let options = ClusterOptions::new("statement_metrics").workers(2).replicas(2).shards(1).short_intervals();
    // The bug in old pgvector versions affects only HNSW indexes, and this test has none.
    let options = options.env("ATOLL_PG_BIN", path_arg(&bin)).env("ATOLL_AGENT__ALLOW_OLD_PGVECTOR", "true");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    standbys::wait_until_healthy_with(&client, 2).await;

    let primary_name = standbys::primary(&client, "g1").await;
    let workers = cluster.layout().workers;
    let index = workers.iter().position(|worker| worker.name == primary_name).unwrap();
    let primary = &workers[index];
    let agent_port = usize::from(cluster.first_port()) + 100 + index;
    let agent = TestClient::new(&format!("http://127.0.0.1:{agent_port}"));
    wait_for_counter(&agent, "postgres_statement_calls_total", "agent").await;

    client.put("/v1/collections/notes", &json!({"dimensions": 2})).await.expect(201);
    client.put("/v1/collections/notes/namespaces/n/entries/k", &json!({"vector": [1, 0]})).await.expect(201);
    wait_for_counter(&agent, "postgres_statement_seconds_total", "coordinator").await;

    let login = client.post(SQL_LOGINS_PATH, &json!({"name": "analyst", "all_namespaces": true})).await.expect(200);
    let login = login.json();
    let role = login["login"]["role"].as_str().unwrap();
    let password = login["password"].as_str().unwrap();
    let login_dsn = format!("postgresql://{role}:{password}@{}", primary.dsn.split_once('@').unwrap().1);
    poll::until("a slow statement of the login", TIMEOUT, async || {
        sql::try_rows(&login_dsn, "select pg_sleep(0.2)").await
    })
    .await;
    wait_for_counter(&agent, "postgres_statement_slow_calls_total", "other").await;

    for statement in [TEXTS_SQL, "select calls from atoll_monitoring.pg_stat_statements(false)"] {
        let error = sql::try_rows(&login_dsn, statement).await.unwrap_err();
        assert!(error.contains("permission denied"), "{error}");
    }

    for worker in &workers {
        let texts = sql::rows(&worker.socket_dsn(), TEXTS_SQL).await;
        assert!(!texts.is_empty() && !texts.concat().contains("SCRAM-SHA-256"), "{}: {texts:?}", worker.name);
    }

    let found = findings::list(&client).await;
    assert!(!found.iter().any(|finding| finding["code"] == "schema-drift"), "{found:?}");
    cluster.finish(&[]).await;
}

async fn wait_for_counter(agent: &TestClient, name: &str, role: &str) {
    poll::until(&format!("{name} of the role {role} to increase"), TIMEOUT, async || {
        let value = MetricsSnapshot::scrape(agent).await.sum(name, &[&format!("role=\"{role}\"")]);
        if value > 0.0 { Ok(()) } else { Err(value.to_string()) }
    })
    .await;
}
