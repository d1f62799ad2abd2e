//! Sends each example body of the OpenAPI document, as the API page prefills it, to a cluster with
//! the sample data.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::keys::KEYS_PATH;
use cluster_tests::cluster::{moves, reshard};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient, TestResponse};
use http::Method;
use serde_json::Value;
use std::time::Duration;

const JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// The operations that need something that the sample's cluster lacks, and a part of their errors.
const UNMET_PREREQUISITES: &[(&str, &str)] = &[
    ("admin_accept_loss", "standby"),
    ("admin_add_coordinator", "coordinator 2"),
    ("admin_apply", "plan"),
    ("admin_failover", "standby"),
    ("archive_create_restore_point", "archive"),
    ("archive_start_backups", "archive"),
    ("collections_start_reembed", "embedder"),
];

/// The request that the API page shows for an operation.
struct Example {
    operation_id: String,
    method: Method,
    path: String,
    media_type: String,
    body: String,
    starts_job: bool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn example_bodies_work_on_the_sample() {
    let cluster = Cluster::start(ClusterOptions::new("openapi_examples").workers(2)).await;
    let client = cluster.client();
    CommandLine::new(client.base_url()).run(&["sample"]).await.expect(0);

    // An example moves shard 0 to g2. Its placement depends on which worker has registered first.
    if reshard::placements(&client).await[&0].group == "g2" {
        reshard::wait_until_done(&client, moves::start(&client, 0, "g1").await).await;
    }

    let mut examples = read_examples(&client.get("/openapi.json").await.expect(200).json());
    assert!(examples.len() > 30, "{} examples", examples.len());
    // The first key locks this client out.
    examples.sort_by_key(|example| (example.path == KEYS_PATH, example.starts_job));

    let mut failures = Vec::new();
    for example in &examples {
        let response = send(&client, example).await;
        if !is_expected(example, &response) {
            failures.push(format!("{}: {} {}", example.operation_id, response.status, response.text()));
        } else if example.starts_job {
            reshard::wait_until_done(&client, response.json()["id"].as_u64().unwrap()).await;
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    cluster.finish(&[]).await;
}

fn read_examples(api: &Value) -> Vec<Example> {
    let to_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);

    let mut examples = Vec::new();
    for (template, item) in api["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let Some(contents) = operation["requestBody"]["content"].as_object() else { continue };
            let (media_type, content) = contents.iter().next().unwrap();

            let mut path = template.clone();
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                path = path.replace(&format!("{{{}}}", to_text(&parameter["name"])), &to_text(&parameter["example"]));
            }

            examples.push(Example {
                operation_id: to_text(&operation["operationId"]),
                method: method.to_uppercase().parse().unwrap(),
                path,
                media_type: media_type.clone(),
                body: to_text(&content["example"]),
                starts_job: operation["tags"][0] == "moves",
            });
        }
    }
    examples
}

/// Sends an example. A job is sent again while the previous one is being cleaned up.
async fn send(client: &TestClient, example: &Example) -> TestResponse {
    poll::until("the shards to be free", JOB_TIMEOUT, async || {
        let request = client.request(example.method.clone(), &example.path);
        let response = request.body(&example.media_type, example.body.clone()).send().await;

        let is_busy =
            example.starts_job && ["move-in-progress", "shard-unavailable"].contains(&response.code().as_str());
        if is_busy { Err(response.text()) } else { Ok(response) }
    })
    .await
}

fn is_expected(example: &Example, response: &TestResponse) -> bool {
    let text = response.text();
    if let Some((_, reason)) = UNMET_PREREQUISITES.iter().find(|(id, _)| *id == example.operation_id) {
        // An error from parsing the body states its position.
        let detail = response.json()["detail"].as_str().unwrap_or_default().to_owned();
        return detail.contains(reason) && !detail.contains(" at line ");
    }

    // A batch or an import reports its failures within a successful response.
    let signs_of_failure = ["urn:atoll:problem", r#""hits":[]"#, r#""entries":[]"#, r#""updated":0"#];
    [200, 201].contains(&response.status) && !signs_of_failure.iter().any(|sign| text.contains(sign))
}
