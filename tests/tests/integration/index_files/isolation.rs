//! Verifies that a locked table, an import and one tenant's outliers do not degrade other searches.

use super::fixture::{Fixture, TIMEOUT};
use super::results::SearchResults;
use cluster_tests::TestClient;
use cluster_tests::cluster::logs::TABLE_LOCK_LOG;
use cluster_tests::cluster::sql;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::fixtures::quantized::near;
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::support::poll;
use serde_json::{Value, json};

const TENANT_DIMENSIONS: usize = 64;
/// With 1,000 hits, the standard error of the recall is about 0.003.
const QUERIES: usize = 100;
const UNIT_ROWS: u64 = 3_000;
const K: usize = 10;
const MIN_RECALL: f64 = 0.97;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_imports_and_outliers_do_not_degrade_other_searches() {
    let fixture = Fixture::start("index_files_isolation", 1).await;

    index_advances_while_another_table_is_locked(&fixture).await;
    import_returns_after_its_rows_are_indexed(&fixture).await;
    long_vectors_do_not_change_another_tenants_recall(&fixture).await;
    fixture.finish(&[TABLE_LOCK_LOG]).await;
}

async fn index_advances_while_another_table_is_locked(fixture: &Fixture) {
    let locker = sql::SqlSession::open(&fixture.worker.socket_dsn()).await;
    locker.run(&format!("begin; lock table {}.trickle in access exclusive mode", fixture.schema)).await;

    for key in ["locked-1", "locked-2", "locked-3"] {
        fixture.replace_hit(key).await;
        fixture.assert_indexed(&[key]).await;
    }

    locker.run("commit").await;
}

async fn import_returns_after_its_rows_are_indexed(fixture: &Fixture) {
    let mut rng = SeededRng::new(6);
    let mut lines = String::new();
    for number in 0..3_000 {
        lines += &import_line("n1", &format!("b-imported-{number}"), &rng.vector(near().len()));
    }
    lines += &format!("{}\n", json!({"namespace": "n0", "key": "imported", "value": "near", "vector": near()}));
    fixture.replace_hit("earlier").await;
    fixture.assert_indexed(&["earlier"]).await;

    assert_eq!(fixture.client.import("c", lines).await["written"], 3_001);

    let results = SearchResults::fetch(&fixture.client, "c", "primary").await.unwrap();
    assert_eq!(results.check_indexed(), Ok(()));
    assert_eq!(results.compare(&["earlier", "imported"]), Ok(()));
}

/// The tenant `unit` has vectors of length 1, and the tenant `long` has components of about 1e9.
async fn long_vectors_do_not_change_another_tenants_recall(fixture: &Fixture) {
    let client = &fixture.client;
    let table = format!("{}.tenants", fixture.schema);
    client.put("/v1/collections/tenants", &json!({"dimensions": TENANT_DIMENSIONS, "metric": "dot"})).await.expect(201);

    let mut rng = SeededRng::new(7);
    let unit: String =
        (0..UNIT_ROWS).map(|key| import_line("unit", &key.to_string(), &unit_vector(&mut rng))).collect();
    assert_eq!(client.import("tenants", unit).await["written"], UNIT_ROWS);

    let outlier: Vec<f32> = rng.vector(TENANT_DIMENSIONS).into_iter().map(|component| component * 1e9).collect();
    let long: String = (0..1_100).map(|key| import_line("long", &key.to_string(), &outlier)).collect();
    assert_eq!(client.import("tenants", long).await["written"], 1_100);
    assert_recall(client, "after the import").await;

    // The rewrite causes a rebuild, whose quantizer is trained on both tenants' vectors.
    let builds = fixture.metrics().builds().await;
    sql::rows(&fixture.worker.socket_dsn(), &format!("vacuum full {table}")).await;
    fixture.metrics().wait_for_build_after(builds).await;
    assert_recall(client, "after a rebuild").await;

    fixture.sql(&format!("delete from {table} where namespace = 'long'")).await;
    assert_recall(client, "after the outliers were deleted").await;
}

/// Asserts that the searches of the tenant `unit` use the index, and reach `MIN_RECALL`.
async fn assert_recall(client: &TestClient, step: &str) {
    let mut rng = SeededRng::new(8);
    // A prefix always uses the index, even while the row counts are stale.
    let options = json!({"prefix": "unit", "k": K, "cache": "bypass", "explain": true});
    let requests: Vec<Value> =
        (0..QUERIES).map(|_| keyword::with(&options, json!({"vector": unit_vector(&mut rng)}))).collect();

    // A few queries need a second round, which is an exact scan while the planner takes the table for empty.
    poll::until(&format!("the index and the row counts to catch up {step}"), TIMEOUT, async || {
        let response = keyword::search(client, "tenants", &requests[0]).await;
        let is_counted = quantized::shards(&response)[0]["rows"].as_u64() >= Some(UNIT_ROWS);

        if is_counted && quantized::is_fully_indexed(&response) { Ok(()) } else { Err(response["explain"].to_string()) }
    })
    .await;

    for profile in ["speed", "balanced"] {
        let mut found = 0;
        for request in &requests {
            let exact = keyword::search(client, "tenants", &keyword::with(request, json!({"exact": true}))).await;
            let response =
                keyword::search(client, "tenants", &keyword::with(request, json!({"profile": profile}))).await;
            assert!(quantized::is_fully_indexed(&response), "{profile}, {step}: {response}");

            let expected = exact["hits"].as_array().unwrap();
            found += response["hits"].as_array().unwrap().iter().filter(|hit| expected.contains(hit)).count();
        }

        let recall = found as f64 / (QUERIES * K) as f64;
        assert!(recall >= MIN_RECALL, "{profile}, {step}: the recall is {recall}");
    }
}

fn unit_vector(rng: &mut SeededRng) -> Vec<f32> {
    let vector = rng.vector(TENANT_DIMENSIONS);
    let length = vector.iter().map(|component| component * component).sum::<f32>().sqrt();

    vector.into_iter().map(|component| component / length).collect()
}

fn import_line(namespace: &str, key: &str, vector: &[f32]) -> String {
    format!("{}\n", json!({"namespace": namespace, "key": key, "vector": vector}))
}
