//! Tests that the agent registers its server, reconciles it with the desired state, and rejects
//! desired states that are stale or come from another cluster.
#![allow(clippy::unwrap_used)]

use crate::support::coordinator::FakeCoordinator;
use crate::support::{SECRET, WorkerFixture, collection, desired_state, request};
use atoll_agent::schema::expiry::served_schemas;
use atoll_agent::schema::sql::expired_rows::{ExpiryCursors, delete_expired};
use atoll_proto::internal::agent::{STATUS_PATH, TableStats};
use atoll_proto::{CatalogVersion, Distribution, Durability, IndexKind, IndexProfile, IndexSettings};

const INSERT: &str =
    "insert into s0001_g1.memories (namespace, key, embedding, version, created_at, updated_at, expires_at)
    select $1, 'k' || n, '[1,2,3]', 1, now(), now(), null from generate_series(1, $2::int) n";

#[tokio::test(flavor = "multi_thread")]
async fn server_converges_to_the_desired_state() {
    let fixture = WorkerFixture::new("converges").await;
    let mut countries = collection(6, "countries");
    countries.settings.distribution = Distribution::Reference;
    let mut vectorless = collection(7, "bare");
    vectorless.settings.dimensions = None;
    vectorless.settings.durability = Durability::Ephemeral;
    let first = desired_state(5, vec![collection(5, "memories"), countries.clone(), vectorless.clone()], Vec::new());
    fixture.coordinator.set_desired(first.clone());
    let agent = fixture.start_agent();
    let status = fixture.wait_until_applied(&agent, 5).await;
    assert!(status.postgres_up && status.postgres_pid.is_some() && status.server_info.is_some());

    // Coordinators can read and write rows, but cannot change the schema.
    let client = fixture.connect_as_coordinator().await;
    client.execute(INSERT, &[&"big", &3000]).await.unwrap();
    client.execute(INSERT, &[&"small", &10]).await.unwrap();
    client.execute("select from atoll_reference.countries", &[]).await.unwrap();
    client
        .execute("insert into s0000_g1._idempotency (key, request_hash) values (gen_random_uuid(), '')", &[])
        .await
        .unwrap();
    for forbidden in [
        "drop table s0001_g1.memories",
        "create table s0001_g1.mine (x int)",
        "create table public.mine (x int)",
        "truncate s0001_g1.memories",
        "create schema mine",
        "select * from atoll.applied",
    ] {
        assert!(client.batch_execute(forbidden).await.is_err(), "{forbidden}");
    }
    let nearest =
        "select key from s0001_g1.memories where namespace = 'small' order by embedding <=> '[1,2,3]' limit 1";
    assert_eq!(client.query(nearest, &[]).await.unwrap().len(), 1);

    // Repeating a desired state is a no-op. A newer one applies only the differences.
    assert_eq!(agent.put_desired(&first).await.0, 200);
    let mut logged = vectorless.clone();
    logged.settings.durability = Durability::Local;
    let mut indexed = collection(5, "memories");
    indexed.settings.index =
        IndexSettings { kind: IndexKind::Hnsw, profile: IndexProfile::Accuracy, reindex_schedule: None };
    // These collection names could collide with the names of other tables' indexes.
    let index_like_names = ["notes", "notes_tags", "notes_pkey", "idempotency"];
    let mut collections = vec![indexed, logged];
    collections.extend((9..).zip(index_like_names).map(|(id, name)| collection(id, name)));
    let second = desired_state(6, collections, vec![countries]);
    fixture.coordinator.set_desired(second.clone());
    let (code, body) = agent.put_desired(&second).await;
    assert_eq!((code, &body["catalog_version"]), (200, &6.into()), "{}", fixture.log());
    assert!(client.execute("select from atoll_reference.countries", &[]).await.is_err());
    for name in index_like_names {
        client.execute(&format!("select namespace, key from s0002_g1.{name}"), &[]).await.unwrap();
    }
    let persistence = "select relpersistence::text from pg_class where oid = 's0002_g1.bare'::regclass";
    assert_eq!(client.query_one(persistence, &[]).await.unwrap().get::<_, String>(0), "p");

    // Stale desired states and those of another cluster are rejected.
    let (code, body) = agent.put_desired(&first).await;
    assert_eq!((code, body["code"].as_str()), (409, Some("stale-plan")));
    let mut foreign = second.clone();
    foreign.cluster_id = "another".to_owned();
    assert_eq!(agent.put_desired(&foreign).await.0, 403);

    // The changed index is built in the background, and may not exist until then. The statistics
    // list the large namespaces.
    let statement = "select array_to_string(reloptions, ',') from pg_class where starts_with(relname, '_hnsw_5_')";
    let index_options = async || {
        let row = client.query_opt(statement, &[]).await.unwrap();
        row.and_then(|row| row.get::<_, Option<String>>(0)).unwrap_or_default()
    };
    for _ in 0..600 {
        if index_options().await == "m=24,ef_construction=150" {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(index_options().await, "m=24,ef_construction=150", "{}", fixture.log());
    let counted_table = |status: &atoll_proto::internal::agent::AgentStatus| {
        let is_counted = |table: &&TableStats| table.rows == 3010 && table.vector_index_bytes > 0;
        status.tables.iter().filter(is_counted).find(|table| table.collection.as_str() == "memories").cloned()
    };
    let stats = fixture.wait_for_status(&agent, "3010 rows and their index", counted_table).await;
    assert_eq!(stats.large_namespaces.len(), 1);
    assert_eq!((stats.large_namespaces[0].namespace.as_str(), stats.large_namespaces[0].rows), ("big", 3000));
    assert!(stats.bytes > stats.vector_index_bytes);

    // TTL expiry deletes the expired entries and the old idempotency key, and nothing else.
    let expire_rows = "update s0001_g1.memories set expires_at = now() - interval '1 s' where namespace = 'small'";
    assert_eq!(client.execute(expire_rows, &[]).await.unwrap(), 10);
    let insert_old_key = "insert into s0000_g1._idempotency (key, request_hash, created_at)
        values (gen_random_uuid(), '', now() - interval '25 hours')";
    client.execute(insert_old_key, &[]).await.unwrap();
    let owner = fixture.owner_options().connect(std::time::Duration::from_secs(30)).await.unwrap();
    assert_eq!(delete_expired(&owner, &served_schemas(&second), &[], &mut ExpiryCursors::default()).await.unwrap(), 11);
    drop(owner);

    // The applied version and the rows survive a restart of the agent and its server.
    drop(client);
    agent.stop();
    assert!(!fixture.data_dir().join("postmaster.pid").exists());
    let agent = fixture.start_agent();
    let status = fixture.wait_until_applied(&agent, 6).await;
    assert_eq!(status.worker, Some(crate::support::WORKER));
    fixture.wait_for_status(&agent, "ready", |status| status.postgres_up.then_some(())).await;
    let code = loop {
        let (code, _) = agent.put_desired(&first).await;
        if code != 503 {
            break code;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    };
    assert_eq!(code, 409);
    let rows: i64 = fixture
        .connect_as_coordinator()
        .await
        .query_one("select count(*) from s0001_g1.memories", &[])
        .await
        .unwrap()
        .get(0);
    assert_eq!(rows, 3000);

    // Unauthenticated clients cannot read the status.
    let url = format!("{}{STATUS_PATH}", agent.url);
    for bearer in [None, Some("wrong")] {
        assert_eq!(request::send("GET", &url, bearer, None).await.unwrap().0, 401);
    }
    assert_eq!(request::send("GET", &format!("{}/healthz", agent.url), None, None).await.unwrap().0, 200);
    assert_eq!(request::send("GET", &format!("{}/other", agent.url), Some(SECRET), None).await.unwrap().0, 404);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_ignores_coordinators_of_another_cluster() {
    let mut fixture = WorkerFixture::new("member").await;
    // Simulate the leftovers of an agent that was killed during `initdb`.
    let init_dir = fixture.data_dir().with_extension("init");
    std::fs::create_dir(&init_dir).unwrap();
    std::fs::write(init_dir.join("PG_VERSION"), "1").unwrap();
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 1).await;
    let uid = fixture.coordinator.registrations()[0].uid.clone();
    let registrations_before = fixture.coordinator.registrations().len();
    fixture.coordinator.set_desired(crate::support::desired_state(99, Vec::new(), Vec::new()));
    fixture.coordinator.set_cluster("another");
    let registered_again = |_: &_| (fixture.coordinator.registrations().len() > registrations_before + 1).then_some(());
    fixture.wait_for_status(&agent, "the agent registers again", registered_again).await;
    assert_eq!(agent.status().await.unwrap().applied_version, Some(CatalogVersion(1)));
    assert!(fixture.coordinator.registrations().iter().all(|request| request.uid == uid));
    agent.stop();

    // The agent skips the other cluster's coordinator and tries the next one.
    fixture.first_coordinator_port = std::mem::replace(&mut fixture.coordinator, FakeCoordinator::start().await).port;
    fixture.coordinator.set_desired(crate::support::desired_state(2, Vec::new(), Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    agent.stop();
}
