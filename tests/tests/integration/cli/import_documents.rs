//! Verifies `atoll import` into a collection with an embedder. The Python client's tests cover the
//! file formats.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::fixtures::embedding_server::{EmbeddingServer, vector_of};
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_are_embedded_and_a_table_without_text_is_not_written() {
    let server = EmbeddingServer::start().await;
    let options = ClusterOptions::new("import_documents")
        .env("ATOLL__EMBEDDERS__PETS__URL", server.url())
        .env("ATOLL__EMBEDDERS__PETS__MODEL", "pet-model");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());

    let directory = tempfile::tempdir().unwrap();
    let document = directory.path().join("pets.md");
    std::fs::write(&document, "cat").unwrap();
    let import = ["import", path_arg(directory.path()), "--collection", "c", "--create", "--embedder", "pets"];
    atoll.run(&import).await.expect(0).expect_stderr(&["created collection c: 3 dimensions"]);

    let table = ["import", "-", "--format", "csv", "--collection", "c"];
    let rows = "id,title,body\n1,Dog,a dog that barks\n";
    atoll.run_with_input(&table, rows).await.expect(2).expect_stderr(&["--value-column body"]);

    let list = json!({"all": true, "include": ["metadata", "vector"]});
    let page = client.post("/v1/collections/c/entries/list", &list).await.expect(200).json();
    assert_eq!(page["entries"].as_array().unwrap().len(), 1, "{page}");
    assert_eq!(page["entries"][0]["metadata"]["source"], path_arg(&document));
    assert_eq!(page["entries"][0]["vector"], vector_of("cat"));
    cluster.finish(&[]).await;
}
