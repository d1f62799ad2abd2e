//! Random rows, queries and conditions. Vocabularies and texts are small, so that many scores tie.

use crate::table::{Id, Row, Table, document, train};
use atoll_index::{Quantizer, Scope};
use atoll_proto::Metric;
use atoll_proto::internal::index::attribute::{Field, TermRange, ValueType, encode_number};
use atoll_proto::internal::index::{
    Attributes, Condition, FilterableRow, KeywordQuery, Phrase, PhraseTerm, WeightedTerm,
};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use serde_json::json;
use std::collections::BTreeSet;

pub(crate) type Rng = Xoshiro256PlusPlus;

pub(crate) const METRICS: [Metric; 3] = [Metric::Cosine, Metric::L2, Metric::Dot];
pub(crate) const NAMESPACES: [&str; 7] = ["a", "a:1", "a:2", "ab", "b", "é", "éa"];
pub(crate) const SCOPES: [Scope<'_>; 9] = [
    Scope::All,
    Scope::Prefix("a"),
    Scope::Prefix("a:"),
    Scope::Prefix("é"),
    Scope::Prefix("c"),
    Scope::Namespaces(&["a"]),
    Scope::Namespaces(&["éa", "missing", "a:2", "a:1", "éa"]),
    Scope::Namespaces(&["\u{10ffff}"]),
    Scope::Namespaces(&[]),
];
const TAGS: [&str; 4] = ["red", "green", "blue", "black"];
/// The number of different values of the metadata field `number`.
const NUMBERS: i32 = 500;

/// The distribution of a table's rows and queries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) contents: Contents,
    pub(crate) metric: Metric,
    pub(crate) dimensions: usize,
    /// The mean and the standard deviation of a vector's components.
    pub(crate) scale: f32,
    /// The number of different words.
    pub(crate) vocabulary: u32,
    /// The number of different keys in a namespace.
    pub(crate) keys: usize,
}

/// The parts of the rows that an index stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    All,
    WithoutVectors,
    WithoutText,
    WithoutAttributes,
}

impl Workload {
    pub(crate) const DEFAULT: Self =
        Self { contents: Contents::All, metric: Metric::L2, dimensions: 8, scale: 1.0, vocabulary: 4, keys: 40 };

    /// Returns a quantizer with a small or empty sample, or `None` for an index without vectors.
    pub(crate) fn quantizer(&self, rng: &mut Rng) -> Option<Quantizer> {
        let sample: Vec<_> = (0..rng.random_range(0..20)).map(|_| self.vector(rng)).collect();

        (self.contents != Contents::WithoutVectors).then(|| train(self.metric, self.dimensions, &sample))
    }

    /// Upserts or deletes random IDs. Some rows lack a vector, text, or both.
    pub(crate) fn write(&self, rng: &mut Rng, table: &mut Table, writes: usize) {
        for _ in 0..writes {
            let id = self.id(rng);
            if rng.random_bool(0.25) {
                table.delete(&id);
                continue;
            }

            let mut row = self.row(rng, id);
            if rng.random_bool(0.1) {
                row.vector = None;
            }
            table.upsert(row);
        }
    }

    /// Returns rows with distinct IDs, each with a vector.
    pub(crate) fn rows(&self, rng: &mut Rng, count: usize) -> Vec<Row> {
        (0..count).map(|key| self.row(rng, Id::new(NAMESPACES[key % NAMESPACES.len()], key))).collect()
    }

    pub(crate) fn row(&self, rng: &mut Rng, id: Id) -> Row {
        let mut row = Row { id, vector: Some(self.vector(rng)), ..Row::default() };
        if self.contents != Contents::WithoutText {
            row.document = document(&self.text(rng));
        }
        if self.contents != Contents::WithoutAttributes && rng.random_bool(0.97) {
            row.attributes = attributes(rng, &row.id.key);
        }

        row
    }

    pub(crate) fn id(&self, rng: &mut Rng) -> Id {
        Id::new(pick(rng, &NAMESPACES), rng.random_range(0..self.keys))
    }

    pub(crate) fn vector(&self, rng: &mut Rng) -> Vec<f32> {
        gaussian(rng, self.dimensions, self.scale, self.scale)
    }

    /// Returns a query that may have no terms, unknown terms, equal weights and required phrases.
    pub(crate) fn keyword_query(&self, rng: &mut Rng) -> KeywordQuery {
        let max_words: usize = if rng.random_bool(0.2) { 60 } else { 5 };
        let mut words = BTreeSet::new();
        for _ in 0..rng.random_range(0..=max_words) {
            words.insert(word(rng, self.vocabulary + 1));
        }

        let required = (0..pick(rng, &[0, 0, 0, 1, 1, 2])).map(|_| self.phrase(rng)).collect();

        let terms = words.into_iter().map(|term| WeightedTerm { term, idf: pick(rng, &[0.01, 0.7, 0.7, 5.3]) });
        KeywordQuery { terms: terms.collect(), required, average_length: 3.3 }
    }

    /// Returns a phrase of up to 3 positions, with a second spelling of some of them.
    fn phrase(&self, rng: &mut Rng) -> Phrase {
        let length = pick(rng, &[1, 2, 2, 3]);
        let mut term = |start, end| PhraseTerm { start, end, term: word(rng, self.vocabulary) };

        let mut terms: Vec<PhraseTerm> = (0..length).map(|start| term(start, start + 1)).collect();
        terms.push(term(0, length.min(2)));
        terms.sort_unstable();

        Phrase(terms)
    }

    /// Returns up to 6 words. A hyphen adds a term that covers two words.
    fn text(&self, rng: &mut Rng) -> String {
        let mut text = String::new();
        for _ in 0..rng.random_range(0..=6) {
            text.push_str(&word(rng, self.vocabulary));
            text.push(if rng.random_bool(0.1) { '-' } else { ' ' });
        }

        text
    }
}

/// Returns a condition on the attributes of [`Workload::row`], with up to `depth` levels of operators.
pub(crate) fn condition(rng: &mut Rng, depth: usize) -> Condition {
    if depth == 0 || rng.random_bool(0.3) {
        return leaf_condition(rng);
    }

    let parts = |rng: &mut Rng| -> Vec<Condition> {
        (0..pick(rng, &[0, 1, 2, 2, 2, 3])).map(|_| condition(rng, depth - 1)).collect()
    };
    match rng.random_range(0..3) {
        0 => Condition::All(parts(rng)),
        1 => Condition::Any(parts(rng)),
        _ => Condition::Not(Box::new(condition(rng, depth - 1))),
    }
}

/// Returns the range of `width` values of the field `number`. A negative width reverses its ends.
pub(crate) fn number_range(start: i32, width: i32) -> Condition {
    Condition::Range(TermRange { start: number_term(start), end: number_term(start + width) })
}

/// Returns the condition that the term of the field `name` contains `text`.
pub(crate) fn name_contains(text: &str) -> Condition {
    Condition::Substring(Field::METADATA.member("name").all_values(ValueType::Text), text.to_owned())
}

/// Returns a vector of approximately Gaussian components.
pub(crate) fn gaussian(rng: &mut Rng, dimensions: usize, mean: f32, deviation: f32) -> Vec<f32> {
    let mut standard = || (0..3).map(|_| rng.random_range(-1.0..1.0)).sum::<f32>();

    (0..dimensions).map(|_| mean + deviation * standard()).collect()
}

pub(crate) fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.random_range(0..values.len())]
}

/// Low numbers are the most common words.
fn word(rng: &mut Rng, vocabulary: u32) -> String {
    let limit = rng.random_range(1..=vocabulary);

    format!("é{}", rng.random_range(0..limit))
}

/// A row has few different tags, one of many numbers, and a nearly unique name. Some names are long
/// enough to be abbreviated, and some rows have no metadata or no value.
fn attributes(rng: &mut Rng, key: &str) -> Attributes {
    let padding = if rng.random_bool(0.1) { "x".repeat(200) } else { String::new() };
    let name = format!("n{}{padding}{}", rng.random_range(0..1_000), rng.random_range(0..100));
    let number = rng.random_range(0..NUMBERS);
    let metadata = json!({"name": name, "number": number}).to_string();

    let tags: Vec<&str> = (0..rng.random_range(0..3)).map(|_| pick(rng, &TAGS)).collect();
    let metadata = rng.random_bool(0.9).then_some(metadata.as_str());

    let value = format!("v{}", rng.random_range(0..100));
    let value = rng.random_bool(0.5).then_some(value.as_str());

    Attributes::of_row(&FilterableRow { key, value, metadata, tags: Some(tags.as_slice()), ..FilterableRow::default() })
}

fn leaf_condition(rng: &mut Rng) -> Condition {
    let name = Field::METADATA.member("name");

    match rng.random_range(0..13) {
        0..=2 => {
            let terms: BTreeSet<_> = (0..pick(rng, &[0, 1, 1, 2, 8])).map(|_| attribute_term(rng)).collect();
            Condition::Terms(terms.into_iter().collect())
        }
        3..=5 => number_range(rng.random_range(-5..NUMBERS), pick(rng, &[-5, 0, 1, 4, 30, 200, NUMBERS])),
        6 => Condition::Range(name.values_with_prefix(ValueType::Text, pick(rng, &["n1", "n25", "z"]).as_bytes())),
        7 => Condition::Range(pick(rng, &[Field::TAGS, Field::VALUE, name]).all_values(ValueType::Text)),
        8..=9 => name_contains(pick(rng, &["", "1", "42", "x7", "z"])),
        10..=11 => {
            Condition::StoredSubstring(pick(rng, &[Field::VALUE, name]), pick(rng, &["", "1", "x7", "z"]).to_owned())
        }
        _ => Condition::StoredPrefix(pick(rng, &[Field::VALUE, name]), pick(rng, &["v1", "n1", "1"]).to_owned()),
    }
}

fn attribute_term(rng: &mut Rng) -> Vec<u8> {
    match rng.random_range(0..6) {
        0 => number_term(rng.random_range(0..NUMBERS)),
        1 => Field::KEY.string_term(&rng.random_range(0..40_u32).to_string()),
        2 => Field::TAGS.string_term("missing"),
        _ => Field::TAGS.string_term(pick(rng, &TAGS)),
    }
}

fn number_term(number: i32) -> Vec<u8> {
    Field::METADATA.member("number").term(ValueType::Number, &encode_number(&number.to_string()))
}
