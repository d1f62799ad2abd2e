//! A source row in the form of an entry, and its comparison with the stored entry.

use crate::commands::data::import::format_rejection;
use atoll_coordinator::write::check_import_line;
use atoll_proto::api::entry::{Entry, EntryId, Metadata, NewEntry};
use atoll_proto::types::json::PlainJson;
use atoll_proto::{CollectionSettings, EntryKey, Namespace, Vector, VectorType};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;

/// The values of a unique index's columns, as text.
pub(super) type RowKey = Vec<String>;

/// A row that a change has named, and the entry that it had or got with that change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowName {
    /// Empty if the table has no suitable unique index.
    pub(super) key: RowKey,
    /// `None` if the row has no valid namespace and key.
    pub(super) id: Option<EntryId>,
}

/// A row of the table.
#[derive(Debug)]
pub(super) struct SourceRow {
    pub(super) name: RowName,
    /// The import line with the source's tag, without a newline.
    pub(super) line: Vec<u8>,
    /// The reason why the row cannot be imported, if any.
    pub(super) rejection: Option<String>,
}

/// The result of comparing a valid row with the collection.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Comparison {
    Equal,
    /// The entry lacks only the source's tag, as after a plain import.
    Untagged,
    Missing,
    /// The entry differs in this field, and perhaps in others.
    Differs(&'static str),
}

impl SourceRow {
    /// Adds `tag` to a mapped `line`, and validates it unless the mapping has found a `defect`.
    pub(super) fn new(
        key: RowKey,
        line: Vec<u8>,
        defect: Option<String>,
        tag: &str,
        settings: &CollectionSettings,
    ) -> Self {
        let id = parse_id(&line);
        let line = label(&line, tag, settings).unwrap_or(line);

        let validate = || check_import_line(settings, &line).err().map(|problem| format_rejection(&problem));
        let rejection = defect.or_else(validate);
        debug_assert!(rejection.is_some() || id.is_some(), "a valid row has an ID");

        Self { name: RowName { key, id }, line, rejection }
    }

    /// Returns the ID of the entry that this row must have, or `None` if the row is rejected.
    pub(super) fn valid_id(&self) -> Option<&EntryId> {
        self.name.id.as_ref().filter(|_| self.rejection.is_none())
    }

    /// Returns the dimensions of a rejected row's vector, if it has one.
    pub(super) fn rejected_dimensions(&self) -> Option<usize> {
        self.rejection.as_ref()?;

        let entry: NewEntry = serde_json::from_slice(&self.line).ok()?;
        Some(entry.vector??.dimensions())
    }

    /// Compares a valid row with its `stored` entry, which must include all fields.
    pub(super) fn compare(&self, stored: Option<&Entry>, tag: &str, vector_type: VectorType) -> Comparison {
        let Some(stored) = stored else { return Comparison::Missing };
        let Ok(row) = serde_json::from_slice::<NewEntry>(&self.line) else { return Comparison::Differs("entry") };

        let stored_tags = stored.tags.as_deref().unwrap_or_default();
        let stored_metadata = stored.metadata.as_ref().map_or("{}", |metadata| metadata.as_str());
        let stored_metadata = serde_json::from_str::<PlainJson<Metadata>>(stored_metadata);
        let stored_vector = stored.vector.as_ref().and_then(Option::as_ref);
        let is_other_tag = |other: &&String| *other != tag;

        // The embedder computes an omitted vector, and the first write sets an omitted creation time.
        let fields = [
            ("value", row.value == stored.value),
            ("vector", row.vector.is_none_or(|vector| vectors_match(vector.as_ref(), stored_vector, vector_type))),
            ("metadata", stored_metadata.is_ok_and(|PlainJson(stored)| objects_match(&row.metadata, &stored))),
            ("tags", row.tags.iter().filter(is_other_tag).eq(stored_tags.iter().filter(is_other_tag))),
            ("created_at", row.created_at.is_none_or(|time| to_micros(&time) == to_micros(&stored.created_at))),
            ("ttl_seconds", row.ttl_seconds == stored.ttl_seconds),
        ];

        match fields.into_iter().find(|(_, matches)| !matches) {
            Some((field, _)) => Comparison::Differs(field),
            None if stored_tags.iter().any(|stored| stored == tag) => Comparison::Equal,
            None => Comparison::Untagged,
        }
    }
}

/// Returns the ID in an import line, or `None` if it is missing or invalid.
pub(super) fn parse_id(line: &[u8]) -> Option<EntryId> {
    #[derive(Deserialize)]
    struct Line {
        namespace: Namespace,
        key: EntryKey,
    }

    let Line { namespace, key } = serde_json::from_slice(line).ok()?;
    Some(EntryId { namespace, key })
}

/// Returns the ID of a stored entry. The coordinator has validated it, so it is `Some`.
pub(super) fn stored_id(entry: &Entry) -> Option<EntryId> {
    Some(EntryId { namespace: Namespace::parse(&entry.namespace).ok()?, key: EntryKey::parse(&entry.key).ok()? })
}

/// Adds the source's tag and the vector's model to a line. If the collection is re-embedded before the line
/// arrives, the coordinator therefore discards the vector. The tag stands in for a model without a name.
///
/// Returns `None` if the line's tags are not a list of strings, which makes the line invalid.
fn label(line: &[u8], tag: &str, settings: &CollectionSettings) -> Option<Vec<u8>> {
    let mut entry: BTreeMap<&str, &RawValue> = serde_json::from_slice(line).ok()?;
    let mut tags: Vec<String> = serde_json::from_str(entry.get("tags").map_or("[]", |tags| tags.get())).ok()?;
    tags.retain(|other| other != tag);
    tags.push(tag.to_owned());

    let tags = to_raw_value(&tags).ok()?;
    entry.insert("tags", &tags);

    let model = to_raw_value(settings.model.as_deref().unwrap_or(tag)).ok()?;
    if entry.contains_key("vector") {
        entry.entry("vector_model").or_insert(&model);
    }

    serde_json::to_vec(&entry).ok()
}

fn vectors_match(row: Option<&Vector>, stored: Option<&Vector>, vector_type: VectorType) -> bool {
    let (Some(row), Some(stored)) = (row, stored) else { return row == stored };

    match vector_type {
        VectorType::Float32 => row == stored,
        VectorType::Float16 => {
            let round = |component: &f32| half::f16::from_f32(*component);
            row.as_slice().iter().map(round).eq(stored.as_slice().iter().map(round))
        }
    }
}

fn objects_match(row: &Metadata, stored: &Metadata) -> bool {
    let member_matches = |(name, value)| stored.get::<String>(name).is_some_and(|stored| values_match(value, stored));
    row.len() == stored.len() && row.iter().all(member_matches)
}

/// Compares numbers by value, because `jsonb` returns `1e2` as `100`.
fn values_match(row: &Value, stored: &Value) -> bool {
    match (row, stored) {
        (Value::Object(row), Value::Object(stored)) => objects_match(row, stored),
        (Value::Array(row), Value::Array(stored)) => {
            row.len() == stored.len() && row.iter().zip(stored).all(|(row, stored)| values_match(row, stored))
        }
        (Value::Number(row), Value::Number(stored)) if row.is_f64() || stored.is_f64() => {
            row.as_f64() == stored.as_f64()
        }
        _ => row == stored,
    }
}

fn to_micros(time: &str) -> Option<i64> {
    time.parse::<Timestamp>().ok().map(|time| time.as_microsecond())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    const LINE: &str = r#"{"namespace":"n","key":"k","value":"v","vector":"[0.1,1]","tags":["a"],
        "metadata":{"x":[1e2],"big":9007199254740993},"created_at":"2024-05-06T07:08:09Z"}"#;

    fn row(line: &str) -> SourceRow {
        let settings = CollectionSettings { dimensions: Some(2), ..CollectionSettings::memory_entries() };
        SourceRow::new(Vec::new(), line.as_bytes().to_vec(), None, "source:s", &settings)
    }

    /// Compares [`LINE`] with its entry, after replacing one of the entry's fields.
    fn compare(field: &str, value: Value, vector_type: VectorType) -> Comparison {
        let mut entry = json!({
            "namespace": "n", "key": "k", "value": "v", "vector": [0.1, 1], "tags": ["a", "source:s"],
            "metadata": {"big": 9_007_199_254_740_993_u64, "x": [100]}, "version": 1, "etag": "1-64bf8935ac240",
            "created_at": "2024-05-06T07:08:09.000000Z", "updated_at": "2025-01-01T00:00:00.000000Z",
        });
        entry[field] = value;

        let entry: Entry = serde_json::from_str(&entry.to_string()).unwrap();
        row(LINE).compare(Some(&entry), "source:s", vector_type)
    }

    #[test]
    fn every_field_is_compared() {
        assert_eq!(compare("version", json!(2), VectorType::Float32), Comparison::Equal);
        assert_eq!(compare("tags", json!(["a"]), VectorType::Float32), Comparison::Untagged);

        for (field, value) in [
            ("value", json!(null)),
            ("vector", json!(null)),
            ("vector", json!([0.100_000_01, 1])),
            ("metadata", json!({"big": 9_007_199_254_740_992_u64, "x": [100]})),
            ("metadata", json!({"big": 9_007_199_254_740_993_u64, "x": [100], "y": null})),
            ("tags", json!(["source:s"])),
            ("created_at", json!("2024-05-06T07:08:09.000001Z")),
            ("ttl_seconds", json!(5)),
        ] {
            assert_eq!(compare(field, value, VectorType::Float32), Comparison::Differs(field));
        }
    }

    #[test]
    fn half_precision_vector_is_compared_after_rounding() {
        assert_eq!(compare("vector", json!([0.099_975_586, 1]), VectorType::Float16), Comparison::Equal);
    }

    #[test]
    fn invalid_row_keeps_its_id_so_that_its_entry_can_be_deleted() {
        let invalid = row(r#"{"namespace":"n","key":"k","vector":"[0,0]"}"#);
        assert!(invalid.name.id.is_some() && invalid.valid_id().is_none());
        assert!(row(r#"{"namespace":"","key":"k","vector":"[0,1]"}"#).name.id.is_none());
    }
}
