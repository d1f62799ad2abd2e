//! A per-connection LRU cache of prepared statements.
//!
//! The server holds a plan for each statement, so the cache is bounded in both count and size. An
//! evicted statement is closed on the server when its last handle is dropped.

use lru::LruCache;

const MAX_STATEMENTS: usize = 512;
/// The limit on the total size of the cached SQL. A plan takes about 140 times the size of its
/// text, and a search of 24 tables is 20 KB of SQL. Without this limit, varying filter structures
/// could use a gigabyte per connection.
const MAX_TEXT_BYTES: usize = 512 * 1024;

/// Prepared statements, keyed by their SQL text.
#[derive(Debug)]
pub(crate) struct StatementCache<S> {
    statements: LruCache<Box<str>, S>,
    text_bytes: usize,
}

impl<S> StatementCache<S> {
    pub(crate) fn new() -> Self {
        Self { statements: LruCache::unbounded(), text_bytes: 0 }
    }

    /// Returns the statement for `text` and marks it as the most recently used.
    pub(crate) fn get(&mut self, text: &str) -> Option<&S> {
        self.statements.get(text)
    }

    /// Inserts a statement of any size, and evicts as many others as the limits require.
    pub(super) fn put(&mut self, text: &str, statement: S) {
        self.remove(text);

        while (self.statements.len() >= MAX_STATEMENTS || self.text_bytes + text.len() > MAX_TEXT_BYTES)
            && let Some((oldest, _)) = self.statements.pop_lru()
        {
            self.text_bytes -= oldest.len();
        }

        self.statements.put(text.into(), statement);
        self.text_bytes += text.len();
    }

    fn remove(&mut self, text: &str) {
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
    fn cache_is_bounded_and_retains_recently_used_statements() {
        for (bytes, expected_len) in [(8, MAX_STATEMENTS), (16 * 1024, 32)] {
            let mut cache = StatementCache::new();
            for number in 0..1_000 {
                cache.put(&text(number, bytes), number);
                assert_eq!(cache.get(&text(0, bytes)), Some(&0));
            }
            assert_eq!((cache.statements.len(), cache.text_bytes), (expected_len, expected_len * bytes));
        }
    }

    #[test]
    fn oversized_statement_evicts_all_others() {
        let mut cache = StatementCache::new();
        let oversized = "x".repeat(MAX_TEXT_BYTES + 1);
        cache.put("small", 1);
        cache.put(&oversized, 2);
        assert_eq!((cache.statements.len(), cache.get(&oversized)), (1, Some(&2)));
    }
}
