//! The analyzer of one collection.

use crate::document::Document;
use crate::highlight::Excerpt;
use crate::query::ParsedQuery;
use crate::tokenizer::Tokenizer;
use atoll_proto::api::text::{Highlight, MatchMode, TextField, TextIndexSettings};
use atoll_proto::internal::index::AnalyzerId;
use atoll_proto::types::json::PlainJson;
use atoll_proto::types::limits::MAX_INDEXED_TEXT_CHARS;
use serde_json::Value;

/// Splits a collection's entries and queries into terms.
#[derive(Debug)]
pub struct Analyzer {
    id: AnalyzerId,
    tokenizer: Tokenizer,
    /// Each field with its name in the settings.
    fields: Vec<(String, TextField)>,
}

impl Analyzer {
    /// Creates the analyzer of a text index. Invalid fields, which the catalog rejects, are ignored.
    pub fn new(settings: &TextIndexSettings) -> Self {
        let fields = settings.fields.iter().filter_map(|name| Some((name.clone(), TextField::parse(name).ok()?)));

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
        self.fields.iter().any(|(_, field)| *field != TextField::Value)
    }

    /// Returns the terms of an entry's indexed fields. `metadata` is JSON text.
    ///
    /// Only the first [`MAX_INDEXED_TEXT_CHARS`] characters of each string are read. Metadata that
    /// cannot be parsed has no terms.
    pub fn analyze_entry(&self, value: Option<&str>, metadata: Option<&str>) -> Document {
        let mut document = Document::default();
        self.for_each_text(value, metadata, &mut |_, text| {
            document.push_gap();
            self.tokenizer.tokenize(indexed_part(text), |token| document.push(token));
        });

        document
    }

    /// Returns the terms of a search's text. Words in double quotes are a required phrase.
    pub fn parse_query(&self, text: &str, mode: MatchMode) -> ParsedQuery {
        ParsedQuery::parse(&self.tokenizer, text, mode)
    }

    /// Returns the excerpt of an entry's indexed fields that has the most terms of `query`. Without a match,
    /// it is the start of the first text. Returns `None` if the fields have no text.
    pub fn highlight(&self, query: &ParsedQuery, value: Option<&str>, metadata: Option<&str>) -> Option<Highlight> {
        let mut best: Option<Excerpt> = None;
        self.for_each_text(value, metadata, &mut |field, text| {
            if text.trim().is_empty() {
                return;
            }

            let mut excerpt = Excerpt::find(&self.tokenizer, &query.terms, field, indexed_part(text));
            excerpt.highlight.truncated_end |= indexed_part(text).len() < text.len();
            if best.as_ref().is_none_or(|best| excerpt.quality > best.quality) {
                best = Some(excerpt);
            }
        });

        best.map(|excerpt| excerpt.highlight)
    }

    /// Calls `visit` with the field's name and the text of each string and number in the indexed fields.
    fn for_each_text(&self, value: Option<&str>, metadata: Option<&str>, visit: &mut impl FnMut(&str, &str)) {
        let metadata = metadata.filter(|_| self.reads_metadata());
        let metadata = metadata.and_then(|json| serde_json::from_str::<PlainJson<Value>>(json).ok());

        for (field_name, field) in &self.fields {
            match (field, &metadata) {
                (TextField::Value, _) => visit(field_name, value.unwrap_or_default()),
                (TextField::Metadata(path), Some(PlainJson(metadata))) => {
                    let member = path.iter().try_fold(metadata, |parent, name| parent.get(name));
                    visit_json(member.unwrap_or(&Value::Null), &mut |text| visit(field_name, text));
                }
                (TextField::Metadata(_), None) => {}
            }
        }
    }
}

/// Calls `visit` for all strings and numbers in `json`.
fn visit_json(json: &Value, visit: &mut impl FnMut(&str)) {
    match json {
        Value::String(text) => visit(text),
        Value::Number(number) => visit(&number.to_string()),
        Value::Array(elements) => elements.iter().for_each(|element| visit_json(element, visit)),
        Value::Object(members) => members.values().for_each(|member| visit_json(member, visit)),
        Value::Null | Value::Bool(_) => {}
    }
}

fn indexed_part(text: &str) -> &str {
    let end = text.char_indices().nth(MAX_INDEXED_TEXT_CHARS).map_or(text.len(), |(offset, _)| offset);
    &text[..end]
}

#[cfg(test)]
#[path = "analyzer_tests.rs"]
mod tests;
