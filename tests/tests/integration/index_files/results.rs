//! Compares a collection's vector and keyword results with the ground truth. `keys` are always the
//! sorted keys of the vector search's hits, without the background entries.

use cluster_tests::TestClient;
use cluster_tests::data::bm25;
use cluster_tests::fixtures::quantized::{foreground_keys, near};
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::support::poll;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until both searches use indexes that have all rows. Every response until then must be right.
pub(super) async fn assert_indexed(client: &TestClient, collection: &str, keys: &[&str]) {
    poll::until(&format!("the indexes of {collection} to have {keys:?}"), TIMEOUT, async || {
        let results = SearchResults::fetch(client, collection, "primary").await?;

        assert_eq!(results.compare(keys), Ok(()));
        results.check_indexed()
    })
    .await;
}

/// Waits until both searches succeed, with or without an index, and asserts that they are right.
pub(super) async fn assert_correct(client: &TestClient, collection: &str, keys: &[&str]) {
    let fetch = async || SearchResults::fetch(client, collection, "primary").await;
    let results = poll::until("the searches to succeed", TIMEOUT, fetch).await;

    assert_eq!(results.compare(keys), Ok(()));
}

/// Waits until a standby serves both searches from its indexes, with the primary's results.
pub(super) async fn wait_on_standby(client: &TestClient, collection: &str, keys: &[&str]) {
    poll::until(&format!("the standby's indexes to have {keys:?}"), TIMEOUT, async || {
        let results = SearchResults::fetch(client, collection, "eventual").await?;
        if !results.shards().all(|shard| shard["role"] == "standby") {
            return Err("the primary served a search".to_owned());
        }

        results.compare(keys)?;
        results.check_indexed()
    })
    .await;
}

/// The responses to a vector and a keyword search, and the primary's data to check them against.
pub(super) struct SearchResults {
    vector: Value,
    keyword: Value,
    exact: Value,
    documents: Vec<bm25::Document>,
}

impl SearchResults {
    /// Runs the searches once. Returns an error if a request fails with a retryable error.
    pub(super) async fn fetch(client: &TestClient, collection: &str, consistency: &str) -> Result<Self, String> {
        let post = async |endpoint: &str, body: Value| {
            let response = keyword::post(client, collection, endpoint, &body).await;
            if response.status == 200 {
                return Ok(response.json());
            }

            assert_eq!(response.json()["retryable"], true, "{}", response.text());
            Err(response.text())
        };

        let options = json!({"consistency": consistency, "profile": "accuracy"});
        let vector = post("search", keyword::with(&quantized::request(&near()), options)).await?;
        let keyword = post("search", keyword::with(&keyword::request(), json!({"consistency": consistency}))).await?;

        let exact = post("search", json!({"vector": near(), "all": true, "exact": true, "cache": "bypass"})).await?;
        let list = json!({"all": true, "limit": 1_000, "filter": {"must_not": [{"field": "key", "prefix": "b"}]}});
        let page = post("entries/list", list).await?;

        Ok(Self { vector, keyword, exact, documents: bm25::documents(page["entries"].as_array().unwrap()) })
    }

    /// Describes the first wrong hit or score.
    pub(super) fn compare(&self, keys: &[&str]) -> Result<(), String> {
        if foreground_keys(&self.vector) != keys {
            return Err(format!("expected the keys {keys:?}: {}", self.vector));
        }
        if self.vector["hits"] != self.exact["hits"] {
            return Err(format!("expected the hits {}: {}", self.exact["hits"], self.vector));
        }

        keyword::compare(&self.keyword, &self.documents)
    }

    /// Returns an error unless both searches used an index that had all rows.
    pub(super) fn check_indexed(&self) -> Result<(), String> {
        let uses_indexes = quantized::is_fully_indexed(&self.vector) && keyword::uses_index(&self.keyword);
        if uses_indexes && self.shards().all(|shard| shard["run"]["tail_rows"] == 0) {
            return Ok(());
        }

        Err(format!("{} and {}", self.vector["explain"], self.keyword["explain"]))
    }

    fn shards(&self) -> impl Iterator<Item = &Value> {
        quantized::shards(&self.vector).iter().chain(quantized::shards(&self.keyword))
    }
}
