//! Searches many short strings for substrings. SIMD needs long input, so the strings are joined.

use atoll_proto::internal::index::attribute::{IndexedString, SubstringTest};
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
    /// The numbers of the abbreviated strings.
    abbreviated: Vec<usize>,
}

impl StringBatch {
    pub(crate) fn push(&mut self, term: &[u8]) {
        let string = IndexedString::of(term);
        if string.is_abbreviated {
            self.abbreviated.push(self.ends.len());
        }

        self.joined.extend_from_slice(string.start);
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
        self.abbreviated.clear();
    }

    /// Calls `found` at least once with the number of each string that passes the test.
    pub(crate) fn search(&self, test: &SubstringTest, mut found: impl FnMut(usize)) {
        if test.passes_abbreviated {
            self.abbreviated.iter().copied().for_each(&mut found);
        }

        let finder = Finder::new(&test.text);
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
