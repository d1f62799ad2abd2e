//! Decides whether a document has a query's phrases. Indexed and unindexed documents share this code.
//!
//! Sets of positions are bitmaps, so one step through a phrase advances 64 possible matches at once, as in
//! the Shift-And algorithm. A term's positions are read at most once, however often the phrases repeat it.

use crate::tokenizer::MAX_TOKEN_WIDTH;
use atoll_proto::internal::index::Phrase;

/// The phrases that a query requires, prepared for testing many documents.
#[derive(Debug)]
pub struct PhraseMatcher<'a> {
    /// The terms of all phrases, sorted and distinct.
    terms: Vec<&'a str>,
    graphs: Vec<Graph>,
}

/// The occurrences of terms in one document. `term` is an index into [`PhraseMatcher::terms`].
pub trait Occurrences {
    /// Returns true if the document has the term. This should be cheaper than reading its positions.
    fn has_term(&mut self, term: usize) -> bool;

    /// Returns the term's positions, in the form that [`crate::Tokens`] returns. It is called at most once,
    /// and only after [`Self::has_term`] has returned true.
    fn read_positions(&mut self, term: usize) -> Vec<u32>;
}

/// One phrase. Its nodes are the positions from 0 to `length`.
#[derive(Debug)]
struct Graph {
    /// Sorted by their start.
    edges: Vec<Edge>,
    length: usize,
}

#[derive(Debug)]
struct Edge {
    start: usize,
    end: usize,
    term: usize,
}

/// The occurrences of a term that cover the same number of positions.
#[derive(Debug, Clone)]
struct Spans {
    width: u32,
    ends: PositionSet,
}

#[derive(Debug, Clone, Default)]
struct PositionSet(Vec<u64>);

impl<'a> PhraseMatcher<'a> {
    pub fn new(phrases: &'a [Phrase]) -> Self {
        let mut terms: Vec<&str> = phrases.iter().flat_map(|phrase| &phrase.0).map(|term| &*term.term).collect();
        terms.sort_unstable();
        terms.dedup();

        let graphs = phrases.iter().map(|phrase| Graph::new(phrase, &terms)).collect();
        Self { terms, graphs }
    }

    /// Returns the terms of all phrases, sorted and distinct.
    pub fn terms(&self) -> &[&'a str] {
        &self.terms
    }

    /// Returns true if the document has every phrase.
    pub fn matches(&self, document: &mut impl Occurrences) -> bool {
        // Most documents lack a term, and need no positions.
        if !self.graphs.iter().all(|graph| graph.has_terms_of_path(document)) {
            return false;
        }

        let mut term_spans = vec![None; self.terms.len()];
        self.graphs.iter().all(|graph| graph.has_single_term(document) || graph.has_path(document, &mut term_spans))
    }
}

impl Graph {
    fn new(phrase: &Phrase, terms: &[&str]) -> Self {
        let edges = phrase.0.iter().map(|term| Edge {
            start: term.start.into(),
            end: term.end.into(),
            term: terms.partition_point(|other| *other < &*term.term),
        });

        Self { edges: edges.collect(), length: phrase.length() }
    }

    /// Returns true if the document has the terms of some path, in any order.
    fn has_terms_of_path(&self, document: &mut impl Occurrences) -> bool {
        let mut is_reached = vec![false; self.length + 1];
        is_reached[0] = true;

        for edge in &self.edges {
            is_reached[edge.end] |= is_reached[edge.start] && document.has_term(edge.term);
        }

        is_reached[self.length]
    }

    /// Returns true if the document has a term that covers the whole phrase.
    fn has_single_term(&self, document: &mut impl Occurrences) -> bool {
        self.edges.iter().any(|edge| edge.start == 0 && edge.end == self.length && document.has_term(edge.term))
    }

    /// Returns true if the document has the terms of some path, without a gap. `term_spans` caches the
    /// positions of each term.
    fn has_path(&self, document: &mut impl Occurrences, term_spans: &mut [Option<Vec<Spans>>]) -> bool {
        // For each node, the document's positions at which a path to it ends.
        let mut path_ends = vec![PositionSet::default(); self.length + 1];

        for edge in &self.edges {
            let (before, after) = path_ends.split_at_mut(edge.end);
            let starts = (edge.start > 0).then(|| &before[edge.start]);
            if starts.is_some_and(PositionSet::is_empty) || !document.has_term(edge.term) {
                continue;
            }

            let all_spans = term_spans[edge.term].get_or_insert_with(|| unpack(&document.read_positions(edge.term)));
            for spans in all_spans {
                after[0].add_ends(spans, starts);
            }
        }

        !path_ends[self.length].is_empty()
    }
}

impl PositionSet {
    fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    fn insert(&mut self, position: u32) {
        let word = (position / u64::BITS) as usize;
        self.0.resize(self.0.len().max(word + 1), 0);

        self.0[word] |= 1 << (position % u64::BITS);
    }

    /// Adds the ends of the spans that begin at one of the `starts`, or anywhere if that is `None`.
    fn add_ends(&mut self, spans: &Spans, starts: Option<&Self>) {
        self.0.resize(self.0.len().max(spans.ends.0.len()), 0);

        let mut carry = 0;
        for (number, (word, ends)) in self.0.iter_mut().zip(&spans.ends.0).enumerate() {
            let starts = starts.map_or(u64::MAX, |starts| starts.0.get(number).copied().unwrap_or_default());

            *word |= ends & (starts << spans.width | carry);
            carry = starts >> (u64::BITS - spans.width);
        }
    }
}

/// Encodes the positions `end - width..end` as one number, because Tantivy stores no width.
pub(crate) fn pack_position(end: u32, width: u32) -> u32 {
    debug_assert!((1..=MAX_TOKEN_WIDTH).contains(&width));

    end * MAX_TOKEN_WIDTH + width - 1
}

/// Decodes the results of [`pack_position`], and groups them by their width.
fn unpack(positions: &[u32]) -> Vec<Spans> {
    let mut groups: Vec<Spans> = Vec::new();

    for packed in positions {
        let width = packed % MAX_TOKEN_WIDTH + 1;
        let number = groups.iter().position(|spans| spans.width == width).unwrap_or(groups.len());
        if number == groups.len() {
            groups.push(Spans { width, ends: PositionSet::default() });
        }

        groups[number].ends.insert(packed / MAX_TOKEN_WIDTH);
    }

    groups
}
