//! Searches many short strings for substrings. SIMD needs long input, so the strings are joined.

use atoll_proto::internal::index::attribute::string_of_term;
use memchr::memmem::Finder;

/// No UTF-8 contains this byte, so no match spans two strings.
const SEPARATOR: u8 = 0xff;
/// A batch of this size stays in the CPU's cache for all searches.
const BATCH_BYTES: usize = 16 << 10;

/// Consecutive terms of strings.
#[derive(Debug, Default)]
pub(crate) struct StringBatch {
    joined: Vec<u8>,
    /// The offset after each string's separator.
    ends: Vec<usize>,
}

impl StringBatch {
    pub(crate) fn push(&mut self, term: &[u8]) {
        self.joined.extend_from_slice(string_of_term(term));
        self.joined.push(SEPARATOR);
        self.ends.push(self.joined.len());
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.joined.len() >= BATCH_BYTES
    }

    pub(crate) fn clear(&mut self) {
        self.joined.clear();
        self.ends.clear();
    }

    /// Calls `found` with the number of each string that contains `text`.
    pub(crate) fn search(&self, text: &str, mut found: impl FnMut(usize)) {
        let finder = Finder::new(text);

        let mut start = 0;
        while start < self.joined.len()
            && let Some(offset) = finder.find(&self.joined[start..])
        {
            let number = self.ends.partition_point(|end| *end <= start + offset);
            found(number);
            start = self.ends[number];
        }
    }
}
