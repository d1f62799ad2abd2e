//! Atoll, accessed through its public HTTP API, with default settings.

mod requests;

use super::{Clients, ImportTime, OPERATION_TIMEOUT, Setting, Settings, System, import_batches};
use crate::corpus::{Corpus, Entry};
use crate::workload::{Ranking, Scenario, SearchKind, Searches, Upserts};
use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use atoll_client::{Client, ClientBuilder, Method, path};
use atoll_proto::CollectionName;
use atoll_proto::api::entry::NamespacePage;
use atoll_proto::api::search::SearchProfile;
use atoll_proto::types::limits;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use requests::{SearchClient, UpsertClient, entry_body, search_body};
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The limit on waiting for indexes whose status does not change.
const INDEX_STALL_TIMEOUT: Duration = Duration::from_mins(30);
const CONCURRENT_DELETES: usize = 4;

/// One collection of a running cluster.
pub(crate) struct Atoll {
    client: Client,
    collection: CollectionName,
    /// False for a user's collection, which is never created, dropped or changed in its settings.
    owns_collection: bool,
    has_text_index: bool,
}

impl Atoll {
    /// Uses the user's `collection`, or else the benchmark's own collection for the corpus.
    pub(crate) fn new(
        client: ClientBuilder,
        collection: Option<CollectionName>,
        corpus: &Corpus,
        has_text_index: bool,
    ) -> Result<Self> {
        Ok(Self {
            client: client.timeout(OPERATION_TIMEOUT).build()?,
            owns_collection: collection.is_none(),
            collection: collection.unwrap_or(CollectionName::parse(&corpus.table_name())?),
            has_text_index,
        })
    }

    fn path(&self, suffix: &str) -> String {
        path::collection(&self.collection, suffix)
    }

    async fn get(&self, path: &str) -> Result<Value> {
        Ok(self.client.get(path).await?.json()?)
    }

    /// Returns the number of entries, or `None` if the collection does not exist.
    async fn count_entries(&self) -> Result<Option<usize>> {
        let collections = self.client.list_collections().await?.collections;
        if !collections.iter().any(|collection| collection.name == self.collection) {
            return Ok(None);
        }

        let response: Value = self.client.post(&self.path("/entries/count"), &json!({"all": true})).await?.json()?;
        Ok(Some(response["count"].as_u64().context("the response has no count")? as usize))
    }

    /// Creates the collection, or adds or removes its text index.
    async fn configure_collection(&self, corpus: &Corpus) -> Result<()> {
        let text_index = self.has_text_index.then(|| json!({"language": "english"}));
        let settings = json!({"dimensions": corpus.vectors.dimensions, "text_index": text_index});

        self.client.put(&self.path(""), &settings).await?;
        Ok(())
    }

    async fn import_batch(&self, entries: Vec<Entry>) -> Result<()> {
        let count = entries.len();

        let mut lines = Vec::new();
        for entry in entries {
            let namespace = json!(entry.namespace);
            let key = json!(entry.key);

            let mut line = entry_body(entry);
            line["namespace"] = namespace;
            line["key"] = key;
            serde_json::to_writer(&mut lines, &line)?;
            lines.push(b'\n');
        }

        let request = self.client.request(Method::POST, &self.path("/import"));
        let request = request.header("content-type", "application/x-ndjson").body(lines.into());
        let response = request.stream().await?.collect().await?;

        let summary: Value = serde_json::from_str(response.text().lines().last().unwrap_or_default())?;
        ensure!(summary["done"] == true && summary["written"] == count, "the import failed: {summary}");
        Ok(())
    }

    /// Waits until the indexes are ready, and the vector index has at least `entries`.
    async fn wait_for_indexes(&self, entries: usize) -> Result<()> {
        let mut previous = Value::Null;
        let mut changed_at = Instant::now();

        loop {
            let info = self.get(&self.path("")).await?;
            let status = json!([info["index_status"], info["text_index_status"]]);

            let is_ready = |status: &Value| status.is_null() || status["state"] == "ready";
            let has_entries = status[0]["indexed_entries"].as_u64().is_none_or(|indexed| indexed >= entries as u64);
            if is_ready(&status[0]) && is_ready(&status[1]) && has_entries {
                return Ok(());
            }

            if status != previous {
                previous = status;
                changed_at = Instant::now();
            } else if changed_at.elapsed() > INDEX_STALL_TIMEOUT {
                bail!("the indexes are not ready: {status}; run `atoll doctor`");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[async_trait(?Send)]
impl System for Atoll {
    fn name(&self) -> &'static str {
        "Atoll"
    }

    async fn describe(&self) -> Result<Value> {
        let cluster = self.get("/v1/admin/cluster").await?;
        let collection = self.get(&self.path("")).await?;

        Ok(json!({"version": cluster["build"], "shards": cluster["shard_count"], "collection": collection}))
    }

    async fn import(&self, corpus: &Corpus) -> Result<Option<ImportTime>> {
        if !self.owns_collection {
            self.wait_for_indexes(0).await?;
            return Ok(None);
        }

        match self.count_entries().await? {
            Some(entries) if entries == corpus.rows.len() => {
                self.configure_collection(corpus).await?;
                self.wait_for_indexes(entries).await?;
                return Ok(None);
            }
            Some(_) => {
                self.client.drop_collection(&self.collection).await?;
            }
            None => {}
        }
        self.configure_collection(corpus).await?;

        let started = Instant::now();
        import_batches(corpus, async |entries| self.import_batch(entries).await).await?;
        let load_seconds = started.elapsed().as_secs_f64();

        self.wait_for_indexes(corpus.rows.len()).await?;
        Ok(Some(ImportTime { load_seconds, total_seconds: started.elapsed().as_secs_f64() }))
    }

    async fn prepare(&self, _: Scenario) -> Result<()> {
        Ok(())
    }

    fn settings(&self, kind: SearchKind) -> Settings {
        if kind.ranking == Ranking::Keyword {
            return Settings::Fixed(vec![Setting::Default]);
        }

        // The default is `balanced`, but it would switch to `speed` under overload.
        let profiles = [SearchProfile::Balanced, SearchProfile::Speed, SearchProfile::Accuracy];
        Settings::Fixed(profiles.map(Setting::Profile).to_vec())
    }

    async fn searchers<'a>(&self, searches: &'a Searches<'a>, setting: Setting, count: usize) -> Result<Clients<'a>> {
        let encode = |search| Bytes::from(search_body(search, searches.kind, setting).to_string());
        let bodies: Rc<[Bytes]> = searches.searches.iter().map(encode).collect();

        let client =
            || SearchClient { client: self.client.with_new_pool(), path: self.path("/search"), bodies: bodies.clone() };
        Ok((0..count).map(|_| Box::new(client()) as _).collect())
    }

    async fn writers<'a>(&self, upserts: &'a Upserts<'a>, count: usize) -> Result<Clients<'a>> {
        let client = || UpsertClient { client: self.client.with_new_pool(), collection_path: self.path(""), upserts };

        Ok((0..count).map(|_| Box::new(client()) as _).collect())
    }

    async fn delete_namespaces(&self, prefix: &str) -> Result<()> {
        let limit = limits::MAX_PAGE_ENTRIES.to_string();
        let query = path::query(&[("prefix", Some(prefix.to_owned())), ("limit", Some(limit))]);
        let delete = async |namespace: String| {
            self.client.delete_namespace(&self.collection, &namespace.parse()?, |_| {}).await?;
            anyhow::Ok(())
        };

        loop {
            let page: NamespacePage = self.client.get(&self.path(&format!("/namespaces{query}"))).await?.json()?;
            if page.namespaces.is_empty() {
                return Ok(());
            }

            stream::iter(page.namespaces).map(&delete).buffer_unordered(CONCURRENT_DELETES).try_collect::<()>().await?;
        }
    }
}
