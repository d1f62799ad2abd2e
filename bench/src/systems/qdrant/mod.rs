//! A Qdrant server of version 1.17 or newer. The collection follows Qdrant's guides on multitenancy, bulk
//! uploads, and high precision with high speed.

mod requests;

use super::{
    Clients, EF_STEPS, HYBRID_DEPTH, ImportTime, OPERATION_TIMEOUT, Setting, Settings, System, import_batches,
};
use crate::corpus::{Corpus, Entry};
use crate::workload::{Ranking, Scenario, Scope, Search, SearchKind, Searches, Upserts};
use anyhow::{Result, ensure};
use async_trait::async_trait;
use atoll_client::{Client, Method};
use bytes::Bytes;
use requests::{NewPoints, SearchClient, UpsertClient, scope_condition, search_body};
use serde::Serialize;
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The status can be green for a moment before the optimizers start, and between their steps.
const GREEN_PERIOD: Duration = Duration::from_secs(2);
const INDEX_TIMEOUT: Duration = Duration::from_hours(24);
/// Qdrant's default size from which a segment gets an HNSW index.
const INDEXING_THRESHOLD_KB: u32 = 10_000;
/// Keeps a request below Qdrant's limit of 32 MB.
const POINTS_PER_REQUEST: usize = 512;
/// Appended to the collection's path. The response follows the write, as in the other systems.
const UPSERT_PATH: &str = "/points?wait=true";

/// A server, and the corpus's collection on it.
pub(crate) struct Qdrant {
    client: Client,
    collection_path: String,
    has_text_index: bool,
}

impl Qdrant {
    /// Checks that the server responds. The API key may be in `QDRANT_API_KEY`.
    pub(crate) async fn connect(url: &str, corpus: &Corpus, has_text_index: bool) -> Result<Self> {
        let mut client = Client::builder(url).timeout(OPERATION_TIMEOUT);
        if let Ok(key) = std::env::var("QDRANT_API_KEY") {
            client = client.api_key(key);
        }

        let suffix = if has_text_index { "_text" } else { "" };
        let collection_path = format!("/collections/{}{suffix}", corpus.table_name());

        let server = Self { client: client.build()?, collection_path, has_text_index };
        server.call(Method::GET, "/exists", &()).await?;
        Ok(server)
    }

    /// Sends a request to the collection's path followed by `suffix`, and returns its `result`.
    async fn call(&self, method: Method, suffix: &str, body: &impl Serialize) -> Result<Value> {
        let has_body = method != Method::GET && method != Method::DELETE;
        let request = self.client.request(method, &format!("{}{suffix}", self.collection_path));

        let response = if has_body { request.json(body) } else { request }.send_unchecked().await?;
        ensure!(response.status.is_success(), "status {}: {}", response.status, response.text());

        Ok(response.json::<Value>()?["result"].take())
    }

    async fn holds(&self, corpus: &Corpus) -> Result<bool> {
        if self.call(Method::GET, "/exists", &()).await?["exists"] != true {
            return Ok(false);
        }

        Ok(self.call(Method::POST, "/points/count", &json!({"exact": true})).await?["count"] == corpus.rows.len())
    }

    /// Creates an empty collection that builds no HNSW index yet. The payload indexes must precede that index,
    /// which then gets additional links for their filters.
    async fn recreate_collection(&self, dimensions: usize) -> Result<()> {
        self.call(Method::DELETE, "", &()).await?;

        let collection = json!({
            "vectors": {"dense": {"size": dimensions, "distance": "Cosine"}},
            "sparse_vectors": self.has_text_index.then(|| json!({"text": {"modifier": "idf"}})),
            "quantization_config": {"scalar": {"type": "int8", "quantile": 0.99, "always_ram": true}},
            "optimizers_config": {"default_segment_number": 2, "indexing_threshold": 0},
            "on_disk_payload": false,
        });
        self.call(Method::PUT, "", &collection).await?;

        let payload_indexes = json!({
            "namespace": {"type": "keyword", "is_tenant": true},
            "prefix": "keyword",
            "doc": {"type": "integer", "lookup": true, "range": false, "enable_hnsw": false},
            "tier": "integer",
            "topic": "integer",
            "price": "integer",
            "published": "datetime",
            "directory": "keyword",
            "readers": "keyword",
            "archived": "bool",
        });
        for (field, schema) in payload_indexes.as_object().into_iter().flatten() {
            self.call(Method::PUT, "/index?wait=true", &json!({"field_name": field, "field_schema": schema})).await?;
        }

        Ok(())
    }

    async fn import_batch(&self, mut entries: Vec<Entry>) -> Result<()> {
        while !entries.is_empty() {
            let points = NewPoints::new(entries.drain(..entries.len().min(POINTS_PER_REQUEST)), self.has_text_index);
            self.call(Method::PUT, UPSERT_PATH, &points).await?;
        }

        Ok(())
    }

    /// Enables indexing, waits for the optimizers, and returns the time at which they finished.
    async fn build_indexes(&self) -> Result<Instant> {
        self.call(Method::PATCH, "", &json!({"optimizers_config": {"indexing_threshold": INDEXING_THRESHOLD_KB}}))
            .await?;

        let started = Instant::now();
        let mut busy_at = started;
        while busy_at.elapsed() < GREEN_PERIOD {
            let info = self.call(Method::GET, "", &()).await?;
            let is_working = info["optimizer_status"] == "ok" && started.elapsed() < INDEX_TIMEOUT;
            ensure!(is_working, "the indexes are not ready: {}", info["optimizer_status"]);

            if info["status"] != "green" {
                busy_at = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Ok(busy_at)
    }
}

#[async_trait(?Send)]
impl System for Qdrant {
    fn name(&self) -> &'static str {
        "Qdrant"
    }

    async fn describe(&self) -> Result<Value> {
        let server: Value = self.client.get("/").await?.json()?;

        Ok(json!({"version": server["version"], "collection": self.call(Method::GET, "", &()).await?}))
    }

    async fn import(&self, corpus: &Corpus) -> Result<Option<ImportTime>> {
        if self.holds(corpus).await? {
            self.build_indexes().await?;
            return Ok(None);
        }
        self.recreate_collection(corpus.vectors.dimensions).await?;

        let started = Instant::now();
        import_batches(corpus, async |entries| self.import_batch(entries).await).await?;
        let load_seconds = started.elapsed().as_secs_f64();

        let indexed_at = self.build_indexes().await?;
        Ok(Some(ImportTime { load_seconds, total_seconds: (indexed_at - started).as_secs_f64() }))
    }

    async fn prepare(&self, _: Scenario) -> Result<()> {
        Ok(())
    }

    fn settings(&self, kind: SearchKind) -> Settings {
        match kind.ranking {
            // Qdrant raises a lower value to the number of candidates.
            Ranking::Vector => {
                Settings::Tunable(EF_STEPS.into_iter().filter(|ef| *ef > kind.k).map(Setting::Ef).collect())
            }
            Ranking::BestPerDocument | Ranking::Hybrid => Settings::Fixed(vec![Setting::Ef(HYBRID_DEPTH)]),
            Ranking::Keyword => Settings::Fixed(vec![Setting::Default]),
        }
    }

    async fn searchers<'a>(&self, searches: &'a Searches<'a>, setting: Setting, count: usize) -> Result<Clients<'a>> {
        // A point stores its prefix, so a prefix must not match the start of another.
        let is_ambiguous =
            |search: &Search<'_>| matches!(search.scope, Scope::Prefix(prefix) if !prefix.ends_with([':', '.']));
        ensure!(!searches.searches.iter().any(is_ambiguous), "the scope `prefix` needs a `:` or `.` in each namespace");

        let encode = |search| Bytes::from(search_body(search, searches.kind, setting).to_string());
        let bodies: Rc<[Bytes]> = searches.searches.iter().map(encode).collect();

        let suffix = if searches.kind.ranking == Ranking::BestPerDocument { "/groups" } else { "" };
        let path = format!("{}/points/query{suffix}", self.collection_path);

        let client =
            || SearchClient { client: self.client.with_new_pool(), path: path.clone(), bodies: bodies.clone() };
        Ok((0..count).map(|_| Box::new(client()) as _).collect())
    }

    async fn writers<'a>(&self, upserts: &'a Upserts<'a>, count: usize) -> Result<Clients<'a>> {
        let client = || UpsertClient {
            client: self.client.with_new_pool(),
            path: format!("{}{UPSERT_PATH}", self.collection_path),
            has_text_index: self.has_text_index,
            upserts,
        };

        Ok((0..count).map(|_| Box::new(client()) as _).collect())
    }

    async fn delete_namespaces(&self, prefix: &str) -> Result<()> {
        let filter = json!({"must": [scope_condition(&Scope::Prefix(prefix))]});
        self.call(Method::POST, "/points/delete?wait=true", &json!({"filter": filter})).await?;

        Ok(())
    }
}
