//! Counts the work of a search.

use std::ops::AddAssign;

/// Row counts of a search's stages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanStats {
    /// The 1-bit codes that were covered, or the query terms' postings of live rows in the scope. The codes of the
    /// inverted lists are divided among the scans by their rows.
    pub scanned: usize,
    /// Rows whose 4-bit code was read, or whose full BM25 score was computed.
    pub refined: usize,
    pub probed_lists: usize,
}

/// The scans of a search share their lists, so those are counted once.
impl AddAssign for ScanStats {
    fn add_assign(&mut self, other: Self) {
        self.scanned += other.scanned;
        self.refined += other.refined;
        self.probed_lists = self.probed_lists.max(other.probed_lists);
    }
}
