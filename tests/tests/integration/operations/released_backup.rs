//! Verifies that the backups of earlier releases restore without a loss.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::Value;

const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/releases/0.1.0/backup.jsonl");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_the_first_release_restores_and_a_newer_one_changes_nothing() {
    let cluster = Cluster::start(ClusterOptions::new("released_backup")).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    let original = std::fs::read_to_string(BACKUP).unwrap();

    let newer = cluster.scratch_dir().join("newer.jsonl");
    std::fs::write(&newer, original.replacen(r#""format":1"#, r#""format":999"#, 1)).unwrap();
    atoll.run(&["restore", path_arg(&newer)]).await.expect(1).expect_stderr(&["upgrade atoll"]);
    client.get("/v1/collections/notes").await.expect(404);

    atoll.run(&["restore", BACKUP]).await.expect(0);

    let restored = parse_lines(&client.get("/v1/admin/backup").await.expect(200).text());
    for line in &parse_lines(&original)[1..] {
        assert!(restored.iter().any(|candidate| includes(candidate, line)), "{line} is not in {restored:#?}");
    }
    assert_eq!(client.get("/v1/collections/live").await.expect(200).json()["name"], "notes");
    cluster.finish(&[]).await;
}

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Compares 2 values, and ignores the members that a later release has added.
fn includes(actual: &Value, expected: &Value) -> bool {
    let Value::Object(members) = expected else { return actual == expected };
    members.iter().all(|(name, member)| actual.get(name).is_some_and(|actual| includes(actual, member)))
}
