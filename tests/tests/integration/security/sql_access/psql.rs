//! Runs `atoll sql` with the real psql, as an administrator and as an analyst.

use super::{ACCESS_RETRY_LOG, Login, SECRET, load, psql_path};
use cluster_tests::api::command_line::{CommandOutput, path_arg};
use cluster_tests::api::keys;
use cluster_tests::cluster::reshard::ReshardRequest;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::{Value, json};

const ALL: [&str; 6] = ["a:1", "a:2", "a:3", "b:1", "b:2", "b:3"];
const LIST: &str = "select namespace from notes";
/// Joins a sharded and a reference collection, and uses an operator of pgvector.
const JOIN: &str = "select concat_ws('/', n.value, l.value, n.embedding <-> '[1,0,2]')
                      from notes n join labels l on l.key = n.key where n.namespace = 'a:1'";

/// Runs `atoll sql` with fixed leading options.
struct SqlCommand {
    atoll: CommandLine,
    options: Vec<String>,
}

impl SqlCommand {
    async fn run(&self, arguments: &[&str]) -> CommandOutput {
        let options = self.options.iter().map(String::as_str);
        let arguments: Vec<&str> = ["sql"].into_iter().chain(options).chain(arguments.iter().copied()).collect();
        self.atoll.run_with_input(&arguments, "select 'from' || ' stdin' from notes limit 1;").await
    }

    /// Returns the namespaces of `notes` in all shards, sorted.
    async fn namespaces(&self) -> Vec<String> {
        let result = self.run(&["--all-shards", "--json", "-c", LIST]).await.expect(0).json();
        assert_eq!(result["columns"], json!(["shard", "namespace"]));
        let name = |row: &Value| row[1].as_str().unwrap().to_owned();
        let mut names: Vec<String> = result["rows"].as_array().unwrap().iter().map(name).collect();
        names.sort();
        names
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_command_joins_on_one_shard_and_combines_all_shards() {
    let options = ClusterOptions { shards: 3, ..ClusterOptions::new("sql_command") };
    let cluster = Cluster::start(options.workers(2)).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    load(&client, &ALL).await;
    client.put("/v1/collections/labels", &json!({"dimensions": null, "distribution": "reference"})).await.expect(201);
    for (namespace, value) in [("a:labels", "red"), ("b:labels", SECRET)] {
        let path = format!("/v1/collections/labels/namespaces/{namespace}/entries/k");
        client.put(&path, &json!({"value": value})).await.expect(201);
    }
    let mut command = SqlCommand { atoll: atoll.clone(), options: vec!["--psql".to_owned(), psql_path(&cluster)] };

    command
        .run(&["--namespace", "a:1", "-c", JOIN])
        .await
        .expect(0)
        .expect_stdout(&["own/red/2", SECRET])
        .expect_stderr(&["other namespaces", "where namespace = 'a:1'"]);
    command.run(&["--namespace", "a:1", "--", "-At"]).await.expect(0).expect_stdout(&["from stdin"]);
    assert_eq!(command.namespaces().await, ALL);
    let csv = command.run(&["--all-shards", "--csv", "-c", "select 'a,b' as v, null as w"]).await.expect(0);
    assert_eq!(csv.stdout, "shard,v,w\n0,\"a,b\",\n1,\"a,b\",\n2,\"a,b\",\n");
    csv.expect_stderr(&["3 shards ran the statement separately", "atoll sql link"]);
    let fails_on_one = "select 1 / (current_schema <> 's0001_g1')::int";
    let failed = command.run(&["--all-shards", "-c", fails_on_one]).await.expect(1);
    assert_eq!(failed.expect_stderr(&["shard 1", "division by zero"]).stdout, "");
    atoll.run(&["sql", "--namespace", "a:1", "--psql", "/missing/psql"]).await.expect(1).expect_stderr(&["install"]);
    assert_eq!(atoll.json(&["sql", "list"]).await["logins"], json!([]), "temporary logins are revoked at exit");

    ReshardRequest::spread("b:1", 2).run(&client).await;
    command.run(&["--namespace", "b:1"]).await.expect(2).expect_stderr(&["spread", "--shard"]);
    assert_eq!(command.namespaces().await, ALL);

    atoll.run(&["sql", "grant", "ada"]).await.expect(2);
    let ada = Login::from_response(&atoll.json(&["sql", "grant", "ada", "--all-namespaces"]).await);
    atoll.run(&["sql", "grant", "ada", "--all-namespaces"]).await.expect(1).expect_stderr(&["already exists"]);
    atoll.run(&["sql", "list"]).await.expect(0).expect_stdout(&["atoll_sql_ada"]);

    // The analyst has only a login and a read key.
    let admin = client.with_key(&keys::create(&client, "admin", &[]).await);
    let (key_file, password_file) = (cluster.scratch_dir().join("key"), cluster.scratch_dir().join("password"));
    std::fs::write(&key_file, keys::create(&admin, "read", &[]).await).unwrap();
    std::fs::write(&password_file, &ada.password).unwrap();
    command.options.extend(["--key-file", path_arg(&key_file)].map(str::to_owned));
    command.run(&["--namespace", "a:1"]).await.expect(1).expect_stderr(&["--login"]);
    command.options.extend(["--login", "ada", "--password-file", path_arg(&password_file)].map(str::to_owned));
    command.run(&["--namespace", "a:1", "-c", JOIN]).await.expect(0).expect_stdout(&["own/red/2"]);
    let copy = "copy (select value from labels where namespace = 'a:labels') to stdout";
    assert_eq!(command.run(&["--namespace", "a:1", "-c", copy]).await.expect(0).stdout, "red\n");
    assert_eq!(command.namespaces().await, ALL);

    std::fs::write(&key_file, keys::create(&admin, "read", &["a:*"]).await).unwrap();
    command.run(&["--namespace", "b:2"]).await.expect(1).expect_stderr(&["restricted"]);

    std::fs::write(&key_file, admin.key().unwrap()).unwrap();
    atoll.run(&["sql", "revoke", "ada", "--key-file", path_arg(&key_file)]).await.expect(0);
    command.run(&["--namespace", "a:1"]).await.expect(1).expect_stderr(&["password authentication failed"]);
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}
