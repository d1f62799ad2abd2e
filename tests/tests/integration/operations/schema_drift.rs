//! Verifies that manual changes to Atoll's tables never truncate a result silently. The agent
//! repairs the safe changes and reports the rest.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::api::findings::DRIFT_CORRECTED_LOG;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::time::Duration;

/// The schema `s0000_g1` holds shard 0 in its first generation (placement).
const TABLE: &str = "s0000_g1.notes";
const NAMESPACE: &str = "/v1/collections/notes/namespaces/ada";
const ENTRY: &str = "/v1/collections/notes/namespaces/ada/entries/a";
const EXPECTED_LOGS: [&str; 7] = [
    DRIFT_CORRECTED_LOG,
    "failed to build an index",
    "denied access to a table",
    "recreated empty",
    "desired state not applied",
    "could not apply the desired state",
    r#""code":"shard-unavailable""#,
];

/// Starts one worker with one entry. Returns the superuser's DSN as well.
async fn start(name: &'static str) -> (Cluster, TestClient, String) {
    let cluster = Cluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::new(name).short_deadline().short_intervals().workers(1)
    })
    .await;
    let (client, dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    client.put("/v1/collections/notes", &json!({"dimensions": 3})).await.expect(201);
    client.put(ENTRY, &json!({"vector": [1, 0, 0]})).await.expect(201);
    (cluster, client, dsn)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_level_security_fails_requests_instead_of_hiding_rows() {
    let (cluster, client, dsn) = start("row_security").await;
    let atoll = CommandLine::new(client.base_url());
    let search = json!({"vector": [1, 0, 0], "namespaces": ["ada"], "cache": "bypass"});
    // The coordinator's connections and prepared statements exist before the change.
    client.post("/v1/collections/notes/search", &search).await.expect(200);
    let restrict = format!(
        "create role analyst; alter table {TABLE} enable row level security;
         create policy one_tenant on {TABLE} to analyst using (namespace = 'bob')"
    );
    sql::rows(&dsn, &restrict).await;

    for response in [
        client.post("/v1/collections/notes/search", &search).await,
        client.post("/v1/collections/notes/entries/count", &json!({"namespace": "ada"})).await,
        client.get(ENTRY).await,
        client.delete(NAMESPACE).await,
        client.put(ENTRY, &json!({"vector": [0, 1, 0]})).await,
    ] {
        response.expect_problem(503, "shard-unavailable");
    }
    let exported = client.get("/v1/collections/notes/export").await.lines();
    assert_eq!(exported.last().unwrap()["problem"]["code"], "shard-unavailable");
    let backup = cluster.scratch_dir().join("backup.jsonl");
    atoll.run(&["backup", "--output", backup.to_str().unwrap()]).await.expect(1);
    assert!(!backup.exists(), "an incomplete backup must not replace a complete one");
    findings::wait_for(&client, "schema-drift", &[TABLE, "row-level security"]).await;
    atoll.run(&["doctor"]).await.expect(1).expect_stdout(&[TABLE, "policy one_tenant"]);

    sql::rows(&dsn, &format!("alter table {TABLE} disable row level security; drop policy one_tenant on {TABLE}"))
        .await;
    client.get(ENTRY).await.expect(200);
    findings::wait_for_no_errors(&client).await;
    cluster.finish(&EXPECTED_LOGS).await;
}

/// Every apply of the desired state recreates a missing table. This test therefore has its own cluster, in
/// which no repair can have left an apply pending.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_table_is_reported_before_and_after_it_is_recreated() {
    let (cluster, client, dsn) = start("dropped_table").await;
    poll::until("the agent to apply the latest catalog version", Duration::from_secs(60), async || {
        let latest = client.get("/v1/admin/cluster").await.expect(200).json()["catalog_version"].to_string();
        let applied = sql::rows(&dsn, "select applied from atoll.applied").await;
        if applied == [latest.as_str()] { Ok(()) } else { Err(format!("{applied:?} of {latest}")) }
    })
    .await;

    sql::rows(&dsn, "drop table s0000_g1.memory_entries").await;
    findings::wait_for(&client, "schema-drift", &["s0000_g1.memory_entries is missing"]).await;

    // The next catalog change recreates the table, and the loss stays visible.
    client.put("/v1/collections/other", &json!({"dimensions": 3})).await.expect(201);
    findings::wait_for(&client, "shard-emptied", &["s0000_g1"]).await;
    cluster.finish(&EXPECTED_LOGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn safe_drift_is_repaired_and_other_drift_is_reported() {
    let (cluster, client, dsn) = start("schema_drift").await;
    let drift: Vec<_> =
        findings::list(&client).await.into_iter().filter(|finding| finding["code"] == "schema-drift").collect();
    assert!(drift.is_empty(), "{drift:?}");
    safe_drift_is_repaired(&client, &dsn).await;
    other_drift_is_reported(&client, &dsn).await;
    cluster.finish(&EXPECTED_LOGS).await;
}

async fn safe_drift_is_repaired(client: &TestClient, dsn: &str) {
    let definition = format!(
        "select indexdef from pg_indexes where schemaname || '.' || tablename = '{TABLE}' order by 1;
         select contype from pg_constraint where conrelid = '{TABLE}'::regclass and contype = 'p';
         select relpersistence from pg_class where oid = '{TABLE}'::regclass"
    );
    let original = sql::rows(dsn, &definition).await;
    let changes = format!(
        "alter table {TABLE} drop constraint _notes_pkey, set unlogged;
         drop index s0000_g1._notes_tags, s0000_g1._notes_meta;
         create index _notes_meta on {TABLE} (value);
         revoke update on {TABLE} from atoll_rw"
    );
    sql::rows(dsn, &changes).await;
    for difference in ["primary key", "`_notes_tags`", "`_notes_meta`", "privileges"] {
        findings::wait_for(client, "schema-drift", &[TABLE, difference, "corrected"]).await;
    }
    poll::until("the original definition", Duration::from_secs(60), async || {
        let current = sql::rows(dsn, &definition).await;
        if current == original { Ok(()) } else { Err(format!("{current:#?}")) }
    })
    .await;
    client.put(ENTRY, &json!({"vector": [0, 1, 0]})).await.expect(200);
    findings::wait_for_no_errors(client).await;
}

async fn other_drift_is_reported(client: &TestClient, dsn: &str) {
    let changes = format!(
        "create function discard() returns trigger language plpgsql as 'begin return null; end';
         create trigger discard before insert on {TABLE} for each row execute function discard();
         create rule keep as on delete to {TABLE} do instead nothing;
         create unique index one_value on {TABLE} (value);
         create table reference (namespace text, key text, constraint refers foreign key (namespace, key) \
         references {TABLE});
         alter table {TABLE} add column owner text, add constraint short check (length(value) < 9), \
         replica identity nothing,
                             alter column value type varchar(8), alter column tags drop default;
         alter table {TABLE} set (autovacuum_enabled = off);
         alter table {TABLE} rename column expires_at to expiry"
    );
    sql::rows(dsn, &changes).await;
    for difference in [
        "trigger discard",
        "rule keep",
        "unique index `one_value`",
        "foreign key refers",
        "extra column `owner`",
        "constraint short",
        "replica identity",
        "autovacuum disabled",
        "`value` as `character varying(8)`",
        "default of the column `tags`",
        "lacks the column `expires_at`",
    ] {
        findings::wait_for(client, "schema-drift", &[TABLE, difference]).await;
    }

    for statement in ["alter system set autovacuum = off", "select pg_reload_conf()"] {
        sql::rows(dsn, statement).await;
    }
    findings::wait_for(client, "autovacuum-off", &["worker w1"]).await;

    // A changed comment blocks its collection, but neither the others nor the drift check.
    client.put("/v1/collections/other", &json!({"dimensions": 3})).await.expect(201);
    sql::rows(dsn, "comment on table s0000_g1.other is 'owned by the search team'").await;
    findings::wait_for(client, "schema-drift", &["s0000_g1.other lacks the comment"]).await;
    client.put("/v1/collections/unaffected", &json!({"dimensions": 3})).await.expect(201);
    findings::wait_for(client, "collection-blocked", &["collection other", "has no comment"]).await;
    sql::rows(dsn, "alter table s0000_g1.memory_entries enable row level security").await;
    findings::wait_for(client, "schema-drift", &["memory_entries has row-level security"]).await;
}
