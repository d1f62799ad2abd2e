//! Verifies that a cluster without API keys rejects cross-site requests and DNS rebinding.

use cluster_tests::api::keys::create;
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;

const NOTES: &str = "/v1/collections/notes";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_pages_are_rejected_until_a_key_exists() {
    let options = ClusterOptions::new("foreign_pages").workers(1);
    let cluster = Cluster::start(options.env("ATOLL__SERVER__ALLOWED_HOSTS", "a.example.com,b.example.com")).await;
    let client = cluster.client();

    let create_from = |origin: &str| client.request(Method::PUT, NOTES).header("origin", origin).json(&json!({}));
    create_from("http://evil.example").send().await.expect_problem(403, "untrusted-origin");
    client.get(NOTES).await.expect_problem(404, "collection-not-found");
    create_from(client.base_url()).send().await.expect(201);

    let get_as = |host: &str, path: &str| client.request(Method::GET, path).header("host", host);
    for path in [NOTES, "/", "/mcp"] {
        let problem = get_as("evil.example:7700", path).send().await.expect_problem(403, "untrusted-origin");
        assert!(problem["detail"].to_string().contains("server.allowed_hosts"), "{problem}");
    }
    get_as("evil.example:7700", "/metrics").send().await.expect(200);
    // Any machine on the local network can answer for these names, by multicast DNS or LLMNR.
    for host in ["evil.local:7700", "evil.svc.cluster.local", "evil:7700"] {
        get_as(host, NOTES).send().await.expect_problem(403, "untrusted-origin");
    }
    get_as("localhost:7700", NOTES).send().await.expect(200);
    get_as("b.example.com", NOTES).send().await.expect(200);

    let admin = client.with_key(&create(&client, "admin", &[]).await);
    admin.request(Method::GET, NOTES).header("host", "other.example").send().await.expect(200);
    get_as("evil.example:7700", NOTES).send().await.expect_problem(401, "unauthenticated");
    cluster.finish(&[]).await;
}
