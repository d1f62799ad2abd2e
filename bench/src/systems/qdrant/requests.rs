//! Sends searches and upserts to Qdrant's REST API.
//!
//! Qdrant has no prefix condition. So a point's payload also has its namespace's `prefix` and its path's
//! `directory`, as an application would store them.

use crate::corpus::Entry;
use crate::corpus::attributes::{group_name, start_of_day, team_directory};
use crate::systems::{HYBRID_DEPTH, LoadClient, Setting, http};
use crate::workload::{Filter, Ranking, Scope, Search, SearchKind, Upserts, prefix_of};
use async_trait::async_trait;
use atoll_client::{Client, Method};
use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::rc::Rc;
use xxhash_rust::xxh3::xxh3_64;

/// A search ranks this many times `k` quantized candidates by their original vectors.
const OVERSAMPLING: f64 = 2.0;

pub(super) struct SearchClient {
    pub(super) client: Client,
    pub(super) path: String,
    pub(super) bodies: Rc<[Bytes]>,
}

pub(super) struct UpsertClient<'a> {
    pub(super) client: Client,
    pub(super) path: String,
    pub(super) has_text_index: bool,
    pub(super) upserts: &'a Upserts<'a>,
}

/// The body of an upsert. Unlike a JSON value, it prints each element of a vector with the digits of an `f32`.
#[derive(Serialize)]
pub(super) struct NewPoints {
    points: Vec<NewPoint>,
}

#[derive(Serialize)]
struct NewPoint {
    id: u64,
    vector: NamedVectors,
    payload: Value,
}

#[derive(Serialize)]
struct NamedVectors {
    dense: Vec<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<Value>,
}

#[derive(Deserialize)]
struct SearchResponse {
    result: SearchResult,
}

/// Has either points or groups.
#[derive(Deserialize)]
struct SearchResult {
    #[serde(default, alias = "hits")]
    points: Vec<Hit>,
    #[serde(default)]
    groups: Vec<SearchResult>,
}

#[derive(Deserialize)]
struct Hit {
    payload: HitPayload,
}

#[derive(Deserialize)]
struct HitPayload {
    key: String,
}

#[async_trait(?Send)]
impl LoadClient for SearchClient {
    async fn execute(&mut self, sequence: usize) -> Result<Vec<String>, String> {
        let body = self.bodies[sequence % self.bodies.len()].clone();
        let request = self.client.request(Method::POST, &self.path).serialized_json(body);

        let SearchResponse { result } = http::send(request).await?;
        let grouped_hits = result.groups.into_iter().flat_map(|group| group.points);

        Ok(result.points.into_iter().chain(grouped_hits).map(|hit| hit.payload.key).collect())
    }
}

#[async_trait(?Send)]
impl LoadClient for UpsertClient<'_> {
    async fn execute(&mut self, _: usize) -> Result<Vec<String>, String> {
        let points = NewPoints::new([self.upserts.next_entry()], self.has_text_index);
        let IgnoredAny = http::send(self.client.request(Method::PUT, &self.path).json(&points)).await?;

        Ok(Vec::new())
    }
}

impl NewPoints {
    pub(super) fn new(entries: impl IntoIterator<Item = Entry>, has_text_index: bool) -> Self {
        let point = |Entry { namespace, key, text, attributes, vector }| {
            let id = xxh3_64(format!("{namespace}\0{key}").as_bytes());
            let vector = NamedVectors { dense: vector, text: has_text_index.then(|| bm25_document(&text)) };

            let mut payload = attributes.to_json();
            payload["directory"] = json!(team_directory(attributes.team()));
            payload["prefix"] = json!(prefix_of(&namespace));
            payload["namespace"] = json!(namespace);
            payload["key"] = json!(key);
            payload["value"] = json!(text);

            NewPoint { id, vector, payload }
        };

        Self { points: entries.into_iter().map(point).collect() }
    }
}

pub(super) fn search_body(search: &Search<'_>, kind: SearchKind, setting: Setting) -> Value {
    let conditions: Vec<Value> =
        scope_condition(&search.scope).into_iter().chain(kind.filter.map(filter_condition)).collect();
    let filter = (!conditions.is_empty()).then(|| json!({"must": conditions}));

    let quantization = json!({"rescore": true, "oversampling": OVERSAMPLING});
    let params = match setting {
        Setting::Ef(ef) => json!({"hnsw_ef": ef, "quantization": quantization}),
        Setting::Exact => json!({"exact": true}),
        Setting::Default | Setting::Profile(_) => json!({"quantization": quantization}),
    };

    // The shortest digits of an `f32` are faster to parse than those of the `f64` with the same value.
    let vector: Vec<f64> = search.query.vector.iter().filter_map(|value| value.to_string().parse().ok()).collect();
    let text = bm25_document(&search.query.words.join(" "));

    let nearest =
        |limit| json!({"query": vector, "using": "dense", "filter": filter, "params": params, "limit": limit});
    let best_matches = |limit| json!({"query": text, "using": "text", "filter": filter, "limit": limit});

    let mut body = match kind.ranking {
        Ranking::Vector | Ranking::BestPerDocument => nearest(kind.k),
        Ranking::Keyword => best_matches(kind.k),
        Ranking::Hybrid => {
            let rankings = [nearest(HYBRID_DEPTH), best_matches(HYBRID_DEPTH)];
            json!({"prefetch": rankings, "query": {"fusion": "rrf"}, "limit": kind.k})
        }
    };

    if kind.ranking == Ranking::BestPerDocument {
        body["group_by"] = json!("doc");
        body["group_size"] = json!(1);
    }
    body["with_payload"] = json!(true);

    body
}

pub(super) fn scope_condition(scope: &Scope<'_>) -> Option<Value> {
    match scope {
        Scope::One(namespace) => Some(json!({"key": "namespace", "match": {"value": namespace}})),
        Scope::List(namespaces) => Some(json!({"key": "namespace", "match": {"any": namespaces}})),
        Scope::Prefix(prefix) => Some(json!({"key": "prefix", "match": {"value": prefix}})),
        Scope::All => None,
    }
}

fn filter_condition(filter: Filter) -> Value {
    let key = filter.field();

    match filter {
        Filter::Equals(_, value) => json!({"key": key, "match": {"value": value}}),
        Filter::Between(_, min, max) => json!({"key": key, "range": {"gte": min, "lte": max}}),
        Filter::PublishedSince { day } => json!({"key": key, "range": {"gte": start_of_day(day).to_string()}}),
        Filter::NotArchived => json!({"key": key, "match": {"value": false}}),
        Filter::InTeam(team) => json!({"key": "directory", "match": {"value": team_directory(team)}}),
        Filter::ReadableBy { groups } => {
            json!({"key": key, "match": {"any": (0..groups).map(group_name).collect::<Vec<_>>()}})
        }
    }
}

/// Returns a text that the server converts into a sparse vector.
fn bm25_document(text: &str) -> Value {
    json!({"text": text, "model": "qdrant/bm25"})
}
