//! Verifies that objects which Atoll did not create, and other sessions' locks, are never destroyed
//! and delay only the work that they concern.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::moves::{self, shard_of};
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const ENTRY: &str = "/v1/collections/notes/namespaces/ada/entries/a";
/// Each kind of object: the SQL that creates it for the schema `{s}`, and its description. The
/// collections `notes`, `a`, `b`, `c` and `d` are affected, and `free` is not.
const OBJECTS: [(&str, &str); 8] = [
    ("create view keys as select key from {s}.notes", "view keys"),
    ("create materialized view total as select count(*) from {s}.notes", "materialized view total"),
    ("create table links (n text, k text, constraint link foreign key (n, k) references {s}.a)", "constraint link"),
    ("create function size() returns bigint return (select count(*) from {s}.b)", "function size()"),
    ("create table archive (entry {s}.c)", "column entry of table archive"),
    (
        "create trigger quiet before update on {s}.d for each row execute function suppress_redundant_updates_trigger()",
        "trigger quiet",
    ),
    ("create table {s}.saved as select 1", ".saved"),
    ("create sequence {s}.counter", ".counter"),
];

/// Two groups with one shard each, and the location of the namespace `ada`.
struct Fixture {
    cluster: Cluster,
    client: TestClient,
    shard: u64,
    source: Server,
    target: Server,
}

struct Server {
    group: String,
    dsn: String,
}

impl Fixture {
    async fn start(name: &'static str, collections: &[&str]) -> Self {
        let options = ClusterOptions { shards: 2, ..ClusterOptions::new(name).short_intervals() };
        let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
        let client = cluster.client();
        for name in collections {
            client.put(&format!("/v1/collections/{name}"), &json!({"dimensions": 3})).await.expect(201);
        }
        client.put(ENTRY, &json!({"vector": [1, 0, 0]})).await.expect(201);
        let (shard, from) = shard_of(&client, "notes", "ada").await;
        let workers = cluster.layout().workers;
        let [source, target] = [true, false].map(|is_source| {
            let worker = workers.iter().find(|worker| (worker.group == from) == is_source).unwrap();
            Server { group: worker.group.clone(), dsn: worker.owner_dsn() }
        });
        Self { cluster, client, shard, source, target }
    }

    /// Returns the shard's current schema.
    async fn schema(&self) -> String {
        reshard::placements(&self.client).await[&self.shard].schema.clone()
    }

    async fn move_shard(&self, shard: u64, to: &Server) -> Value {
        let id = moves::start(&self.client, shard, &to.group).await;
        moves::wait_until_finished(&self.client, id).await
    }

    /// Repeats a change of a collection until the response names `cause`.
    async fn wait_until_blocked(&self, method: Method, collection: &str, body: Option<Value>, cause: &str) {
        poll::until(&format!("a response that names {cause}"), TIMEOUT, async || {
            let request = self.client.request(method.clone(), &format!("/v1/collections/{collection}"));
            let request = request.header("x-timeout-ms", "500");
            let request = match &body {
                Some(body) => request.json(body),
                None => request,
            };
            let response = request.send().await;
            assert!(response.status != 200 && response.status != 201, "{}", response.text());
            if response.status == 503 && response.text().contains(cause) { Ok(()) } else { Err(response.text()) }
        })
        .await;
        findings::wait_for(&self.client, "collection-blocked", &[format!("collection {collection} ").as_str(), cause])
            .await;
    }

    /// Waits for the finding about the schema that move `id` kept, and runs its statement.
    async fn remove_stale_schema(&self, server: &Server, id: u64, objects: &[&str]) {
        let prefix = format!("stale_{id}_");
        let mut details = objects.to_vec();
        details.push(&prefix);
        let finding = findings::wait_for(&self.client, "stale-schema", &details).await;
        let (_, statement) = finding["action"].as_str().unwrap().split_once("SQL: ").unwrap();
        sql::rows(&server.dsn, statement).await;
    }

    async fn wait_until_no_finding(&self, codes: &[&str]) {
        poll::until(&format!("the findings {codes:?} to clear"), TIMEOUT, async || {
            let mut found = findings::list(&self.client).await;
            found.retain(|finding| codes.iter().any(|code| finding["code"] == *code));
            if found.is_empty() { Ok(()) } else { Err(format!("{found:#?}")) }
        })
        .await;
    }
}

async fn create_objects(server: &Server, schema: &str) {
    for (statement, _) in OBJECTS {
        sql::rows(&server.dsn, &statement.replace("{s}", schema)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_collection_waits_alone_and_names_its_cause() {
    let fixture = Fixture::start("blocked_collections", &["notes", "locked", "other"]).await;
    let (Fixture { client, source, .. }, schema) = (&fixture, fixture.schema().await);
    let settings = json!({"dimensions": 3});
    sql::rows(&source.dsn, &format!("create view keys as select key from {schema}.notes")).await;
    let reader = SqlSession::open(&source.dsn).await;
    let read = format!(
        "set application_name = report; set idle_in_transaction_session_timeout = 0; begin; select from {schema}.locked"
    );
    reader.run(&read).await;
    fixture.wait_until_blocked(Method::DELETE, "notes", None, "view keys depends on table").await;
    fixture.wait_until_blocked(Method::DELETE, "locked", None, "application report").await;

    client.put("/v1/collections/fresh", &settings).await.expect(201);
    client.put("/v1/collections/fresh/namespaces/ada/entries/a", &json!({"vector": [1, 0, 0]})).await.expect(201);
    client.put("/v1/collections/fresh", &json!({"dimensions": 3, "durability": "ephemeral"})).await.expect(200);
    client.delete("/v1/collections/fresh").await.expect(200);
    // The other shard has lost the dropped tables, so it can move, even to the blocked server.
    let moved = fixture.move_shard(1 - fixture.shard, source).await;
    assert_eq!(moved["phase"], "done", "{moved}");

    sql::rows(
        &source.dsn,
        &format!("create publication cdc for table {schema}.other; create view {schema}.taken as select"),
    )
    .await;
    let ephemeral = json!({"dimensions": 3, "durability": "ephemeral"});
    fixture.wait_until_blocked(Method::PUT, "other", Some(ephemeral), "part of a publication").await;
    fixture.wait_until_blocked(Method::PUT, "taken", Some(settings.clone()), "already exists").await;
    client.put("/v1/collections/last", &settings).await.expect(201);
    for (name, activity) in [("notes", "dropped"), ("locked", "dropped"), ("other", "altered"), ("taken", "created")] {
        findings::wait_for(client, "collection-not-converged", &[format!("collection {name} ").as_str(), activity])
            .await;
    }

    reader.run("commit").await;
    sql::rows(&source.dsn, &format!("drop view keys, {schema}.taken; drop publication cdc")).await;
    fixture.wait_until_no_finding(&["collection-blocked", "collection-not-converged", "shard-emptied"]).await;
    let tables = "select distinct relname from pg_class where relname in ('notes', 'locked', 'taken')";
    assert_eq!(sql::rows(&source.dsn, tables).await, ["taken"]);
    // A request with a short deadline can also end before the catalog has committed its change.
    let expected = [
        "desired state not applied to some collections",
        r#""code":"shard-unavailable""#,
        r#""code":"deadline-exceeded""#,
        r#""code":"no-leader""#,
    ];
    fixture.cluster.finish(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_created_during_a_job_survive_it() {
    let fixture = Fixture::start("stale_schemas", &["notes", "a", "b", "c", "d", "free"]).await;
    let Fixture { cluster, client, shard, source, target } = &fixture;
    let descriptions = OBJECTS.map(|(_, description)| description);
    let schema = fixture.schema().await;

    // A rollback keeps what was created on the target's copy, which has the source's schema name.
    let failpoint = Failpoint::arm(cluster, "warm");
    let cancelled = moves::start(client, *shard, &target.group).await;
    failpoint.wait_until_reached(TIMEOUT).await.unwrap();
    sql::rows(&target.dsn, &format!("create view early as select key from {schema}.notes")).await;
    client.post(&format!("/v1/admin/moves/{cancelled}/cancel"), &json!({})).await.expect(200);
    failpoint.release();
    assert_eq!(moves::wait_until_finished(client, cancelled).await["phase"], "cancelled");
    fixture.wait_until_no_finding(&["move-cleanup-pending"]).await;
    assert_eq!(sql::rows(&target.dsn, "select key from early").await, ["a"]);

    // The shard can still move there, and the source keeps every kind of object.
    let failpoint = Failpoint::arm(cluster, "warm");
    let id = moves::start(client, *shard, &target.group).await;
    failpoint.wait_until_reached(TIMEOUT).await.unwrap();
    create_objects(source, &schema).await;
    failpoint.release();
    reshard::wait_until_done(client, id).await;
    fixture.wait_until_no_finding(&["move-cleanup-pending"]).await;
    let tables = format!("select tablename from pg_tables where schemaname = 'stale_{id}_{schema}' order by 1");
    assert_eq!(sql::rows(&source.dsn, &tables).await, ["a", "b", "c", "d", "notes", "saved"]);
    assert_eq!(sql::rows(&source.dsn, "select key from keys").await, ["a"]);

    // A resharding job does the same, here while its new shard goes to a server with a stale schema.
    let (failpoint, schema) = (Failpoint::arm(cluster, "after-copy_rows"), fixture.schema().await);
    let split = ReshardRequest::split(*shard).to(&source.group).start(client).await;
    failpoint.wait_until_reached(TIMEOUT).await.unwrap();
    create_objects(target, &schema).await;
    failpoint.release();
    reshard::wait_until_done(client, split).await;

    fixture.remove_stale_schema(target, cancelled, &["view early"]).await;
    fixture.remove_stale_schema(source, id, &descriptions).await;
    fixture.remove_stale_schema(target, split, &descriptions).await;
    fixture.wait_until_no_finding(&["stale-schema", "orphaned-rows", "move-cleanup-pending"]).await;
    client.get(ENTRY).await.expect(200);
    fixture.cluster.finish(&["kept a part of a move's old copy"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinned_shard_is_reported_and_its_jobs_fail_without_retries() {
    let fixture = Fixture::start("pinned_shards", &["notes", "a", "b", "c", "d"]).await;
    let Fixture { cluster, client, shard, source, target } = &fixture;
    let (atoll, schema) = (CommandLine::new(client.base_url()), fixture.schema().await);
    let descriptions = OBJECTS.map(|(_, description)| description);

    // The target's own schema of the same name fails the move. It is neither adopted nor dropped.
    sql::rows(&target.dsn, &format!("create schema {schema}")).await;
    let failed = fixture.move_shard(*shard, target).await;
    assert!(failed["error"].to_string().contains("already has a schema"), "{failed}");
    fixture.wait_until_no_finding(&["move-cleanup-pending"]).await;
    sql::rows(&target.dsn, &format!("drop schema {schema}")).await;

    // An event trigger counts the attempts at a statement that fails with a permanent SQLSTATE.
    let forbid = "create sequence attempts;
        create function forbid() returns event_trigger language plpgsql as $$ begin
            perform nextval('public.attempts');
            raise insufficient_privilege using message = 'not allowed here', hint = 'ask the DBA';
        end $$;
        create event trigger forbid on ddl_command_start when tag in ('CREATE TABLE') execute function forbid()";
    sql::rows(&source.dsn, forbid).await;
    let failed = fixture.move_shard(*shard, target).await;
    assert!(
        ["not allowed here", "ask the DBA"].iter().all(|text| failed["error"].to_string().contains(text)),
        "{failed}"
    );
    let attempts: u32 = sql::rows(&source.dsn, "select last_value from attempts").await[0].parse().unwrap();
    assert!(attempts < 10, "a retried move makes 60 attempts, and this one made {attempts}");
    sql::rows(&source.dsn, "drop event trigger forbid").await;
    fixture.wait_until_no_finding(&["move-cleanup-pending"]).await;

    create_objects(source, &schema).await;
    let finding = findings::wait_for(client, "shard-pinned", &descriptions).await;
    assert!(findings::matches(&finding, "shard-pinned", &[&format!("shard {shard} (")]), "{finding}");
    let split = ReshardRequest::split(*shard).start(client).await;
    let failed_split = moves::wait_until_finished(client, split).await;
    fixture.wait_until_no_finding(&["move-cleanup-pending"]).await;
    for failed in [failed_split, fixture.move_shard(*shard, target).await] {
        // The error of a retried command would start with its problem code.
        let error = failed["error"].as_str().unwrap_or_default();
        assert!(error.starts_with(&format!("group {}: the move would lose", source.group)), "{failed}");
        assert!(descriptions.iter().all(|description| error.contains(description)), "{failed}");
    }
    moves::wait_for_cleanup(cluster, client).await;
    fixture.wait_until_no_finding(&["move-cleanup-pending", "worker-down"]).await;

    let group = source.group.as_str();
    atoll
        .run(&["group", "drain", group, "--no-apply"])
        .await
        .expect(0)
        .expect_stdout(&["cannot be drained", "view keys"]);
    atoll.run(&["rebalance", "plan"]).await.expect(0).expect_stdout(&["cannot be drained", "view keys"]);
    let plan = client.post("/v1/admin/rebalance/plan", &json!({"by": "count"})).await.expect(200).json();
    assert_eq!(plan["report"]["moves"], json!([]), "{plan}");
    atoll.run(&["group", "drain", group]).await.expect(1).expect_stderr(&["view keys"]);
    fixture.cluster.finish(&[r#""code":"shard-unavailable""#]).await;
}
