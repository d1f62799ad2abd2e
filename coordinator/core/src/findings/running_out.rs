//! What runs out by itself: room on disks, and certificates. The alerts AtollDiskFilling and AtollCertificateEnds have the same thresholds.

use super::KnownWorker;
use atoll_proto::agent::DiskSpace;
use atoll_proto::finding::{Finding, FindingCode, Severity};

/// A disk of which less is free is filling.
const FREE_PERCENT_MIN: u64 = 10;
/// Two weeks.
const CERTIFICATE_SECONDS_MIN: u64 = 14 * DAY_SECONDS;
const DAY_SECONDS: u64 = 86_400;

/// A managed server's disk that is nearly full.
pub(super) fn of_a_disk(worker: &KnownWorker) -> Option<Finding> {
    let KnownWorker { name, disk, .. } = worker;
    let DiskSpace { bytes, free_bytes } = (*disk)?;
    // Some file systems tell no size.
    let percent = free_bytes.saturating_mul(100).checked_div(bytes)?;
    (percent < FREE_PERCENT_MIN).then(|| Finding {
        severity: Severity::Error,
        code: FindingCode::DiskFilling,
        subject: format!("worker {name}"),
        detail: format!("{percent} % of the disk of worker {name} is free: when it is full its PostgreSQL stops"),
        action: "move shards away, drop collections that nobody needs, or give it a larger disk".to_owned(),
    })
}

/// A certificate of this coordinator's configuration that ends soon. Nothing is wrong yet, and where they live for days and are renewed by
/// themselves it is always so.
pub(super) fn of_a_certificate(setting: &str, seconds_left: u64) -> Option<Finding> {
    let left = match seconds_left / DAY_SECONDS {
        0 => "less than a day".to_owned(),
        1 => "less than two days".to_owned(),
        days => format!("{days} days"),
    };
    (seconds_left < CERTIFICATE_SECONDS_MIN).then(|| Finding {
        severity: Severity::Info,
        code: FindingCode::CertificateEnds,
        subject: format!("certificate {setting}"),
        detail: format!("the certificate of {setting} ends in {left}: new connections that need it are refused then"),
        action: "put a new one in its place, and send SIGHUP to the coordinator".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_told_of_before_it_is_full() {
        let told = |bytes, free_bytes| {
            let disk = Some(DiskSpace { bytes, free_bytes });
            of_a_disk(&KnownWorker { name: "w".to_owned(), disk, ..KnownWorker::default() }).map(|found| found.detail)
        };
        assert_eq!(told(100 << 30, 10 << 30), None);
        assert_eq!(told(0, 0), None);
        let detail = "9 % of the disk of worker w is free: when it is full its PostgreSQL stops";
        assert_eq!(told(100 << 30, (10 << 30) - 1).as_deref(), Some(detail));
        assert_eq!(of_a_disk(&KnownWorker::default()), None, "an external server's is not known");
    }

    #[test]
    fn a_certificate_is_told_of_two_weeks_before_its_end() {
        assert_eq!(of_a_certificate("tls", 14 * DAY_SECONDS), None);
        let found = of_a_certificate("tls", 3 * DAY_SECONDS + 5);
        let found = found.map(|found| (found.severity, found.code, found.detail));
        let detail = "the certificate of tls ends in 3 days: new connections that need it are refused then";
        assert_eq!(found, Some((Severity::Info, FindingCode::CertificateEnds, detail.to_owned())));
    }
}
