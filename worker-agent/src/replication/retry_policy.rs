//! Retry limits for a replication group member whose server fails to start or whose base backups
//! keep failing.

use atoll_proto::internal::agent::DiskSpace;
use std::time::Duration;

const MAX_BACKUP_DELAY: Duration = Duration::from_secs(60);
/// The data directory counts as damaged after this many consecutive starts in which the server
/// logged a data error and exited before it accepted a connection. A standby's damaged data is
/// replaced by a base backup. The restart delays total 15 to 30 s by default, so that a transient
/// cause can disappear first.
pub(super) const MAX_FAILED_STARTS: u32 = 10;
/// Without space for a few WAL segments, a server crashes even if its data is intact.
const MIN_FREE_BYTES: u64 = 100 << 20;

/// Returns the delay before the next base backup. Each backup loads the primary, so the delay grows
/// with the time that backups have been failing.
pub(super) fn backup_delay(failing_for: Duration) -> Duration {
    (failing_for / 4).min(MAX_BACKUP_DELAY)
}

/// Returns the incremented count, or 0 if the disk is full, because such a crash does not indicate
/// corruption.
pub(super) fn count_failed_start(failed_starts: u32, disk: Option<DiskSpace>) -> u32 {
    let is_full = disk.is_some_and(|disk| disk.free_bytes < MIN_FREE_BYTES);
    if is_full { 0 } else { failed_starts + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_resets_failed_start_count() {
        let disk = |free_bytes| Some(DiskSpace { bytes: 1 << 40, free_bytes });
        assert_eq!(count_failed_start(count_failed_start(0, disk(1 << 30)), None), 2);
        assert_eq!(count_failed_start(9, disk(16 << 20)), 0);
    }

    #[test]
    fn backup_delay_grows_up_to_the_cap() {
        let delays = [0, 8, 40, 4_000].map(|seconds| backup_delay(Duration::from_secs(seconds)));
        assert_eq!(delays, [0, 2, 10, 60].map(Duration::from_secs));
    }
}
