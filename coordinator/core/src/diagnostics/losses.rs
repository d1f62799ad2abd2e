//! Findings about the losses of writes that the catalog has recorded.

use crate::catalog::{LossCause, WriteLoss};
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use jiff::Timestamp;

/// Describes a loss of the group that is named `group`.
pub(super) fn loss_finding(group: &str, loss: &WriteLoss) -> Finding {
    let shards: Vec<String> = loss.shards.iter().map(ToString::to_string).collect();
    let shards = if shards.is_empty() { "none".to_owned() } else { shards.join(", ") };

    let evidence = match loss.cause {
        LossCause::WalWentBack { recorded, found } => format!(
            "its WAL position went back from {} at {} to {} at {}, so its server was restored to an earlier state",
            recorded.lsn,
            format_time(recorded.unix_ms),
            found.lsn,
            format_time(found.unix_ms)
        ),
        LossCause::ArchiveEnded { last_commit_unix_ms, newest_commit_unix_ms } => format!(
            "its archive ended at {}, but the restore reached {} in another group",
            format_time(last_commit_unix_ms),
            format_time(newest_commit_unix_ms)
        ),
    };

    Finding {
        severity: Severity::Error,
        code: FindingCode::WritesLost,
        subject: format!("group {group}"),
        detail: format!("group {group} may have lost acknowledged writes: {evidence}. Affected shards: {shards}"),
        action: format!(
            "restore the missing entries from a backup before it expires, or write them again; then run `atoll group \
             acknowledge-loss {group}`"
        ),
    }
}

fn format_time(unix_ms: i64) -> Timestamp {
    Timestamp::from_millisecond(unix_ms).unwrap_or_default()
}
