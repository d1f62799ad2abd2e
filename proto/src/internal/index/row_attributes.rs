//! Flattens the columns that a filter can test into attribute terms and stored strings.

use super::attribute::{Condition, Field, ValueType, encode_instant, encode_number, stored_strings, string_of_term};
use crate::types::instant::parse_instant;
use crate::types::limits::{MAX_METADATA_DEPTH, MAX_VALUE_BYTES};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The SQL for a row's metadata as text. It is null if manual SQL has stored far more than the API allows.
pub const INDEXED_METADATA_SQL: &str = "case when pg_column_size(metadata) <= 1048576 then metadata::text end";

/// The columns of a row that a filter can test.
#[derive(Debug, Clone, Copy, Default)]
pub struct FilterableRow<'a> {
    pub key: &'a str,
    /// The value. If manual SQL has stored a longer one than the API allows, any start that is too long as well.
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

/// The attributes of one row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The distinct terms, each after a byte that holds its length.
    terms: Vec<u8>,
    /// Consecutive pairs of a field and a string, each encoded with postcard.
    stored_strings: Vec<u8>,
}

/// Collects the attributes of one row.
#[derive(Default)]
struct AttributeBuilder {
    terms: Vec<Vec<u8>>,
    stored_strings: Vec<u8>,
}

impl Attributes {
    /// Returns a row's attributes. If some of its values cannot be read, the terms include
    /// [`Field::UNINDEXED`].
    pub fn of_row(row: &FilterableRow<'_>) -> Self {
        let mut builder = AttributeBuilder::default();
        builder.add_string(Field::KEY, row.key);

        if let Some(value) = row.value {
            builder.add(Field::VALUE, ValueType::Present, &[]);
            builder.terms.push(Field::VALUE.string_term(value));
            builder.store(Field::VALUE, value);
        }

        for (field, micros) in [(Field::CREATED_AT, row.created_micros), (Field::UPDATED_AT, row.updated_micros)] {
            builder.add(field, ValueType::UnixTime, &encode_instant(i128::from(micros) * 1_000));
        }

        for tag in row.tags.unwrap_or_default() {
            builder.add(Field::TAGS, ValueType::Present, &[]);
            builder.add_string(Field::TAGS, tag);
        }

        let has_metadata = row.metadata.and_then(|json| builder.add_json(Field::METADATA, json.trim(), 0)).is_some();
        let has_full_value = row.value.is_none_or(|value| value.len() <= MAX_VALUE_BYTES);
        if !has_metadata || !has_full_value || row.tags.is_none() {
            builder.add(Field::UNINDEXED, ValueType::Present, &[]);
        }

        builder.finish()
    }

    /// Iterates over the terms in ascending order.
    pub fn terms(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.terms.as_slice();

        std::iter::from_fn(move || {
            let length = rest.split_off_first()?;
            rest.split_off(..usize::from(*length))
        })
    }

    /// Returns the stored strings, in the encoding that [`super::attribute::stored_strings`] reads.
    pub fn stored_strings(&self) -> &[u8] {
        &self.stored_strings
    }

    /// Returns the size of the terms and the stored strings.
    pub fn bytes(&self) -> usize {
        self.terms.len() + self.stored_strings.len()
    }
}

impl AttributeBuilder {
    /// Adds a JSON value. Returns `None` if it is invalid or nested too deeply. Values are read as text,
    /// because parsing a number would round it.
    fn add_json(&mut self, field: Field, json: &str, depth: usize) -> Option<()> {
        if depth > MAX_METADATA_DEPTH {
            return None;
        }
        if depth > 0 {
            self.add(field, ValueType::Present, &[]);
        }

        match json.as_bytes().first()? {
            b'{' => {
                for (name, member) in serde_json::from_str::<BTreeMap<String, &RawValue>>(json).ok()? {
                    self.add_json(field.member(&name), member.get(), depth + 1)?;
                }
            }
            b'[' => {
                for element in serde_json::from_str::<Vec<&RawValue>>(json).ok()? {
                    self.add_json(field.elements(), element.get(), depth + 1)?;
                }
            }
            b'"' => {
                let text: String = serde_json::from_str(json).ok()?;
                self.add_string(field, &text);
                if let Some(nanos) = parse_instant(&text) {
                    self.add(field, ValueType::UnixTime, &encode_instant(nanos));
                }
            }
            b'n' | b't' | b'f' => self.add(field, ValueType::Literal, json.as_bytes()),
            _ => self.add(field, ValueType::Number, &encode_number(json)),
        }

        Some(())
    }

    fn add_string(&mut self, field: Field, text: &str) {
        self.terms.push(field.string_term(text));

        if field.is_abbreviated(text.as_bytes()) {
            self.add(field, ValueType::Abbreviated, &[]);
            self.store(field, text);
        }
    }

    fn add(&mut self, field: Field, value_type: ValueType, value: &[u8]) {
        self.terms.push(field.term(value_type, value));
    }

    fn store(&mut self, field: Field, text: &str) {
        postcard::to_extend(&(field, text), &mut self.stored_strings).expect("postcard supports numbers and strings");
    }

    fn finish(mut self) -> Attributes {
        self.terms.sort_unstable();
        self.terms.dedup();

        let mut terms = Vec::with_capacity(self.terms.iter().map(|term| term.len() + 1).sum());
        for term in &self.terms {
            terms.push(u8::try_from(term.len()).expect("long values are abbreviated"));
            terms.extend_from_slice(term);
        }

        Attributes { terms, stored_strings: self.stored_strings }
    }
}

impl Condition {
    /// Evaluates the condition on one row.
    pub fn matches(&self, row: &Attributes) -> bool {
        let contains = |string: &[u8], text: &str| memchr::memmem::find(string, text.as_bytes()).is_some();
        let stored = |field: &Field| stored_strings(row.stored_strings(), *field);

        match self {
            Self::All(parts) => parts.iter().all(|part| part.matches(row)),
            Self::Any(parts) => parts.iter().any(|part| part.matches(row)),
            Self::Not(part) => !part.matches(row),
            Self::Terms(terms) => row.terms().any(|term| terms.binary_search_by(|other| other[..].cmp(term)).is_ok()),
            Self::Range(range) => row.terms().any(|term| range.contains(term)),
            Self::Substring(range, text) => {
                row.terms().any(|term| range.contains(term) && contains(string_of_term(term), text))
            }
            Self::StoredSubstring(field, text) => stored(field).any(|string| contains(string, text)),
            Self::StoredPrefix(field, text) => stored(field).any(|string| string.starts_with(text.as_bytes())),
        }
    }
}
