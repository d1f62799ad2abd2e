//! Mirrors and followers of different kinds of tables, with different column mappings.

use super::fixture::{BY_TENANT, Fixture};
use cluster_tests::fixtures::embedding_server::EmbeddingServer;
use cluster_tests::{ClusterOptions, CommandLine};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collection_mirrors_every_kind_of_source() {
    let server = EmbeddingServer::start().await;
    let options = ClusterOptions::new("follow_sources")
        .shards(2)
        .env("ATOLL__EMBEDDERS__PETS__URL", server.url())
        .env("ATOLL__EMBEDDERS__PETS__MODEL", "pet-model");
    let fixture = Fixture::start(options).await;

    mirror_deletes_the_entries_of_deleted_and_moved_rows(&fixture).await;
    view_is_mirrored_but_not_followed(&fixture).await;
    partitions_are_followed(&fixture).await;
    namespace_may_be_a_member_and_the_key_several_columns(&fixture).await;
    langchain_table_is_followed(&fixture).await;
    changes_spare_the_entries_of_another_source(&fixture).await;
    follower_does_not_write_its_vectors_after_reembedding(&fixture).await;

    fixture.finish(&[]).await;
}

async fn mirror_deletes_the_entries_of_deleted_and_moved_rows(fixture: &Fixture) {
    let run = async |mode: &[&str]| fixture.import("docs", mode, &BY_TENANT).await;
    fixture.create_table("docs", 21).await;
    run(&[]).await.expect(0);
    run(&["--verify"]).await.expect(0);

    // The plain import has not tagged the deleted row's entry.
    fixture.sql("delete from docs where id = 21").await;
    run(&["--mirror"]).await.expect(0).expect_stderr(&["did not write: 1", "--exclusive"]);
    run(&["--mirror", "--exclusive"]).await.expect(0).expect_stdout(&["0 written, 20 unchanged", "1 deleted"]);

    fixture.put("docs", "t1", "foreign").await;
    fixture.sql("delete from docs where id = 1; update docs set tenant = 'moved' where id = 2").await;
    fixture.sql("update docs set embedding = '[3,0.1,1.0000001]' where id = 3").await;
    let differences =
        ["t1:1 has no row", "moved:2 has no entry", "t0:3 differs in `vector`", "1 missing, 1 different, 2 extra"];
    run(&["--verify"]).await.expect(1).expect_stdout(&differences);

    run(&["--mirror"]).await.expect(0).expect_stdout(&["19 rows, 2 written, 17 unchanged", "2 deleted"]);
    fixture.wait_until_equal("docs").await;
    assert_eq!(fixture.entry_ids("docs").await.len(), 20);
    run(&["--verify"]).await.expect(0).expect_stdout(&["19 rows compared"]);

    // Another table has the same name, and therefore the same collection, and the same keys.
    fixture.sql("create schema other; create table other.docs as select * from docs").await;
    fixture.sql("alter database atoll set search_path = other, public").await;
    run(&["--mirror"]).await.expect(1).expect_stderr(&["would replace an entry of the source atoll.public.docs@"]);
    fixture.sql("alter database atoll reset search_path; drop schema other cascade").await;
    run(&["--verify"]).await.expect(0);

    fixture.sql("alter table docs alter embedding type vector(2) using '[1,2]'").await;
    run(&["--mirror"]).await.expect(1).expect_stderr(&["has 2 dimensions"]);
    assert_eq!(fixture.entry_ids("docs").await.len(), 20);

    fixture.sql("alter table docs alter embedding type vector").await;
    run(&["--mirror"]).await.expect(1).expect_stderr(&["has 2 dimensions", "correct the row"]);
    assert_eq!(fixture.entry_ids("docs").await.len(), 20);
}

async fn view_is_mirrored_but_not_followed(fixture: &Fixture) {
    fixture.sql("create table base (id int, tenant text, content text, embedding vector(3), rank int)").await;
    fixture.sql("create view visible as select * from base where rank is null").await;
    fixture.insert("base", 1, 150).await;
    fixture.import("visible", &["--mirror", "--create"], &BY_TENANT).await.expect(0);

    fixture.sql("update base set rank = 1 where id < 10").await;
    fixture.import("visible", &["--mirror", "--create"], &BY_TENANT).await.expect(0).expect_stdout(&["9 deleted"]);
    fixture.wait_until_equal("visible").await;
    fixture.import("visible", &["--verify"], &BY_TENANT).await.expect(0);
    fixture.import("visible", &["--follow"], &BY_TENANT).await.expect(1).expect_stderr(&["is a view", "--mirror"]);

    fixture.insert("base", 150, 150).await;
    fixture
        .import("visible", &["--mirror"], &BY_TENANT)
        .await
        .expect(1)
        .expect_stderr(&["same namespace and key, t0:150"]);
    fixture.wait_until_equal("visible").await;
}

async fn partitions_are_followed(fixture: &Fixture) {
    // The second partition has its columns in another order.
    let create = "create table parts (id int primary key, tenant text not null, content text, embedding vector(3))
            partition by range (id);
        create table low partition of parts for values from (0) to (10);
        create table high (embedding vector(3), content text, tenant text not null, id int not null);
        alter table parts attach partition high for values from (10) to (100)";
    fixture.sql(create).await;
    fixture.insert("parts", 1, 20).await;
    fixture.create_collection("parts", 3).await;
    assert_eq!(fixture.run_printed_statements("parts", &BY_TENANT).await.len(), 4);

    let follower = fixture.follow("parts", &BY_TENANT);
    for statement in [
        "select 1",
        "update parts set id = 50 where id = 1; update parts set tenant = 'moved' where id in (2, 12)",
        "truncate low",
        "insert into parts values (1, 't1', 'again', '[1,1,1]'); alter table parts detach partition high",
        "alter table parts attach partition high for values from (10) to (100)",
    ] {
        fixture.sql(statement).await;
        fixture.wait_until_equal("parts").await;
    }
    follower.stop().await;
}

async fn namespace_may_be_a_member_and_the_key_several_columns(fixture: &Fixture) {
    let options = [
        "--namespace-column",
        "payload.user_id",
        "--value-column",
        "payload.data",
        "--exclude-columns",
        "payload",
        "--create",
    ];
    let entries = "select payload ->> 'user_id' as namespace, doc || ':' || part as key, payload ->> 'data' as value,
        vector::real[], json_build_object('doc', doc, 'part', part) as metadata from memories";
    let create = r#"create table memories (doc text, part int, vector vector(3), payload jsonb, primary key (doc, part));
        alter table memories alter payload set storage external;
        insert into memories select 'd''' || n / 2, n % 2, '[1,2,3]',
            jsonb_build_object('user_id', 'ada', 'data', repeat('long ', 1000)) from generate_series(0, 5) n"#;
    fixture.sql(create).await;
    assert_eq!(
        fixture.run_printed_statements("memories", &options).await,
        ["ALTER TABLE memories REPLICA IDENTITY FULL;"]
    );

    let follower = fixture.follow("memories", &options);
    follower.wait_for_log("added to tags").await;
    for statement in [
        "select 1",
        r#"update memories set payload = payload || '{"user_id": "bob"}' where doc = 'd''0' and part = 0"#,
        // This update omits the payload, which is stored out of line.
        "update memories set part = 7 where doc = 'd''1' and part = 1; delete from memories where doc = 'd''2'",
    ] {
        fixture.sql(statement).await;
        fixture.wait_for_entries("memories", entries).await;
    }
    assert!(!follower.log().contains("comparing all rows"), "{}", follower.log());
    follower.stop().await;
}

async fn langchain_table_is_followed(fixture: &Fixture) {
    let table = "langchain_pg_embedding";
    let entries =
        "select name as namespace, id as key, document as value, embedding::real[] as vector, cmetadata as metadata
        from langchain_pg_embedding join langchain_pg_collection on uuid = collection_id";
    let create = r#"create table langchain_pg_collection (uuid uuid primary key, name varchar not null unique);
        create table langchain_pg_embedding (id varchar primary key, embedding vector, document varchar, cmetadata jsonb,
            collection_id uuid references langchain_pg_collection on delete cascade);
        insert into langchain_pg_collection values (gen_random_uuid(), 'a'), (gen_random_uuid(), 'b');
        insert into langchain_pg_embedding select name || n, '[1,2,3]', 'text', '{"n": 1}', uuid
            from langchain_pg_collection, generate_series(1, 3) n"#;
    fixture.sql(create).await;
    fixture.create_collection(table, 3).await;
    fixture.run_printed_statements(table, &[]).await;

    let follower = fixture.follow(table, &[]);
    for statement in [
        "select 1",
        "delete from langchain_pg_embedding where id = 'a1'",
        "delete from langchain_pg_collection where name = 'b'",
    ] {
        fixture.sql(statement).await;
        fixture.wait_for_entries(table, entries).await;
    }
    follower.stop().await;
}

async fn changes_spare_the_entries_of_another_source(fixture: &Fixture) {
    let client = fixture.cluster.client();
    fixture.create_followable_table("shared", 0).await;
    let path = "/v1/collections/shared/namespaces/t1/entries/1";
    let entry = json!({"value": "theirs", "vector": [1, 2, 3], "tags": ["atoll-source:billing"]});
    client.put(path, &entry).await.expect(201);

    let mut follower = fixture.follow("shared", &BY_TENANT);
    follower.wait_for_log("following").await;
    fixture.insert("shared", 1, 1).await;
    assert_eq!(follower.wait_for_exit().await, Some(1));
    assert!(follower.log().contains("would replace an entry of the source billing"), "{}", follower.log());

    fixture.sql("delete from shared").await;
    let mut follower = fixture.follow("shared", &BY_TENANT);
    fixture.wait_for_slot("shared").await;
    assert_eq!(client.get(path).await.expect(200).json()["value"], "theirs");

    // The other source has found this key free just before.
    let path = "/v1/collections/shared/namespaces/t2/entries/2";
    fixture.insert("shared", 2, 2).await;
    fixture.wait_for_slot("shared").await;
    client.put(path, &entry).await.expect(200);
    assert_eq!(follower.wait_for_exit().await, Some(1));
    assert!(follower.log().contains("t2:2 would replace"), "{}", follower.log());
}

async fn follower_does_not_write_its_vectors_after_reembedding(fixture: &Fixture) {
    let client = fixture.cluster.client();
    fixture.create_followable_table("notes", 5).await;
    let mut follower = fixture.follow("notes", &BY_TENANT);
    fixture.wait_until_equal("notes").await;

    CommandLine::new(client.base_url()).run(&["collection", "reembed", "notes", "--embedder", "pets"]).await.expect(0);
    let reembedded = client.export("notes", None).await;

    fixture.sql("update notes set content = 'changed' where id = 1").await;
    assert_eq!(follower.wait_for_exit().await, Some(1));
    assert!(follower.log().contains("may be from another model"), "{}", follower.log());
    let stored = client.export("notes", None).await;
    assert!(reembedded.iter().all(|entry| stored.contains(entry)), "{stored:?}");

    for mode in [&[][..], &["--mirror"], &["--follow", "--restart"], &["--mirror", "--vector-model", "old"]] {
        fixture.import("notes", mode, &BY_TENANT).await.expect(1).expect_stderr(&["--vector-model 'pet-model'"]);
    }
    assert_eq!(client.export("notes", None).await, stored);

    fixture.import("notes", &["--mirror", "--vector-model", "pet-model"], &BY_TENANT).await.expect(0);
    fixture.wait_until_equal("notes").await;

    let options = [&BY_TENANT[..], &["--exclude-columns", "embedding"]].concat();
    let follower = fixture.follow("notes", &[&options[..], &["--restart"]].concat());
    fixture.wait_for_slot("notes").await;
    fixture.import("notes", &["--verify"], &options).await.expect(0);
    follower.stop().await;
}
