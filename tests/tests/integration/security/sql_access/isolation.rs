//! Attacks a limited login's restrictions on one server, and tampers with its policies.

use super::{ACCESS_RETRY_LOG, Login, SECRET, expect_termination, load, wait_for_no_sessions, wait_for_rows};
use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::api::findings;
use cluster_tests::api::keys::files_containing;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::json;

const NOTES: &str = "s0000_g1.notes";
const OWN: [&str; 2] = ["a:1", "a:2"];
/// Pairs of a prefix and the only namespace that starts with it.
const ODD_PREFIXES: [(&str, &str); 5] =
    [("o'b\"\\", "o'b\"\\1"), ("p%", "p%1"), ("q_", "q_1"), ("é日", "é日本"), ("$$;--", "$$;--")];
/// Namespaces next to a prefix, or that the prefix would match as a pattern.
const FOREIGN: [&str; 7] = ["a", "a;", "b:1", "px1", "qx1", "é旦", "o'b\""];
const RLS_TABLES_SQL: &str = "select relname from pg_class where relrowsecurity";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limited_login_reads_only_its_prefix() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("sql_isolation") };
    let cluster = Cluster::start(options.workers(1).short_intervals()).await;
    let (client, worker) = (cluster.client(), cluster.layout().workers.remove(0));
    let mut all: Vec<&str> = OWN.into_iter().chain(FOREIGN).chain(ODD_PREFIXES.map(|(_, name)| name)).collect();
    all.sort_unstable();
    load(&client, &all).await;
    sql::rows(&worker.owner_dsn(), "create role atoll_sqlalchemy login").await;

    let analyst = Login::grant(&client, "analyst", None).await;
    analyst.wait_for_namespaces(&client, &all).await;
    assert!(sql::rows(&worker.owner_dsn(), RLS_TABLES_SQL).await.is_empty(), "no login is limited yet");
    let ada = Login::grant(&client, "ada", Some("a:")).await;
    ada.wait_for_namespaces(&client, &OWN).await;
    analyst.wait_for_namespaces(&client, &all).await;
    for (prefix, namespace) in ODD_PREFIXES {
        // Each login replaces one with the same name.
        Login::grant(&client, "odd", Some(prefix)).await.wait_for_namespaces(&client, &[namespace]).await;
        client.delete(&format!("{SQL_LOGINS_PATH}/odd")).await.expect(200);
    }

    attacks_are_denied(&ada, &worker).await;
    queries_reveal_nothing(&ada, &worker).await;
    atoll_ignores_the_policies(&client, &ada, &worker).await;
    tampering_is_undone(&client, &ada, &worker).await;
    secrets_are_not_stored(&cluster, &ada).await;

    let session = SqlSession::open(&ada.dsn(&worker)).await;
    client.delete(&format!("{SQL_LOGINS_PATH}/ada")).await.expect(200);
    wait_for_no_sessions(&worker.owner_dsn()).await;
    drop(session);
    assert!(sql::try_rows(&ada.dsn(&worker), "select 1").await.is_err());
    client.delete(&format!("{SQL_LOGINS_PATH}/ada")).await.expect_problem(404, "login-not-found");
    wait_for_rows(&worker.owner_dsn(), RLS_TABLES_SQL, &[]).await;
    analyst.wait_for_namespaces(&client, &all).await;

    let brief = json!({"name": "brief", "all_namespaces": true, "expires_in_seconds": 3});
    client.post(SQL_LOGINS_PATH, &brief).await.expect(200);
    let roles = "select rolname from pg_roles where rolname like 'atoll_sql%' order by 1";
    wait_for_rows(&worker.owner_dsn(), roles, &["atoll_sql", "atoll_sql_analyst", "atoll_sqlalchemy"]).await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

async fn attacks_are_denied(login: &Login, worker: &WorkerLayout) {
    let toast_sql = format!("select reltoastrelid::regclass from pg_class where oid = '{NOTES}'::regclass");
    let toast = sql::rows(&worker.owner_dsn(), &toast_sql).await.remove(0);
    for attack in [
        // Another identity.
        "set role atoll_sql",
        "set role atoll_sql_analyst",
        "set role atoll_rw",
        "select set_config('role', 'atoll_sql', false)",
        "select set_config('session_authorization', 'atoll_rw', false)",
        "set session authorization atoll_owner",
        "alter role current_user bypassrls",
        "alter role current_user connection limit 99",
        "grant atoll_sql to current_user",
        "set row_security = off; select * from notes",
        // Code of its own.
        "create function pg_temp.f(text) returns bool language sql as 'select true'",
        "create function public.f(text) returns bool language sql as 'select true'",
        "create temp view v as select * from notes",
        "create schema mine",
        // Other places that hold rows or keys.
        "select * from atoll.deleted_rows",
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
        "alter table notes disable row level security",
        "select lo_create(0)",
        "select pg_logical_emit_message(false, 'x', 'x')",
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

/// Runs statements that a login may run, and checks that neither rows nor errors show foreign data.
async fn queries_reveal_nothing(login: &Login, worker: &WorkerLayout) {
    sql::rows(&worker.owner_dsn(), &format!("create statistics both_columns on namespace, key from {NOTES}")).await;
    sql::rows(&worker.owner_dsn(), &format!("analyze {NOTES}")).await;
    let other_session = SqlSession::open(&worker.dsn).await;
    other_session.run(&format!("select '{SECRET}'")).await;
    for statement in [
        "select value from notes",
        "select set_config('atoll.namespace', 'b:1', false); select value from notes where namespace = 'b:1'",
        "set enable_indexscan = off; set enable_bitmapscan = off; select from notes where nullif(value, 'own')::bool",
        "do $$ begin raise exception '%', (select string_agg(value, ',') from notes); end $$",
        "select s::text from pg_stats s where schemaname = 's0000_g1'",
        "select s::text from pg_stats_ext s",
        "select query from pg_stat_activity",
    ] {
        let result = sql::try_rows(&login.dsn(worker), &format!("set search_path = s0000_g1; {statement}")).await;
        let text = format!("{result:?}");
        assert!(result.is_ok() || text.contains("own,own"), "{statement}: {text}");
        assert!(!text.contains(SECRET) && !text.contains("qx1"), "{statement}: {text}");
    }
    // The planner's estimates would reveal sampled values.
    let sampled = "select attname from pg_stats where tablename = 'notes' and attname in ('namespace', 'value')";
    assert_eq!(sql::rows(&worker.owner_dsn(), sampled).await, ["namespace"]);
    sql::rows(&worker.owner_dsn(), "drop statistics both_columns").await;
}

async fn atoll_ignores_the_policies(client: &TestClient, login: &Login, worker: &WorkerLayout) {
    let explain = format!("set enable_seqscan = off; explain select * from {NOTES}");
    let plan = sql::rows(&login.dsn(worker), &explain).await.join("\n");
    assert!(plan.contains("Index Cond: ((namespace >= 'a:'"), "{plan}");
    let plan = sql::rows(&worker.dsn, &format!("set row_security = off; explain select * from {NOTES}")).await;
    assert!(plan.len() == 1 && plan[0].starts_with("Seq Scan"), "{plan:?}");
    let entry = "/v1/collections/notes/namespaces/b:1/entries/k";
    client.patch(entry, &json!({"tags": ["t"]})).await.expect(200);
    assert_eq!(client.get(entry).await.expect(200).json()["value"], SECRET);
    let found = findings::list(client).await;
    assert!(found.iter().all(|finding| finding["code"] != "schema-drift"), "{found:?}");
}

async fn tampering_is_undone(client: &TestClient, login: &Login, worker: &WorkerLayout) {
    let (owner, own_rows) = (worker.owner_dsn(), format!("select namespace from {NOTES} order by 1"));
    for change in [
        format!("alter table {NOTES} disable row level security"),
        format!("alter policy atoll_sql_ada on {NOTES} using (true)"),
        format!("alter policy atoll_sql on {NOTES} to public"),
        format!("drop policy atoll_sql_ada on {NOTES}"),
        "alter role atoll_sql_ada bypassrls".to_owned(),
        "grant atoll_sql to atoll_sql_ada".to_owned(),
    ] {
        sql::rows(&owner, &change).await;
        wait_for_rows(&login.dsn(worker), &own_rows, &OWN).await;
    }
    sql::rows(&owner, &format!("create policy everyone on {NOTES} using (true)")).await;
    findings::wait_for(client, "schema-drift", &[NOTES, "policy everyone"]).await;
    wait_for_rows(&owner, &format!("select has_table_privilege('atoll_sql_ada', '{NOTES}', 'select')"), &["f"]).await;
    sql::rows(&owner, &format!("drop policy everyone on {NOTES}")).await;
    wait_for_rows(&login.dsn(worker), &own_rows, &OWN).await;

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
