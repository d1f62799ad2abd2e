//! Tracks how long the snapshots of SQL logins have delayed vacuum.
//!
//! With `pg_export_snapshot()`, short transactions can pass one snapshot on indefinitely. The agent
//! cannot revoke that function on an external server, so it recognizes a snapshot by its `xmin`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The limit for a login's transaction, and for a snapshot that several transactions share.
pub(super) const MAX_SNAPSHOT_AGE: Duration = Duration::from_mins(5);
/// A snapshot is forgotten after this absence. One check can miss it while it changes hands.
const FORGET_DELAY: Duration = Duration::from_secs(30);

/// The snapshots that are older than a new one would be, by `xmin`.
#[derive(Debug, Default)]
pub(super) struct SnapshotAges(BTreeMap<i64, Observations>);

#[derive(Debug)]
struct Observations {
    first: Instant,
    last: Instant,
}

impl SnapshotAges {
    /// Records the snapshots that delay vacuum now, and returns those that have done so for too long.
    pub(super) fn find_overdue(&mut self, xmins: impl Iterator<Item = i64>, now: Instant) -> Vec<i64> {
        let mut overdue = Vec::new();
        for xmin in xmins {
            let seen = self.0.entry(xmin).or_insert(Observations { first: now, last: now });
            seen.last = now;

            if now - seen.first > MAX_SNAPSHOT_AGE {
                overdue.push(xmin);
            }
        }

        self.0.retain(|_, seen| now - seen.last < FORGET_DELAY);
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_overdue_after_5_minutes_even_if_a_check_missed_it() {
        let start = Instant::now();
        let mut ages = SnapshotAges::default();
        let mut check =
            |seconds, xmins: &[i64]| ages.find_overdue(xmins.iter().copied(), start + Duration::from_secs(seconds));

        assert!(check(0, &[7]).is_empty());
        assert!(check(290, &[7, 8]).is_empty());
        assert!(check(291, &[8]).is_empty());
        assert_eq!(check(301, &[7, 8]), [7]);

        assert!(check(400, &[]).is_empty());
        assert!(ages.0.is_empty());
    }
}
