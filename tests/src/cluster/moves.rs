//! Helpers for starting shard moves, waiting for their progress, and verifying their cleanup.

use crate::api::client::TestClient;
use crate::cluster::{Cluster, sql};
use crate::support::poll;
use serde_json::{Value, json};
use std::time::Duration;

const MOVE_TIMEOUT: Duration = Duration::from_secs(180);

/// Lists the objects and privileges that a move creates on a server and must remove again.
const LEFTOVERS_SQL: &str = "
    select 'schema ' || nspname from pg_namespace where nspname like 'retired%'
    union all select 'right to ' || nspname from pg_namespace
               where nspname ~ '^(atoll|s[0-9]{4}_)' and has_schema_privilege('atoll_move', oid, 'usage')
    union all select 'table ' || c.relname from pg_class c join pg_namespace n on n.oid = c.relnamespace
               where n.nspname = 'atoll' and c.relname ~ '^(move_|.*_[0-9]+$)'";

/// Returns the shard that holds a namespace, and the group that owns the shard.
pub async fn shard_of(client: &TestClient, collection: &str, namespace: &str) -> (u64, String) {
    let info = client.get(&format!("/v1/collections/{collection}/namespaces/{namespace}")).await.expect(200).json();
    let group = info["group"].as_str().expect("a namespace has a group").to_owned();
    (info["shard"].as_u64().expect("a namespace has a shard"), group)
}

/// Starts a move and returns its ID. Retries until the coordinator considers both the source and
/// the target available.
pub async fn start(client: &TestClient, shard: u64, target_group: &str) -> u64 {
    let response = poll::until("the source and the target to be available", Duration::from_secs(30), async || {
        let response = client.post("/v1/admin/moves", &json!({"shard": shard, "to": target_group})).await;
        if response.status == 503 && response.code() == "shard-unavailable" {
            Err(response.text())
        } else {
            Ok(response)
        }
    })
    .await;
    response.expect(200).json()["id"].as_u64().expect("a move has an ID")
}

/// Waits until a move is done, cancelled or failed, and returns its final status.
pub async fn wait_until_finished(client: &TestClient, id: u64) -> Value {
    poll::until("the move to finish", MOVE_TIMEOUT, async || {
        let response = client.get(&format!("/v1/admin/moves/{id}")).await;
        let body = response.text();
        let finished = response.status == 200
            && ["done", "cancelled", "failed"].iter().any(|phase| response.json()["phase"] == **phase);
        if finished { Ok(response.json()) } else { Err(body) }
    })
    .await
}

/// Waits until a move is in one of `phases`, and returns its status. Polling can miss a short
/// phase, so callers should also list the phases that follow it.
pub async fn wait_for_phase(client: &TestClient, id: u64, phases: &[&str]) -> Value {
    poll::until("the move to reach the phase", MOVE_TIMEOUT, async || {
        let response = client.get(&format!("/v1/admin/moves/{id}")).await;
        let body = response.text();
        let reached = response.status == 200 && phases.iter().any(|phase| response.json()["phase"] == **phase);
        if reached { Ok(response.json()) } else { Err(body) }
    })
    .await
}

/// Waits until a process is paused at `failpoint`. The test must have enabled it by creating a file
/// of that name in the cluster's failpoint directory.
pub async fn wait_for_failpoint(cluster: &Cluster, failpoint: &str, timeout: Duration) {
    let marker_file = cluster.failpoint_dir().join(format!("{failpoint}.reached"));
    poll::until(&format!("a process to reach the failpoint {failpoint}"), timeout, async || {
        marker_file.metadata().map(drop).map_err(|error| error.to_string())
    })
    .await;
}

/// Waits until each server has exactly the shard schemas that its group owns, and no objects left
/// over from moves.
pub async fn wait_for_cleanup(cluster: &Cluster, client: &TestClient) {
    poll::until("moves to be cleaned up", Duration::from_secs(60), async || {
        let shards = client.get("/v1/admin/shards").await.expect(200).json();
        for worker in cluster.layout().workers {
            let mut leftovers = sql::try_rows(&worker.dsn, LEFTOVERS_SQL).await?;
            let schemas_sql = "select nspname from pg_namespace where nspname ~ '^s[0-9]{4}_g'";
            let mut actual = sql::try_rows(&worker.dsn, schemas_sql).await?;
            let all_shards = shards["shards"].as_array().into_iter().flatten();
            let owned_shards = all_shards.filter(|shard| shard["group"] == worker.group.as_str());
            let mut expected: Vec<String> =
                owned_shards.filter_map(|shard| Some(shard["schema"].as_str()?.to_owned())).collect();
            actual.sort();
            expected.sort();
            if actual != expected {
                leftovers.push(format!("schemas {actual:?} instead of {expected:?}"));
            }
            if !leftovers.is_empty() {
                return Err(format!("{}: {leftovers:?}", worker.name));
            }
        }
        Ok(())
    })
    .await;
}
