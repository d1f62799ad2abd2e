//! Defines the top-level command line and dispatches to the subcommands.

use crate::commands::connection::ConnectionArgs;
use crate::commands::{admin, data, host, plan, server, sql};
use crate::dev;
use crate::output::CliOutput;
use crate::output::error::CommandError;
use atoll_client::Client;
use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::aot::{Shell, generate};
use futures::future::LocalBoxFuture;

type CommandFuture<'a> = LocalBoxFuture<'a, Result<(), CommandError>>;

/// The subcommands that `atoll --help` lists under one heading.
struct HelpGroup {
    heading: &'static str,
    commands: &'static [&'static str],
}

const HELP_GROUPS: &[HelpGroup] = &[
    HelpGroup { heading: "Get started", commands: &["dev", "sample", "plan"] },
    HelpGroup {
        heading: "Write, read and search",
        commands: &["put", "get", "list", "count", "delete", "search", "sql"],
    },
    HelpGroup { heading: "Organize entries", commands: &["collection", "alias", "namespace", "embedder"] },
    HelpGroup { heading: "Import, export and back up", commands: &["import", "export", "backup", "restore"] },
    HelpGroup { heading: "Monitor", commands: &["status", "doctor", "events", "recall"] },
    HelpGroup { heading: "Set up hosts", commands: &["init", "token", "join"] },
    HelpGroup { heading: "Run a cluster", commands: &["serve", "config", "coordinator", "worker", "group", "key"] },
    HelpGroup { heading: "Move shards", commands: &["shard", "move", "rebalance"] },
    HelpGroup { heading: "Integrate with other tools", commands: &["openapi", "completions"] },
];

const AFTER_HELP: &str = "\
Examples:
  atoll dev --sample                                  Run a local cluster with 5,000 sample entries
  atoll status                                        Show the cluster's nodes and readiness
  atoll search \"a wild cat with a short tail\"         Search by text
  atoll search --like noun.animal:n-01901828 -k 5     Find the 5 entries nearest to a stored entry
  atoll import notes.jsonl.gz --vectors notes.f16bin  Import entries in bulk
  atoll doctor                                        Diagnose problems and suggest fixes

Terms:
  entry        A row with a key, a text value, metadata, tags and a vector
  collection   A distributed table of entries
  namespace    An entry's tenant key, which is hashed to choose the entry's shard
  shard        The unit of data that is placed on a group and moved between groups
  worker       A PostgreSQL server and its `atoll-agent` process
  group        A primary worker and its standbys, which store the same shards
  coordinator  A process that serves the HTTP API and routes requests to the workers

Commands print tables by default, and the API's JSON response with --json. Data goes to standard
output. Progress and errors go to standard error.

Exit status:
  0  success
  1  error
  2  invalid usage
  3  the coordinator was removed from its cluster (`atoll serve` only)";

/// Run and manage Atoll, a shard coordinator for vector search on PostgreSQL.
#[derive(Debug, Parser)]
#[command(name = "atoll", version, propagate_version = true, help_template = help_template(), after_help = AFTER_HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The top-level subcommands. Each must be in one of the `HELP_GROUPS`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a coordinator.
    ///
    /// The configuration file sets the listen addresses and TLS. The connection options, such as
    /// --url, are ignored.
    Serve(server::ServeArgs),
    /// Run a complete local cluster for evaluation and development.
    Dev(dev::DevArgs),
    /// Create a cluster on this host, with TLS and an admin key.
    #[command(after_help = host::INIT_HELP)]
    Init(host::InitArgs),
    /// Print a token with which further hosts can join this host's cluster.
    ///
    /// Until it expires, the token gives full access to the cluster. Keep it secret.
    Token(host::TokenArgs),
    /// Add this host to a cluster, or replace a lost host with it.
    #[command(after_help = host::JOIN_HELP)]
    Join(host::JoinArgs),
    /// Load 5,000 sample WordNet entries, unless already loaded, and run an example search.
    ///
    /// The entries are built into the binary. They are written to the collection `memory_entries`
    /// of a running cluster. Existing entries are not overwritten.
    Sample,
    /// Estimate the shards, groups, disk and memory that a collection needs.
    Plan(plan::PlanArgs),
    /// Print a coordinator's effective configuration, including environment overrides.
    Config(server::ConfigArgs),
    /// Show the cluster's coordinators, groups, workers and readiness.
    ///
    /// Exits with status 0 even if the cluster is not ready. For a health check, use `atoll
    /// doctor`.
    Status,
    /// Create, update, list, show, reindex and drop collections.
    #[command(subcommand)]
    Collection(data::collection::CollectionCommand),
    /// Set, list and remove aliases, which are second names for collections.
    #[command(subcommand)]
    Alias(data::alias::AliasCommand),
    /// List, show, locate, isolate, spread and delete namespaces.
    #[command(subcommand)]
    Namespace(data::namespace::NamespaceCommand),
    /// List the embedders, which compute vectors from text.
    #[command(subcommand)]
    Embedder(admin::embedders::EmbedderCommand),
    /// Write one entry.
    Put(data::entry::PutArgs),
    /// Read entries by key.
    Get(data::entry::GetArgs),
    /// List entries, one page at a time.
    List(data::entry::list::ListArgs),
    /// Count entries, in total or by the values of a field.
    Count(data::entry::count::CountArgs),
    /// Permanently delete entries by key or by a filter.
    Delete(data::entry::delete::DeleteArgs),
    /// Search by text, by a vector or by a stored entry.
    Search(data::search::SearchArgs),
    /// Query shards with psql or from your own database, and manage SQL logins.
    Sql(Box<sql::SqlArgs>),
    /// Measure search recall and latency.
    Recall(data::recall::RecallArgs),
    /// Import entries in bulk from files, documents or a PostgreSQL table.
    Import(data::import::ImportArgs),
    /// Export entries in the format that `atoll import` reads.
    Export(data::export::ExportArgs),
    /// Back up all collections to a file, or manage base backups and restore points.
    Backup(data::backup::BackupArgs),
    /// Restore entries from a backup.
    Restore(data::restore::RestoreArgs),
    /// List, split and compact shards, and move them between groups.
    #[command(subcommand)]
    Shard(admin::topology::ShardCommand),
    /// List, show and cancel shard moves and resharding jobs.
    #[command(subcommand)]
    Move(admin::moves::MoveSubcommand),
    /// List, resize, fail over, drain and remove groups of workers.
    #[command(subcommand)]
    Group(admin::groups::GroupCommand),
    /// Create, list and remove API keys.
    #[command(subcommand)]
    Key(admin::keys::KeyCommand),
    /// List workers.
    #[command(subcommand)]
    Worker(admin::topology::WorkerCommand),
    /// List, remove and recover coordinators.
    #[command(subcommand)]
    Coordinator(admin::topology::CoordinatorCommand),
    /// Plan, apply and schedule shard moves that balance the groups.
    #[command(subcommand)]
    Rebalance(admin::rebalance::RebalanceCommand),
    /// Diagnose cluster problems and suggest fixes.
    ///
    /// Exits with status 1 if there is any warning or error.
    Doctor,
    /// List recent failovers, outages, moves and other changes of the cluster.
    ///
    /// The cluster retains the last 50 events of each kind, across restarts. Times are in UTC, and the
    /// newest event is printed last.
    ///
    /// Example: `atoll events --kind failover`
    Events(admin::events::EventsArgs),
    /// Print the HTTP API's OpenAPI document, without contacting a cluster.
    Openapi,
    /// Print a shell completion script.
    ///
    /// Example for `~/.bashrc`: `source <(atoll completions bash)`
    Completions {
        /// Shell to print the script for.
        #[arg(value_enum)]
        shell: Shell,
    },
}

impl Command {
    /// Returns the future that executes the subcommand.
    ///
    /// Each subcommand is boxed separately. One `async fn` over all of them would be a single huge
    /// state machine, which is slow to compile.
    pub(crate) fn run<'a>(self, connection: &'a ConnectionArgs, output: &'a CliOutput) -> CommandFuture<'a> {
        match self {
            Self::Serve(args) => Box::pin(server::serve(args)),
            Self::Config(args) => Box::pin(async move { server::print_config(&args, output) }),
            Self::Plan(args) => Box::pin(async move { plan::run(&args, output) }),
            Self::Dev(args) => Box::pin(async move { dev::run(args, connection.api_key()?, output).await }),
            Self::Init(args) => Box::pin(args.run(output)),
            Self::Token(args) => Box::pin(async move { args.run(output) }),
            Self::Join(args) => Box::pin(args.run(output)),
            Self::Sample => with_client(connection, async move |client| dev::run_sample(client, output).await),
            Self::Status => with_client(connection, async move |client| admin::status::run(client, output).await),
            Self::Collection(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Alias(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Namespace(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Embedder(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Put(args) => {
                with_client(connection, async move |client| data::entry::put(args, client, output).await)
            }
            Self::Get(args) => {
                with_client(connection, async move |client| data::entry::get(args, client, output).await)
            }
            Self::List(args) => with_client(connection, async move |client| args.run(client, output).await),
            Self::Count(args) => with_client(connection, async move |client| args.run(client, output).await),
            Self::Delete(args) => with_client(connection, async move |client| args.run(client, output).await),
            Self::Search(args) => {
                with_client(connection, async move |client| data::search::run(args, client, output).await)
            }
            Self::Sql(args) => with_client(connection, async move |client| sql::run(*args, client, output).await),
            Self::Recall(args) => {
                with_client(connection, async move |client| data::recall::run(args, client, output).await)
            }
            Self::Import(args) => {
                with_client(connection, async move |client| data::import::run(args, client, output).await)
            }
            Self::Export(args) => {
                with_client(connection, async move |client| data::export::run(args, client, output).await)
            }
            Self::Backup(args) => {
                with_client(connection, async move |client| data::backup::run(args, client, output).await)
            }
            Self::Restore(args) => {
                with_client(connection, async move |client| data::restore::run(args, client, output).await)
            }
            Self::Shard(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Move(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Group(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Key(command) => {
                with_client(connection, async move |client| command.run(client, connection, output).await)
            }
            Self::Worker(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Coordinator(command) => {
                with_client(connection, async move |client| command.run(client, connection, output).await)
            }
            Self::Rebalance(command) => with_client(connection, async move |client| command.run(client, output).await),
            Self::Doctor => with_client(connection, async move |client| admin::doctor::run(client, output).await),
            Self::Events(args) => with_client(connection, async move |client| args.run(client, output).await),
            Self::Openapi => Box::pin(async move { server::print_openapi(output) }),
            Self::Completions { shell } => Box::pin(async move { output.print_line(completion_script(shell)) }),
        }
    }
}

/// Returns the template of `atoll --help`. It lists the subcommands by task, because clap has no
/// headings for subcommands.
fn help_template() -> String {
    let root = Command::augment_subcommands(clap::Command::new("atoll"));
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let name_width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for HelpGroup { heading, commands } in HELP_GROUPS {
        template.push_str(&format!("{header}{heading}:{header:#}\n"));
        for command in commands.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template.push_str(&format!("  {literal}{name:name_width$}{literal:#}  {about}\n"));
        }
        template.push('\n');
    }

    template.push_str("Run `atoll help <COMMAND>` for a command's arguments and options.\n\n");
    template.push_str(&format!("{header}Options:{header:#}\n{{options}}{{after-help}}"));
    template
}

/// Generates the script in memory, because `generate` panics if a write fails.
fn completion_script(shell: Shell) -> String {
    let mut script: Vec<u8> = Vec::new();
    generate(shell, &mut Cli::command(), "atoll", &mut script);
    String::from_utf8_lossy(&script).trim_end().to_owned()
}

/// Boxes a subcommand that needs a client for the coordinator at `--url`.
fn with_client<'a>(
    connection: &'a ConnectionArgs,
    command: impl AsyncFnOnce(&Client) -> Result<(), CommandError> + 'a,
) -> CommandFuture<'a> {
    Box::pin(async move { command(&connection.client()?).await })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_visible_subcommand_is_in_exactly_one_help_group() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut names: Vec<&str> = visible.map(clap::Command::get_name).collect();
        names.sort_unstable();

        let mut grouped: Vec<&str> = HELP_GROUPS.iter().flat_map(|group| group.commands).copied().collect();
        grouped.sort_unstable();

        assert_eq!(grouped, names);
    }

    #[test]
    fn help_lists_subcommands_under_their_headings() {
        let help = Cli::command().render_help().to_string();

        assert!(help.contains("\n\nGet started:\n  dev          Run a complete local cluster"), "{help}");
        assert!(help.contains("--url <URL>") && !help.contains("Commands:"), "{help}");
    }

    #[test]
    fn collection_and_namespace_options_have_short_names() {
        let mut pending = vec![Cli::command()];
        while let Some(command) = pending.pop() {
            for (long, short) in [("collection", 'c'), ("namespace", 'n')] {
                let option = command.get_arguments().find(|argument| argument.get_long() == Some(long));
                assert!(option.is_none_or(|option| option.get_short() == Some(short)), "{command} --{long}");
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn completion_scripts_include_subcommands() {
        for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
            assert!(completion_script(shell).contains("accept-loss"), "{shell}");
        }
    }

    #[test]
    fn destructive_commands_accept_yes() {
        for argv in [
            ["atoll", "collection", "drop", "c", "--yes"],
            ["atoll", "namespace", "delete", "n", "--yes"],
            ["atoll", "key", "remove", "3f0a91c2d47b", "--yes"],
            ["atoll", "group", "remove", "g1", "--yes"],
            ["atoll", "coordinator", "remove", "1", "--yes"],
        ] {
            assert!(Cli::try_parse_from(argv).is_ok(), "{argv:?}");
        }
    }

    #[test]
    fn global_options_parse_before_or_after_subcommand() {
        for argv in [["atoll", "--url", "http://h:1", "status"], ["atoll", "status", "--url", "http://h:1"]] {
            assert_eq!(Cli::try_parse_from(argv).unwrap().connection.url, "http://h:1");
        }
    }

    #[test]
    fn every_offered_value_parses_as_its_api_type() {
        let create = |option: &str, value: &str| {
            Cli::try_parse_from(["atoll", "collection", "create", "c", "--dimensions", "3", option, value])
        };
        for (option, values) in data::collection::ENUM_OPTIONS {
            for value in *values {
                assert!(create(option, value).is_ok(), "{option} {value}");
            }
            assert!(create(option, "nonsense").is_err());
        }
        for profile in data::search::PROFILES {
            assert!(Cli::try_parse_from(["atoll", "search", "--vector", "[1]", "--profile", profile]).is_ok());
        }
        for measure in admin::rebalance::MEASURES {
            assert!(Cli::try_parse_from(["atoll", "rebalance", "plan", "--by", measure]).is_ok());
            assert!(Cli::try_parse_from(["atoll", "rebalance", "policy", "--by", measure]).is_ok());
        }
        for include in data::search::HIT_INCLUDES {
            assert!(Cli::try_parse_from(["atoll", "search", "--vector", "[1]", "--include", include]).is_ok());
        }
    }

    #[test]
    fn invalid_arguments_are_rejected_when_parsing() {
        for argv in [
            &["atoll", "get", "bad\tnamespace", "k"][..],
            &["atoll", "collection", "show", "Upper"],
            &["atoll", "search"],
            &["atoll", "search", "--like", "nocolon"],
            &["atoll", "search", "cat", "--vector-weight", "1.5"],
            &["atoll", "collection", "create", "c", "--text-index", "klingon"],
            &["atoll", "search", "--vector", "[1]", "--like", "a:b"],
            &["atoll", "search", "--vector", "[1]", "--namespace", "a", "--prefix", "b"],
            &["atoll", "search", "--vector", "[1]", "--namespace", "a", "--exclude", "b"],
            &["atoll", "search", "--vector", "[1]", "--like-namespace", "a"],
            &["atoll", "search", "--vector", "[1]", "--plan-only"],
            &["atoll", "collection", "create", "c", "--dimensions", "3", "--no-vectors"],
            &["atoll", "rebalance", "policy", "--enable", "--disable"],
            &["atoll", "group", "drain", "g4", "--no-apply", "--max-parallel-moves", "2"],
        ] {
            assert!(Cli::try_parse_from(argv).is_err(), "{argv:?}");
        }
    }
}
