//! Verifies `atoll list`, `count` and `delete`, and the default scope of an API key that is limited
//! to some namespaces.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::keys;
use cluster_tests::fixtures::embedding_server::EmbeddingServer;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;

const GERMAN: &str = r#"{"must":[{"field":"metadata.lang","eq":"de"}]}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_are_listed_counted_and_deleted_within_the_keys_namespaces() {
    let embedder = EmbeddingServer::start().await;
    let options = ClusterOptions::new("cli_entries").shards(2);
    let options = options.env("ATOLL__EMBEDDERS__FAKE__URL", embedder.url()).env("ATOLL__EMBEDDERS__FAKE__MODEL", "m1");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());

    atoll.run(&["collection", "update", "notes", "--text-index"]).await.expect(1).expect_stderr(&["does not exist"]);
    atoll.run(&["collection", "create", "notes", "--no-vectors"]).await.expect(0);
    atoll.run(&["collection", "update", "notes", "--text-index"]).await.expect(0);
    let entries = [("ada", "1", "en"), ("ada", "2", "de"), ("ada", "3", "de"), ("bob", "1", "de")]
        .map(|(name, key, lang)| json!({"namespace": name, "key": key, "value": "tea", "metadata": {"lang": lang}}));
    client.post("/v1/collections/notes/entries", &json!({"entries": entries})).await.expect(200);

    atoll.run(&["collection", "create", "embedded", "--dimensions", "3", "--embedder", "fake"]).await.expect(0);
    let listed = atoll.run(&["embedder", "list"]).await.expect(0);
    assert!(listed.stdout.split_whitespace().eq(["NAME", "MODEL", "COLLECTIONS", "fake", "m1", "embedded"]));
    atoll.run(&["collection", "delete", "embedded"]).await.expect(0).expect_stdout(&["was dropped"]);

    entries_are_listed_and_counted(&atoll).await;

    let admin = client.with_key(&keys::create(&client, "admin", &[]).await);
    let key_file = cluster.scratch_dir().join("key");
    std::fs::write(&key_file, keys::create(&admin, "write", &["ada"]).await).unwrap();
    let run = async |arguments: &[&str]| {
        atoll.run(&[arguments, &["-c", "notes", "--key-file", path_arg(&key_file)]].concat()).await
    };

    run(&["search", "tea"]).await.expect(0).expect_stderr(&["3 hits"]);
    run(&["search", "tea", "--limit", "1", "-n", "ada"]).await.expect(0).expect_stderr(&["1 hit"]);
    run(&["search", "tea", "--all"]).await.expect(1).expect_stderr(&["Forbidden"]);
    run(&["list"]).await.expect(0).expect_stderr(&["3 entries"]);
    assert_eq!(run(&["count"]).await.expect(0).stdout, "3\n");

    run(&["delete", "ada"]).await.expect(2);
    run(&["delete", "ada", "1", "--filter", GERMAN]).await.expect(2);
    run(&["delete", "ada", "--filter", "{}"]).await.expect(1);
    run(&["delete", "ada", "--filter", GERMAN]).await.expect(0).expect_stdout(&["2 entries deleted"]);
    let deleted = run(&["delete", "ada", "1", "1", "missing"]).await.expect(0);
    deleted.expect_stdout(&["1 entry deleted"]).expect_stderr(&["did not have 1 of the keys"]);
    assert_eq!(run(&["count"]).await.expect(0).stdout, "0\n");
    assert_eq!(admin.export("notes", None).await.len(), 1, "the other namespace is unchanged");
    cluster.finish(&[]).await;
}

async fn entries_are_listed_and_counted(atoll: &CommandLine) {
    let run = async |arguments: &[&str]| atoll.run(&[arguments, &["-c", "notes"]].concat()).await.expect(0);

    let first = run(&["list", "--limit", "3"]).await;
    assert_eq!(first.stdout.lines().filter(|line| line.starts_with("ada") && line.ends_with("tea")).count(), 3);
    let cursor = first.stderr.split_whitespace().last().unwrap();
    let last = run(&["list", "--limit", "3", "--cursor", cursor]).await;
    assert_eq!(last.expect_stdout(&["bob"]).stderr, "1 entry\n");
    let filtered = run(&["list", "-n", "ada", "--filter", GERMAN, "--order", "key:desc", "--json"]).await.json();
    assert_eq!([&filtered["entries"][0]["key"], &filtered["entries"][1]["key"]], ["3", "2"]);

    assert_eq!(run(&["count"]).await.stdout, "4\n");
    assert_eq!(run(&["count", "--prefix", "a", "--filter", GERMAN]).await.stdout, "2\n");
    let groups = run(&["count", "--group-by", "metadata.lang"]).await;
    assert_eq!(
        groups.expect_stderr(&["4 entries in total"]).stdout,
        "VALUE  ENTRIES\nde           3\nen           1\n"
    );
}
