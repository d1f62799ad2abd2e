//! The timeouts of elections, the primary's lease and failure detection.
//!
//! They depend on each other, so all of them derive from one setting, `failover.timeout_ms`. Each
//! method states its value at the default setting, and scales it in proportion.

use serde::{Deserialize, Serialize};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

/// The interval between the leader's state updates to a group's members. It does not scale.
pub const STATE_UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// The value of `failover.timeout_ms`, and the timeouts that follow from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverTiming {
    /// The time after which the leader replaces a primary whose agent is unresponsive.
    pub timeout_ms: u64,
}

impl Default for FailoverTiming {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl FailoverTiming {
    pub const DEFAULT: Self = Self { timeout_ms: 3_000 };
    /// The valid values of `timeout_ms`. Smaller ones would approach the fixed polling intervals.
    pub const VALID_TIMEOUTS_MS: RangeInclusive<u64> = 3_000..=60_000;

    /// Scales a time that was chosen for the default setting.
    pub const fn scale_ms(self, default_ms: u64) -> u64 {
        default_ms.saturating_mul(self.timeout_ms) / Self::DEFAULT.timeout_ms
    }

    /// Like [`Self::scale_ms`], for a `Duration`.
    pub const fn scale(self, default: Duration) -> Duration {
        Duration::from_millis(self.scale_ms(default.as_millis() as u64))
    }

    /// The interval between Raft heartbeats.
    pub const fn heartbeat_ms(self) -> u64 {
        self.scale_ms(150)
    }

    /// A Raft leader waits this long for a member to acknowledge a heartbeat or log entries. That
    /// includes a new connection's TLS handshake and the member's flush.
    pub const fn append_timeout_ms(self) -> u64 {
        self.scale_ms(500)
    }

    /// The range from which each coordinator chooses its Raft election timeout at random.
    pub const fn election_timeout_ms(self) -> Range<u64> {
        self.scale_ms(700)..self.scale_ms(1_000)
    }

    /// A Raft leader counts as confirmed for this long after a majority acknowledged it.
    pub const fn leader_confirmation_ms(self) -> u64 {
        self.scale_ms(1_000)
    }

    /// An agent stops its primary after this long without a renewal of its lease.
    pub const fn lease_ms(self) -> u64 {
        self.scale_ms(2_500)
    }

    /// A standby closes its connection to a primary that has sent nothing for this long.
    pub const fn wal_receiver_timeout_ms(self) -> u64 {
        self.scale_ms(1_000)
    }

    /// A primary closes its connection to a standby that has sent nothing for this long.
    pub const fn wal_sender_timeout_ms(self) -> u64 {
        self.scale_ms(5_000)
    }

    /// A standby that has been disconnected for this long is not expected to reconnect soon.
    pub const fn disconnect_threshold_ms(self) -> u64 {
        self.scale_ms(600)
    }

    /// A gap this long in the leader's own work shows that the leader was paused. The reports that
    /// it missed do not count against a primary.
    pub const fn leader_pause_threshold_ms(self) -> u64 {
        self.scale_ms(1_000)
    }

    /// A primary has failed if its agent has not observed it for this long, and the leader's probes
    /// or the standbys confirm the failure.
    pub const fn corroborated_threshold_ms(self) -> u64 {
        self.scale_ms(1_500)
    }

    /// A primary has failed if neither the leader nor any standby has reached it for this long,
    /// although its agent reports that it serves.
    pub const fn unreachable_threshold_ms(self) -> u64 {
        self.scale_ms(2_500)
    }

    /// A primary has failed if its agent has not observed it for this long, whatever other evidence
    /// exists.
    pub const fn unresponsive_threshold_ms(self) -> u64 {
        self.timeout_ms
    }

    /// A disk is stalled if one flush of the WAL or the Raft log takes this long.
    pub const fn disk_stall_threshold_ms(self) -> u64 {
        self.scale_ms(5_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::limits::DEFAULT_DEADLINE_MS;

    /// Returns the longest time from a leader's last heartbeat to the start of an election. An
    /// openraft follower waits for the leader's Raft lease (the maximum election timeout), and then
    /// for its own timeout.
    fn slowest_election_ms(timing: FailoverTiming) -> u64 {
        2 * timing.election_timeout_ms().end
    }

    #[test]
    fn default_deadline_outlasts_an_election_and_a_failover() {
        let timing = FailoverTiming::DEFAULT;

        // A cutover that loses its leader holds requests until the next leader has finished it.
        assert!(2 * slowest_election_ms(timing) < DEFAULT_DEADLINE_MS);
        assert!(timing.unresponsive_threshold_ms() < DEFAULT_DEADLINE_MS);
    }

    #[test]
    fn timeouts_keep_their_order_at_every_valid_setting() {
        let update_ms = STATE_UPDATE_INTERVAL.as_millis() as u64;
        for timeout_ms in FailoverTiming::VALID_TIMEOUTS_MS {
            let timing = FailoverTiming { timeout_ms };
            let election = timing.election_timeout_ms();

            // A few lost heartbeats start no election.
            assert!(4 * timing.heartbeat_ms() < election.start && !election.is_empty(), "{timing:?}");
            // A member gets one heartbeat at a time. Two slow ones in a row keep the leader confirmed.
            assert!(2 * timing.append_timeout_ms() <= timing.leader_confirmation_ms(), "{timing:?}");
            // A leader stops renewing leases before another one can be elected.
            assert!(timing.leader_confirmation_ms() <= election.end, "{timing:?}");
            // An election starts before the lease expires, even if no standby renews it.
            assert!(update_ms + slowest_election_ms(timing) < timing.lease_ms(), "{timing:?}");
            // A primary without any contact stops before it is declared unresponsive.
            assert!(timing.lease_ms() < timing.unresponsive_threshold_ms(), "{timing:?}");
            // A pause of the leader that is too short to be noticed is too short to start a failover.
            assert!(timing.leader_pause_threshold_ms() + update_ms < timing.corroborated_threshold_ms(), "{timing:?}");
            // A pause of the primary that the leader tolerates does not make it look isolated.
            let isolation_ms = timing.wal_receiver_timeout_ms() + timing.disconnect_threshold_ms();
            assert!(timing.corroborated_threshold_ms() <= isolation_ms, "{timing:?}");
            // Stronger evidence has a shorter threshold.
            assert!(timing.corroborated_threshold_ms() < timing.unreachable_threshold_ms(), "{timing:?}");
            assert!(timing.unreachable_threshold_ms() < timing.unresponsive_threshold_ms(), "{timing:?}");
            // A slow disk gets more time than a server that does not respond at all.
            assert!(timing.unresponsive_threshold_ms() < timing.disk_stall_threshold_ms(), "{timing:?}");
        }
    }
}
