//! Flattens the columns that a filter can test into attribute terms.

use super::attribute::{Field, ValueType, encode_instant, encode_number};
use crate::types::instant::parse_instant;
use crate::types::limits::MAX_METADATA_DEPTH;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The SQL for a row's metadata as text. It is null if manual SQL has stored far more than the API allows.
pub const INDEXED_METADATA_SQL: &str = "case when pg_column_size(metadata) <= 1048576 then metadata::text end";

/// The columns of a row that a filter can test.
#[derive(Debug, Clone, Copy, Default)]
pub struct FilterableRow<'a> {
    pub key: &'a str,
    /// The value, or more than its first `MAX_ENTRY_VALUE_BYTES` bytes.
    pub value: Option<&'a str>,
    /// JSON text. `None` if the metadata was too large to read.
    pub metadata: Option<&'a str>,
    /// `None` if the tags could not be read.
    pub tags: Option<&'a [&'a str]>,
    /// The creation time, in microseconds since the Unix epoch.
    pub created_micros: i64,
    /// The time of the latest change, in microseconds since the Unix epoch.
    pub updated_micros: i64,
}

/// The distinct attribute terms of one row. Each is stored after a byte that holds its length.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    /// Returns a row's terms. If some of its values cannot be read, the terms include
    /// [`Field::UNINDEXED`].
    pub fn of_row(row: &FilterableRow<'_>) -> Self {
        let mut terms = vec![Field::KEY.string_term(row.key)];
        if let Some(value) = row.value {
            terms.push(Field::VALUE.term(ValueType::Present, &[]));
            terms.push(Field::VALUE.string_term(value));
        }

        for (field, micros) in [(Field::CREATED_AT, row.created_micros), (Field::UPDATED_AT, row.updated_micros)] {
            terms.push(field.term(ValueType::UnixTime, &encode_instant(i128::from(micros) * 1_000)));
        }

        for tag in row.tags.unwrap_or_default() {
            terms.push(Field::TAGS.term(ValueType::Present, &[]));
            terms.push(Field::TAGS.string_term(tag));
        }

        let has_metadata =
            row.metadata.and_then(|json| add_json(Field::METADATA, json.trim(), 0, &mut terms)).is_some();
        if !has_metadata || row.tags.is_none() {
            terms.push(Field::UNINDEXED.term(ValueType::Present, &[]));
        }

        terms.sort_unstable();
        terms.dedup();
        Self::pack(&terms)
    }

    /// Iterates over the terms in ascending order.
    pub fn terms(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.0.as_slice();

        std::iter::from_fn(move || {
            let length = rest.split_off_first()?;
            rest.split_off(..usize::from(*length))
        })
    }

    /// Returns the size of the terms.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    fn pack(terms: &[Vec<u8>]) -> Self {
        let mut packed = Vec::with_capacity(terms.iter().map(|term| term.len() + 1).sum());
        for term in terms {
            packed.push(u8::try_from(term.len()).expect("long values are abbreviated"));
            packed.extend_from_slice(term);
        }

        Self(packed)
    }
}

/// Adds the terms of a JSON value. Returns `None` if it is invalid or nested too deeply. Values are
/// read as text, because parsing a number would round it.
fn add_json(field: Field, json: &str, depth: usize, terms: &mut Vec<Vec<u8>>) -> Option<()> {
    if depth > MAX_METADATA_DEPTH {
        return None;
    }
    terms.extend((depth > 0).then(|| field.term(ValueType::Present, &[])));

    match json.as_bytes().first()? {
        b'{' => {
            for (name, member) in serde_json::from_str::<BTreeMap<String, &RawValue>>(json).ok()? {
                add_json(field.member(&name), member.get(), depth + 1, terms)?;
            }
        }
        b'[' => {
            for element in serde_json::from_str::<Vec<&RawValue>>(json).ok()? {
                add_json(field.elements(), element.get(), depth + 1, terms)?;
            }
        }
        b'"' => {
            let text: String = serde_json::from_str(json).ok()?;
            terms.push(field.string_term(&text));
            terms.extend(parse_instant(&text).map(|nanos| field.term(ValueType::UnixTime, &encode_instant(nanos))));
        }
        b'n' | b't' | b'f' => terms.push(field.term(ValueType::Literal, json.as_bytes())),
        _ => terms.push(field.term(ValueType::Number, &encode_number(json))),
    }

    Some(())
}
