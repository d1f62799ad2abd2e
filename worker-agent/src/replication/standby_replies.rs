//! Tracks when each standby last replied to the primary, which renews the primary's lease.
//!
//! A standby replies at least once per second. `pg_stat_replication` shows the time of its last reply
//! on the standby's own clock, so that time serves only to notice a new reply.

use crate::replication::replica::StandbyProgress;
use atoll_proto::internal::replication::ReplicaId;
use std::collections::BTreeMap;
use std::time::Instant;

/// The standbys' replies, as far as consecutive observations of the primary prove them.
#[derive(Debug, Default)]
pub(super) struct StandbyReplies {
    /// The time at which the previous observation began.
    observed_at: Option<Instant>,
    streaming: BTreeMap<ReplicaId, StandbyProgress>,
    replied_at: BTreeMap<ReplicaId, Instant>,
}

impl StandbyReplies {
    /// Records an observation that began at `started_at`. A new reply is dated to the previous
    /// observation, so that a pause of the agent cannot make an old reply look recent.
    pub(super) fn observe(&mut self, started_at: Instant, streaming: &BTreeMap<ReplicaId, StandbyProgress>) {
        debug_assert!(self.observed_at <= Some(started_at), "observations are recorded in order");

        if let Some(previous_at) = self.observed_at {
            for (replica, progress) in streaming {
                if progress.reply_time > self.streaming.get(replica).and_then(|previous| previous.reply_time) {
                    self.replied_at.insert(*replica, previous_at);
                }
            }
        }

        self.observed_at = Some(started_at);
        self.streaming.clone_from(streaming);
    }

    /// Returns a time after which each standby is known to have replied.
    pub(super) fn replied_at(&self) -> &BTreeMap<ReplicaId, Instant> {
        &self.replied_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::internal::replication::Incarnation;
    use atoll_proto::{Lsn, WorkerId};
    use std::time::{Duration, UNIX_EPOCH};

    const STANDBY: ReplicaId = ReplicaId { worker: WorkerId(2), incarnation: Incarnation(1) };

    #[test]
    fn only_a_new_reply_counts_and_is_dated_to_the_previous_observation() {
        let start = Instant::now();
        let mut replies = StandbyReplies::default();
        let mut observe = |second, reply_second| {
            let reply_time = Some(UNIX_EPOCH + Duration::from_secs(reply_second));
            let progress = StandbyProgress { flushed: Lsn(1), replayed: Lsn(1), reply_time };
            replies.observe(start + Duration::from_secs(second), &[(STANDBY, progress)].into());
            replies.replied_at().get(&STANDBY).map(|at| (*at - start).as_secs())
        };

        assert_eq!(observe(0, 100), None, "the reply may be of any age");
        assert_eq!(observe(1, 101), Some(0));
        assert_eq!(observe(2, 101), Some(0), "a partitioned standby is still listed");
        assert_eq!(observe(60, 102), Some(2), "the agent was paused");
    }
}
