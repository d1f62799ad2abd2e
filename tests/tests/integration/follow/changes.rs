//! A follower applies every kind of change to a table's rows and schema.

#![allow(clippy::unwrap_used)]

use super::fixture::{BY_TENANT, Fixture, slot_query};
use cluster_tests::ClusterOptions;
use cluster_tests::api::command_line::path_arg;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_applies_changes_of_rows_and_of_the_schema() {
    let fixture = Fixture::start(ClusterOptions::new("follow_changes")).await;
    fixture.create_table("docs", 30).await;

    replica_identity_is_checked_before_anything_is_created(&fixture).await;

    let rejects = fixture.cluster.scratch_dir().join("rejects.jsonl");
    let mut follower = fixture.follow("docs", &[&BY_TENANT[..], &["--rejects", path_arg(&rejects)]].concat());
    fixture.wait_until_equal("docs").await;
    follower.wait_for_log("following: 30 written, 0 deleted, 0 rejected; lag ").await;

    changed_rows_are_applied(&fixture).await;
    invalid_row_has_no_entry_until_it_is_corrected(&fixture).await;
    assert!(std::fs::read_to_string(&rejects).unwrap().starts_with(r#"{"namespace":"t2","key":"8","reason":"#));

    second_writer_is_rejected(&fixture).await;
    slot_of_an_idle_table_advances(&fixture).await;
    truncation_deletes_only_the_entries_of_the_source(&fixture).await;
    assert!(!follower.log().contains("comparing all rows"), "{}", follower.log());

    changed_columns_reach_unchanged_rows(&fixture).await;

    // Without its column, every row would be rejected or rewritten.
    fixture.sql("alter table docs drop content").await;
    assert_eq!(follower.wait_for_exit().await, Some(1));
    assert!(follower.log().contains("(value: column `content`) to (no column)"), "{}", follower.log());
    assert_eq!(
        fixture.cluster.client().get("/v1/collections/docs/namespaces/t1/entries/1").await.json()["value"],
        "row 1"
    );

    unfollow_works_after_the_table_is_dropped(&fixture).await;
    fixture.finish(&[]).await;
}

async fn replica_identity_is_checked_before_anything_is_created(fixture: &Fixture) {
    let statements = fixture.run_printed_statements("docs", &BY_TENANT).await;

    let expected = [
        r#"CREATE UNIQUE INDEX CONCURRENTLY docs_replica_identity ON docs ("id", "tenant");"#,
        "ALTER TABLE docs REPLICA IDENTITY USING INDEX docs_replica_identity;",
    ];
    assert_eq!(statements, expected);
    assert_eq!(fixture.sql("select count(*) from pg_publication").await, ["0"]);
}

async fn changed_rows_are_applied(fixture: &Fixture) {
    for statement in [
        "update docs set content = 'changed', rank = 7 where id = 1",
        "update docs set tenant = 'moved' where id = 2",
        "update docs set id = 103 where id = 3",
        "update docs set embedding = null where id = 4",
        "delete from docs where id = 5",
        "update docs set tenant = 'away' where id = 6; update docs set tenant = 't0' where id = 6",
        "begin; delete from docs; rollback",
    ] {
        fixture.sql(statement).await;
    }
    fixture.wait_until_equal("docs").await;

    // This transaction has more changes than a batch, and the next one must not be skipped.
    fixture.sql("begin; do $$ begin for n in 1..400 loop update docs set rank = n; end loop; end $$; commit; delete from docs where id = 7").await;
    fixture.wait_until_equal("docs").await;

    // This one has more rows than a chunk.
    fixture.insert("docs", 1_000, 2_100).await;
    fixture.wait_until_equal("docs").await;
}

async fn invalid_row_has_no_entry_until_it_is_corrected(fixture: &Fixture) {
    fixture.sql("update docs set embedding = '[0,0,0]' where id = 8; update docs set rank = 1 where id = 9").await;
    fixture.wait_until_equal("docs").await;
    fixture.import("docs", &["--verify"], &BY_TENANT).await.expect(1).expect_stdout(&["t2:8 rejected", "1 rejected"]);

    fixture.sql("update docs set embedding = '[1,0,0]' where id = 8").await;
    let output = fixture.import("docs", &["--verify"], &BY_TENANT).await.expect(0);
    output.expect_stdout(&["agree"]).expect_stderr(&["the follower is running", "retains"]);
}

async fn second_writer_is_rejected(fixture: &Fixture) {
    let attempt = async |mode| fixture.import("docs", &[mode], &BY_TENANT).await.expect(1);
    let outputs = tokio::join!(attempt("--follow"), attempt("--mirror"), attempt("--unfollow"));

    for output in <[_; 3]>::from(outputs) {
        output.expect_stderr(&["another process is following"]);
    }
}

async fn slot_of_an_idle_table_advances(fixture: &Fixture) {
    fixture.sql("create table busy as select generate_series(1, 10000)").await;
    let lsn = fixture.sql("select pg_current_wal_flush_lsn()").await.remove(0);
    fixture.wait_for_slot("docs").await;

    // A checkpoint writes the record at which decoding can restart.
    fixture.sql("checkpoint").await;
    fixture.wait_for_slot("docs").await;
    fixture.sql("checkpoint").await;
    fixture.source.wait_for(&slot_query("docs", &format!("restart_lsn >= '{lsn}'")), "t").await;
}

async fn truncation_deletes_only_the_entries_of_the_source(fixture: &Fixture) {
    fixture.put("docs", "t1", "foreign-1").await;
    let other_source = json!({"vector": [1, 2, 3], "tags": ["atoll-source:other"]});
    fixture
        .cluster
        .client()
        .put("/v1/collections/docs/namespaces/t1/entries/foreign-2", &other_source)
        .await
        .expect(201);

    fixture.sql("truncate docs; insert into docs values (1, 't1', 'row 1', '[1,1,1]', 5)").await;
    fixture.wait_until_equal("docs").await;
    assert_eq!(fixture.entry_ids("docs").await, ["t1:1", "t1:foreign-1", "t1:foreign-2"]);
}

async fn changed_columns_reach_unchanged_rows(fixture: &Fixture) {
    for statement in [
        "alter table docs alter rank type int using rank + 1",
        "alter table docs drop rank, add lang text default 'en'",
    ] {
        fixture.sql(statement).await;
        fixture.wait_until_equal("docs").await;
    }
}

async fn unfollow_works_after_the_table_is_dropped(fixture: &Fixture) {
    fixture.sql("drop table docs").await;
    let output = fixture.import("docs", &["--unfollow"], &[]).await.expect(1);
    let source_name = output.stderr.split("--source-name '").nth(1).and_then(|rest| rest.split('\'').next()).unwrap();

    fixture
        .import("docs", &["--unfollow", "--source-name", source_name], &[])
        .await
        .expect(0)
        .expect_stdout(&["dropped"]);
    let objects = "select (select count(*) from pg_publication) + (select count(*) from pg_replication_slots)";
    assert_eq!(fixture.sql(objects).await, ["0"]);
}
