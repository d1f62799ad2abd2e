//! Verifies that a coordinator serves the web console and Swagger UI.

use cluster_tests::SharedCluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browser_pages_are_served() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();

    assert_eq!(client.get("/docs").await.expect(307).header("location"), "/docs/");
    for (path, content_type) in [
        ("/", "text/html"),
        ("/docs/", "text/html"),
        ("/docs/swagger-ui.css", "text/css"),
        ("/docs/swagger-ui-bundle.js", "text/javascript"),
    ] {
        let response = client.get(path).await.expect(200);
        assert!(response.header("content-type").starts_with(content_type), "{path}: {:?}", response.headers);
        assert_eq!(response.header("x-content-type-options"), "nosniff", "{path}");
        assert_eq!(response.header("cache-control"), "no-cache", "{path}");
        let policy = response.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none'; script-src 'self'; "), "{path}: {policy}");
        assert_eq!(policy.contains("unsafe"), path != "/", "{path}: {policy}");
    }
    let settings = client.get("/docs/swagger-initializer.js").await.expect(200).text();
    assert!(settings.contains(r#""url": "/openapi.json""#), "{settings}");
    assert!(settings.contains(r#""validatorUrl": "none""#), "{settings}");
    client.get("/console/nothing.js").await.expect_problem(404, "route-not-found");
    client.get("/docs/nothing.js").await.expect_problem(404, "route-not-found");
    cluster.finish();
}
