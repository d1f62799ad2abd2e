//! The SQL condition for the rows that a [`Cursor`](super::Cursor) does not cover: its *tail*.
//!
//! Searches, index updates, quota accounting and moves all find changed rows with it. It applies
//! to any table whose `written` column holds the writing transaction's ID. Index scans on that column
//! depend on the condition's exact form.
//!
//! The arguments are trusted SQL expressions. The results have no enclosing parentheses.

/// Returns the condition for the tail of the cursor with these fields. `xmax` is an `xid8`, and
/// `in_progress` an `xid8[]`.
///
/// The result is a disjunction, so enclose it in parentheses before combining it with `and`.
pub fn uncovered(xmax: &str, in_progress: &str) -> String {
    format!("{} or {}", written_since(xmax), written_by_any(in_progress))
}

/// Returns the first half of [`uncovered`]: the rows written by the transaction `first` or a later one.
///
/// The upper bound skips transaction IDs that a restored dump brought from another server.
pub fn written_since(first: &str) -> String {
    format!("written >= {first} and written < pg_snapshot_xmax(pg_current_snapshot())")
}

/// Returns the second half of [`uncovered`]: the rows written by one of `transactions`.
pub fn written_by_any(transactions: &str) -> String {
    format!("written = any({transactions})")
}
