//! Parses and validates the lines of an import or a restore.

use super::ImportFormat;
use super::normalize::normalize;
use crate::routing::error::abbreviate_error;
use crate::routing::json_input;
use crate::routing::scope::CollectionScope;
use crate::write::validate::{self, EntryFields};
use atoll_postgres::sql::write::RestoredFields;
use atoll_proto::CollectionSettings;
use atoll_proto::api::backup::{BackupEntry, EntrySystemFields};
use atoll_proto::api::entry::NewEntry;
use atoll_proto::api::problem::{FieldError, Problem};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::time::SystemTime;

/// Maximum length of a parse error message.
const MAX_REASON_CHARS: usize = 200;
/// The earliest time that RFC 3339 can express. The parser also accepts times that PostgreSQL rejects.
const YEAR_ZERO_UNIX_SECONDS: i64 = -62_167_219_200;

/// A valid line of an import or a restore.
pub(super) struct ParsedLine {
    pub(super) entry: NewEntry,
    /// The entry's `created_at`, if the line states it.
    pub(super) created_at: Option<SystemTime>,
    /// The version and timestamps of a backup line.
    pub(super) restored: Option<RestoredFields>,
}

/// Parses and validates a line.
pub(super) fn parse_line(
    scope: &CollectionScope,
    format: ImportFormat,
    line: &[u8],
) -> Result<ParsedLine, Box<Problem>> {
    let (entry, restored) = match format {
        ImportFormat::Entries => (parse_entry(line)?, None),
        ImportFormat::Backup => {
            let BackupEntry { entry, written } = parse_json(line)?;
            (entry, Some(parse_system_fields(&written)?))
        }
    };

    scope.authorize_namespaces(std::iter::once(&entry.namespace)).map_err(|error| Box::new(error.to_problem()))?;
    validate_entry(&scope.collection.settings, entry, restored)
}

/// Checks a line as an import would, except for the API key's grant. Writes nothing.
///
/// # Errors
///
/// Returns the reason why an import would reject the line.
pub fn check_import_line(settings: &CollectionSettings, line: &[u8]) -> Result<(), Box<Problem>> {
    validate_entry(settings, parse_entry(line)?, None).map(drop)
}

fn validate_entry(
    settings: &CollectionSettings,
    mut entry: NewEntry,
    restored: Option<RestoredFields>,
) -> Result<ParsedLine, Box<Problem>> {
    // A backup names its model if it has one. If it has none, it predates the collection's model.
    let has_other_model = match (&entry.vector_model, &settings.model) {
        (Some(theirs), Some(ours)) => theirs != ours,
        (None, Some(_)) => restored.is_some(),
        (_, None) => false,
    };
    if has_other_model {
        discard_foreign_vector(settings, &mut entry, restored.is_some())?;
    }

    let mut errors: Vec<FieldError> = Vec::new();
    let fields = EntryFields {
        value: entry.value.as_deref(),
        metadata: restored.is_none().then_some(&entry.metadata),
        tags: Some(&entry.tags),
        vector: entry.vector.as_ref().and_then(Option::as_ref),
    };

    // A backup must restore completely, so skip the checks of names and metadata size. The names
    // were accepted before, and PostgreSQL may print stored numbers with more digits than the
    // client sent.
    match &restored {
        None => validate::check_names(&entry.namespace, &entry.key, "", &mut errors),
        Some(_) => validate::check_metadata_content(&entry.metadata, "", &mut errors),
    }
    validate::check_fields(&fields, settings, "", &mut errors);

    // A restore embeds only if it cannot reproduce the backup exactly.
    let is_embedded = settings.embedder.is_some() && (restored.is_none() || has_other_model);
    if settings.dimensions.is_some() && entry.vector.is_none() && !is_embedded {
        let detail = "an imported entry requires a vector; send `\"vector\": null` to store it without one".to_owned();
        errors.push(FieldError { pointer: "/vector".to_owned(), detail });
    }

    let created_at = entry.created_at.as_deref().map(|text| parse_time("/created_at", text)).transpose()?;
    match errors.into_iter().next() {
        Some(FieldError { pointer, detail }) => Err(Box::new(Problem::invalid(pointer, detail))),
        None => Ok(ParsedLine { entry, created_at, restored }),
    }
}

/// Removes a vector of another model than the collection's, so that the entry's text is embedded. Fails
/// if that is impossible. A restored text without a vector is embedded too, as re-embedding would have done.
fn discard_foreign_vector(
    settings: &CollectionSettings,
    entry: &mut NewEntry,
    is_restored: bool,
) -> Result<(), Box<Problem>> {
    let has_vector = matches!(entry.vector, Some(Some(_)));
    let has_text = entry.value.as_deref().is_some_and(|text| !text.trim().is_empty());
    let can_embed = has_text && settings.embedder.is_some();

    if has_vector && !can_embed {
        let ours = settings.model.as_deref().unwrap_or_default();
        let detail = format!(
            "the vector is from another model than the collection's ({ours}), and a new one needs a text and an \
             embedder; if both models are the same, set vector_model to {ours}"
        );
        return Err(Box::new(Problem::invalid("/vector_model", detail)));
    }

    if can_embed && (has_vector || is_restored) {
        entry.vector = None;
    }
    Ok(())
}

/// Parses an entry. A line is normalized only if it is not valid as it stands.
fn parse_entry(line: &[u8]) -> Result<NewEntry, Box<Problem>> {
    if let Ok(entry) = serde_json::from_slice(line) {
        return json_input::check_numbers::<NewEntry>(line).map(|()| entry);
    }

    let normalized = normalize(line);
    let line = normalized.as_deref().unwrap_or(line);
    let entry = parse_json(line)?;
    json_input::check_numbers::<NewEntry>(line).map(|()| entry)
}

fn parse_json<T: DeserializeOwned>(line: &[u8]) -> Result<T, Box<Problem>> {
    let describe = |error| Box::new(json_input::describe_error::<T>(line, &error, MAX_REASON_CHARS / 2));
    serde_json::from_slice(line).map_err(describe)
}

fn format_reason(error: &impl Display) -> String {
    abbreviate_error(error, MAX_REASON_CHARS / 2, MAX_REASON_CHARS / 2)
}

/// Parses an RFC 3339 time. `pointer` locates it in the line.
fn parse_time(pointer: &str, text: &str) -> Result<SystemTime, Box<Problem>> {
    let detail = match text.parse::<Timestamp>() {
        Ok(time) if time.as_second() < YEAR_ZERO_UNIX_SECONDS => "the time must not be before the year 0".to_owned(),
        Ok(time) => match SystemTime::try_from(time) {
            Ok(time) => return Ok(time),
            Err(error) => format_reason(&error),
        },
        Err(error) => format!("expected an RFC 3339 time: {}", format_reason(&error)),
    };

    Err(Box::new(Problem::invalid(pointer, detail)))
}

fn parse_system_fields(written: &EntrySystemFields) -> Result<RestoredFields, Box<Problem>> {
    if written.version < 1 {
        return Err(Box::new(Problem::invalid("/written/version", "version must be at least 1")));
    }

    Ok(RestoredFields {
        version: written.version,
        created_at: parse_time("/written/created_at", &written.created_at)?,
        updated_at: parse_time("/written/updated_at", &written.updated_at)?,
        expires_at: written.expires_at.as_deref().map(|text| parse_time("/written/expires_at", text)).transpose()?,
    })
}

#[cfg(test)]
#[path = "parse_tests.rs"]
mod tests;
