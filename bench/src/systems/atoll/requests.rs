//! Sends searches and upserts as the Python client does: with base64 vectors, and with an idempotency key
//! on every write.

use crate::corpus::Entry;
use crate::corpus::attributes::{group_name, start_of_day, team_directory};
use crate::systems::{LoadClient, Setting, http};
use crate::workload::{Filter, Ranking, Scope, Search, SearchKind, Upserts};
use async_trait::async_trait;
use atoll_client::{Client, Method, path};
use atoll_proto::Vector;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::rc::Rc;

pub(super) struct SearchClient {
    pub(super) client: Client,
    pub(super) path: String,
    pub(super) bodies: Rc<[Bytes]>,
}

pub(super) struct UpsertClient<'a> {
    pub(super) client: Client,
    pub(super) collection_path: String,
    pub(super) upserts: &'a Upserts<'a>,
}

#[derive(Deserialize)]
struct SearchResponse {
    hits: Vec<Hit>,
    complete: bool,
}

#[derive(Deserialize)]
struct Hit {
    key: String,
}

#[async_trait(?Send)]
impl LoadClient for SearchClient {
    async fn execute(&mut self, sequence: usize) -> Result<Vec<String>, String> {
        let body = self.bodies[sequence % self.bodies.len()].clone();
        let request = self.client.request(Method::POST, &self.path).serialized_json(body);

        let response: SearchResponse = http::send(request).await?;
        if !response.complete {
            return Err("incomplete".to_owned());
        }

        Ok(response.hits.into_iter().map(|hit| hit.key).collect())
    }
}

#[async_trait(?Send)]
impl LoadClient for UpsertClient<'_> {
    async fn execute(&mut self, _: usize) -> Result<Vec<String>, String> {
        let entry = self.upserts.next_entry();
        let namespace = path::percent_encode(&entry.namespace);
        let path = format!("{}/namespaces/{namespace}/entries/{}", self.collection_path, entry.key);

        let request = self.client.request(Method::PUT, &path).json(&entry_body(entry));
        let request = request.header("idempotency-key", format!("{:032x}", rand::random::<u128>()));
        let IgnoredAny = http::send(request).await?;

        Ok(Vec::new())
    }
}

/// Returns the body of a search that bypasses the result cache.
pub(super) fn search_body(search: &Search<'_>, kind: SearchKind, setting: Setting) -> Value {
    let mut body = json!({"k": kind.k, "cache": "bypass"});

    match &search.scope {
        Scope::One(namespace) => body["namespaces"] = json!([namespace]),
        Scope::List(namespaces) => body["namespaces"] = json!(namespaces),
        Scope::Prefix(prefix) => body["prefix"] = json!(prefix),
        Scope::All => body["all"] = json!(true),
    }

    match kind.ranking {
        Ranking::Vector => {}
        Ranking::BestPerDocument => body["group_by"] = json!("metadata.doc"),
        Ranking::Keyword => body["mode"] = json!("keyword"),
        Ranking::Hybrid => body["mode"] = json!("hybrid"),
    }

    match setting {
        Setting::Default => {}
        Setting::Profile(profile) => body["profile"] = json!(profile),
        Setting::Ef(ef) => body["ef"] = json!(ef),
        Setting::Exact => body["exact"] = json!(true),
    }

    if kind.ranking != Ranking::Keyword {
        body["vector"] = encode_vector(search.query.vector.to_vec());
    }
    if matches!(kind.ranking, Ranking::Keyword | Ranking::Hybrid) {
        body["text"] = json!(search.query.words.join(" "));
    }
    if let Some(filter) = kind.filter {
        body["filter"] = json!({"must": [filter_clause(filter)]});
    }

    body
}

/// Returns an entry without its namespace and key.
pub(super) fn entry_body(Entry { text, attributes, vector, .. }: Entry) -> Value {
    json!({"value": text, "metadata": attributes.to_json(), "vector": encode_vector(vector)})
}

fn filter_clause(filter: Filter) -> Value {
    let mut clause = match filter {
        Filter::Equals(_, value) => json!({"eq": value}),
        Filter::Between(_, min, max) => json!({"range": {"gte": min, "lte": max}}),
        Filter::PublishedSince { day } => json!({"range": {"gte": start_of_day(day).to_string()}}),
        Filter::NotArchived => json!({"ne": true}),
        Filter::InTeam(team) => json!({"prefix": team_directory(team)}),
        Filter::ReadableBy { groups } => json!({"any": (0..groups).map(group_name).collect::<Vec<_>>()}),
    };

    clause["field"] = json!(format!("metadata.{}", filter.field()));
    clause
}

/// A vector that Atoll does not accept gets a null `b64`, so that the request fails.
fn encode_vector(vector: Vec<f32>) -> Value {
    json!({"b64": Vector::new(vector).ok().map(|vector| vector.to_b64())})
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::corpus::Query;
    use crate::workload::UpsertKind;
    use atoll_client::testing::FakeCoordinator;

    #[tokio::test]
    async fn failures_and_incomplete_results_are_reported_by_code() {
        let fake = FakeCoordinator::with_responses(vec![
            (200, r#"{"hits":[{"key":"7"}],"complete":true}"#),
            (200, r#"{"hits":[{"key":"7"}],"complete":false}"#),
            (429, r#"{"code":"overloaded"}"#),
            (500, "oops"),
        ])
        .await;
        let mut client =
            SearchClient { client: fake.client(), path: "/v1/x".to_owned(), bodies: [Bytes::from("{}")].into() };

        assert_eq!(client.execute(0).await.unwrap(), ["7"]);
        for code in ["incomplete", "overloaded", "status-500"] {
            assert_eq!(client.execute(0).await.unwrap_err(), code);
        }
    }

    #[tokio::test]
    async fn each_upsert_has_its_own_idempotency_key() {
        let fake = FakeCoordinator::with_responses(vec![(200, "{}"), (200, "{}")]).await;
        let queries = [Query { namespace: String::new(), words: Vec::new(), vector: vec![1.0].into() }];
        let upserts = Upserts::new(UpsertKind::Insert, "bench:", &queries);
        let mut client = UpsertClient { client: fake.client(), collection_path: "/v1/x".to_owned(), upserts: &upserts };

        client.execute(0).await.unwrap();
        client.execute(0).await.unwrap();

        let key =
            |request: &str| request.lines().find(|line| line.starts_with("idempotency-key: ")).unwrap().to_owned();
        let first = fake.next_request().await;
        let second = fake.next_request().await;
        assert_ne!(key(&first), key(&second));
    }
}
