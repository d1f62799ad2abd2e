//! Looks up terms in a Tantivy dictionary.
//!
//! The dictionary is a sorted string table. Finding a term reads and decodes a block of a few hundred
//! terms, which takes microseconds. Stepping to the next term takes nanoseconds.

use super::StorageError;
use std::ops::Range;
use tantivy::postings::TermInfo;
use tantivy::termdict::{TermDictionary, TermStreamer};

/// Stepping over this many terms costs about as much as finding one.
pub(crate) const STEPS_PER_LOOKUP: usize = 128;
/// A long range is read in parts of about this many terms, which bounds the memory.
const TERMS_PER_READ: u64 = 8_192;

/// Returns the number of terms that are less than `bound`. That is also the next term's *ordinal*.
pub(crate) fn terms_before(dictionary: &TermDictionary, bound: &[u8]) -> Result<usize, StorageError> {
    let stream = seek(dictionary, bound)?;

    Ok(stream.map_or(dictionary.num_terms(), |stream| stream.term_ord() as usize))
}

/// Returns the entries of those of the sorted `terms` that the dictionary has.
pub(crate) fn find_terms(dictionary: &TermDictionary, terms: &[Vec<u8>]) -> Result<Vec<TermInfo>, StorageError> {
    debug_assert!(terms.is_sorted());

    let mut found = Vec::new();
    let mut cursor: Option<TermStreamer<'_>> = None;
    for term in terms {
        if !cursor.as_mut().is_some_and(|stream| step_to(stream, term)) {
            cursor = seek(dictionary, term)?;
        }

        let Some(stream) = &cursor else { break };
        if stream.key() == term {
            found.push(stream.value().clone());
        }
    }

    Ok(found)
}

/// Calls `visit` with each term in a range, in ascending order.
pub(crate) fn for_each_term(
    dictionary: &TermDictionary,
    range: Range<&[u8]>,
    mut visit: impl FnMut(&[u8], &TermInfo),
) -> Result<(), StorageError> {
    let mut rest = dictionary.range().ge(range.start);

    loop {
        let mut stream = rest.lt(range.end).limit(TERMS_PER_READ).into_stream()?;
        for _ in 0..TERMS_PER_READ {
            if !stream.advance() {
                return Ok(());
            }
            visit(stream.key(), stream.value());
        }

        rest = dictionary.range().gt(stream.key());
    }
}

/// Returns a stream at the first term that is not less than `bound`, if there is one. The stream ends
/// after a few blocks.
fn seek<'a>(dictionary: &'a TermDictionary, bound: &[u8]) -> Result<Option<TermStreamer<'a>>, StorageError> {
    let mut stream = dictionary.range().ge(bound).limit(1).into_stream()?;

    Ok(stream.advance().then_some(stream))
}

/// Moves to the first term that is not less than `bound`. Returns false if that term is not near.
fn step_to(stream: &mut TermStreamer<'_>, bound: &[u8]) -> bool {
    for _ in 0..STEPS_PER_LOOKUP {
        if stream.key() >= bound {
            return true;
        }
        if !stream.advance() {
            return false;
        }
    }

    false
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tantivy::directory::FileSlice;
    use tantivy::termdict::TermDictionaryBuilder;

    const TERMS: u32 = 3 * TERMS_PER_READ as u32;

    fn term(number: u32) -> Vec<u8> {
        format!("{number:08}").into_bytes()
    }

    /// Returns a dictionary of the first even numbers. Each term's document frequency is its number.
    fn even_numbers(count: u32) -> TermDictionary {
        let mut builder = TermDictionaryBuilder::create(Vec::new()).unwrap();
        for number in (0..count).map(|ordinal| 2 * ordinal) {
            builder.insert(term(number), &TermInfo { doc_freq: number, ..TermInfo::default() }).unwrap();
        }

        TermDictionary::open(FileSlice::from(builder.finish().unwrap())).unwrap()
    }

    #[test]
    fn every_bound_has_its_ordinal() {
        for count in [0, 1, 5_000] {
            let dictionary = even_numbers(count);

            for number in 0..2 * count + 2 {
                let expected = number.div_ceil(2).min(count) as usize;
                assert_eq!(terms_before(&dictionary, &term(number)).unwrap(), expected);
            }
        }
    }

    #[test]
    fn near_and_far_terms_are_found_across_blocks() {
        let dictionary = even_numbers(TERMS);

        for step in [1, 3, 2 * STEPS_PER_LOOKUP - 1, 2 * STEPS_PER_LOOKUP, 2 * STEPS_PER_LOOKUP + 1, 9_999] {
            let numbers = (0..2 * TERMS + 500).step_by(step);
            let found = find_terms(&dictionary, &numbers.clone().map(term).collect::<Vec<_>>()).unwrap();

            let expected = numbers.filter(|number| number % 2 == 0 && *number < 2 * TERMS);
            assert!(found.iter().map(|info| info.doc_freq).eq(expected), "step {step}");
        }
    }

    #[test]
    fn range_of_several_reads_has_each_term_once() {
        let dictionary = even_numbers(TERMS);

        for numbers in [0..2 * TERMS, 7..2 * TERMS + 9, 1_001..40_001, 5..6] {
            let mut found = Vec::new();
            let terms = term(numbers.start)..term(numbers.end);
            for_each_term(&dictionary, &terms.start[..]..&terms.end[..], |_, info| found.push(info.doc_freq)).unwrap();

            let expected = numbers.clone().filter(|number| number % 2 == 0 && *number < 2 * TERMS);
            assert!(found.into_iter().eq(expected), "{numbers:?}");
        }
    }
}
