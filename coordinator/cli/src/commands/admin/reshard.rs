//! `atoll shard split`, `atoll shard compact`, `atoll namespace isolate` and `atoll namespace spread`:
//! each starts one resharding job, and watches it like a move.

use super::moves::JobOptions;
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::{Client, Error, path};
use atoll_proto::api::entry::NamespacePage;
use atoll_proto::api::moves::{CompactRequest, MoveInfo, MoveKind, NewShardRequest, SpreadRequest};
use atoll_proto::{Namespace, ShardId};

/// Arguments of `atoll shard split`.
#[derive(Debug, clap::Args)]
pub(crate) struct SplitArgs {
    /// ID of the shard (see `atoll shard list`).
    shard: u32,
    /// Group of the new shard (default: the active group with the fewest shards for its capacity).
    #[arg(long, value_name = "GROUP")]
    to: Option<String>,
    #[command(flatten)]
    job: JobOptions,
}

/// Arguments of `atoll shard compact`.
#[derive(Debug, clap::Args)]
pub(crate) struct CompactArgs {
    /// ID of the shard (see `atoll shard list`).
    shard: u32,
    #[command(flatten)]
    job: JobOptions,
}

/// Arguments of `atoll namespace isolate`.
#[derive(Debug, clap::Args)]
pub(crate) struct IsolateArgs {
    /// Name of the namespace.
    namespace: Namespace,
    /// Group of the new shard (default: the active group with the fewest shards for its capacity).
    #[arg(long, value_name = "GROUP")]
    to: Option<String>,
    #[command(flatten)]
    job: JobOptions,
}

/// Arguments of `atoll namespace spread`.
#[derive(Debug, clap::Args)]
pub(crate) struct SpreadArgs {
    /// Name of the namespace.
    namespace: Namespace,
    /// Number of shards, up to 32. 1 returns a spread or isolated namespace to its shared shard.
    #[arg(long, value_name = "N")]
    shards: u32,
    #[command(flatten)]
    job: JobOptions,
}

impl SplitArgs {
    /// Starts the split and, unless `--no-wait` is set, watches it until it ends.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let request = NewShardRequest { to: self.to, max_write_pause_ms: self.job.max_write_pause_ms };
        let started = client.split_shard(ShardId(self.shard), &request).await?;
        self.job.follow(&started, client, output).await
    }
}

impl CompactArgs {
    /// Starts the compaction and, unless `--no-wait` is set, watches it until it ends.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let request = CompactRequest { max_write_pause_ms: self.job.max_write_pause_ms };
        let started = client.compact_shard(ShardId(self.shard), &request).await?;
        self.job.follow(&started, client, output).await
    }
}

impl IsolateArgs {
    /// Starts the isolation and, unless `--no-wait` is set, watches it until it ends.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let request = NewShardRequest { to: self.to, max_write_pause_ms: self.job.max_write_pause_ms };
        let started = client.isolate_namespace(&self.namespace, &request).await?;
        warn_if_empty(&self.namespace, &started, client).await;
        self.job.follow(&started, client, output).await
    }
}

impl SpreadArgs {
    /// Starts the job and, unless `--no-wait` is set, watches it until it ends.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let request = SpreadRequest { shards: self.shards, max_write_pause_ms: self.job.max_write_pause_ms };
        let started = client.spread_namespace(&self.namespace, &request).await?;
        warn_if_empty(&self.namespace, &started, client).await;
        self.job.follow(&started, client, output).await
    }
}

/// Warns if a job dedicates shards to a namespace without entries, which may be a misspelled name.
/// A failure to find out is ignored, because the job has already started.
async fn warn_if_empty(namespace: &Namespace, job: &MoveInfo, client: &Client) {
    if job.kind != MoveKind::Merge && matches!(has_entries(namespace, client).await, Ok(false)) {
        print_stderr(format_args!(
            "warning: namespace {namespace} has no entries in any collection; if the name is wrong, run `atoll move \
             cancel {}`, or undo the job with `atoll namespace spread` and `--shards 1`",
            job.id
        ));
    }
}

async fn has_entries(namespace: &Namespace, client: &Client) -> Result<bool, Error> {
    // A name sorts before all other names that start with it.
    let query = path::query(&[("prefix", Some(namespace.to_string())), ("limit", Some("1".to_owned()))]);
    let suffix = format!("/namespaces{query}");

    for collection in client.list_collections().await?.collections {
        let page: NamespacePage = client.get(&path::collection(&collection.name, &suffix)).await?.json()?;
        if page.namespaces.iter().any(|name| name == namespace.as_str()) {
            return Ok(true);
        }
    }

    Ok(false)
}
