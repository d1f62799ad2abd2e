//! Helpers for starting resharding jobs, reading the shard layout, and verifying a job's cleanup.

use crate::api::client::TestClient;
use crate::api::findings;
use crate::cluster::{Cluster, moves, sql};
use crate::support::poll;
use atoll_proto::api::moves::{MoveInfo, MovePhase};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// Long enough for a busy machine, and for a fault to hit while a source holds its write lock.
pub const MAX_WRITE_PAUSE_MS: u32 = 3_000;
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// The findings that report an incomplete job or its leftovers.
const JOB_FINDINGS: [&str; 6] =
    ["move-stuck", "move-cleanup-pending", "orphaned-rows", "shard-emptied", "schema-drift", "stale-schema"];
/// Lists the jobs' records, and the tables that the targets' role may still read.
const LEFTOVERS_SQL: &str = "
    select 'record ' || m::text from atoll.moves m
    union all select 'right to ' || c.oid::regclass::text from pg_class c, aclexplode(c.relacl) a
               where a.grantee = 'atoll_move'::regrole::oid";

/// A POST request that starts a job.
#[derive(Debug, Clone)]
pub struct ReshardRequest {
    pub path: String,
    pub body: Value,
}

/// The location of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ShardPlacement {
    pub shard: u64,
    pub group: String,
    pub schema: String,
    /// The namespace of a dedicated shard.
    pub namespace: Option<String>,
}

impl ReshardRequest {
    /// Creates a request, and adds [`MAX_WRITE_PAUSE_MS`] to its body.
    pub fn new(path: String, mut body: Value) -> Self {
        body["max_write_pause_ms"] = json!(MAX_WRITE_PAUSE_MS);
        Self { path, body }
    }

    /// Splits a shard in half.
    pub fn split(shard: u64) -> Self {
        Self::new(format!("/v1/admin/shards/{shard}/split"), json!({}))
    }

    /// Rewrites a shard on its own group.
    pub fn compact(shard: u64) -> Self {
        Self::new(format!("/v1/admin/shards/{shard}/compact"), json!({}))
    }

    /// Gives a namespace a shard of its own.
    pub fn isolate(namespace: &str) -> Self {
        Self::new(format!("/v1/admin/namespaces/{namespace}/isolate"), json!({}))
    }

    /// Spreads a namespace. 1 shard returns it to its shared shard.
    pub fn spread(namespace: &str, shards: u32) -> Self {
        Self::new(format!("/v1/admin/namespaces/{namespace}/spread"), json!({"shards": shards}))
    }

    /// Sets the new shard's group.
    pub fn to(mut self, group: &str) -> Self {
        self.body["to"] = json!(group);
        self
    }

    /// Starts the job and returns its ID. Retries while the coordinator considers a group unavailable.
    pub async fn start(&self, client: &TestClient) -> u64 {
        let response = poll::until("the job's groups to be available", POLL_TIMEOUT, async || {
            let response = client.post(&self.path, &self.body).await;
            if response.code() == "shard-unavailable" { Err(response.text()) } else { Ok(response) }
        })
        .await;
        response.expect(200).json()["id"].as_u64().expect("a job has an ID")
    }

    /// Starts the job, waits until it is done, and returns its status.
    pub async fn run(&self, client: &TestClient) -> MoveInfo {
        let id = self.start(client).await;
        wait_until_done(client, id).await
    }
}

/// Waits until a job has finished, asserts that it succeeded, and returns its status.
pub async fn wait_until_done(client: &TestClient, id: u64) -> MoveInfo {
    let status = moves::wait_until_finished(client, id).await;
    let job: MoveInfo = serde_json::from_value(status).expect("the API returns a move's status");
    assert!(job.phase == MovePhase::Done && job.error.is_none(), "{job:?}");
    job
}

/// Splits a shared shard onto another group, and returns the new shard. Asserts that the collection's
/// entries are unchanged, and that both halves hold some of them.
pub async fn split_and_compare(client: &TestClient, collection: &str, shard: u64, to: &str) -> u64 {
    let before = sorted_export(client, collection).await;
    assert_ne!(placements(client).await[&shard].group, to);
    ReshardRequest::split(shard).to(to).run(client).await;
    let (created, placement) = placements(client).await.pop_last().expect("the cluster has shards");
    assert_eq!(placement.group, to);
    assert_eq!(sorted_export(client, collection).await, before);
    let mut occupied = Vec::new();
    for entry in &before {
        let namespace = entry["namespace"].as_str().expect("an entry has a namespace");
        occupied.extend(namespace_shards(client, collection, namespace).await);
    }
    assert!(occupied.contains(&shard) && occupied.contains(&created), "a half is empty: {occupied:?}");
    created
}

async fn sorted_export(client: &TestClient, collection: &str) -> Vec<Value> {
    let mut entries = client.export(collection, None).await;
    entries.sort_by_cached_key(|entry| (entry["namespace"].to_string(), entry["key"].to_string()));
    entries
}

/// Returns all shards, by ID.
pub async fn placements(client: &TestClient) -> BTreeMap<u64, ShardPlacement> {
    parse_placements(&client.get("/v1/admin/shards").await.expect(200).json())
}

/// Returns the shards that hold a namespace.
pub async fn namespace_shards(client: &TestClient, collection: &str, namespace: &str) -> Vec<u64> {
    let path = format!("/v1/collections/{collection}/namespaces/{namespace}");
    parse_namespace_shards(&client.get(&path).await.expect(200).json())
}

pub(crate) fn parse_placements(response: &Value) -> BTreeMap<u64, ShardPlacement> {
    let shards = Vec::<ShardPlacement>::deserialize(&response["shards"]).expect("the response lists shards");
    shards.into_iter().map(|placement| (placement.shard, placement)).collect()
}

pub(crate) fn parse_namespace_shards(response: &Value) -> Vec<u64> {
    Vec::deserialize(&response["shards"]).expect("a namespace has shards")
}

/// Changes the value of the only entry with this key in the copies of a paused job.
pub async fn corrupt_copy(cluster: &Cluster, client: &TestClient, collection: &str, key: &str) {
    let shards = placements(client).await;
    let mut changed = 0;
    for worker in cluster.layout().workers {
        let dsn = worker.owner_dsn();
        for schema in sql::rows(&dsn, "select nspname from pg_namespace where nspname ~ '^s[0-9]{4}_g'").await {
            if !shards.values().any(|shard| shard.group == worker.group && shard.schema == schema) {
                let update =
                    format!("update {schema}.{collection} set value = value || '?' where key = '{key}' returning key");
                changed += sql::rows(&dsn, &update).await.len();
            }
        }
    }
    assert_eq!(changed, 1, "the copies must have {key} once");
}

/// Extends [`moves::wait_for_cleanup`] to the jobs' records, table privileges and findings.
pub async fn wait_for_cleanup(cluster: &Cluster, client: &TestClient) {
    moves::wait_for_cleanup(cluster, client).await;
    poll::until("the jobs' records and findings to clear", POLL_TIMEOUT, async || {
        let mut leftovers = Vec::new();
        for worker in cluster.layout().workers {
            // A standby has no usable password, and a server with a long data directory path has no socket.
            leftovers.extend(match sql::try_rows(&worker.socket_dsn(), LEFTOVERS_SQL).await {
                Ok(records) => records,
                Err(_) => sql::try_rows(&worker.owner_dsn(), LEFTOVERS_SQL).await?,
            });
        }
        let findings = findings::list(client).await;
        let is_about_job = |finding: &&Value| JOB_FINDINGS.iter().any(|code| finding["code"] == *code);
        leftovers.extend(findings.iter().filter(is_about_job).map(Value::to_string));
        if leftovers.is_empty() { Ok(()) } else { Err(leftovers.join(", ")) }
    })
    .await;
}
