//! Computes the ground truth for keyword searches by brute force. It shares no code with Atoll.
//!
//! Terms are the runs of ASCII letters in a value. For lowercase words between spaces, those are the
//! terms of the language `simple`. It has no stop words, so a document's length is its number of terms.

use serde_json::Value;
use std::collections::BTreeSet;

const K1: f64 = 1.2;
const B: f64 = 0.75;
/// Allows for rounding in the logarithm and in JSON.
const SCORE_TOLERANCE: f64 = 1e-9;
/// Adding and subtracting this number rounds a term's score, so that ties do not depend on the order
/// of the terms in a sum.
const ROUNDING_OFFSET: f64 = 4_096.0;

/// An entry whose value has at least one term.
#[derive(Debug, Clone)]
pub struct Document {
    /// The entry in the JSON format of the API.
    pub entry: Value,
    pub namespace: String,
    pub key: String,
    terms: Vec<String>,
}

/// A document that contains a term of the query.
#[derive(Debug, Clone, Copy)]
pub struct Match<'a> {
    pub document: &'a Document,
    pub score: f64,
}

/// Returns the documents among `entries`.
pub fn documents(entries: &[Value]) -> Vec<Document> {
    let document = |entry: &Value| {
        let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
        Document { entry: entry.clone(), namespace: text("namespace"), key: text("key"), terms: terms(&text("value")) }
    };
    entries.iter().map(document).filter(|document| !document.terms.is_empty()).collect()
}

/// Returns all matches of `query`, ordered by descending score, namespace and key. The statistics
/// are those of `scope`.
pub fn rank<'a>(scope: impl IntoIterator<Item = &'a Document>, query: &str) -> Vec<Match<'a>> {
    let mut matches: Vec<Match<'a>> = scope.into_iter().map(|document| Match { document, score: 0.0 }).collect();
    let count = matches.len() as f64;
    let average_length = matches.iter().map(|found| found.document.terms.len()).sum::<usize>() as f64 / count;
    for term in BTreeSet::from_iter(terms(query)) {
        let containing = matches.iter().filter(|found| found.document.terms.contains(&term)).count() as f64;
        let idf = (1.0 + (count - containing + 0.5) / (containing + 0.5)).ln();
        for Match { document, score } in &mut matches {
            let frequency = document.terms.iter().filter(|other| **other == term).count() as f64;
            let normalization = K1 * (1.0 - B + B * document.terms.len() as f64 / average_length);
            let term_score = idf * (frequency * (K1 + 1.0)) / (frequency + normalization);
            *score += (term_score + ROUNDING_OFFSET) - ROUNDING_OFFSET;
        }
    }
    matches.retain(|found| found.score > 0.0);
    matches.sort_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.id().cmp(&b.id())));
    matches
}

/// Checks that the hits of a search response are the `expected` ones, with their scores.
///
/// # Errors
///
/// Describes the first difference.
pub fn compare(response: &Value, expected: &[Match<'_>]) -> Result<(), String> {
    let hits = response["hits"].as_array().expect("a search has hits");
    for (rank, (hit, found)) in hits.iter().zip(expected).enumerate() {
        let has_score = hit["score"].as_f64().is_some_and(|score| (score - found.score).abs() < SCORE_TOLERANCE);
        if hit["namespace"] != found.document.namespace || hit["key"] != found.document.key || !has_score {
            return Err(format!("hit {rank} must be {:?} with score {}: {response}", found.id(), found.score));
        }
    }
    if hits.len() == expected.len() { Ok(()) } else { Err(format!("expected {} hits: {response}", expected.len())) }
}

impl Match<'_> {
    fn id(&self) -> (&str, &str) {
        (&self.document.namespace, &self.document.key)
    }
}

fn terms(text: &str) -> Vec<String> {
    let words = text.split(|character: char| !character.is_ascii_alphabetic());
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}
