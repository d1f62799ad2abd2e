//! Findings about disks, bloated shards, expiring certificates and the number of API keys. The
//! corresponding alerts in `deploy/monitoring/rules/alerts.yml` use the same thresholds.

use super::worker_health::WorkerHealth;
use atoll_proto::ShardId;
use atoll_proto::api::api_key::MAX_API_KEYS;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::internal::agent::DiskSpace;

/// A disk with less free space than this is reported.
const MIN_FREE_PERCENT: u64 = 10;
/// A certificate that expires within this time is reported.
const EXPIRY_THRESHOLD_SECONDS: u64 = 14 * DAY_SECONDS;
const DAY_SECONDS: u64 = 86_400;
/// This many unexpired API keys are reported.
const API_KEYS_THRESHOLD: usize = MAX_API_KEYS / 10 * 9;
/// A shard is bloated above this multiple of its compacted size.
const BLOAT_FACTOR: u64 = 4;
/// A compaction that frees less than this is not worth its cost.
const MIN_RECLAIMABLE_BYTES: u64 = 16 << 20;

/// A shard's size on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardSpace {
    pub shard: ShardId,
    pub bytes: u64,
    /// The estimated size after a compaction.
    pub compacted_bytes: u64,
}

/// Reports a managed server whose disk is nearly full.
pub(super) fn disk_finding(worker: &WorkerHealth) -> Option<Finding> {
    let WorkerHealth { name, disk, .. } = worker;
    let disk = (*disk)?;
    let percent = free_percent(disk)?;
    if percent >= MIN_FREE_PERCENT && !disk.is_below_reserve() {
        return None;
    }

    let reserve_mib = disk.reserve_bytes() >> 20;
    let impact = if !disk.is_below_reserve() {
        format!("writes are rejected below its reserve of {reserve_mib} MiB")
    } else if worker.is_standby {
        format!("it is below its reserve of {reserve_mib} MiB, so writes are rejected if the quorum needs this standby")
    } else {
        format!("it is below its reserve of {reserve_mib} MiB, so its group accepts only reads and deletes")
    };

    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::DiskFilling,
        subject: format!("worker {name}"),
        detail: format!("the disk of worker {name} has {percent} % free space: {impact}"),
        action: "move shards to other groups, drop unused collections, or enlarge the disk".to_owned(),
    })
}

/// Reports a shard whose files are mostly unused, for example after a large delete.
pub(super) fn bloat_finding(space: &ShardSpace) -> Option<Finding> {
    let ShardSpace { shard, bytes, compacted_bytes } = *space;
    let reclaimable_bytes = bytes.saturating_sub(compacted_bytes);
    let is_bloated = bytes / BLOAT_FACTOR > compacted_bytes && reclaimable_bytes >= MIN_RECLAIMABLE_BYTES;

    is_bloated.then(|| Finding {
        severity: Severity::Info,
        code: FindingCode::ShardBloated,
        subject: format!("shard {shard}"),
        detail: format!(
            "shard {shard} takes {} MiB, but its rows and their indexes need only about {} MiB",
            bytes >> 20,
            compacted_bytes.div_ceil(1 << 20)
        ),
        action: format!("run `atoll shard compact {shard}`, unless new rows will soon reuse the space"),
    })
}

/// Reports a coordinator that cannot flush its Raft log.
pub(super) fn stalled_coordinator_finding(id: u64) -> Finding {
    Finding {
        severity: Severity::Error,
        code: FindingCode::DiskStalled,
        subject: format!("coordinator {id}"),
        detail: format!("coordinator {id} cannot flush its Raft log, so it takes no part in catalog changes"),
        action: "check this coordinator's disk and kernel log; catalog changes and failovers continue if a \
             majority of the coordinators is healthy"
            .to_owned(),
    }
}

/// Reports the local coordinator if the catalog's disk is nearly full.
pub(super) fn coordinator_disk_finding(disk: DiskSpace) -> Option<Finding> {
    let percent = free_percent(disk).filter(|percent| *percent < MIN_FREE_PERCENT)?;
    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::DiskFilling,
        subject: "catalog".to_owned(),
        detail: format!("the disk of this coordinator has {percent} % free space: it exits when the disk is full"),
        action: "the catalog is small, so remove other files from the disk of cluster.data_dir, or enlarge it"
            .to_owned(),
    })
}

/// Returns `None` for a file system that reports a size of 0.
fn free_percent(disk: DiskSpace) -> Option<u64> {
    disk.free_bytes.saturating_mul(100).checked_div(disk.bytes)
}

/// Reports a certificate in this coordinator's configuration that expires soon. The finding is only
/// informational: nothing has failed yet, and short-lived certificates that are renewed
/// automatically always trigger it.
pub(super) fn certificate_finding(setting: &str, seconds_left: u64) -> Option<Finding> {
    let remaining = match seconds_left / DAY_SECONDS {
        0 => "less than a day".to_owned(),
        1 => "less than two days".to_owned(),
        days => format!("{days} days"),
    };

    (seconds_left < EXPIRY_THRESHOLD_SECONDS).then(|| Finding {
        severity: Severity::Info,
        code: FindingCode::CertificateExpiring,
        subject: format!("certificate {setting}"),
        detail: format!(
            "the certificate in {setting} expires in {remaining}: new connections that depend on it will then fail"
        ),
        action: "replace the certificate and send SIGHUP to the coordinator".to_owned(),
    })
}

/// Reports a cluster that will soon reject new API keys.
pub(super) fn api_keys_finding(unexpired_keys: usize) -> Option<Finding> {
    (unexpired_keys >= API_KEYS_THRESHOLD).then(|| Finding {
        severity: Severity::Warning,
        code: FindingCode::ApiKeysNearLimit,
        subject: "API keys".to_owned(),
        detail: format!("the cluster has {unexpired_keys} unexpired API keys, and rejects new ones at {MAX_API_KEYS}"),
        action: "remove unused keys with `atoll key remove ID`, or create keys with a shorter `--expires-in`"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_reported_below_10_percent_free() {
        let detail_for = |bytes, free_bytes| {
            let disk = Some(DiskSpace { bytes, free_bytes });
            disk_finding(&WorkerHealth { name: "w".to_owned(), disk, ..WorkerHealth::default() })
                .map(|finding| finding.detail)
        };
        assert_eq!(detail_for(100 << 30, 10 << 30), None);
        assert_eq!(detail_for(0, 0), None);
        let detail = "the disk of worker w has 9 % free space: writes are rejected below its reserve of 4096 MiB";
        assert_eq!(detail_for(100 << 30, (10 << 30) - 1).as_deref(), Some(detail));
        assert!(detail_for(150 << 20, 30 << 20).is_some_and(|detail| detail.contains("only reads and deletes")));
        assert_eq!(disk_finding(&WorkerHealth::default()), None, "an external server's disk space is unknown");
    }

    #[test]
    fn bloat_needs_4_times_the_compacted_size_and_16_mib() {
        let finding = |mib: u64, compacted_mib: u64| {
            bloat_finding(&ShardSpace { shard: ShardId(7), bytes: mib << 20, compacted_bytes: compacted_mib << 20 })
        };

        assert_eq!([finding(400, 100), finding(16, 1), finding(0, 0)], [None, None, None]);
        assert!(finding(17, 1).is_some());
        assert!(finding(401, 100).is_some_and(|finding| finding.action.contains("`atoll shard compact 7`")));
    }

    #[test]
    fn certificate_is_reported_14_days_before_expiry() {
        assert_eq!(certificate_finding("tls", 14 * DAY_SECONDS), None);
        let finding = certificate_finding("tls", 3 * DAY_SECONDS + 5);
        let finding = finding.map(|finding| (finding.severity, finding.code, finding.detail));
        let detail = "the certificate in tls expires in 3 days: new connections that depend on it will then fail";
        assert_eq!(finding, Some((Severity::Info, FindingCode::CertificateExpiring, detail.to_owned())));
    }
}
