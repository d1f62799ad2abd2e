//! `atoll namespace`: lists, shows, locates and deletes the namespaces of a collection.

use crate::commands::CollectionSelector;
use crate::commands::confirm::Confirmation;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash, pluralize, print_stderr};
use atoll_client::{Client, path};
use atoll_proto::Namespace;
use atoll_proto::api::entry::{DeleteResponse, NamespaceInfo, NamespacePage};
use atoll_proto::types::limits;

/// Subcommands of `atoll namespace`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum NamespaceCommand {
    /// List the namespaces that contain entries, with their entry counts.
    List(ListNamespacesArgs),
    /// Show a namespace's entry count, shard, group and PostgreSQL schema.
    Show(NamespaceArgs),
    /// Show the shard that a namespace hashes to, even if the namespace is empty or its worker is
    /// down.
    ///
    /// The shard is the same in every collection, except that reference collections have no shards.
    Locate(NamespaceArgs),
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
            Self::Show(args) => show(&args, client, output, true).await,
            Self::Locate(args) => show(&args, client, output, false).await,
            Self::Delete { args, confirmation } => {
                confirmation.prompt_on_terminal(&format!(
                    "Permanently delete all entries of namespace {} from collection {}?",
                    args.namespace, args.collection.collection
                ))?;
                let response = client.delete(&path::namespace(&args.collection.collection, &args.namespace)).await?;
                output.print_response(&response, |deleted: DeleteResponse| {
                    let noun = if deleted.deleted == 1 { "entry" } else { "entries" };
                    format!("{} {noun} of namespace {} deleted", deleted.deleted, args.namespace)
                })
            }
        }
    }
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
        let response =
            client.get(&path::collection(&args.collection.collection, &format!("/namespaces{query}"))).await?;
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

async fn show(args: &NamespaceArgs, client: &Client, output: &CliOutput, with_count: bool) -> Result<(), CommandError> {
    let response = client.get(&path::namespace(&args.collection.collection, &args.namespace)).await?;
    output.print_response(&response, |info: NamespaceInfo| {
        let mut header = vec!["NAMESPACE", "SHARD>", "GROUP", "SCHEMA"];
        let mut row = vec![info.namespace.to_string(), or_dash(info.shard), info.group, info.schema];
        if with_count {
            header.push("ENTRIES>");
            row.push(or_dash(info.count));
        }
        format_table(&header, [row])
    })
}
