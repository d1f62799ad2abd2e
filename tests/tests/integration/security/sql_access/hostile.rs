//! Verifies that a login cannot freeze its server, write in a loop or defeat its revocation.

use super::{ACCESS_RETRY_LOG, Login, NO_TIMEOUTS, TIMEOUT, expect_termination, load, unrestricted, wait_for_rows};
use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};

/// Returns a block that commits `statement` indefinitely, in transactions of less than 100 ms.
fn commit_loop(statement: &str) -> String {
    format!("do $$ begin loop {statement}; perform pg_sleep(0.03); commit; end loop; end $$")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_login_cannot_lock_catalogs_keep_writing_or_outlive_its_revocation() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("sql_hostile") };
    let cluster = Cluster::start(options.workers(1).short_intervals()).await;
    let (client, worker) = (cluster.client(), cluster.layout().workers.remove(0));
    load(&client, &["a:1"]).await;
    let eve = Login::grant(&client, "eve").await;
    eve.wait_for_namespaces(&client, &["a:1"]).await;
    let (dsn, owner) = (eve.dsn(&worker), worker.owner_dsn());

    // The rule's lock request would queue behind the reader, and every new connection behind it.
    let reader = SqlSession::open(&dsn).await;
    reader.run(&format!("{NO_TIMEOUTS}; begin; select from pg_roles")).await;
    let rule = "set lock_timeout = '5s'; create rule r as on insert to pg_authid do nothing";
    let error = sql::try_rows(&unrestricted(&dsn), rule).await.unwrap_err();
    assert!(error.contains("SQL logins cannot run CREATE RULE"), "{error}");
    drop(reader);

    expect_termination(&dsn, &commit_loop("alter role current_user set search_path = 'x'")).await;

    // The login keeps updating its own row of `pg_authid`, and reconnects after each termination.
    let change_password = commit_loop(&format!("alter role current_user password '{}'", eve.password));
    let attack = poll::until("the login to be locked out", TIMEOUT, async || {
        let error = sql::try_rows(&unrestricted(&dsn), &change_password).await.unwrap_err();
        if error.contains("SqlState(E28") { Ok(()) } else { Err(error) }
    });
    let revoke = async {
        let attackers = "select distinct usename from pg_stat_activity where query ~ '^do .* password'";
        wait_for_rows(&owner, attackers, &["atoll_sql_eve"]).await;
        client.delete(&format!("{SQL_LOGINS_PATH}/eve")).await.expect(200);
    };
    tokio::join!(attack, revoke);
    let leftovers = "select rolname from pg_roles where rolname ~ '^atoll_sql_'
                     union all select evtname from pg_event_trigger";
    wait_for_rows(&owner, leftovers, &[]).await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}
