//! Verifies a link's prerequisites, its login and TLS.

use super::super::{ACCESS_RETRY_LOG, Login, TIMEOUT};
use super::{COUNT, UserDatabase, find_postgres};
use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::keys;
use cluster_tests::cluster::sql;
use cluster_tests::support::certificates::TestCa;
use cluster_tests::support::{poll, temp};
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn each_missing_privilege_names_the_statement_that_grants_it() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("link_privileges") }).await;
    let database = UserDatabase::start_empty(&cluster).await;
    cluster.client().put("/v1/collections/notes", &json!({"dimensions": 3})).await.expect(201);

    for step in [
        "create extension postgres_fdw",
        "create extension vector",
        "grant usage on foreign data wrapper postgres_fdw to app",
        "grant create on database app to app",
    ] {
        database.link(&[]).await.expect(1).expect_stderr(&["next: ", step]);
        database.run_as_admin(step).await;
    }

    database.link(&["--schema", "public"]).await.expect(1).expect_stderr(&["is not a link", "--schema"]);
    database.link(&["--schema", "vectors"]).await.expect(0);
    assert_eq!(database.rows("select count(*) from vectors.notes").await, ["0"]);

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn expired_login_fails_queries_until_it_is_replaced() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("link_login") }).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;

    let password_file = cluster.scratch_dir().join("password");
    let grant = ["sql", "grant", "brief", "--all-namespaces", "--expires-in", "10s"];
    std::fs::write(&password_file, Login::from_response(&database.atoll.json(&grant).await).password).unwrap();
    database.link(&["--login", "brief", "--password-file", path_arg(&password_file)]).await.expect(0);
    assert_eq!(database.rows(COUNT).await, ["120"]);

    poll::until("the login to expire", TIMEOUT, async || match sql::try_rows(&database.url, COUNT).await {
        Err(error) if error.contains("password authentication failed") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    database.link(&[]).await.expect(1).expect_stderr(&["login brief has expired", "--password-file"]);

    // With a login, a read key is enough.
    let password = Login::grant(&client, "reports").await.password;
    std::fs::write(&password_file, password).unwrap();
    let admin = client.with_key(&keys::create(&client, "admin", &[]).await);
    let key_file = cluster.scratch_dir().join("key");
    std::fs::write(&key_file, keys::create(&admin, "read", &[]).await).unwrap();

    let key = ["--key-file", path_arg(&key_file)];
    let login = ["--login", "reports", "--password-file", path_arg(&password_file)];
    database.link(&[&key[..], &login[..]].concat()).await.expect(0);
    database.link(&key).await.expect(0).expect_stdout(&["login reports"]);
    database.assert_equals_single_table().await;

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw and PostgreSQL with TLS"]
async fn link_verifies_the_certificates_of_the_workers() {
    let cert_dir = temp::create_directory("link-certs");
    let ca = TestCa::new("postgres");
    let server_cert = ca.issue(&["127.0.0.1"], &cert_dir);
    let ca_file = ca.write(&cert_dir.join("ca.pem"));
    let other_ca_file = TestCa::new("other").write(&cert_dir.join("other.pem"));

    // The user's server reads these files, and may run as another Unix user.
    for file in [&ca_file, &other_ca_file] {
        std::fs::set_permissions(file, Permissions::from_mode(0o644)).unwrap();
    }

    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("link_tls") }
        .env("ATOLL_PG_BIN", path_arg(&find_postgres()))
        .env("ATOLL_AGENT__ALLOW_OLD_PGVECTOR", "true")
        .env("ATOLL__POSTGRES__TLS", "verify-full")
        .env("ATOLL__POSTGRES__CA_FILE", path_arg(&ca_file))
        .env("ATOLL_AGENT__POSTGRES__TLS", "verify-full")
        .env("ATOLL_AGENT__POSTGRES__CA_FILE", path_arg(&ca_file))
        .env("ATOLL_AGENT__POSTGRES__CERT_FILE", path_arg(&server_cert.cert))
        .env("ATOLL_AGENT__POSTGRES__KEY_FILE", path_arg(&server_cert.key));
    let cluster = Cluster::start(options).await;
    let database = UserDatabase::start(&cluster).await;

    database.link(&[]).await.expect(1).expect_stderr(&["--worker-ca-file"]);
    let untrusted = database.link(&["--worker-ca-file", path_arg(&other_ca_file)]).await.expect(1);
    untrusted.expect_stderr(&["certificate verify failed"]);
    assert_eq!(database.atoll.json(&["sql", "list"]).await["logins"], json!([]), "unused logins are revoked");

    // The second run uses the stored path.
    database.link(&["--worker-ca-file", path_arg(&ca_file)]).await.expect(0);
    database.link(&[]).await.expect(0);
    database.assert_equals_single_table().await;

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
    std::fs::remove_dir_all(cert_dir).unwrap();
}
