//! The statements that one connection keeps prepared. The server holds a plan for each, so they are bounded in number and in size.
//!
//! What was not used for the longest goes first: texts that come once each never push out what is in use. What goes is closed on the server when
//! its last user has dropped it.

use lru::LruCache;
use std::num::NonZeroUsize;

const STATEMENTS_MAX: usize = 512;
/// Of their texts together. A plan takes some 140 times the bytes of its text, and a text that walks 32 graphs has 18 KB: lists of namespaces, or shapes of
/// filters, that differ from search to search would make a gigabyte of each connection.
const TEXT_BYTES_MAX: usize = 512 * 1024;
/// How many of them may be such as are hardly ever wanted again.
const RARE_MAX: NonZeroUsize = NonZeroUsize::new(16).expect("it is not 0");

/// Statements by their text.
#[derive(Debug)]
pub(super) struct Prepared<S> {
    statements: LruCache<Box<str>, S>,
    text_bytes: usize,
    /// Texts of those that are hardly ever wanted again.
    rare: LruCache<Box<str>, ()>,
}

impl<S> Prepared<S> {
    pub(super) fn new() -> Self {
        Self { statements: LruCache::unbounded(), text_bytes: 0, rare: LruCache::new(RARE_MAX) }
    }

    /// The statement of a text, which is thereby the one used last.
    pub(super) fn get(&mut self, text: &str) -> Option<&S> {
        self.statements.get(text)
    }

    /// Keeps a statement, however large, and lets as many others go as that takes.
    pub(super) fn put(&mut self, text: &str, statement: S) {
        self.forget(text);
        while (self.statements.len() >= STATEMENTS_MAX || self.text_bytes + text.len() > TEXT_BYTES_MAX)
            && let Some((oldest, _)) = self.statements.pop_lru()
        {
            self.text_bytes -= oldest.len();
        }
        self.statements.put(text.into(), statement);
        self.text_bytes += text.len();
    }

    /// Notes that a statement is hardly ever wanted again: it goes when some others of the kind have come.
    pub(super) fn is_rare(&mut self, text: &str) {
        if let Some((oldest, ())) = self.rare.push(text.into(), ())
            && *oldest != *text
        {
            self.forget(&oldest);
        }
    }

    fn forget(&mut self, text: &str) {
        if self.statements.pop(text).is_some() {
            self.text_bytes -= text.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(number: usize, bytes: usize) -> String {
        format!("{number:0bytes$}")
    }

    #[test]
    fn statements_are_bounded_in_number_and_size_and_what_is_in_use_stays() {
        for (bytes, kept) in [(8, STATEMENTS_MAX), (16 * 1024, 32)] {
            let mut prepared = Prepared::new();
            for number in 0..1_000 {
                prepared.put(&text(number, bytes), number);
                assert_eq!(prepared.get(&text(0, bytes)), Some(&0));
            }
            assert_eq!((prepared.statements.len(), prepared.text_bytes), (kept, kept * bytes));
        }
    }

    #[test]
    fn one_that_is_larger_than_all_may_be_is_kept_alone() {
        let (mut prepared, vast) = (Prepared::new(), "x".repeat(TEXT_BYTES_MAX + 1));
        prepared.put("small", 1);
        prepared.put(&vast, 2);
        assert_eq!((prepared.statements.len(), prepared.get(&vast)), (1, Some(&2)));
    }

    #[test]
    fn rare_ones_make_room_for_each_other() {
        let mut prepared = Prepared::new();
        prepared.put("usual", 0);
        for number in 0..100 {
            prepared.put(&text(number, 5), number);
            prepared.is_rare(&text(number, 5));
        }
        assert_eq!((prepared.text_bytes, prepared.get("usual")), (5 * (RARE_MAX.get() + 1), Some(&0)));
    }
}
