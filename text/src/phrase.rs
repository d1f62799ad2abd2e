//! Decides whether a document has a phrase. Indexed and unindexed documents share this code.

use crate::tokenizer::MAX_TOKEN_WIDTH;
use atoll_proto::internal::index::Phrase;
use std::ops::Range;

/// The occurrences of a phrase's terms in one document. `term` is an index into the phrase's terms.
pub trait Occurrences {
    /// Returns true if the document has the term. This should be cheaper than reading its positions.
    fn has_term(&mut self, term: usize) -> bool;

    /// Replaces `positions` with the term's positions, in the form that [`crate::Tokens`] returns. It is
    /// called only after [`Self::has_term`] has returned true.
    fn read_positions(&mut self, term: usize, positions: &mut Vec<u32>);
}

/// Returns true if the document has the terms on some path through `phrase`, without a gap.
pub fn contains_phrase(phrase: &Phrase, document: &mut impl Occurrences) -> bool {
    let length = phrase.length();

    // Most documents lack a term, and need no positions.
    let mut is_reached = vec![false; length + 1];
    is_reached[0] = true;
    for (number, term) in phrase.0.iter().enumerate() {
        let is_present = is_reached[usize::from(term.start)] && document.has_term(number);
        if is_present && term.start == 0 && usize::from(term.end) == length {
            return true;
        }

        is_reached[usize::from(term.end)] |= is_present;
    }

    is_reached[length] && has_adjacent_terms(phrase, document)
}

fn has_adjacent_terms(phrase: &Phrase, document: &mut impl Occurrences) -> bool {
    // For each position of the phrase, the document's positions at which a path to it ends.
    let mut path_ends: Vec<Vec<u32>> = vec![Vec::new(); phrase.length() + 1];
    let mut positions = Vec::new();

    for (number, term) in phrase.0.iter().enumerate() {
        let (before, after) = path_ends.split_at_mut(usize::from(term.end));
        let starts = &mut before[usize::from(term.start)];
        if (term.start > 0 && starts.is_empty()) || !document.has_term(number) {
            continue;
        }

        starts.sort();
        starts.dedup();
        document.read_positions(number, &mut positions);

        for span in positions.iter().copied().map(unpack_position) {
            if term.start == 0 || starts.binary_search(&span.start).is_ok() {
                after[0].push(span.end);
            }
        }
    }

    path_ends.last().is_some_and(|ends| !ends.is_empty())
}

/// Encodes the positions `end - width..end` as one number, because Tantivy stores no width.
pub(crate) fn pack_position(end: u32, width: u32) -> u32 {
    debug_assert!((1..=MAX_TOKEN_WIDTH).contains(&width));

    end * MAX_TOKEN_WIDTH + width - 1
}

fn unpack_position(packed: u32) -> Range<u32> {
    let end = packed / MAX_TOKEN_WIDTH;
    let width = packed % MAX_TOKEN_WIDTH + 1;

    end.saturating_sub(width)..end
}
