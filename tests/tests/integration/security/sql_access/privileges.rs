//! Verifies that a login can only read the collections, and that no login is limited to a prefix.

use super::{ACCESS_RETRY_LOG, Login, expect_termination, load, wait_for_no_sessions, wait_for_rows};
use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::api::findings;
use cluster_tests::api::keys::files_containing;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::os::unix::fs::PermissionsExt;

const NOTES: &str = "s0000_g1.notes";
const ALL: [&str; 2] = ["a:1", "b:1"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_reads_all_namespaces_and_nothing_else() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("sql_privileges") };
    let cluster = Cluster::start(options.workers(1).short_intervals()).await;
    let client = cluster.client();
    let worker = cluster.layout().workers.remove(0);
    load(&client, &ALL).await;
    sql::rows(&worker.owner_dsn(), "create role atoll_sqlalchemy login").await;

    limited_login_is_rejected(&client).await;

    Login::grant(&client, "analyst").await;
    let ada = Login::grant(&client, "ada").await;
    ada.wait_for_namespaces(&client, &ALL).await;

    attacks_are_denied(&ada, &worker).await;
    tampering_is_undone(&client, &ada, &worker).await;
    secrets_are_not_stored(&cluster, &ada).await;
    catalog_files_are_private(&cluster);

    let session = SqlSession::open(&ada.dsn(&worker)).await;
    client.delete(&format!("{SQL_LOGINS_PATH}/ada")).await.expect(200);
    wait_for_no_sessions(&worker.owner_dsn()).await;
    drop(session);
    assert!(sql::try_rows(&ada.dsn(&worker), "select 1").await.is_err());
    client.delete(&format!("{SQL_LOGINS_PATH}/ada")).await.expect_problem(404, "login-not-found");

    let brief = json!({"name": "brief", "all_namespaces": true, "expires_in_seconds": 3});
    client.post(SQL_LOGINS_PATH, &brief).await.expect(200);
    let roles = "select rolname from pg_roles where rolname like 'atoll_sql%' order by 1";
    wait_for_rows(&worker.owner_dsn(), roles, &["atoll_sql", "atoll_sql_analyst", "atoll_sqlalchemy"]).await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

/// PostgreSQL cannot hide other tenants' rows from a login. A request for a limited login must fail,
/// and must not create one that reads everything.
async fn limited_login_is_rejected(client: &TestClient) {
    for body in [
        json!({"name": "tenant", "prefix": "a:"}),
        json!({"name": "tenant", "prefix": "a:", "all_namespaces": true}),
        json!({"name": "tenant", "all_namespaces": false}),
        json!({"name": "tenant"}),
    ] {
        client.post(SQL_LOGINS_PATH, &body).await.expect_problem(422, "validation-failed");
    }
    CommandLine::new(client.base_url()).run(&["sql", "grant", "tenant", "--prefix", "a:"]).await.expect(2);

    assert_eq!(client.get(SQL_LOGINS_PATH).await.expect(200).json()["logins"], json!([]));
}

async fn attacks_are_denied(login: &Login, worker: &WorkerLayout) {
    let toast_sql = format!("select reltoastrelid::regclass from pg_class where oid = '{NOTES}'::regclass");
    let toast = sql::rows(&worker.owner_dsn(), &toast_sql).await.remove(0);
    for attack in [
        // Another identity.
        "set role atoll_sql_analyst",
        "set role atoll_rw",
        "select set_config('role', 'atoll_rw', false)",
        "select set_config('session_authorization', 'atoll_rw', false)",
        "set session authorization atoll_owner",
        "alter role current_user bypassrls",
        "alter role current_user connection limit 99",
        "grant atoll_rw to current_user",
        // Code of its own.
        "create function pg_temp.f(text) returns bool language sql as 'select true'",
        "create function public.f(text) returns bool language sql as 'select true'",
        "create temp view v as select * from notes",
        "create schema mine",
        // Other places that hold rows or keys.
        "select * from atoll.deleted_rows",
        "select * from atoll.namespaces",
        "select * from _idempotency",
        "select * from pg_statistic",
        "select * from pg_statistic_ext_data",
        "select pg_read_binary_file(pg_relation_filepath('notes'))",
        "copy notes to program 'true'",
        format!("select * from {toast}").as_str(),
        // Writes and locks.
        "insert into notes (namespace, key, version, created_at, updated_at) values ('a:1', 'x', 1, now(), now())",
        "update notes set value = 'x'",
        "delete from notes",
        "truncate notes",
        "select * from notes for update",
        "lock table notes in exclusive mode",
        "alter table notes enable row level security",
        "select lo_create(0)",
        "select pg_logical_emit_message(false, 'x', 'x')",
        "select pg_export_snapshot()",
        "select pg_advisory_lock(1, 2)",
        "select pg_try_advisory_xact_lock_shared(1)",
    ] {
        let statements = format!("begin read write; set search_path = s0000_g1, public; {attack}");
        let error = sql::try_rows(&login.dsn(worker), &statements).await.expect_err(attack);
        // A slow attempt to write may be terminated before it is denied.
        let is_denied = ["E42501", "E57P01", "Closed"].iter().any(|code| error.contains(code));
        assert!(is_denied, "{attack}: {error}");
    }
}

async fn tampering_is_undone(client: &TestClient, login: &Login, worker: &WorkerLayout) {
    let owner = worker.owner_dsn();
    let has_privilege = |name: &str| format!("select has_table_privilege('atoll_sql_ada', '{NOTES}', '{name}')");
    let read = format!("select namespace from {NOTES} order by 1");
    for change in [
        format!("grant delete on {NOTES} to atoll_sql"),
        format!("grant delete on {NOTES} to atoll_sql_ada"),
        format!("revoke select on {NOTES} from atoll_sql"),
        "grant atoll_rw to atoll_sql_ada".to_owned(),
    ] {
        sql::rows(&owner, &change).await;
        wait_for_rows(&owner, &has_privilege("delete"), &["f"]).await;
        wait_for_rows(&login.dsn(worker), &read, &ALL).await;
    }

    sql::rows(&owner, &format!("alter table {NOTES} enable row level security")).await;
    findings::wait_for(client, "schema-drift", &[NOTES, "row-level security"]).await;
    wait_for_rows(&owner, &has_privilege("select"), &["f"]).await;
    sql::rows(&owner, &format!("alter table {NOTES} disable row level security")).await;
    wait_for_rows(&login.dsn(worker), &read, &ALL).await;

    // `PREPARE` locks a table against a cutover without any privilege on it.
    let hold = format!("prepare hold as delete from {NOTES}; select pg_sleep(1e6)");
    expect_termination(&login.dsn(worker), &hold).await;
}

async fn secrets_are_not_stored(cluster: &Cluster, login: &Login) {
    let listing = cluster.client().get(SQL_LOGINS_PATH).await.expect(200).text();
    assert!(listing.contains("atoll_sql_ada") && !listing.contains("SCRAM") && !listing.contains(&login.password));
    for directory in ["logs", "w1/postgres.logs"] {
        let found = files_containing(&cluster.dev_dir().join(directory), &[&login.password, "SCRAM-SHA-256$"]);
        assert!(found.is_empty(), "{found:?}");
    }
    let found = files_containing(&cluster.dev_dir().join("coordinator-1"), &[&login.password]);
    assert!(found.is_empty(), "{found:?}");
}

/// The catalog contains the logins' verifiers.
fn catalog_files_are_private(cluster: &Cluster) {
    let directory = cluster.dev_dir().join("coordinator-1");
    assert!(directory.join("raft.redb").exists());

    for file in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let mode = file.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{} has mode {mode:o}", file.path().display());
    }
}
