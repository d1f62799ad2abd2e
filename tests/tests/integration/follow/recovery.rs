//! A follower loses no change when it is killed, or when it loses its slot or its collection.

#![allow(clippy::unwrap_used)]

use super::fixture::{BY_TENANT, Fixture, Follower, WAIT_TIMEOUT, slot_query};
use cluster_tests::ClusterOptions;
use cluster_tests::support::poll;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_recovers_without_losing_a_change() {
    let fixture = Fixture::start(ClusterOptions::new("follow_recovery")).await;
    fixture.create_followable_table("docs", 250).await;

    failed_first_start_leaves_nothing(&fixture).await;
    interrupted_copy_is_resumed(&fixture).await;
    unacknowledged_change_stays_in_the_slot(&fixture).await;
    commit_is_read_only_after_it_is_visible(&fixture).await;
    lost_slot_is_replaced(&fixture).await;
    recreated_collection_is_filled_again(&fixture).await;
    replaced_table_is_followed(&fixture).await;

    fixture.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_write_is_repaired_although_the_follower_was_killed_again() {
    let fixture = Fixture::start(ClusterOptions::new("follow_late_write")).await;
    fixture.create_followable_table("docs", 20).await;

    let follower = catch_up(&fixture).await;
    fixture.sql("update docs set content = 'newer' where id = 10").await;
    fixture.wait_until_equal("docs").await;
    fixture.wait_for_slot("docs").await;
    drop(follower);

    // This write stands for a request of an earlier follower that commits only now.
    fixture.put("docs", "t1", "10").await;
    catch_up(&fixture).await.stop().await;

    fixture.finish(&[]).await;
}

/// Starts a follower, runs `statement`, and kills the follower when it reaches the failpoint.
async fn kill_at(fixture: &Fixture, failpoint: &str, statement: &str) {
    let path = fixture.cluster.scratch_dir().join(failpoint);
    std::fs::write(&path, "").unwrap();

    let follower = fixture.follow("docs", &BY_TENANT);
    fixture.sql(statement).await;
    let check = async || if path.with_extension("reached").exists() { Ok(()) } else { Err(follower.log()) };
    poll::until(failpoint, WAIT_TIMEOUT, check).await;

    drop(follower);
    std::fs::remove_file(path).unwrap();
}

/// Starts a follower, and waits until it has nothing left to do.
async fn catch_up(fixture: &Fixture) -> Follower {
    let follower = fixture.follow("docs", &BY_TENANT);
    fixture.wait_until_equal("docs").await;
    follower.wait_for_log("following: ").await;
    fixture.wait_for_slot("docs").await;
    follower
}

async fn failed_first_start_leaves_nothing(fixture: &Fixture) {
    fixture.sql("create role app; grant create on database atoll to app; alter table docs owner to app").await;

    // The follower's sessions then have the privileges of `app`, which lacks REPLICATION.
    fixture.sql("alter role admin set role = app").await;
    let output = fixture.import("docs", &["--follow"], &BY_TENANT).await;
    fixture.sql("set role none; alter role admin reset role").await;

    output.expect(1).expect_stderr(&["replication slots", "REPLICATION"]);
    assert_eq!(fixture.sql("select count(*) from pg_publication").await, ["0"]);
}

async fn interrupted_copy_is_resumed(fixture: &Fixture) {
    kill_at(fixture, "follow-after-page", "select 1").await;
    assert_eq!(fixture.entry_ids("docs").await.len(), 100);

    // These rows are on both sides of the copy's position.
    fixture.sql("delete from docs where id in (1, 200); update docs set tenant = 'moved' where id in (2, 201)").await;
    fixture.sql("update docs set id = 0 where id = 202; update docs set id = 300 where id = 3").await;

    let follower = catch_up(fixture).await;
    assert!(!follower.log().contains("because"), "{}", follower.log());
    follower.stop().await;
}

async fn unacknowledged_change_stays_in_the_slot(fixture: &Fixture) {
    kill_at(fixture, "follow-before-write", "update docs set content = 'unacknowledged' where id = 10").await;
    fixture.import("docs", &["--verify"], &BY_TENANT).await.expect(1).expect_stdout(&["t1:10 differs in `value`"]);

    let follower = catch_up(fixture).await;
    assert!(!follower.log().contains("because"), "{}", follower.log());
    follower.stop().await;
}

async fn commit_is_read_only_after_it_is_visible(fixture: &Fixture) {
    let follower = catch_up(fixture).await;
    set_setting(fixture, "synchronous_standby_names", "absent").await;

    let release = async {
        follower.wait_for_log("to become visible").await;
        set_setting(fixture, "synchronous_standby_names", "").await;
    };
    tokio::join!(fixture.sql("update docs set content = 'replicated late' where id = 11"), release);

    fixture.wait_until_equal("docs").await;
    follower.stop().await;
}

async fn lost_slot_is_replaced(fixture: &Fixture) {
    fixture.source.wait_for(&slot_query("docs", "active"), "f").await;
    fixture.sql(&slot_query("docs", "pg_drop_replication_slot(slot_name)")).await;
    fixture.sql("delete from docs where id = 12; update docs set tenant = 'moved' where id = 13").await;

    let follower = catch_up(fixture).await;
    assert!(follower.log().contains("because the slot was dropped"), "{}", follower.log());
    follower.stop().await;

    set_setting(fixture, "max_slot_wal_keep_size", "0").await;
    for id in 14..17 {
        fixture.sql(&format!("delete from docs where id = {id}")).await;
        fixture.sql("select pg_switch_wal(); checkpoint").await;
    }
    fixture.source.wait_for(&slot_query("docs", "wal_status"), "lost").await;
    set_setting(fixture, "max_slot_wal_keep_size", "-1").await;

    let follower = catch_up(fixture).await;
    assert!(follower.log().contains("because PostgreSQL invalidated the slot"), "{}", follower.log());
    follower.stop().await;
}

async fn recreated_collection_is_filled_again(fixture: &Fixture) {
    fixture.cluster.client().delete("/v1/collections/docs").await.expect(200);
    fixture.create_collection("docs", 3).await;

    catch_up(fixture).await.stop().await;
}

async fn replaced_table_is_followed(fixture: &Fixture) {
    let follower = catch_up(fixture).await;
    let replace = "create table copy_of_docs (like docs including all);
        alter table copy_of_docs replica identity full;
        insert into copy_of_docs select * from docs where id < 50;
        alter table docs rename to old_docs;
        alter table copy_of_docs rename to docs";

    for statement in [replace, "update docs set tenant = 'after' where id = 20"] {
        fixture.sql(statement).await;
        fixture.wait_until_equal("docs").await;
    }
    follower.stop().await;
}

/// Changes a server setting, and waits until the checkpointer has read it.
async fn set_setting(fixture: &Fixture, name: &str, value: &str) {
    fixture.sql(&format!("alter system set {name} = '{value}'")).await;
    fixture.sql("select pg_reload_conf()").await;
    fixture.source.wait_for(&format!("show {name}"), value).await;
    fixture.sql("checkpoint").await;
}
