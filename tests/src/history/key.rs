//! The write history of one key, and the ordering queries that the checker runs on it.

use super::{ObservedValue, WriteOperation, WriteOutcome};
use std::collections::BTreeSet;
use std::time::Duration;

/// All writes to one key.
#[derive(Debug, Default)]
pub(super) struct KeyHistory {
    /// The writes that were not rejected, sorted by invocation time.
    writes: Vec<KeyWrite>,
    /// The contents of the rejected writes.
    rejected: BTreeSet<u64>,
}

/// A write to one key that committed or may have committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyWrite {
    /// The stored value, or `None` for a delete.
    pub(super) content: Option<u64>,
    /// The version that the response reported, if one was recorded.
    pub(super) version: Option<i64>,
    pub(super) invoked: Duration,
    /// The latest time at which the write can have taken effect: the time of the acknowledgement,
    /// or the end of the grace period if the outcome is unknown.
    pub(super) applied_by: Duration,
    pub(super) is_acknowledged: bool,
}

impl KeyHistory {
    /// Records the effect of `write` on this key, which is `write.keys[key_index]`.
    pub(super) fn record(
        &mut self,
        write: &WriteOperation,
        key_index: usize,
        invoked: Duration,
        ended: Duration,
        grace_period: Duration,
    ) {
        let (version, applied_by, is_acknowledged) = match &write.outcome {
            WriteOutcome::Acknowledged(versions) => (versions.get(key_index).copied(), ended, true),
            WriteOutcome::Unknown => (None, ended + grace_period, false),
            WriteOutcome::Rejected => {
                self.rejected.extend(write.content);
                return;
            }
        };
        let key_write = KeyWrite { content: write.content, version, invoked, applied_by, is_acknowledged };
        let index = self.writes.partition_point(|other| other.invoked <= invoked);
        self.writes.insert(index, key_write);
    }

    /// Returns the write that stored the observed value, unless there is none or it was rejected.
    pub(super) fn find_write(&self, observed: ObservedValue) -> Option<&KeyWrite> {
        self.writes.iter().find(|write| write.content == Some(observed.content))
    }

    /// Returns true if the observed value belongs to a rejected write.
    pub(super) fn is_rejected(&self, observed: ObservedValue) -> bool {
        self.rejected.contains(&observed.content)
    }

    /// Returns true if the key was or may have been deleted. Without deletes, versions only
    /// increase.
    pub(super) fn has_deletes(&self) -> bool {
        self.writes.iter().any(|write| write.content.is_none())
    }

    /// Returns the latest time at which the entry can have become absent, considering the deletes
    /// that were invoked before `until`. Without any, that is the start of the history (zero).
    pub(super) fn latest_absence(&self, until: Duration) -> Duration {
        let deletes = self.writes.iter().filter(|write| write.content.is_none() && write.invoked < until);
        deletes.map(|write| write.applied_by).max().unwrap_or_default()
    }

    /// Returns the acknowledged writes that were invoked after `after` and completed before
    /// `until`. Each of them overwrites any state that was established by `after`.
    pub(super) fn acknowledged_between(&self, after: Duration, until: Duration) -> impl Iterator<Item = &KeyWrite> {
        self.writes
            .iter()
            .filter(move |write| write.is_acknowledged && write.invoked > after && write.applied_by < until)
    }

    /// Returns the pairs of acknowledged writes whose versions contradict their order: both have
    /// the same version, or the later write has the lower one.
    ///
    /// A delete resets the version, so pairs that a delete may separate are skipped.
    pub(super) fn out_of_order_pairs(&self) -> Vec<(KeyWrite, KeyWrite)> {
        let versioned: Vec<&KeyWrite> = self.writes.iter().filter(|write| write.version.is_some()).collect();
        let mut pairs = Vec::new();
        for (index, later) in versioned.iter().enumerate() {
            for earlier in &versioned[..index] {
                let is_out_of_order = later.version == earlier.version
                    || (earlier.applied_by < later.invoked && later.version < earlier.version);
                if is_out_of_order
                    && !self.may_be_deleted_between(earlier.invoked, later.applied_by.max(earlier.applied_by))
                {
                    pairs.push((**earlier, **later));
                }
            }
        }
        pairs
    }

    /// Returns the pairs of non-overlapping acknowledged writes whose versions differ by more than
    /// the writes in between can explain. A write increments the version at most once, however
    /// often it was sent.
    pub(super) fn duplicate_write_pairs(&self) -> Vec<(KeyWrite, KeyWrite)> {
        let versioned = || self.writes.iter().filter(|write| write.version.is_some());
        let no_delete_between =
            |other: &KeyWrite, later: &KeyWrite| !self.may_be_deleted_between(other.invoked, later.applied_by);
        let predecessor = |later: &KeyWrite| {
            let earlier =
                versioned().filter(|other| other.applied_by < later.invoked && no_delete_between(other, later));
            earlier.max_by_key(|other| other.version)
        };
        let pairs = versioned().filter_map(|later| Some((predecessor(later)?, later)));
        let has_excess_versions = |(earlier, later): &(&KeyWrite, &KeyWrite)| {
            let may_be_between = |other: &&KeyWrite| {
                *other != *earlier && other.invoked <= later.applied_by && other.applied_by >= earlier.invoked
            };
            let max_increase = self.writes.iter().filter(may_be_between).count() as i64;
            let increase = later.version.unwrap_or_default() - earlier.version.unwrap_or_default();
            increase > max_increase
        };
        pairs.filter(has_excess_versions).map(|(earlier, later)| (*earlier, *later)).collect()
    }

    fn may_be_deleted_between(&self, from: Duration, to: Duration) -> bool {
        self.writes.iter().any(|write| write.content.is_none() && write.invoked <= to && write.applied_by >= from)
    }
}
