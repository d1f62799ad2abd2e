//! Checks that a source suits the collection before anything is written, and creates the collection
//! for `--create`.

use super::ImportArgs;
use super::source::SourceInfo;
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::{Client, path};
use atoll_proto::CollectionSettings;
use atoll_proto::api::collection::CollectionInfo;
use atoll_proto::api::entry::NewEntry;
use atoll_proto::api::text::TextIndexSettings;
use serde_json::json;
use std::collections::BTreeMap;

/// Fails if the source's entries would be rejected, or if no search could find them. `sample` has
/// the first entries.
pub(super) fn check(
    args: &ImportArgs,
    settings: &CollectionSettings,
    info: &SourceInfo,
    sample: &[NewEntry],
) -> Result<(), CommandError> {
    let collection = &args.collection.collection;
    if args.embedder.is_some() && args.embedder != settings.embedder {
        return Err(CommandError::Usage(format!(
            "collection {collection} exists, and does not have this embedder; omit --embedder, or choose a new name"
        )));
    }

    check_dimensions(args, settings, info)?;
    if sample.is_empty() {
        return Ok(());
    }

    let has_vectors = sample.iter().any(|entry| entry.vector.is_some());
    if !has_vectors && settings.dimensions.is_some() && settings.embedder.is_none() {
        let remedy = if info.documents.is_some() { "" } else { "pass --vector-column or --vectors, or " };
        return Err(CommandError::Usage(format!(
            "the source has no vectors, and collection {collection} has no embedder to compute them; {remedy}import \
             into a new collection with --create and, for vector search, --embedder NAME"
        )));
    }

    let indexes_value = settings.text_index.iter().flat_map(|index| &index.fields).any(|field| field == "value");
    let needs_text = indexes_value || (settings.embedder.is_some() && !has_vectors);
    if !needs_text || info.is_value_settled || sample.iter().any(|entry| entry.value.is_some()) {
        return Ok(());
    }

    let option = format!("--value-column {}", longest_text_member(sample).unwrap_or("COLUMN"));
    if has_vectors {
        print_stderr(format_args!("warning: the entries have no text for keyword search; to add it, pass {option}"));
        return Ok(());
    }

    Err(CommandError::Usage(format!(
        "the entries would have neither text nor a vector, so no search could find them; pass {option}, or \
         --value-column '' to import them anyway"
    )))
}

/// The options with which an import states the model of its vectors.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StatedModel<'a> {
    pub(super) model: Option<&'a str>,
    pub(super) embedder: Option<&'a str>,
}

impl StatedModel<'_> {
    /// Fails if vectors that do not name their model may be from another one than the collection's.
    pub(crate) fn check(self, collection: &CollectionInfo) -> Result<(), CommandError> {
        let Some(model) = collection.settings.model.as_deref() else { return Ok(()) };

        // A re-embedding can change the model and keep the embedder's name.
        let original_embedder = collection.settings.embedder.as_deref().filter(|_| collection.table.is_none());
        let names_embedder = self.embedder.is_some() && self.embedder == original_embedder;
        if self.model.map_or(names_embedder, |stated| stated == model) {
            return Ok(());
        }

        Err(CommandError::Failed(format!(
            "collection {} has vectors of the model {model}, and the source's may be from another model; pass \
             --vector-model '{model}' if it is the same, or --exclude-columns with the vector column to embed the texts",
            collection.name
        )))
    }
}

fn check_dimensions(args: &ImportArgs, settings: &CollectionSettings, info: &SourceInfo) -> Result<(), CommandError> {
    let Some(found) = info.dimensions.filter(|found| Some(*found) != settings.dimensions) else {
        return Ok(());
    };

    let expectation = match settings.dimensions {
        Some(dimensions) => format!("expects {dimensions}"),
        None => "does not store vectors".to_owned(),
    };
    Err(CommandError::Failed(format!(
        "{} has vectors with {found} dimensions, but collection {} {expectation}",
        args.vector_origin(),
        args.collection.collection,
    )))
}

/// Returns the metadata member with the most text, which is the likeliest column of the value.
fn longest_text_member(sample: &[NewEntry]) -> Option<&str> {
    let mut lengths: BTreeMap<&str, usize> = BTreeMap::new();
    for (name, value) in sample.iter().flat_map(|entry| &entry.metadata) {
        if let Some(text) = value.as_str() {
            *lengths.entry(name).or_default() += text.len();
        }
    }

    lengths.into_iter().max_by_key(|(_, length)| *length).map(|(name, _)| name)
}

/// Returns the settings of a new collection for this source. A source without vectors gets a text
/// index. Its dimensions are unknown until the coordinator has asked the embedder, if there is one.
pub(super) fn propose_settings(args: &ImportArgs, info: &SourceInfo, sample: &[NewEntry]) -> CollectionSettings {
    let first_vector = sample.iter().find_map(|entry| entry.vector.as_ref()?.as_ref());
    let dimensions = info.dimensions.or_else(|| u32::try_from(first_vector?.dimensions()).ok());

    CollectionSettings {
        dimensions,
        text_index: dimensions.is_none().then(TextIndexSettings::default),
        embedder: args.embedder.clone(),
        ..CollectionSettings::memory_entries()
    }
}

/// Fails if the first rows do not reveal the dimensions, which cannot be changed later.
pub(super) fn check_proposal(proposal: &CollectionSettings, sample: &[NewEntry]) -> Result<(), CommandError> {
    let has_dimensions = proposal.dimensions.is_some() || proposal.embedder.is_some();
    let lacks_vectors = !sample.is_empty() && sample.iter().all(|entry| entry.vector.is_none());
    if has_dimensions || lacks_vectors {
        return Ok(());
    }

    Err(CommandError::Failed(
        "the first rows are invalid or have no vector, so the collection's dimensions are unknown; create it with \
         `atoll collection create`, and then check the rows with --dry-run"
            .to_owned(),
    ))
}

/// Creates the collection, and returns its complete settings.
pub(super) async fn create(
    args: &ImportArgs,
    client: &Client,
    proposal: &CollectionSettings,
) -> Result<CollectionSettings, CommandError> {
    let collection = &args.collection.collection;
    let body = json!({
        "dimensions": proposal.dimensions,
        "text_index": proposal.text_index,
        "embedder": proposal.embedder,
    });
    let created: CollectionInfo =
        client.put(&path::collection(collection, "?create_only=true"), &body).await?.json()?;

    Ok(created.settings)
}

/// Summarizes the settings that [`propose_settings`] chooses.
pub(super) fn describe(settings: &CollectionSettings) -> String {
    let parts = [
        settings.dimensions.map(|dimensions| format!("{dimensions} dimensions, cosine distance")),
        settings.embedder.as_ref().map(|embedder| format!("embedder {embedder}")),
        settings.text_index.as_ref().map(|_| "English text index".to_owned()),
    ];

    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
