//! The analyzer of one collection.

use crate::document::Document;
use crate::query::ParsedQuery;
use crate::tokenizer::Tokenizer;
use atoll_proto::api::text::{MatchMode, TextField, TextIndexSettings};
use atoll_proto::internal::index::AnalyzerId;
use atoll_proto::types::json::PlainJson;
use atoll_proto::types::limits::MAX_INDEXED_TEXT_CHARS;
use serde_json::Value;

/// Splits a collection's entries and queries into terms.
#[derive(Debug)]
pub struct Analyzer {
    id: AnalyzerId,
    tokenizer: Tokenizer,
    fields: Vec<TextField>,
}

impl Analyzer {
    /// Creates the analyzer of a text index. Invalid fields, which the catalog rejects, are ignored.
    pub fn new(settings: &TextIndexSettings) -> Self {
        let fields = settings.fields.iter().filter_map(|field| TextField::parse(field).ok());

        Self { id: Self::id_for(settings), tokenizer: Tokenizer::new(settings), fields: fields.collect() }
    }

    /// Returns the ID that the analyzer of these settings has.
    pub fn id_for(settings: &TextIndexSettings) -> AnalyzerId {
        AnalyzerId::new(settings, crate::ANALYZER_VERSION)
    }

    pub fn id(&self) -> AnalyzerId {
        self.id
    }

    /// Returns true if [`Self::analyze_entry`] reads the metadata.
    pub fn reads_metadata(&self) -> bool {
        self.fields.iter().any(|field| *field != TextField::Value)
    }

    /// Returns the terms of an entry's indexed fields. `metadata` is JSON text.
    ///
    /// Only the first [`MAX_INDEXED_TEXT_CHARS`] characters of each string are read. Metadata that
    /// cannot be parsed has no terms.
    pub fn analyze_entry(&self, value: Option<&str>, metadata: Option<&str>) -> Document {
        let metadata = metadata.filter(|_| self.reads_metadata());
        let metadata = metadata.and_then(|json| serde_json::from_str::<PlainJson<Value>>(json).ok());

        let mut document = Document::default();
        for field in &self.fields {
            match (field, &metadata) {
                (TextField::Value, _) => self.add_text(value.unwrap_or_default(), &mut document),
                (TextField::Metadata(path), Some(PlainJson(metadata))) => {
                    let member = path.iter().try_fold(metadata, |parent, name| parent.get(name));
                    self.add_json(member.unwrap_or(&Value::Null), &mut document);
                }
                (TextField::Metadata(_), None) => {}
            }
        }

        document
    }

    /// Returns the terms of a search's text. Words in double quotes are a required phrase.
    pub fn parse_query(&self, text: &str, mode: MatchMode) -> ParsedQuery {
        ParsedQuery::parse(&self.tokenizer, text, mode)
    }

    /// Adds all strings and numbers in `json`.
    fn add_json(&self, json: &Value, document: &mut Document) {
        match json {
            Value::String(text) => self.add_text(text, document),
            Value::Number(number) => self.add_text(&number.to_string(), document),
            Value::Array(elements) => elements.iter().for_each(|element| self.add_json(element, document)),
            Value::Object(members) => members.values().for_each(|member| self.add_json(member, document)),
            Value::Null | Value::Bool(_) => {}
        }
    }

    fn add_text(&self, text: &str, document: &mut Document) {
        let end = text.char_indices().nth(MAX_INDEXED_TEXT_CHARS).map_or(text.len(), |(offset, _)| offset);

        document.push_gap();
        self.tokenizer.tokenize(&text[..end], |token| document.push(token));
    }
}

#[cfg(test)]
#[path = "analyzer_tests.rs"]
mod tests;
