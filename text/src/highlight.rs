//! Finds the excerpt of a text that best matches a query, and the positions of the query's terms in it.
//!
//! The text is analyzed as for the index, so a highlight marks the same stems, parts of identifiers and
//! bigrams that a keyword search matches.

use crate::escapes::unescape;
use crate::tokenizer::{Tokenizer, position_ranges};
use atoll_proto::api::text::{Highlight, TextRange};
use std::collections::HashMap;
use std::ops::Range;

const MAX_EXCERPT_CHARS: usize = 240;

/// The best excerpt of one text.
pub(crate) struct Excerpt {
    pub(crate) highlight: Highlight,
    pub(crate) quality: Quality,
}

/// Orders excerpts, first by their number of different terms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Quality {
    terms: usize,
    matches: usize,
}

/// An occurrence of a query's term.
struct TermMatch {
    range: Range<usize>,
    /// The term's index in the query.
    term: usize,
}

impl Excerpt {
    /// Returns the first of the excerpts of `text` that have the most of the sorted `terms`.
    pub(crate) fn find(tokenizer: &Tokenizer, terms: &[String], field: &str, text: &str) -> Self {
        let chars: Vec<char> = text.chars().collect();
        let matches = find_matches(tokenizer, terms, text);
        let (matched, quality) = best_window(&matches);
        let excerpt = add_context(&chars, matched);

        let highlight = Highlight {
            field: field.to_owned(),
            text: chars[excerpt.clone()].iter().collect(),
            matches: merge_within(&matches, &excerpt),
            truncated_start: excerpt.start > 0,
            truncated_end: excerpt.end < chars.len(),
        };
        Self { highlight, quality }
    }
}

/// Returns the matches with their ranges in characters, ordered by their start.
fn find_matches(tokenizer: &Tokenizer, terms: &[String], text: &str) -> Vec<TermMatch> {
    if terms.is_empty() {
        return Vec::new();
    }

    let mut matches = Vec::new();
    if unescape(text) == text {
        add_matches(tokenizer, terms, text, 0, &mut matches);
    } else {
        // An escape shifts the positions after it, so each chunk is analyzed separately.
        let mut offset = 0;
        for chunk in text.split_inclusive(char::is_whitespace) {
            add_matches(tokenizer, terms, chunk, offset, &mut matches);
            offset += chunk.len();
        }
    }

    let char_starts: Vec<usize> = text.char_indices().map(|(offset, _)| offset).collect();
    let to_chars = |offset: usize| char_starts.partition_point(|start| *start < offset);
    for found in &mut matches {
        found.range = to_chars(found.range.start)..to_chars(found.range.end);
    }

    matches.sort_by_key(|found| (found.range.start, found.range.end));
    matches
}

/// Adds the matches in `piece`, which starts at the byte `offset`, with their ranges in bytes. A match in
/// a piece with escapes covers the whole piece.
fn add_matches(tokenizer: &Tokenizer, terms: &[String], piece: &str, offset: usize, matches: &mut Vec<TermMatch>) {
    let positions = (unescape(piece) == piece).then(|| position_ranges(piece));
    let mut end = 0;

    tokenizer.tokenize(piece, |token| {
        end += usize::from(token.is_at_next_position);
        let Ok(term) = terms.binary_search_by(|term| term.as_str().cmp(token.term)) else { return };

        let covered = positions.as_ref().and_then(|all| all.get(end.saturating_sub(token.width as usize)..end));
        debug_assert!(positions.is_none() || covered.is_some(), "every position has a range");

        let bytes = covered.and_then(|covered| Some(covered.first()?.start..covered.last()?.end));
        let bytes = bytes.unwrap_or_else(|| 0..piece.trim_end().len());
        matches.push(TermMatch { range: offset + bytes.start..offset + bytes.end, term });
    });
}

/// Returns the characters from the first to the last of the best consecutive matches that fit in an
/// excerpt. Without matches, the range is empty and at the start.
fn best_window(matches: &[TermMatch]) -> (Range<usize>, Quality) {
    let mut best = 0..0;
    let mut best_quality = Quality::default();

    // The number of matches of each term in `matches[first..next]`.
    let mut counts: HashMap<usize, usize> = HashMap::new();
    let mut next = 0;
    for (first, opening) in matches.iter().enumerate() {
        let limit = opening.range.start + MAX_EXCERPT_CHARS;
        while let Some(found) = matches.get(next).filter(|found| next == first || found.range.end <= limit) {
            *counts.entry(found.term).or_default() += 1;
            next += 1;
        }

        let quality = Quality { terms: counts.len(), matches: next - first };
        if quality > best_quality {
            best = first..next;
            best_quality = quality;
        }

        let count = counts.entry(opening.term).or_default();
        *count -= 1;
        if *count == 0 {
            counts.remove(&opening.term);
        }
    }

    let window = &matches[best];
    let start = window.first().map_or(0, |found| found.range.start);
    let end = window.iter().map(|found| found.range.end).max().unwrap_or(0);

    (start..end.min(start + MAX_EXCERPT_CHARS), best_quality)
}

/// Extends `matched` to the length of an excerpt, and cuts it between words where that is possible.
fn add_context(chars: &[char], matched: Range<usize>) -> Range<usize> {
    debug_assert!(matched.len() <= MAX_EXCERPT_CHARS, "the matches fit in an excerpt");

    // A third of the context precedes the matches, so that they stay visible if a display cuts the end.
    let leading_chars = (MAX_EXCERPT_CHARS - matched.len()) / 3;
    let end = (matched.start.saturating_sub(leading_chars) + MAX_EXCERPT_CHARS).min(chars.len());
    let start = end.saturating_sub(MAX_EXCERPT_CHARS);

    let starts_word = |offset: &usize| *offset == 0 || chars[offset - 1].is_whitespace();
    let ends_word = |offset: &usize| chars.get(*offset).is_none_or(|next| next.is_whitespace());

    // A text without spaces is cut anywhere, instead of losing most of the excerpt.
    let earliest_end = matched.end.max(end.saturating_sub(MAX_EXCERPT_CHARS / 4));
    let word_start = (start..=matched.start).find(starts_word).unwrap_or(start);
    let word_end = (earliest_end..=end).rev().find(ends_word).unwrap_or(end);

    word_start..word_end
}

/// Returns the parts of the matches that are inside `excerpt`, relative to its start. Matches that touch
/// become one.
fn merge_within(matches: &[TermMatch], excerpt: &Range<usize>) -> Vec<TextRange> {
    let relative = |offset: usize| offset.clamp(excerpt.start, excerpt.end) - excerpt.start;

    let mut merged: Vec<TextRange> = Vec::new();
    for found in matches {
        let range = TextRange { start: relative(found.range.start), end: relative(found.range.end) };
        match merged.last_mut() {
            _ if range.start == range.end => {}
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }

    merged
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Analyzer;
    use atoll_proto::api::text::{MatchMode, TextIndexSettings};
    use proptest::prelude::*;

    fn highlight(text: &str, query: &str) -> Option<Highlight> {
        let analyzer = Analyzer::new(&TextIndexSettings::default());
        analyzer.highlight(&analyzer.parse_query(query, MatchMode::Any), Some(text), None)
    }

    /// Returns the excerpt with its matches in brackets.
    fn marked(text: &str, query: &str) -> String {
        let highlight = highlight(text, query).unwrap();
        let mut chars: Vec<char> = highlight.text.chars().collect();
        for range in highlight.matches.iter().rev() {
            chars.insert(range.end, ']');
            chars.insert(range.start, '[');
        }

        chars.into_iter().collect()
    }

    #[test]
    fn words_are_marked_as_the_index_matches_them() {
        for (text, query, expected) in [
            ("🙂 The Café's reports", "the cafe report", "🙂 The [Café]'s [reports]"),
            ("in src/invoice.py today", "invoice.py", "in src/[invoice.py] today"),
            ("a NullPointerException", "pointer", "a Null[Pointer]Exception"),
            ("write an e-mail", "email", "write an [e-mail]"),
            ("我们明天在北京开会", "北京", "我们明天在[北京]开会"),
            ("see /my%20caf%C3%A9 and the cafe", "cafe", "see [/my%20caf%C3%A9] and the [cafe]"),
            ("nothing here", "tea", "nothing here"),
        ] {
            assert_eq!(marked(text, query), expected);
        }

        assert_eq!(highlight(" ", "tea"), None);
    }

    #[test]
    fn excerpt_has_the_most_different_terms_and_whole_words() {
        let filler = "filler ".repeat(100);
        let text = format!("tea tea tea {filler}green tea {filler}");

        let excerpt = marked(&text, "green tea");
        assert!(excerpt.starts_with("filler ") && excerpt.ends_with(" filler"), "{excerpt}");
        assert!(excerpt.contains("[green] [tea]"), "{excerpt}");

        let start = highlight(&text, "absent").unwrap();
        assert!(start.text.starts_with("tea tea") && !start.truncated_start && start.truncated_end);
    }

    proptest! {
        #[test]
        fn excerpt_is_verbatim_and_has_a_match_if_the_index_has_one(
            text in "(tea|Tea|getTeaPot|北京|北|é|e\u{301}|1,000|x{200}|[ .,_\n-]|\\PC){1,150}",
            query in "tea|北京|1000|x{200}|e",
        ) {
            let analyzer = Analyzer::new(&TextIndexSettings::default());
            let terms = analyzer.parse_query(&query, MatchMode::Any).terms;
            let is_match = analyzer.analyze_entry(Some(&text), None).frequencies(&terms).iter().any(|count| *count > 0);
            let Some(highlight) = highlight(&text, &query) else { return Ok(()) };

            let length = highlight.text.chars().count();
            prop_assert!((1..=MAX_EXCERPT_CHARS).contains(&length) && text.contains(&highlight.text));
            prop_assert!(highlight.matches.iter().all(|range| range.start < range.end && range.end <= length));
            prop_assert!(highlight.matches.is_sorted_by(|a, b| a.end < b.start));
            prop_assert!(unescape(&text) != text.as_str() || is_match != highlight.matches.is_empty());
        }
    }
}
