//! `atoll status`: prints an overview of the cluster.

use super::groups::groups_table;
use super::moves::{active_jobs, describe_job, progress_line};
use super::topology::{coordinators_table, workers_table};
use crate::commands::data::index_status::status_lines;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, or_dash, pluralize, print_stderr};
use atoll_client::{Client, Method};
use atoll_proto::api::admin::{ClusterInfo, GroupList, IndexBuildList, ReadinessResponse, ShardList, WorkerList};
use atoll_proto::api::collection::CollectionList;
use atoll_proto::api::moves::MoveInfo;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The responses of the coordinator's status endpoints.
pub(crate) struct ClusterOverview {
    /// `GET /v1/admin/cluster`.
    pub(crate) cluster: ClusterInfo,
    /// `GET /v1/admin/workers`.
    pub(super) workers: WorkerList,
    /// `GET /v1/admin/groups`.
    pub(crate) groups: GroupList,
    /// `GET /v1/admin/shards`.
    pub(crate) shards: ShardList,
    /// `GET /v1/collections`.
    pub(crate) collections: CollectionList,
    /// `GET /v1/admin/builds`.
    pub(crate) builds: IndexBuildList,
    /// The jobs in progress, from `GET /v1/admin/moves`.
    moves: Vec<MoveInfo>,
    /// `GET /readyz`.
    pub(super) readiness: ReadinessResponse,
    /// The raw responses, combined into one object for `--json`.
    json: Value,
}

impl ClusterOverview {
    /// Queries each endpoint in turn.
    pub(super) async fn fetch(client: &Client) -> Result<Self, CommandError> {
        let cluster = client.get("/v1/admin/cluster").await?;
        let workers = client.get("/v1/admin/workers").await?;
        let groups = client.get("/v1/admin/groups").await?;
        let shards = client.get("/v1/admin/shards").await?;
        let collections = client.get("/v1/collections").await?;
        let builds = client.get("/v1/admin/builds").await?;
        let moves = active_jobs(client).await?;
        // A cluster that is not ready responds with an error status, but still lists the reasons.
        let readiness = client.request(Method::GET, "/readyz").send_unchecked().await?;

        let json = json!({
            "cluster": cluster.json::<Value>()?,
            "workers": workers.json::<Value>()?["workers"],
            "groups": groups.json::<Value>()?["groups"],
            "shards": shards.json::<Value>()?["shards"],
            "collections": collections.json::<Value>()?["collections"],
            "builds": builds.json::<Value>()?["builds"],
            "moves": moves,
            "readiness": readiness.json::<Value>()?,
        });

        Ok(Self {
            json,
            cluster: cluster.json()?,
            workers: workers.json()?,
            groups: groups.json()?,
            shards: shards.json()?,
            collections: collections.json()?,
            builds: builds.json()?,
            moves,
            readiness: readiness.json()?,
        })
    }
}

/// Prints the overview. Succeeds even if the cluster is not ready: `atoll doctor` is the command
/// that fails on problems.
pub(crate) async fn run(client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let overview = ClusterOverview::fetch(client).await?;
    if output.json {
        return output.print_line(&overview.json);
    }

    let ClusterOverview { cluster, workers, groups, shards, collections, builds, moves, readiness, json: _ } = overview;
    print_cluster(&cluster, client, output)?;
    print_shards(&cluster, &shards, output)?;

    for (index, job) in moves.iter().enumerate() {
        let title = if index == 0 { "moves" } else { "" };
        output.print_line(format_args!("{title:14}{}: {}: {}", job.id, describe_job(job), progress_line(job)))?;
    }
    for (index, line) in status_lines(&collections.collections, &builds.builds).iter().enumerate() {
        let title = if index == 0 { "indexes" } else { "" };
        output.print_line(format_args!("{title:14}{line}"))?;
    }

    let verdict = match (readiness.ready, readiness.reasons.is_empty()) {
        (true, true) => "yes",
        (true, false) => "partly",
        (false, _) => "no",
    };
    output.print_line(format_args!("ready         {verdict}"))?;
    for reason in &readiness.reasons {
        output.print_line(format_args!("              {reason}"))?;
    }

    output.print_line(format_args!("\n{}", coordinators_table(&cluster)))?;
    output.print_line(format_args!("\n{}", groups_table(&groups.groups)))?;
    output.print_line(format_args!("\n{}", workers_table(&workers.workers)))?;

    if !readiness.reasons.is_empty() {
        print_stderr("\nrun `atoll doctor` for a diagnosis and suggested fixes");
    }
    Ok(())
}

fn print_cluster(cluster: &ClusterInfo, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let ClusterInfo { cluster_id, served_by, build, leader, term, catalog_version, .. } = cluster;
    let leader = or_dash(*leader);

    output.print_line(format_args!("cluster       {}", or_dash(cluster_id.as_ref())))?;
    output.print_line(format_args!("served by     coordinator {served_by} ({build}) at {}", client.url()))?;
    output.print_line(format_args!("leader        {leader} (term {term}, catalog version {catalog_version})"))
}

fn print_shards(cluster: &ClusterInfo, list: &ShardList, output: &CliOutput) -> Result<(), CommandError> {
    let shards = &list.shards;
    let placed = shards.len();
    let total = pluralize(cluster.shard_count, "shard");
    let rows = pluralize(shards.iter().filter_map(|shard| shard.rows).sum::<u64>(), "row");
    let size = format_bytes(shards.iter().filter_map(|shard| shard.bytes).sum());

    // Without this note, the rows of uncounted shards would appear to be lost.
    let uncounted_note = match shards.iter().filter(|shard| shard.rows.is_none()).count() {
        0 => String::new(),
        uncounted => format!(" ({} not counted yet)", pluralize(uncounted as u64, "shard")),
    };
    output.print_line(format_args!("shards        {placed} of {total} placed, {rows}, {size}{uncounted_note}"))?;

    let dedicated: Vec<_> = shards.iter().filter_map(|shard| shard.namespace.as_ref()).collect();
    if !dedicated.is_empty() {
        let namespaces: BTreeSet<&str> = dedicated.iter().map(|namespace| namespace.as_str()).collect();
        let namespaces = pluralize(namespaces.len() as u64, "namespace");
        output.print_line(format_args!("{:14}{} dedicated to {namespaces}", "", dedicated.len()))?;
    }

    Ok(())
}
