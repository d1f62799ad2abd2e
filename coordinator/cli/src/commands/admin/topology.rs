//! `atoll shard`, `atoll worker` and `atoll coordinator`: inspect and change the cluster's
//! topology. `atoll group` is in [`super::groups`].

use super::moves::StartMoveArgs;
use super::recover::RecoverArgs;
use super::reshard::{CompactArgs, SplitArgs};
use super::resize::ResizeArgs;
use crate::commands::confirm::Confirmation;
use crate::commands::connection::ConnectionArgs;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, format_table, or_dash, pluralize, yes_no};
use atoll_client::{Client, path};
use atoll_proto::api::admin::{ClusterInfo, ShardInfo, ShardList, WorkerInfo, WorkerList, WorkerMode};
use atoll_proto::{CoordinatorId, GroupName};
use serde::de::IgnoredAny;

/// Subcommands of `atoll shard`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ShardCommand {
    /// List shards with their group, row count, size and contents.
    List {
        /// List only the shards of this group.
        #[arg(long, value_name = "GROUP")]
        group: Option<GroupName>,
    },
    /// Move a shard to another group and wait for the move to finish.
    ///
    /// Searches and writes continue, except for a short write pause when ownership switches to the
    /// target group. Collections cannot be created, changed, reindexed or dropped until then.
    /// Ctrl-C only stops the progress display.
    ///
    /// Example: `atoll shard move 7 --to g2`
    Move(StartMoveArgs),
    /// Give half of a shard to a new shard, and wait for the job to finish.
    ///
    /// A shared shard gives up about half of its namespaces, and a dedicated shard about half of its
    /// keys. Searches and writes continue, except for a short write pause. The job copies both
    /// halves, so the shard's group needs free disk space. Ctrl-C only stops the progress display.
    ///
    /// Shared shards cannot be merged again.
    ///
    /// Example: `atoll shard split 7 --to g4`
    Split(SplitArgs),
    /// Split shards until the cluster has a given number of them.
    ///
    /// Each round splits the shared shards with the most ring points, the largest first. 2 splits
    /// run at a time, and each new shard goes to the group with the fewest shards for its capacity.
    /// The number of shards cannot be reduced.
    ///
    /// After Ctrl-C, the splits in progress finish and no more start. Run the command again to
    /// continue. With --json, it prints the resulting shard list, or the plan of a dry run.
    ///
    /// Example: `atoll shard resize --shards 48 --dry-run`
    Resize(ResizeArgs),
    /// Rewrite a shard to return the disk space of its deleted rows, and wait for the job to finish.
    ///
    /// `atoll shard list` estimates the reclaimable space, and `atoll doctor` names the shards that are
    /// mostly unused. Searches and writes continue, except for a short write pause. The shard's group
    /// needs free disk space for a copy of the remaining rows. Ctrl-C only stops the progress display.
    ///
    /// Example: `atoll shard compact 7`
    Compact(CompactArgs),
}

/// Subcommands of `atoll worker`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum WorkerCommand {
    /// List workers. A worker is a PostgreSQL server and its agent.
    List,
}

/// Subcommands of `atoll coordinator`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CoordinatorCommand {
    /// List coordinators with their Raft roles and addresses.
    List,
    /// Remove a coordinator from the cluster, for example after its disk was lost.
    ///
    /// The removal is permanent. The coordinator may be down, running or the leader. The request is
    /// rejected for the last Raft voter, or if the remaining voters would lack a quorum.
    Remove {
        /// ID of the coordinator (see `atoll coordinator list`).
        id: u64,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Rebuild the catalog from the workers' copies, after the coordinators lost their data or were
    /// restored from a backup.
    ///
    /// Every worker stores the catalog: collections, aliases, API keys, SQL logins and shard placement.
    /// Start the coordinators and all agents as usual, and run this command once on a coordinator's
    /// host. All coordinators then serve the newest copy. No entry is changed, and the command is safe
    /// to repeat.
    ///
    /// The request goes to a coordinator's internal listener (--internal-url), not to --url.
    ///
    /// Example: `atoll coordinator recover --secret-file /etc/atoll/cluster.secret`
    Recover(RecoverArgs),
}

impl ShardCommand {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::List { group } => {
                let query = path::query(&[("group", group.map(String::from))]);
                let response = client.get(&format!("/v1/admin/shards{query}")).await?;
                output.print_response(&response, |list: ShardList| shards_table(&list.shards))
            }
            Self::Move(args) => args.run(client, output).await,
            Self::Split(args) => args.run(client, output).await,
            Self::Resize(args) => args.run(client, output).await,
            Self::Compact(args) => args.run(client, output).await,
        }
    }
}

impl WorkerCommand {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self::List = self;
        let response = client.get("/v1/admin/workers").await?;
        output.print_response(&response, |list: WorkerList| workers_table(&list.workers))
    }
}

impl CoordinatorCommand {
    /// Runs the subcommand. `connection` configures the client for the internal listener.
    pub(crate) async fn run(
        self,
        client: &Client,
        connection: &ConnectionArgs,
        output: &CliOutput,
    ) -> Result<(), CommandError> {
        match self {
            Self::Recover(args) => args.run(connection, output).await,
            Self::List => {
                let response = client.get("/v1/admin/cluster").await?;
                output.print_response(&response, |cluster: ClusterInfo| coordinators_table(&cluster))
            }
            Self::Remove { id, confirmation } => {
                confirmation.prompt_on_terminal(&format!("Permanently remove coordinator {id} from the cluster?"))?;
                let response = client.delete(&format!("/v1/admin/coordinators/{id}")).await?;
                output.print_response(&response, |_: IgnoredAny| {
                    format!("removed coordinator {} from the cluster", CoordinatorId(id))
                })
            }
        }
    }
}

fn shards_table(shards: &[ShardInfo]) -> String {
    let rows = shards.iter().map(|shard| {
        let contents = match &shard.namespace {
            Some(namespace) => format!("namespace {namespace}"),
            None => pluralize(shard.ring_points.unwrap_or(0), "ring point"),
        };
        [
            shard.shard.to_string(),
            shard.group.clone(),
            shard.schema.clone(),
            or_dash(shard.rows),
            or_dash(shard.bytes.map(format_bytes)),
            or_dash(shard.reclaimable_bytes.map(format_bytes)),
            or_dash(shard.move_id),
            contents,
        ]
    });

    format_table(&["SHARD>", "GROUP", "SCHEMA", "ROWS>", "SIZE>", "RECLAIMABLE>", "MOVE>", "HOLDS"], rows)
}

pub(super) fn workers_table(workers: &[WorkerInfo]) -> String {
    let rows = workers.iter().map(|worker| {
        let mode = match worker.mode {
            WorkerMode::Managed => "managed",
            WorkerMode::External => "external",
        };
        [
            worker.worker.clone(),
            worker.group.clone(),
            worker.role.clone(),
            worker.location.host.clone(),
            mode.to_owned(),
            yes_no(worker.up),
            worker.version.clone(),
            worker.postgres.clone(),
            worker.pgvector.clone(),
            or_dash(worker.bytes.map(format_bytes)),
            or_dash(worker.disk_free_bytes.map(format_bytes)),
        ]
    });

    format_table(
        &["WORKER", "GROUP", "ROLE", "HOST", "MODE", "UP", "ATOLL", "POSTGRESQL", "PGVECTOR", "SIZE>", "FREE DISK>"],
        rows,
    )
}

pub(super) fn coordinators_table(cluster: &ClusterInfo) -> String {
    let rows = cluster.coordinators.iter().map(|coordinator| {
        let role = if cluster.leader == Some(coordinator.id) { "leader".to_owned() } else { coordinator.role.clone() };
        [
            coordinator.id.to_string(),
            role,
            yes_no(coordinator.up),
            coordinator.http.clone(),
            coordinator.internal.clone(),
            or_dash(coordinator.version.as_ref()),
        ]
    });

    format_table(&["COORDINATOR>", "ROLE", "UP", "HTTP", "INTERNAL", "ATOLL"], rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn coordinators_table_marks_leader_and_down_nodes() {
        let cluster: ClusterInfo = serde_json::from_value(serde_json::json!({
            "cluster_id":"c","leader":2,"term":3,"applied_index":88,"catalog_version":42,"shard_count":12,
            "initial_groups":3,"served_by":1,"build":"0.1.0","coordinators":[
                {"id":1,"http":"http://a","internal":"http://b","role":"voter","up":true},
                {"id":2,"http":"http://c","internal":"http://d","role":"voter","up":false}]
        }))
        .unwrap();
        let text = coordinators_table(&cluster);
        assert!(text.contains("2  leader  no   http://c  http://d"), "{text}");
    }
}
