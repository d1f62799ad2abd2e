//! The terms of one entry, with their positions.

use crate::tokenizer::TokenKind;
use atoll_proto::internal::index::{KeywordQuery, Phrase, TermStatistics};
use serde::{Deserialize, Serialize};

/// Precedes a term that has the next position. A repetition leaves a gap.
const NEXT_POSITION: u8 = b'\n';
/// Precedes a term that shares the previous term's position.
const SAME_POSITION: u8 = b' ';

/// The analyzed text of one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// Each term follows a separator that gives its position.
    encoded: String,
    /// The number of words, without stop words.
    words: u32,
}

/// Iterates over a document's terms, each with its position.
#[derive(Debug, Clone)]
pub struct Tokens<'a> {
    rest: &'a str,
    position: u32,
}

impl Document {
    /// Returns the length for BM25: the number of words without stop words. It is 0 only if there
    /// are no terms.
    pub fn length(&self) -> u32 {
        self.words.max(u32::from(!self.encoded.is_empty()))
    }

    /// Returns the text from which [`Tokens::new`] reads the terms.
    pub fn encoded(&self) -> &str {
        &self.encoded
    }

    /// Returns how often each of the sorted `terms` occurs.
    pub fn frequencies(&self, terms: &[impl AsRef<str>]) -> Vec<u32> {
        let mut frequencies = vec![0; terms.len()];
        for (_, term) in Tokens::new(&self.encoded) {
            if let Ok(number) = terms.binary_search_by(|other| other.as_ref().cmp(term)) {
                frequencies[number] += 1;
            }
        }

        frequencies
    }

    /// Adds this document to `totals`, whose frequencies are those of the sorted `terms`.
    pub fn count(&self, terms: &[String], totals: &mut TermStatistics) {
        totals.documents += u64::from(self.length() > 0);
        totals.total_length += u64::from(self.length());

        for (documents, frequency) in totals.document_frequencies.iter_mut().zip(self.frequencies(terms)) {
            *documents += u64::from(frequency > 0);
        }
    }

    /// Returns the BM25 score, or `None` if the document does not match.
    pub fn score(&self, query: &KeywordQuery) -> Option<f64> {
        let found = query.terms.iter().zip(self.frequencies(&query.terms)).filter(|(_, frequency)| *frequency > 0);
        let score: f64 = found.map(|(term, frequency)| query.term_score(term.idf, frequency, self.length())).sum();

        let has_spelling = |spellings: &Vec<Phrase>| spellings.iter().any(|phrase| self.contains(phrase));
        (score > 0.0 && query.required.iter().all(has_spelling)).then_some(score)
    }

    pub(crate) fn push(&mut self, kind: TokenKind, term: &str) {
        let separator = if kind.takes_position() { NEXT_POSITION } else { SAME_POSITION };
        self.encoded.push(char::from(separator));
        self.encoded.push_str(term);

        self.words += u32::from(matches!(kind, TokenKind::Word | TokenKind::Character));
    }

    /// Keeps phrases from spanning the terms so far and the next ones.
    pub(crate) fn push_gap(&mut self) {
        if !self.encoded.is_empty() {
            self.encoded.push(char::from(NEXT_POSITION));
        }
    }

    fn contains(&self, Phrase(terms): &Phrase) -> bool {
        let positions_of = |wanted: &str| -> Vec<u32> {
            Tokens::new(&self.encoded).filter(|(_, term)| *term == wanted).map(|(position, _)| position).collect()
        };

        let Some((first, others)) = terms.split_first() else { return true };
        let mut starts = positions_of(first);
        for (offset, term) in (1..).zip(others) {
            if starts.is_empty() {
                break;
            }

            let positions = positions_of(term);
            starts.retain(|start| positions.binary_search(&(start + offset)).is_ok());
        }

        !starts.is_empty()
    }
}

impl<'a> Tokens<'a> {
    /// Reads the result of [`Document::encoded`].
    pub fn new(encoded: &'a str) -> Self {
        Self { rest: encoded, position: 0 }
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = (u32, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (separator, after) = self.rest.split_at_checked(1)?;
            let length = after.bytes().position(|byte| byte == NEXT_POSITION || byte == SAME_POSITION);
            let (term, rest) = after.split_at(length.unwrap_or(after.len()));

            self.rest = rest;
            self.position += u32::from(separator.as_bytes() == [NEXT_POSITION]);
            if !term.is_empty() {
                return Some((self.position, term));
            }
        }
    }
}
