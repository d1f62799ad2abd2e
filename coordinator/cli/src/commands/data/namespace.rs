//! `atoll namespace`: lists, shows, locates and deletes the namespaces of a collection, and
//! isolates and spreads them.

use crate::commands::CollectionSelector;
use crate::commands::admin::reshard::{IsolateArgs, SpreadArgs};
use crate::commands::confirm::Confirmation;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_entry_count, format_table, or_dash, pluralize, print_stderr};
use atoll_client::{Client, path};
use atoll_proto::Namespace;
use atoll_proto::api::admin::ShardList;
use atoll_proto::api::entry::{NamespaceInfo, NamespacePage};
use atoll_proto::types::limits;
use serde_json::json;

/// Subcommands of `atoll namespace`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum NamespaceCommand {
    /// List the namespaces that contain entries, with their entry counts.
    List(ListNamespacesArgs),
    /// Show a namespace's entry count, shards, group and PostgreSQL schema.
    Show(NamespaceArgs),
    /// Show a namespace's shards, even if the namespace is empty or its worker is down.
    ///
    /// The shards are the same in every collection, except that reference collections have none.
    Locate(NamespaceArgs),
    /// Give a namespace a shard of its own, and wait for the job to finish.
    ///
    /// The job applies to all hash-distributed collections. Searches and writes continue, except for
    /// a short write pause. The job also copies the rest of the namespace's current shard, so that
    /// shard's group needs free disk space. Ctrl-C only stops the progress display.
    ///
    /// To undo it, run `atoll namespace spread` with `--shards 1`.
    ///
    /// Example: `atoll namespace isolate acme --to g4`
    Isolate(IsolateArgs),
    /// Distribute a namespace over several shards by key, and wait for the job to finish.
    ///
    /// The job applies to all hash-distributed collections, and places the shards on different
    /// groups if possible. Searches and writes continue, except for a short write pause. Ctrl-C only
    /// stops the progress display.
    ///
    /// Afterwards, the namespace's batches, updates and deletes are atomic only per shard.
    ///
    /// Example: `atoll namespace spread acme --shards 4`
    Spread(SpreadArgs),
    /// Permanently delete a namespace's entries from one collection.
    Delete {
        #[command(flatten)]
        args: NamespaceArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Arguments of `atoll namespace list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListNamespacesArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// List only namespaces that start with this prefix.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// List at most N namespaces (default: all). With --json, print a single page of at most N, up
    /// to 1000.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Continue from the `next_cursor` of a previous --json page.
    #[arg(long, value_name = "CURSOR")]
    cursor: Option<String>,
    /// Print only the names, one per line. This is faster, because no entries are counted.
    #[arg(long)]
    no_counts: bool,
}

/// Arguments of the subcommands that operate on one namespace.
#[derive(Debug, clap::Args)]
pub(crate) struct NamespaceArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// Name of the namespace.
    namespace: Namespace,
}

impl NamespaceCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::List(args) => list(args, client, output).await,
            Self::Show(args) => show(&args, client, output).await,
            Self::Locate(args) => locate(&args, client, output).await,
            Self::Isolate(args) => args.run(client, output).await,
            Self::Spread(args) => args.run(client, output).await,
            Self::Delete { args, confirmation } => {
                confirmation.prompt_on_terminal(&format!(
                    "Permanently delete all entries of namespace {} from collection {}?",
                    args.namespace, args.collection.collection
                ))?;

                delete(&args, client, output).await
            }
        }
    }
}

async fn delete(args: &NamespaceArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let report_progress = |deleted| print_stderr(format_args!("{deleted} entries deleted so far"));
    let response = client.delete_namespace(&args.collection.collection, &args.namespace, report_progress).await?;
    if output.json {
        return output.print_line(json!(response));
    }

    output.print_line(format!("{} of namespace {} deleted", format_entry_count(response.deleted), args.namespace))
}

async fn list(args: ListNamespacesArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let mut remaining = args.limit;
    let mut cursor = args.cursor;
    let mut total = 0_u64;
    let mut rows = Vec::new();

    loop {
        let page_size = remaining.map_or(limits::MAX_PAGE_ENTRIES, |remaining| remaining.min(limits::MAX_PAGE_ENTRIES));
        let query = path::query(&[
            ("prefix", args.prefix.clone()),
            ("limit", Some(page_size.to_string())),
            ("cursor", cursor.clone()),
            ("counts", (!args.no_counts).then(|| "true".to_owned())),
        ]);
        let request_path = path::collection(&args.collection.collection, &format!("/namespaces{query}"));
        let response = client.get(&request_path).await?;
        if output.json {
            return output.print_line(response.text().trim_end());
        }

        let page: NamespacePage = response.json()?;
        for namespace in &page.namespaces {
            match &page.counts {
                Some(counts) => rows.push([namespace.clone(), or_dash(counts.get(namespace))]),
                None => output.print_line_strict(namespace)?,
            }
        }

        let received = page.namespaces.len() as u32;
        total += u64::from(received);
        remaining = remaining.map(|remaining| remaining.saturating_sub(received));
        cursor = page.next_cursor;
        // Also stop at an empty page, so that a cursor that never advances cannot cause an endless
        // loop.
        if cursor.is_none() || remaining == Some(0) || received == 0 {
            break;
        }
    }

    if !rows.is_empty() {
        output.print_line_strict(format_table(&["NAMESPACE", "ENTRIES>"], rows))?;
    }

    let more = if cursor.is_some() && remaining == Some(0) { "; more exist, so raise or omit --limit" } else { "" };
    print_stderr(format_args!("{}{more}", pluralize(total, "namespace")));
    Ok(())
}

async fn show(args: &NamespaceArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let response = client.get(&path::namespace(&args.collection.collection, &args.namespace)).await?;
    output.print_response(&response, |info: NamespaceInfo| {
        let mut header = vec!["NAMESPACE", "SHARD>", "GROUP", "SCHEMA"];
        let mut row = vec![info.namespace.to_string()];
        if info.shards.len() > 1 {
            print_stderr("the namespace is spread by key; `atoll namespace locate` shows each shard's group");
            header = vec!["NAMESPACE", "SHARDS"];
            row.push(info.shards.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "));
        } else {
            row.extend([or_dash(info.shard), info.group, info.schema]);
        }

        header.push("ENTRIES>");
        row.push(or_dash(info.count));
        format_table(&header, [row])
    })
}

/// Prints each shard of a namespace with its group and schema.
async fn locate(args: &NamespaceArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let request_path = path::namespace(&args.collection.collection, &args.namespace);
    let info: NamespaceInfo = client.get(&request_path).await?.json()?;

    // The response describes only the first shard.
    let mut places = vec![(info.shard, Some(info.group), Some(info.schema))];
    if info.shards.len() > 1 {
        let listed = match client.get("/v1/admin/shards").await {
            Ok(response) => response.json::<ShardList>()?.shards,
            Err(error) => {
                print_stderr(format_args!("cannot list the other shards' groups, which needs an admin key: {error}"));
                Vec::new()
            }
        };
        for id in info.shards.iter().skip(1) {
            let found = listed.iter().find(|shard| shard.shard == *id);
            places.push((Some(*id), found.map(|shard| shard.group.clone()), found.map(|shard| shard.schema.clone())));
        }
    }

    if output.json {
        // A reference collection has no shards.
        let shards: Vec<serde_json::Value> = places
            .iter()
            .filter(|(shard, _, _)| shard.is_some())
            .map(|(shard, group, schema)| json!({"shard": shard, "group": group, "schema": schema}))
            .collect();
        return output.print_line(json!({"namespace": args.namespace, "shards": shards}));
    }

    let rows = places
        .into_iter()
        .map(|(shard, group, schema)| [args.namespace.to_string(), or_dash(shard), or_dash(group), or_dash(schema)]);
    output.print_line(format_table(&["NAMESPACE", "SHARD>", "GROUP", "SCHEMA"], rows))
}
