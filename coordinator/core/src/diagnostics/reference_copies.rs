//! The finding for a copy of a reference collection that has been stale for a long time.
//!
//! A reference collection has a full copy in every group. A stale copy may lack writes.

use atoll_proto::api::finding::{Finding, FindingCode, Severity};

/// A copy is reported once it has been stale for this long. After a brief outage of its group, a
/// copy is repaired within 1 to 2 minutes, unless the collection is large.
const STALE_THRESHOLD_SECONDS: u64 = 600;

/// A group's copy of a reference collection that is stale.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleCopy {
    pub collection: String,
    pub group: String,
    /// Seconds since this coordinator first observed that the copy is stale.
    pub seconds: u64,
}

pub(super) fn stale_copy_finding(copy: &StaleCopy) -> Option<Finding> {
    let StaleCopy { collection, group, seconds } = copy;
    (*seconds >= STALE_THRESHOLD_SECONDS).then(|| Finding {
        severity: Severity::Warning,
        code: FindingCode::ReferenceCopyStale,
        subject: format!("collection {collection}"),
        detail: format!(
            "the copy of {collection} on group {group} has been stale for {} min; reads use another copy",
            seconds / 60
        ),
        action: "the copy is repaired automatically while its group is reachable; if this persists, check the \
             group's worker and the coordinators' logs"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_copy_is_reported_after_threshold() {
        let finding_after = |seconds| {
            let copy = StaleCopy { collection: "countries".to_owned(), group: "g3".to_owned(), seconds };
            stale_copy_finding(&copy).map(|finding| (finding.code, finding.detail))
        };
        assert_eq!(finding_after(599), None);
        let detail = "the copy of countries on group g3 has been stale for 11 min; reads use another copy";
        assert_eq!(finding_after(700), Some((FindingCode::ReferenceCopyStale, detail.to_owned())));
    }
}
