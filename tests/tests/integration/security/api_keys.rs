//! Verifies the API key life cycle. Once the first key exists, requests require a key, including on
//! coordinators that restart or join. Keys can expire, be rotated and be revoked, the cluster
//! secret recovers admin access, and no key's secret is stored in any file.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::{CommandLine, path_arg};
use cluster_tests::api::keys::{KEYS_PATH, create, create_expiring, files_containing, id, key_path, secret};
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::support::poll;
use cluster_tests::workload::slow_import::SlowImport;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ENTRY_PATH: &str = "/v1/collections/memory_entries/namespaces/n/entries/k";
const POLL_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_that_requires_keys_keeps_the_last_one() {
    let mut cluster = Cluster::start(ClusterOptions::new("last_key").workers(1).shards(1)).await;
    let key = format!("atoll_{}_{}", "a".repeat(12), "b".repeat(64));
    let key_file = cluster.scratch_dir().join("first.key");
    std::fs::write(&key_file, &key).unwrap();
    std::fs::set_permissions(&key_file, Permissions::from_mode(0o600)).unwrap();

    cluster.kill(cluster.layout().coordinators[0].pid).await;
    cluster.set_env("ATOLL__CLUSTER__FIRST_KEY_FILE", path_arg(&key_file));
    cluster.start_member("coordinator-1");

    let admin = cluster.client().with_key(&key);
    poll::until("the first key to work", POLL_TIMEOUT, async || {
        let response = admin.request(Method::GET, KEYS_PATH).try_send().await?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;

    admin.delete(&format!("{}?open=true", key_path(&key))).await.expect_problem(409, "key-in-use");
    admin.get(KEYS_PATH).await.expect(200);

    cluster.finish(&["the coordinator is unreachable", "not registered"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_keys_are_enforced_throughout_their_life_cycle() {
    let mut cluster = Cluster::start(ClusterOptions::new("api_keys").short_deadline().workers(1).coordinators(2)).await;
    let (client, other) = (cluster.client(), cluster.client_for(2));
    leaderless_coordinator_rejects_requests(&mut cluster, &other).await;
    client.put(ENTRY_PATH, &json!({"value": "open", "vector": vec![1; 384]})).await.expect(201);
    for invalid in
        [json!({"name": "x", "access": "read"}), json!({"name": "x", "access": "admin", "expires_in_seconds": 60})]
    {
        client.post(KEYS_PATH, &invalid).await.expect_problem(422, "validation-failed");
    }
    client.get(ENTRY_PATH).await.expect(200);

    let key_file = cluster.scratch_dir().join("operator.key");
    let atoll = CommandLine::new(client.base_url());
    atoll.run(&["key", "create", "operator", "--access", "admin", "--out", path_arg(&key_file)]).await.expect(0);
    let operator = std::fs::read_to_string(&key_file).unwrap().trim().to_owned();
    wait_for_status(&other, 401).await;
    let rejected = client.get(ENTRY_PATH).await;
    assert_eq!(rejected.header("www-authenticate"), "Bearer");
    rejected.expect_problem(401, "unauthenticated");
    atoll.run(&["get", "n", "k"]).await.expect(1).expect_stderr(&["--key-file"]);
    atoll.run(&["--key-file", path_arg(&key_file), "get", "n", "k"]).await.expect(0).expect_stdout(&["open"]);
    for public_path in ["/readyz", "/healthz", "/metrics", "/version", "/openapi.json", "/", "/docs/"] {
        assert_eq!(
            client.get(public_path).await.status,
            200,
            "{public_path} must be available to monitoring without a key"
        );
    }
    malformed_headers_are_rejected(&client, &operator).await;
    let with_operator = client.with_key(&operator);
    invalid_key_requests_are_rejected(&with_operator).await;
    atoll
        .run(&["--key-file", path_arg(&key_file), "key", "create", "team", "--access", "read", "--namespace", "a:*"])
        .await
        .expect(0)
        .expect_stdout(&["namespaces a:*"]);
    atoll
        .run(&["--key-file", path_arg(&key_file), "key", "list"])
        .await
        .expect(0)
        .expect_stdout(&["operator", "admin", "a:*"]);

    let expiring = create_expiring(&with_operator, "read", &[], Some(10)).await;
    client.with_key(&expiring).get(ENTRY_PATH).await.expect(200);
    wait_for_status(&client.with_key(&expiring), 401).await;
    revoking_a_key_aborts_its_import(&with_operator).await;

    // Rotate a key: both are valid until the first one is revoked.
    let (first, second) = (create(&with_operator, "read", &[]).await, create(&with_operator, "read", &[]).await);
    for key in [&first, &second] {
        client.with_key(key).get(ENTRY_PATH).await.expect(200);
        wait_for_status(&other.with_key(key), 200).await;
    }
    with_operator.delete(&key_path(&first)).await.expect(200);
    client.with_key(&first).get(ENTRY_PATH).await.expect(401);
    wait_for_status(&other.with_key(&first), 401).await;
    client.with_key(&second).get(ENTRY_PATH).await.expect(200);

    // Authentication stays enabled after a restart of the entire cluster, and on a coordinator that
    // joins.
    cluster.kill_all().await;
    cluster.start_all().await;
    client.get(ENTRY_PATH).await.expect(401);
    joining_coordinator_requires_a_key(&mut cluster).await;

    let recovered = recover_admin_key(&cluster, &key_file).await;
    let with_recovered = client.with_key(&recovered);
    with_recovered.delete(&key_path(&operator)).await.expect(200);
    with_operator.get(KEYS_PATH).await.expect(401);
    let keys = with_recovered.get(KEYS_PATH).await.expect(200).json();
    for key in keys["keys"].as_array().unwrap().iter().filter(|key| key["id"] != id(&recovered)) {
        with_recovered.delete(&format!("{KEYS_PATH}/{}", key["id"].as_str().unwrap())).await.expect(200);
    }
    let last = with_recovered.delete(&key_path(&recovered)).await;
    last.expect_problem(409, "key-in-use");
    with_recovered.delete(&format!("{}?open=true", key_path(&recovered))).await.expect(200);
    client.get(ENTRY_PATH).await.expect(200);

    std::fs::remove_file(&key_file).unwrap();
    let secrets: Vec<&str> = [&operator, &expiring, &first, &second, &recovered].map(|key| secret(key)).to_vec();
    assert_eq!(
        files_containing(&cluster.dev_dir(), &secrets),
        Vec::<PathBuf>::new(),
        "a file contains the secret of a key"
    );
    let files_with_key_id = files_containing(&cluster.dev_dir().join("coordinator-1"), &[id(&recovered)]);
    assert!(!files_with_key_id.is_empty(), "the file search must at least find the stored key ID");
    assert_audited(&cluster, &format!("\"key\":\"{}\"", id(&recovered)), "\"status\":200");
    assert_audited(&cluster, "\"key\":\"the cluster secret\"", "\"status\":200");
    assert_audited(&cluster, "/internal/v1/keys/recover", "\"status\":401");
    assert_audited(&cluster, &format!("\"key\":\"{}\"", id(&first)), "\"status\":401");
    let coordinator_loss_logs = ["\"target\":\"openraft::", "\"code\":\"no-leader\""];
    cluster.finish(&[&coordinator_loss_logs[..], &WORKER_LOSS_LOGS[..]].concat()).await;
}

/// Restarts the second coordinator alone. Without a leader it cannot rule out that keys exist, so
/// it must reject requests.
async fn leaderless_coordinator_rejects_requests(cluster: &mut Cluster, second: &TestClient) {
    for coordinator in cluster.layout().coordinators {
        cluster.kill(coordinator.pid).await;
    }
    cluster.start_member("coordinator-2");
    poll::until("the coordinator to report no-leader", POLL_TIMEOUT, async || {
        let response = second.request(Method::GET, "/v1/collections").try_send().await?;
        if response.status == 503 && response.code() == "no-leader" { Ok(()) } else { Err(response.text()) }
    })
    .await;
    second.request(Method::POST, KEYS_PATH).json(&json!({"name": "x", "access": "admin"})).send().await.expect(503);
    cluster.start_member("coordinator-1");
    cluster.wait_until_ready(1).await;
    cluster.wait_until_ready(2).await;
}

/// A joining coordinator responds only with 401 or 503, starting with its first response.
async fn joining_coordinator_requires_a_key(cluster: &mut Cluster) {
    // Derive a configuration from that of coordinator 2. Client ports start at the first port, and
    // internal ports 50 above it.
    let dev_dir = cluster.dev_dir();
    let text = std::fs::read_to_string(dev_dir.join("config/coordinator-2.toml")).unwrap();
    let port = cluster.first_port();
    let text = text.replace(&format!(":{}\"", port + 1), &format!(":{}\"", port + 3));
    let text = text.replace("/coordinator-2\"", "/coordinator-4\"");
    let internal_listen = format!("internal_listen = \"127.0.0.1:{}\"", port + 51);
    let text =
        text.replace(&internal_listen, &internal_listen.replace(&(port + 51).to_string(), &(port + 53).to_string()));
    let path = dev_dir.join("config/coordinator-4.toml");
    std::fs::write(&path, text).unwrap();
    cluster.start_with_config("coordinator-4", &path);
    let joining = cluster.client_for(4);
    poll::until("the joining coordinator to require a key", Duration::from_secs(60), async || {
        match joining.request(Method::GET, "/v1/collections").try_send().await {
            Ok(response) => {
                assert!([401, 503].contains(&response.status), "{}: {}", response.status, response.text());
                if response.status == 401 { Ok(()) } else { Err(response.text()) }
            }
            Err(error) => Err(error),
        }
    })
    .await;
}

/// Authorization headers that are almost valid are rejected.
async fn malformed_headers_are_rejected(client: &TestClient, key: &str) {
    let malformed_values = [
        String::new(),
        "Bearer".to_owned(),
        key.to_owned(),
        format!("Basic {key}"),
        format!("Bearer {}", key.to_uppercase()),
        format!("Bearer {key}x"),
        format!("Bearer {key},{key}"),
        format!("Bearer {}", "a".repeat(10_000)),
        format!("Bearer atoll_{}_", id(key)),
        "Bearer \u{e4}\u{1f511}".to_owned(),
    ];
    for value in malformed_values {
        let request = client.request(Method::GET, ENTRY_PATH).header("authorization", &value);
        request.send().await.expect_problem(401, "unauthenticated");
    }
    let request = client.request(Method::GET, ENTRY_PATH).header("authorization", [0xff, 0xfe]);
    request.send().await.expect_problem(401, "unauthenticated");
    for (path, status) in [("/v1/nothing", 401), ("/v1/collections/", 401), ("/nothing", 404), ("/v2/collections", 404)]
    {
        client.get(path).await.expect(status);
    }
    client.with_key(key).get("/v1/nothing").await.expect_problem(404, "route-not-found");
    client.request(Method::PUT, "/v1/collections").send().await.expect(401);
}

async fn invalid_key_requests_are_rejected(admin: &TestClient) {
    let too_long = format!("{}*", "a".repeat(257));
    for pattern in ["", "*", "a\n", "a\0*", &too_long] {
        let body = json!({"name": "x", "access": "read", "namespaces": ["fine", pattern]});
        let problem = admin.post(KEYS_PATH, &body).await.expect_problem(422, "validation-failed");
        assert_eq!(problem["errors"][0]["pointer"], "/namespaces/1", "{pattern}: {problem}");
    }
    let many: Vec<String> = (0..65).map(|i| format!("n{i}")).collect();
    for (field, value) in
        [("namespaces", json!(many)), ("namespaces", json!("a")), ("name", json!("")), ("expires_in_seconds", json!(0))]
    {
        let mut body = json!({"name": "x", "access": "read"});
        body[field] = value;
        admin.post(KEYS_PATH, &body).await.expect_problem(422, "validation-failed");
    }
    let scoped_admin = json!({"name": "x", "access": "admin", "namespaces": ["a*"]});
    let problem = admin.post(KEYS_PATH, &scoped_admin).await.expect_problem(422, "validation-failed");
    assert_eq!(problem["errors"][0]["pointer"], "/namespaces");
}

/// Revokes a key during an import that uses it. Lines sent afterwards are not written.
async fn revoking_a_key_aborts_its_import(admin: &TestClient) {
    let key = create(admin, "write", &["slow:*"]).await;
    let line = |i: u32| json!({"namespace": "slow:1", "key": i.to_string(), "vector": vec![1; 384]}).to_string() + "\n";
    let import = SlowImport::start(&admin.with_key(&key), "memory_entries");
    import.send(line(0)).await;
    import.wait_until_accepted().await;
    admin.delete(&key_path(&key)).await.expect(200);
    import.send(line(1)).await;
    let summary = import.finish().await.unwrap();
    assert_eq!((&summary["written"], &summary["problem"]["code"]), (&json!(0), &json!("unauthenticated")), "{summary}");
    let counted = admin.post("/v1/collections/memory_entries/entries/count", &json!({"namespace": "slow:1"})).await;
    assert_eq!(counted.expect(200).json()["count"], 0);
}

/// Creates an admin key using only the cluster secret, and returns it.
async fn recover_admin_key(cluster: &Cluster, api_key_file: &Path) -> String {
    let internal = format!("http://127.0.0.1:{}", cluster.first_port() + 50);
    let atoll = CommandLine::new(cluster.client().base_url());
    let recover_with = async |secret: &Path, out: &Path| {
        let recover = ["key", "recover", "--internal-url", &internal, "--secret-file", path_arg(secret)];
        atoll.run(&[&recover[..], &["--out", path_arg(out)]].concat()).await
    };
    let out = cluster.scratch_dir().join("recovered.key");
    // Recovery does not accept an API key in place of the cluster secret, and is not served on the
    // public listener.
    recover_with(api_key_file, &out).await.expect(1);
    assert!(!out.exists());
    let secret = cluster.dev_dir().join("secrets/cluster.secret");
    let public = cluster.client();
    let recover = public.request(Method::POST, "/internal/v1/keys/recover").json(&json!({"name": "x"}));
    let bearer = format!("Bearer {}", std::fs::read_to_string(&secret).unwrap().trim());
    recover.header("authorization", bearer).send().await.expect(404);
    recover_with(&secret, &out).await.expect(0);
    let key = std::fs::read_to_string(&out).unwrap().trim().to_owned();
    wait_until_key_is_accepted(&public.with_key(&key)).await;
    key
}

async fn wait_for_status(client: &TestClient, status: u16) {
    poll::until(&format!("status {status}"), POLL_TIMEOUT, async || match client.get(ENTRY_PATH).await.status {
        actual if actual == status => Ok(()),
        other => Err(other.to_string()),
    })
    .await;
}

async fn wait_until_key_is_accepted(admin: &TestClient) {
    poll::until("the key to be accepted", POLL_TIMEOUT, async || match admin.get(KEYS_PATH).await.status {
        200 => Ok(()),
        other => Err(other.to_string()),
    })
    .await;
}

/// Asserts that one audit log line contains both fragments.
fn assert_audited(cluster: &Cluster, first_fragment: &str, second_fragment: &str) {
    let logs = std::fs::read_dir(cluster.dev_dir().join("logs")).unwrap().flatten();
    let texts: Vec<String> = logs.map(|log| std::fs::read_to_string(log.path()).unwrap_or_default()).collect();
    let mut lines = texts.iter().flat_map(|text| text.lines()).filter(|line| line.contains("\"target\":\"audit\""));
    assert!(
        lines.any(|line| line.contains(first_fragment) && line.contains(second_fragment)),
        "no audit line contains both {first_fragment} and {second_fragment}"
    );
}
