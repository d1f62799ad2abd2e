//! The terms of one entry, with their positions.

use crate::phrase::{Occurrences, PhraseMatcher, pack_position};
use crate::tokenizer::{Token, TokenKind};
use atoll_proto::internal::index::{KeywordQuery, Phrase, TermStatistics};
use serde::{Deserialize, Serialize};

/// Precedes a term that has the next position. A repetition leaves a gap.
const NEXT_POSITION: u8 = b'\n';
/// Precedes a term that ends where the previous one does, once for each position that it covers.
const SAME_POSITION: u8 = b' ';

/// The analyzed text of one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// Each term follows a separator that gives its position.
    encoded: String,
    /// The number of words, without stop words.
    words: u32,
}

/// Iterates over a document's terms, each with a number that encodes the positions that it covers. The
/// numbers of one term do not decrease.
#[derive(Debug, Clone)]
pub struct Tokens<'a> {
    rest: &'a str,
    /// The end of the last term.
    end: u32,
}

/// The positions of each of a [`PhraseMatcher`]'s terms.
struct TermPositions(Vec<Vec<u32>>);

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
        debug_assert_eq!(totals.document_frequencies.len(), terms.len(), "each term has a frequency");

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

        (score > 0.0 && self.contains_all(&query.required)).then_some(score)
    }

    pub(crate) fn push(&mut self, token: Token<'_>) {
        debug_assert!(!token.term.is_empty(), "an empty term would be decoded as a gap");
        debug_assert!(
            !token.term.bytes().any(|byte| byte == NEXT_POSITION || byte == SAME_POSITION),
            "a term contains no separator"
        );
        debug_assert!(
            !token.is_at_next_position || token.width == 1,
            "a token at the next position covers only that one"
        );

        if token.is_at_next_position {
            self.encoded.push(char::from(NEXT_POSITION));
        } else {
            self.encoded.extend(std::iter::repeat_n(char::from(SAME_POSITION), token.width as usize));
        }
        self.encoded.push_str(token.term);

        self.words += u32::from(matches!(token.kind, TokenKind::Word | TokenKind::Character));
    }

    /// Keeps phrases from spanning the terms so far and the next ones.
    pub(crate) fn push_gap(&mut self) {
        if !self.encoded.is_empty() {
            self.encoded.push(char::from(NEXT_POSITION));
        }
    }

    fn contains_all(&self, phrases: &[Phrase]) -> bool {
        if phrases.is_empty() {
            return true;
        }

        let matcher = PhraseMatcher::new(phrases);
        let mut positions = vec![Vec::new(); matcher.terms().len()];
        for (position, term) in Tokens::new(&self.encoded) {
            if let Ok(number) = matcher.terms().binary_search(&term) {
                positions[number].push(position);
            }
        }

        matcher.matches(&mut TermPositions(positions))
    }
}

impl Occurrences for TermPositions {
    fn has_term(&mut self, term: usize) -> bool {
        !self.0[term].is_empty()
    }

    fn read_positions(&mut self, term: usize) -> Vec<u32> {
        self.0[term].clone()
    }
}

impl<'a> Tokens<'a> {
    /// Reads the result of [`Document::encoded`].
    pub fn new(encoded: &'a str) -> Self {
        Self { rest: encoded, end: 0 }
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = (u32, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let mut width = 0;

        loop {
            let (separator, after) = self.rest.split_at_checked(1)?;
            let length = after.bytes().position(|byte| byte == NEXT_POSITION || byte == SAME_POSITION);
            let (term, rest) = after.split_at(length.unwrap_or(after.len()));
            self.rest = rest;

            if separator.as_bytes() == [NEXT_POSITION] {
                self.end += 1;
            } else {
                width += 1;
            }

            if !term.is_empty() {
                return Some((pack_position(self.end, width.max(1)), term));
            }
        }
    }
}
