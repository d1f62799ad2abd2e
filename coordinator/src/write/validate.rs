//! Validates entries against the limits and collection settings that the request types cannot
//! enforce.

use crate::routing::{json_input, vectors};
use atoll_proto::api::entry::Metadata;
use atoll_proto::api::problem::FieldError;
use atoll_proto::types::limits;
use atoll_proto::{CollectionSettings, EntryKey, Namespace, Vector};
use serde_json::Value;

/// The error for a new entry whose `vector` field is omitted.
pub(super) const VECTOR_REQUIRED: &str =
    "a new entry in this collection requires a vector; send `\"vector\": null` to store it without one";

/// The fields to validate. `None` skips a field.
pub(super) struct EntryFields<'a> {
    pub(super) value: Option<&'a str>,
    pub(super) metadata: Option<&'a Metadata>,
    pub(super) tags: Option<&'a [String]>,
    pub(super) vector: Option<&'a Vector>,
}

/// Appends every violation to `errors`. `pointer` is the entry's JSON Pointer in the request body.
pub(super) fn check_fields(
    fields: &EntryFields<'_>,
    settings: &CollectionSettings,
    pointer: &str,
    errors: &mut Vec<FieldError>,
) {
    if let Some(metadata) = fields.metadata {
        check_metadata_content(metadata, pointer, errors);
    }

    let mut add_error = |field: &str, detail: String| {
        errors.push(FieldError { pointer: format!("{pointer}/{field}"), detail });
    };

    if let Some(value) = fields.value {
        check_value(value, &mut add_error);
    }
    if let Some(metadata) = fields.metadata {
        check_metadata_size(metadata, &mut add_error);
    }
    if let Some(tags) = fields.tags {
        check_tags(tags, &mut add_error);
    }

    match (fields.vector, settings.dimensions) {
        (Some(vector), Some(dimensions)) => {
            if let Err(detail) = vectors::validate(vector, dimensions, settings) {
                add_error("vector", detail);
            }
        }
        (Some(_), None) => add_error("vector", "this collection has no vectors".to_owned()),
        (None, _) => {}
    }
}

fn check_value(value: &str, add_error: &mut impl FnMut(&str, String)) {
    if value.len() > limits::MAX_VALUE_BYTES {
        let detail =
            format!("the value is {} bytes long, but at most {} are allowed", value.len(), limits::MAX_VALUE_BYTES);
        add_error("value", detail);
    }

    if value.contains('\0') {
        add_error("value", "text must not contain NUL".to_owned());
    }
}

fn check_metadata_size(metadata: &Metadata, add_error: &mut impl FnMut(&str, String)) {
    let bytes = serde_json::to_string(metadata).map_or(usize::MAX, |text| text.len());
    if bytes > limits::MAX_METADATA_BYTES {
        let detail =
            format!("the metadata is {bytes} bytes long, but at most {} are allowed", limits::MAX_METADATA_BYTES);
        add_error("metadata", detail);
        return;
    }

    let padding_zeros: usize = metadata.values().map(count_padding_zeros).sum();
    if padding_zeros > limits::MAX_METADATA_ZEROS {
        let detail = "the metadata's numbers are too long when written without exponents; send them as strings";
        add_error("metadata", detail.to_owned());
    }
}

fn check_tags(tags: &[String], add_error: &mut impl FnMut(&str, String)) {
    if tags.len() > limits::MAX_TAGS {
        add_error("tags", format!("got {} tags, but at most {} are allowed", tags.len(), limits::MAX_TAGS));
    }

    let is_invalid = |tag: &String| tag.is_empty() || tag.len() > limits::MAX_TAG_BYTES || tag.contains('\0');
    if let Some(index) = tags.iter().position(is_invalid) {
        let detail = format!("a tag must be 1 to {} bytes long and must not contain NUL", limits::MAX_TAG_BYTES);
        add_error(&format!("tags/{index}"), detail);
    }
}

/// Appends an error if the metadata is nested too deeply, or contains NUL, which PostgreSQL's
/// `jsonb` rejects.
pub(super) fn check_metadata_content(metadata: &Metadata, pointer: &str, errors: &mut Vec<FieldError>) {
    let depth = 1 + metadata.values().map(nesting_depth).max().unwrap_or(0);
    if depth > limits::MAX_METADATA_DEPTH {
        let detail = format!(
            "the metadata is nested {depth} levels deep, but at most {} are allowed; flatten it, or store the deep \
             part as a string",
            limits::MAX_METADATA_DEPTH
        );
        errors.push(FieldError { pointer: format!("{pointer}/metadata"), detail });
        return;
    }

    if let Some(path) = find_nul_in_members(metadata) {
        let detail = "text must not contain NUL".to_owned();
        errors.push(FieldError { pointer: format!("{pointer}/metadata{path}"), detail });
    }
}

/// Appends an error if the namespace or key is `.` or `..`.
///
/// Many HTTP clients normalize these path segments, even if they are percent-encoded, so a request
/// to delete such an entry would delete its whole namespace. The check is here rather than in the
/// name types, so that existing entries can still be read and deleted.
pub(super) fn check_names(namespace: &Namespace, key: &EntryKey, pointer: &str, errors: &mut Vec<FieldError>) {
    for (field, name) in [("namespace", namespace.as_str()), ("key", key.as_str())] {
        if matches!(name, "." | "..") {
            let detail = format!("a {field} must not be `.` or `..`, because HTTP clients remove these from paths");
            errors.push(FieldError { pointer: format!("{pointer}/{field}"), detail });
        }
    }
}

/// Returns the number of nested objects and arrays, which is 0 for a scalar.
fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(values) => 1 + values.iter().map(nesting_depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(nesting_depth).max().unwrap_or(0),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    }
}

/// Estimates the number of leading and trailing zeros that a value's numbers have when written
/// without exponents.
fn count_padding_zeros(value: &Value) -> usize {
    match value {
        Value::Number(number) => number.as_f64().filter(|x| *x != 0.0).map_or(0, |x| x.abs().log10().abs() as usize),
        Value::Array(values) => values.iter().map(count_padding_zeros).sum(),
        Value::Object(members) => members.values().map(count_padding_zeros).sum(),
        Value::Null | Value::Bool(_) | Value::String(_) => 0,
    }
}

/// Returns the JSON Pointer, relative to `value`, of the first text that contains NUL.
fn find_nul(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => text.contains('\0').then(String::new),
        Value::Array(values) => {
            values.iter().enumerate().find_map(|(i, value)| Some(format!("/{i}{}", find_nul(value)?)))
        }
        Value::Object(members) => find_nul_in_members(members),
        Value::Null | Value::Bool(_) | Value::Number(_) => None,
    }
}

/// Like [`find_nul`]. The pointer ends at the object if the name has NUL or is too long to echo.
fn find_nul_in_members(members: &Metadata) -> Option<String> {
    members.iter().find_map(|(name, value)| {
        if name.contains('\0') {
            return Some(String::new());
        }

        let rest = find_nul(value)?;
        Some(json_input::pointer_segment(name).map(|segment| segment + &rest).unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn error_count(value: &str, metadata: Value, tags: Vec<String>) -> usize {
        let metadata = metadata.as_object().unwrap().clone();
        let mut errors = Vec::new();
        let fields = EntryFields { value: Some(value), metadata: Some(&metadata), tags: Some(&tags), vector: None };
        check_fields(&fields, &CollectionSettings::memory_entries(), "", &mut errors);
        errors.len()
    }

    #[test]
    fn size_limits_are_inclusive() {
        assert_eq!(error_count(&"x".repeat(limits::MAX_VALUE_BYTES), json!({}), vec![]), 0);
        assert_eq!(error_count(&"x".repeat(limits::MAX_VALUE_BYTES + 1), json!({}), vec![]), 1);
        // The JSON around the string, `{"a":""}`, takes 8 bytes.
        let metadata = |bytes: usize| json!({"a": "x".repeat(bytes - 8)});
        assert_eq!(error_count("", metadata(limits::MAX_METADATA_BYTES), vec![]), 0);
        assert_eq!(error_count("", metadata(limits::MAX_METADATA_BYTES + 1), vec![]), 1);
        assert_eq!(error_count("", json!({}), vec!["t".to_owned(); limits::MAX_TAGS]), 0);
        assert_eq!(error_count("", json!({}), vec!["t".to_owned(); limits::MAX_TAGS + 1]), 1);
        assert_eq!(error_count("", json!({}), vec!["t".repeat(limits::MAX_TAG_BYTES)]), 0);
        assert_eq!(error_count("", json!({}), vec!["t".repeat(limits::MAX_TAG_BYTES + 1)]), 1);
    }

    #[test]
    fn input_that_expands_in_responses_is_rejected() {
        assert_eq!(error_count("", json!({}), vec![String::new(); 1_000]), 2, "the tags are both too many and empty");
        // Each 5e-324 expands to 323 zeros, so 900 exceed `MAX_METADATA_ZEROS` and 800 do not.
        assert_eq!(error_count("", json!({"a": [{"b": vec![5e-324; 900]}]}), vec![]), 1);
        assert_eq!(error_count("", json!({"a": vec![5e-324; 800], "b": vec![0.0; 9_000]}), vec![]), 0);
    }

    #[test]
    fn dot_segment_names_are_rejected() {
        let error_count = |namespace: &str, key: &str| {
            let mut errors = Vec::new();
            check_names(&Namespace::parse(namespace).unwrap(), &EntryKey::parse(key).unwrap(), "", &mut errors);
            errors.len()
        };
        assert_eq!((error_count(".", ".."), error_count("..", "k"), error_count("n", ".")), (2, 1, 1));
        assert_eq!((error_count("...", "../.."), error_count("a.b", ".a")), (0, 0));
    }

    #[test]
    fn nul_is_rejected_in_every_text_field() {
        assert_eq!(error_count("a\0", json!({}), vec![]), 1);
        assert_eq!(error_count("", json!({"a": [{"b": "\0"}]}), vec![]), 1);
        assert_eq!(error_count("", json!({"a\0": 1}), vec![]), 1);
        assert_eq!(error_count("", json!({}), vec!["\0".to_owned()]), 1);
    }
}
