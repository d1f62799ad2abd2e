//! Tests that the coordinator role can only read and write rows and create temporary tables. An
//! attacker with its password or an SQL injection must not be able to change the schema or read the
//! server's secrets.
#![allow(clippy::unwrap_used)]

use crate::support::{PASSWORD, WorkerFixture, collection, desired_state};
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use tokio_postgres::NoTls;
use tokio_postgres::error::SqlState;

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_role_can_only_read_and_write_rows() {
    let fixture = WorkerFixture::new("privileges").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    let client = fixture.connect_as_coordinator().await;
    for allowed in [
        "insert into s0001_g1.memories (namespace, key, embedding, version, created_at, updated_at)
         values ('n', 'k', '[1,2,3]', 1, now(), now())",
        "update s0001_g1.memories set version = 2",
        "select * from s0001_g1.memories for update",
        "delete from s0001_g1.memories",
        // Keyword searches read the keys of deleted entries.
        "select * from atoll.deleted_rows",
        "select * from atoll.namespaces",
        // Bulk loads use a temporary table.
        "create temp table mine (x int)",
    ] {
        client.batch_execute(allowed).await.unwrap_or_else(|error| panic!("{allowed}: {error:?}"));
    }
    for forbidden in [
        // Schema changes.
        "create schema mine",
        "create table s0001_g1.mine (x int)",
        "create table public.mine (x int)",
        "create view s0001_g1.mine as select 1",
        "create function s0001_g1.f() returns int language sql as 'select 1'",
        "create index on s0001_g1.memories (version)",
        "create trigger t before insert on s0001_g1.memories execute function suppress_redundant_updates_trigger()",
        "alter table s0001_g1.memories add column x int",
        "alter table s0001_g1.memories rename to other",
        "alter table s0001_g1.memories rename column value to other",
        "alter table s0001_g1.memories owner to atoll_rw",
        "alter schema s0001_g1 rename to s0001_g2",
        "drop table s0001_g1.memories",
        "drop schema s0001_g1 cascade",
        "truncate s0001_g1.memories",
        "comment on table s0001_g1.memories is 'another collection'",
        // Server administration.
        "create database mine",
        "create role mine",
        "drop extension vector",
        "create publication mine for all tables",
        "create subscription mine connection 'host=x' publication x with (connect = false)",
        "alter system set fsync = off",
        "alter role atoll_rw superuser",
        "alter role atoll_move password 'x'",
        "set role atoll_owner",
        "set session authorization atoll_owner",
        "checkpoint",
        "select pg_reload_conf()",
        "select pg_create_logical_replication_slot('mine', 'pgoutput')",
        "select pg_switch_wal()",
        "select lo_create(0)",
        "select lo_from_bytea(0, 'x')",
        // Access to secrets, files and the agent's own tables.
        "select * from pg_authid",
        "select subconninfo from pg_subscription",
        "select * from pg_hba_file_rules",
        "select pg_read_file('postgresql.conf')",
        "select pg_ls_dir('.')",
        "copy (select 1) to '/tmp/mine'",
        "copy (select 1) to program 'true'",
        "select * from atoll.applied",
        "select * from atoll.moves",
        "insert into atoll.deleted_rows (table_oid, namespace, key) values (1, 'n', 'k')",
        "delete from atoll.deleted_rows",
        "delete from atoll.namespaces",
        "delete from atoll.changed_tables",
        "update atoll.index_markers set sequence = 0",
        "delete from atoll.known_standbys",
        "delete from atoll.purged_tombstones",
        "create table atoll.mine (x int)",
    ] {
        match client.batch_execute(forbidden).await {
            Ok(()) => panic!("{forbidden}: unexpectedly allowed"),
            Err(error) => assert_eq!(error.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE), "{forbidden}: {error:?}"),
        }
    }
    // PostgreSQL does not raise an error for this `GRANT`, but grants nothing.
    client.batch_execute("grant select on s0001_g1.memories to public").await.unwrap();
    let count_public_grants = "select count(*) from pg_class c, aclexplode(c.relacl) a
                   where c.oid = 's0001_g1.memories'::regclass and a.grantee = 0";
    assert_eq!(client.query_one(count_public_grants, &[]).await.unwrap().get::<_, i64>(0), 0);
    // The role's slow statements are logged, without their parameters.
    for (name, value) in [("log_min_duration_statement", "1s"), ("log_parameter_max_length", "0")] {
        assert_eq!(client.query_one("select current_setting($1)", &[&name]).await.unwrap().get::<_, &str>(0), value);
    }
    // The role cannot connect to the server's other databases.
    for database in ["postgres", "template1"] {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(fixture.postgres_port).dbname(database).user(COORDINATOR_ROLE).password(PASSWORD);
        match config.connect(NoTls).await {
            Ok(_) => panic!("the role can connect to {database}"),
            Err(error) => assert_eq!(error.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE), "{database}: {error:?}"),
        }
    }
    agent.stop();
}
