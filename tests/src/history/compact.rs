//! Shrinks a checked history, so that a long run can be checked in segments.

use super::{Operation, OperationKind, WriteOutcome};
use std::collections::BTreeSet;

/// Drops all reads, and every write whose keys were all overwritten by acknowledged writes.
///
/// The remaining writes explain every value that a key may still have. If a dropped value
/// reappears, the checker reports it as a phantom.
///
/// Each key's writes must be sequential and in order, and [`super::CheckOptions::grace_period`]
/// must be zero.
pub fn compact(history: &mut Vec<Operation>) {
    let mut overwritten = BTreeSet::new();
    history.reverse();
    history.retain(|operation| {
        let OperationKind::Write(write) = &operation.kind else { return false };
        let is_needed = write.keys.iter().any(|key| !overwritten.contains(key));
        if is_needed && matches!(write.outcome, WriteOutcome::Acknowledged(_)) {
            overwritten.extend(write.keys.iter().cloned());
        }
        is_needed
    });
    history.reverse();
}
