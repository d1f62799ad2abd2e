//! `atoll collection`: creates, updates, lists, shows, reindexes and drops collections.

use super::index_status;
use super::reembed::{self, ReembedArgs};
use crate::commands::confirm::Confirmation;
use crate::commands::one_of;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, format_table, or_dash};
use atoll_client::{Client, path};
use atoll_proto::api::collection::{CollectionInfo, CollectionList, CollectionState, DropCollectionResponse};
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::api::text::{TextIndexSettings, TextLanguage};
use atoll_proto::types::quota::NamespaceQuota;
use atoll_proto::{
    CollectionName, CollectionSettings, Distribution, Durability, IndexKind, IndexProfile, IndexSettings, Metric,
    VectorType,
};
use serde::Serialize;
use std::num::NonZeroU64;

const METRICS: &[&str] = &["cosine", "l2", "dot"];
pub(crate) const VECTOR_TYPES: &[&str] = &["float32", "float16"];
const DISTRIBUTIONS: &[&str] = &["hash", "reference"];
const DURABILITIES: &[&str] = &["quorum", "local", "ephemeral"];
const INDEX_PROFILES: &[&str] = &["accuracy", "balanced", "speed"];
pub(crate) const INDEX_KINDS: &[&str] = &["quantized", "hnsw", "vchordrq", "none"];

/// The enum-valued options of `atoll collection create` and the values that each accepts.
#[cfg(test)]
pub(crate) const ENUM_OPTIONS: &[(&str, &[&str])] = &[
    ("--metric", METRICS),
    ("--vector-type", VECTOR_TYPES),
    ("--distribution", DISTRIBUTIONS),
    ("--durability", DURABILITIES),
    ("--index-profile", INDEX_PROFILES),
    ("--index-kind", INDEX_KINDS),
];

const CREATE_HELP: &str = "\
If the collection already exists, the given options are updated and all other settings are kept. The
dimensions, metric, vector type and distribution cannot be changed.

Examples:
  atoll collection create notes --dimensions 384
  atoll collection create notes --text-index --embedder minilm
  atoll collection create images --dimensions 1024 --metric dot --vector-type float16
  atoll collection create docs --dimensions 768 --index-kind hnsw --reindex-schedule \"0 3 * * 0\"
  atoll collection create settings --no-vectors --distribution reference";

const UPDATE_HELP: &str = "\
The dimensions, metric, vector type and distribution cannot be changed.

Examples:
  atoll collection update notes --text-index german
  atoll collection update notes --ttl-seconds 86400 --namespace-quota-entries 100000";

/// Subcommands of `atoll collection`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CollectionCommand {
    /// Create a collection, or update the settings of an existing one.
    Create(CreateArgs),
    /// Change some settings of an existing collection, and keep the others.
    #[command(after_help = UPDATE_HELP)]
    Update(CreateArgs),
    /// List all collections with their entry counts and sizes.
    List,
    /// Show a collection's settings, size and index status.
    Show {
        /// Name of the collection.
        name: CollectionName,
    },
    /// Rebuild a collection's vector indexes online.
    ///
    /// Fails unless the collection's index kind is hnsw or vchordrq. The others need no reindexing.
    Reindex {
        /// Name of the collection.
        name: CollectionName,
        /// Wait until the new indexes are built.
        #[arg(long)]
        wait: bool,
    },
    /// Recompute a collection's vectors with another embedder, while it serves requests.
    Reembed(ReembedArgs),
    /// Drop a collection and permanently delete all its entries.
    #[command(visible_alias = "delete")]
    Drop {
        /// Name of the collection.
        name: CollectionName,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Arguments of `atoll collection create`.
#[derive(Debug, clap::Args)]
#[command(after_help = CREATE_HELP)]
pub(crate) struct CreateArgs {
    /// Name of the collection: lowercase letters, digits and underscores, starting with a letter.
    name: CollectionName,
    /// Number of vector dimensions, 1 to 16000. Index kind hnsw allows at most 2000, or 4000 with
    /// float16. A new collection requires this, --embedder or --no-vectors.
    #[arg(long, value_name = "N", conflicts_with = "no_vectors")]
    dimensions: Option<u32>,
    /// Create a collection whose entries have no vectors.
    #[arg(long)]
    no_vectors: bool,
    /// Distance metric for searches (default: cosine).
    #[arg(long, value_parser = one_of::<Metric>(METRICS))]
    metric: Option<Metric>,
    /// Storage type of vectors. float16 takes half the space and is less precise (default:
    /// float32).
    #[arg(long, value_parser = one_of::<VectorType>(VECTOR_TYPES))]
    vector_type: Option<VectorType>,
    /// Data layout (default: hash). With `hash`, entries are sharded by namespace. With
    /// `reference`, every group stores a full copy of the collection.
    #[arg(long, value_parser = one_of::<Distribution>(DISTRIBUTIONS))]
    distribution: Option<Distribution>,
    /// Guarantee for acknowledged writes (default: quorum).
    ///
    /// quorum: flushed to disk on a majority of the group's workers, including the primary. A group
    /// of 2 needs both workers.
    ///
    /// local: flushed to disk on the primary only.
    ///
    /// ephemeral: stored in an unlogged table, and lost in a PostgreSQL crash or a failover.
    #[arg(long, value_parser = one_of::<Durability>(DURABILITIES))]
    durability: Option<Durability>,
    /// Type of vector index (default: quantized).
    ///
    /// quantized: compressed vectors in the memory of each worker's agent.
    ///
    /// hnsw: one pgvector HNSW index per shard, built once the shard has 1,000 entries.
    ///
    /// vchordrq: like hnsw, but with VectorChord's index. The workers need that extension.
    ///
    /// none: no index, so every search is an exact scan.
    #[arg(long, value_parser = one_of::<IndexKind>(INDEX_KINDS))]
    index_kind: Option<IndexKind>,
    /// Trade-off between an HNSW index's recall and its size and build time (default: balanced). A
    /// change rebuilds the indexes online.
    #[arg(long, value_parser = one_of::<IndexProfile>(INDEX_PROFILES))]
    index_profile: Option<IndexProfile>,
    /// Rebuild hnsw or vchordrq indexes on this cron schedule, in UTC, such as "0 3 * * 0". Pass ""
    /// to remove the schedule.
    #[arg(long, value_name = "CRON")]
    reindex_schedule: Option<String>,
    /// Index the entries' values for keyword and hybrid search. LANGUAGE selects the stemmer and
    /// the stop words, such as german or simple (default: the current one, or english).
    #[arg(long, value_name = "LANGUAGE", value_parser = parse_language)]
    text_index: Option<Option<TextLanguage>>,
    /// The fields that keyword search covers, such as value,metadata.title (default: the current
    /// ones, or value).
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', requires = "text_index")]
    text_fields: Option<Vec<String>>,
    /// Whether keyword search ignores accents (default: the current setting, or true).
    #[arg(long, value_name = "BOOL", requires = "text_index")]
    fold_accents: Option<bool>,
    /// Remove the text index.
    #[arg(long, conflicts_with = "text_index")]
    no_text_index: bool,
    /// Compute vectors from text with this embedder, which the coordinators' configuration defines.
    /// Existing entries keep their vectors. To change the model, use `atoll collection reembed`.
    #[arg(long, value_name = "NAME", conflicts_with = "no_vectors")]
    embedder: Option<String>,
    /// Accept an embedder whose model differs from that of the stored vectors.
    #[arg(long, requires = "embedder")]
    force: bool,
    /// Remove the embedder.
    #[arg(long, conflicts_with = "embedder")]
    no_embedder: bool,
    /// Expire entries this many seconds after their last write. 0 disables expiry (default: 0). A
    /// change applies only to later writes: existing entries keep their expiry time.
    #[arg(long, value_name = "SECONDS")]
    ttl_seconds: Option<u32>,
    /// Reject new entries in a namespace that has this many. 0 removes the limit (default: 0).
    #[arg(long, value_name = "N")]
    namespace_quota_entries: Option<u64>,
    /// Accept only deletes in a namespace whose entries have this size. 0 removes the limit (default: 0).
    #[arg(long, value_name = "BYTES")]
    namespace_quota_bytes: Option<u64>,
}

fn parse_language(text: &str) -> Result<TextLanguage, serde_json::Error> {
    serde_json::from_value(text.into())
}

impl CreateArgs {
    async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let name = &self.name;
        let existing = match client.get_collection(name).await {
            Ok(info) => Some(info),
            Err(error) if error.is(ProblemCode::CollectionNotFound) => None,
            Err(error) => return Err(error.into()),
        };

        // A collection that is being dropped may be gone by now, and its successor must not
        // inherit its settings.
        // A new collection starts from `memory_entries()`, which has the API's defaults.
        let base = match existing.filter(|existing| existing.state != CollectionState::Dropping) {
            Some(existing) => existing.settings,
            None if self.dimensions.is_some() || self.no_vectors => CollectionSettings::memory_entries(),
            None if self.embedder.is_some() => {
                CollectionSettings { dimensions: None, ..CollectionSettings::memory_entries() }
            }
            None => {
                let options = "--embedder NAME, --dimensions N or --no-vectors";
                let message = format!("collection {name} does not exist: pass {options} to create it");
                return Err(CommandError::Usage(message));
            }
        };

        let query = if self.force { "?force=true" } else { "" };
        let response = client.put(&path::collection(name, query), &self.merge_settings(&base)).await;
        let response = response.map_err(|error| {
            let step = format!("see its current settings: atoll collection show {name}");
            CommandError::from(error).with_next_step(ProblemCode::CollectionSettingsConflict, Some(step))
        })?;

        output.print_response(&response, |info: CollectionInfo| {
            format!("collection {} is {}", info.name, wire_name(&info.state))
        })
    }

    /// Applies the given options on top of `base`. The API replaces all settings at once, so the
    /// result must be complete.
    fn merge_settings(&self, base: &CollectionSettings) -> CollectionSettings {
        let schedule = self.reindex_schedule.as_ref().or(base.index.reindex_schedule.as_ref());
        let index = IndexSettings {
            profile: self.index_profile.unwrap_or(base.index.profile),
            kind: self.index_kind.unwrap_or(base.index.kind),
            reindex_schedule: schedule.filter(|schedule| !schedule.is_empty()).cloned(),
        };

        let text_index = match self.text_index {
            Some(language) => {
                let current = base.text_index.clone().unwrap_or_default();
                Some(TextIndexSettings {
                    language: language.unwrap_or(current.language),
                    fields: self.text_fields.clone().unwrap_or(current.fields),
                    fold_accents: self.fold_accents.unwrap_or(current.fold_accents),
                })
            }
            None => base.text_index.clone().filter(|_| !self.no_text_index),
        };

        let base_quota = base.namespace_quota.unwrap_or_default();
        let quota = NamespaceQuota {
            entries: self.namespace_quota_entries.map_or(base_quota.entries, NonZeroU64::new),
            bytes: self.namespace_quota_bytes.map_or(base_quota.bytes, NonZeroU64::new),
        };

        CollectionSettings {
            dimensions: if self.no_vectors { None } else { self.dimensions.or(base.dimensions) },
            metric: self.metric.unwrap_or(base.metric),
            vector_type: self.vector_type.unwrap_or(base.vector_type),
            distribution: self.distribution.unwrap_or(base.distribution),
            durability: self.durability.unwrap_or(base.durability),
            index,
            text_index,
            embedder: self.embedder.as_ref().or(base.embedder.as_ref()).filter(|_| !self.no_embedder).cloned(),
            model: base.model.clone(),
            ttl_seconds: self.ttl_seconds.or(base.ttl_seconds).filter(|seconds| *seconds > 0),
            namespace_quota: (quota != NamespaceQuota::default()).then_some(quota),
        }
    }
}

impl CollectionCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::Create(args) => args.run(client, output).await,
            Self::Update(args) => {
                // A misspelled name must not create a collection.
                client.get_collection(&args.name).await?;
                args.run(client, output).await
            }
            Self::Reembed(args) => args.run(client, output).await,
            Self::List => {
                let response = client.get("/v1/collections").await?;
                output.print_response(&response, |list: CollectionList| format_collections(&list.collections))
            }
            Self::Show { name } => {
                let response = client.get(&path::collection(&name, "")).await?;
                output.print_response(&response, |info| format_details(&info))
            }
            Self::Reindex { name, wait } => {
                let mut response = client.post(&path::collection(&name, "/reindex"), &serde_json::json!({})).await?;
                if wait {
                    index_status::wait(client, &name).await?;
                    response = client.get(&path::collection(&name, "")).await?;
                }

                output.print_response(&response, |info| {
                    format!("index of collection {name}: {}", index_status::describe(&info))
                })
            }
            Self::Drop { name, confirmation } => {
                let question = format!("Drop collection {name} and permanently delete all its entries?");
                confirmation.prompt_on_terminal(&question)?;

                let response = client.delete(&path::collection(&name, "")).await?;
                output.print_response(&response, |deletion: DropCollectionResponse| {
                    let outcome = if deletion.dropped { "was dropped" } else { "does not exist" };
                    format!("collection {name} {outcome}")
                })
            }
        }
    }
}

fn format_collections(collections: &[CollectionInfo]) -> String {
    let rows = collections.iter().map(|info| {
        let settings = &info.settings;
        [
            info.name.to_string(),
            wire_name(&info.state),
            or_dash(settings.dimensions),
            wire_name(&settings.metric),
            wire_name(&settings.vector_type),
            wire_name(&settings.distribution),
            wire_name(&settings.durability),
            index_label(settings),
            or_dash(settings.ttl_seconds),
            or_dash(info.entries),
            or_dash(info.bytes.map(format_bytes)),
            index_status::describe(info),
        ]
    });

    format_table(
        &[
            "NAME",
            "STATE",
            "DIMENSIONS>",
            "METRIC",
            "VECTOR",
            "DISTRIBUTION",
            "DURABILITY",
            "INDEX",
            "TTL SECONDS>",
            "ENTRIES>",
            "SIZE>",
            "INDEX STATUS",
        ],
        rows,
    )
}

/// Returns the kind, and for `hnsw` also the profile: `quantized`, `hnsw/balanced`.
fn index_label(settings: &CollectionSettings) -> String {
    match settings.index_kind() {
        IndexKind::Hnsw => format!("hnsw/{}", wire_name(&settings.index.profile)),
        kind @ (IndexKind::Quantized | IndexKind::Vchordrq | IndexKind::None) => wire_name(&kind),
    }
}

/// Returns the collection's row of the list, followed by its sizes and its optional settings.
fn format_details(info: &CollectionInfo) -> String {
    let status = info.index_status;
    let mut text = format!(
        "{}\n\nsize on disk      {}\nindexed entries   {}\nindex size        {}",
        format_collections(std::slice::from_ref(info)),
        or_dash(info.bytes.map(format_bytes)),
        or_dash(status.indexed_entries),
        or_dash(status.bytes.map(format_bytes)),
    );

    if let Some(schedule) = &info.settings.index.reindex_schedule {
        text.push_str(&format!("\nreindex schedule  {schedule}"));
    }
    if let Some(TextIndexSettings { language, fields, fold_accents }) = &info.settings.text_index {
        let status = info.text_index_status.unwrap_or_default();
        let state = wire_name(&status.state);
        let entries = or_dash(status.indexed_entries);
        let language = language.name();
        let size = or_dash(status.bytes.map(format_bytes));
        text.push_str(&format!("\ntext index        {language}, {state}, {entries} entries, {size}"));

        let accents = if *fold_accents { "ignored" } else { "significant" };
        text.push_str(&format!("\ntext fields       {} (accents are {accents})", fields.join(", ")));
    }
    if let Some(embedder) = &info.settings.embedder {
        text.push_str(&format!("\nembedder          {embedder}"));
    }
    if let Some(model) = &info.settings.model {
        text.push_str(&format!("\nmodel             {model}"));
    }
    if let Some(job) = &info.reembed {
        text.push_str(&format!("\nre-embedding      with {}: {}", job.embedder, reembed::describe(&job.progress)));
    }
    if let Some(table) = &info.table {
        text.push_str(&format!("\nSQL table         {table}"));
    }
    if let Some(NamespaceQuota { entries, bytes }) = info.settings.namespace_quota {
        let size = or_dash(bytes.map(|bytes| format_bytes(bytes.get())));
        text.push_str(&format!("\nnamespace quota   entries {}, size {size}", or_dash(entries)));
    }

    text
}

/// Returns an enum value as it is spelled in the JSON API.
fn wire_name(value: &impl Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(name)) => name,
        Ok(other) => other.to_string(),
        Err(_) => "?".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::{Cli, Command};
    use atoll_client::testing::FakeCoordinator;
    use clap::Parser;

    const NOT_FOUND: &str = "{\"code\":\"collection-not-found\"}";

    fn parse_create(options: &[&str]) -> CollectionCommand {
        let argv = [&["atoll", "collection", "create", "c"][..], options].concat();
        let Command::Collection(command) = Cli::try_parse_from(argv).unwrap().command else {
            panic!("expected a collection command");
        };
        command
    }

    /// Runs `atoll collection create` and returns the settings that it sends. The fake coordinator
    /// responds to the initial lookup with `status` and `existing_json`.
    async fn sent_settings(options: &[&str], status: u16, existing_json: &str) -> CollectionSettings {
        let fake = FakeCoordinator::with_responses(vec![(status, existing_json), (200, "{}")]).await;
        parse_create(options).run(&fake.client(), &CliOutput::detect(true)).await.unwrap();
        assert!(fake.next_request().await.starts_with("GET /v1/collections/c HTTP/1.1\r\n"));
        let put = fake.next_request().await;
        assert!(put.starts_with("PUT /v1/collections/c HTTP/1.1\r\n"), "{put}");
        serde_json::from_str(put.split("\r\n\r\n").nth(1).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn new_collection_uses_api_defaults() {
        let defaults = CollectionSettings::memory_entries();
        assert_eq!(sent_settings(&["--dimensions", "384"], 404, NOT_FOUND).await, defaults);
        let without_vectors = CollectionSettings { dimensions: None, ..defaults };
        assert_eq!(sent_settings(&["--no-vectors"], 404, NOT_FOUND).await, without_vectors);
    }

    #[tokio::test]
    async fn new_collection_requires_dimensions_or_no_vectors() {
        let fake = FakeCoordinator::with_response(404, NOT_FOUND).await;
        let outcome = parse_create(&["--metric", "l2"]).run(&fake.client(), &CliOutput::detect(true)).await;
        assert!(
            matches!(outcome, Err(CommandError::Usage(message)) if message.contains("--dimensions N or --no-vectors"))
        );
    }

    #[tokio::test]
    async fn omitted_options_keep_existing_settings() {
        let settings = CollectionSettings {
            dimensions: Some(1024),
            metric: Metric::Dot,
            vector_type: VectorType::Float16,
            distribution: Distribution::Reference,
            durability: Durability::Local,
            index: IndexSettings {
                kind: IndexKind::Hnsw,
                profile: IndexProfile::Speed,
                reindex_schedule: Some("0 3 * * 0".to_owned()),
            },
            text_index: Some(TextIndexSettings { language: TextLanguage::German, ..TextIndexSettings::default() }),
            embedder: Some("minilm".to_owned()),
            model: Some("all-minilm".to_owned()),
            ttl_seconds: Some(60),
            namespace_quota: Some(NamespaceQuota { entries: NonZeroU64::new(5), bytes: None }),
        };
        let name = CollectionName::parse("c").unwrap();
        let info = CollectionInfo {
            name,
            state: CollectionState::Active,
            settings: settings.clone(),
            entries: None,
            bytes: None,
            index_status: Default::default(),
            text_index_status: None,
            table: None,
            reembed: None,
        };
        let existing_json = serde_json::to_string(&info).unwrap();
        assert_eq!(sent_settings(&[], 200, &existing_json).await, settings);
        assert_eq!(sent_settings(&["--text-index"], 200, &existing_json).await, settings);
        let removed = sent_settings(&["--no-text-index", "--no-embedder"], 200, &existing_json).await;
        assert_eq!(removed, CollectionSettings { text_index: None, embedder: None, ..settings.clone() });
        let replaced = sent_settings(&["--text-index", "simple", "--embedder", "e5"], 200, &existing_json).await;
        assert_eq!(
            replaced.text_index,
            Some(TextIndexSettings { language: TextLanguage::Simple, ..TextIndexSettings::default() })
        );
        assert_eq!(replaced.embedder.as_deref(), Some("e5"));
        let flags = ["--namespace-quota-entries", "0", "--namespace-quota-bytes", "9"];
        let quota = NamespaceQuota { entries: None, bytes: NonZeroU64::new(9) };
        assert_eq!(sent_settings(&flags, 200, &existing_json).await.namespace_quota, Some(quota));
        assert_eq!(sent_settings(&flags[..2], 200, &existing_json).await.namespace_quota, None);
        let changed = sent_settings(
            &["--index-profile", "accuracy", "--ttl-seconds", "0", "--reindex-schedule", ""],
            200,
            &existing_json,
        )
        .await;
        let index = IndexSettings { profile: IndexProfile::Accuracy, reindex_schedule: None, ..settings.index };
        assert_eq!(changed, CollectionSettings { index, ttl_seconds: None, ..settings });
    }

    #[test]
    fn collection_is_formatted_as_one_row() {
        let info =
            r#"{"name":"notes","state":"creating","dimensions":384,"entries":7,"bytes":2048,"index":{"kind":"hnsw"}}"#;
        let rendered = format_collections(&[serde_json::from_str(info).unwrap()]);
        let cells: Vec<&str> = rendered.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(cells.join(" "), "notes creating 384 cosine float32 hash quorum hnsw/balanced - 7 2.0 KiB ready");
    }
}
