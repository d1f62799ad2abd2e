//! The classes of work that wait for permits, and the table of their limits.

use super::claimant::Claimant;

/// The value of a limit that does not apply.
const UNLIMITED: usize = usize::MAX;

/// A kind of work that has its own permits and queues.
///
/// A request that needs several permits takes them in the order of the variants, which rules out a
/// deadlock. The exception is the connection that holds a reference collection's writer lock. Only
/// one write at a time has such a connection, and a pool has at least 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkClass {
    /// A backup, which holds a connection until it has read all servers.
    Backup,
    /// A large exact scan that runs because a vector index is unavailable.
    FallbackScan,
    /// A request that is blocked by a lock other than a table's, until the request ends.
    RowWait,
    /// An attempt that waits for a lock in PostgreSQL.
    LockWait,
    /// A search of the agent's index. A hung agent delays only this class.
    AgentCall,
    /// A statement of an API key. A request that waits for its body, an embedder, a lock or a
    /// failover does not hold this permit.
    Statement,
    /// One of the pool's connections.
    Connection,
    /// The only class of a scheduler for something other than a worker, such as an embedder.
    Standalone,
}

impl WorkClass {
    pub(super) const COUNT: usize = Self::Standalone as usize + 1;

    /// Returns false if the claimant's work of this class runs without a permit.
    pub fn applies_to(self, claimant: Claimant) -> bool {
        !self.is_key_share() || claimant.account.key.is_some()
    }

    /// Returns true if the class only divides a worker among the API keys that are active on it.
    pub(super) fn is_key_share(self) -> bool {
        matches!(self, Self::Statement | Self::AgentCall)
    }
}

/// The sizes from which a worker's limits are derived.
#[derive(Debug, Clone, Copy)]
pub struct WorkerSize {
    /// The pool size, which is at least 2.
    pub connections: usize,
    pub cpus: usize,
    /// The maximum length of a queue.
    pub max_waiters: usize,
}

impl WorkerSize {
    /// Returns the limits of each class of work on the worker.
    pub fn limits(self) -> [(WorkClass, ClassLimits); 7] {
        let Self { connections, cpus, max_waiters } = self;
        debug_assert!(connections >= 2, "half of the pool is at least 1 connection");

        let half = connections / 2;
        let third = connections.div_ceil(3);

        // A key that is alone keeps the queue for connections filled. The pool then stays busy, and
        // admission control detects an overload. A contended key leaves connections free.
        let key_share = Share { alone: connections * 2, contended: half };
        let per_key = ClassLimits { permits: UNLIMITED, share: Some(key_share), max_waiters };

        [
            (WorkClass::Backup, ClassLimits::with_headroom(third)),
            (WorkClass::FallbackScan, ClassLimits::fair((cpus / 2).clamp(1, half))),
            (WorkClass::RowWait, ClassLimits { max_waiters: 0, ..ClassLimits::fifo(max_waiters) }),
            (WorkClass::LockWait, ClassLimits::fifo(third)),
            (WorkClass::AgentCall, per_key),
            (WorkClass::Statement, per_key),
            (WorkClass::Connection, ClassLimits { max_waiters, ..ClassLimits::fifo(connections) }),
        ]
    }
}

/// The limits of one class. The default has none.
#[derive(Debug, Clone, Copy)]
pub struct ClassLimits {
    /// The number of permits of all accounts together.
    pub(super) permits: usize,
    /// `None` if all accounts wait in the shared queue.
    pub(super) share: Option<Share>,
    /// An arrival is rejected if the queue that it would join has this many requests.
    pub(super) max_waiters: usize,
}

impl ClassLimits {
    /// Returns the limits for short work. One account may hold all permits, but its further
    /// requests wait behind those of other accounts.
    pub fn fair(permits: usize) -> Self {
        Self { share: Some(Share { alone: permits, contended: permits }), ..Self::fifo(permits) }
    }

    /// Returns the limits for work that other accounts should not have to wait for. An account that
    /// has peers may hold only half of the permits, rounded up.
    pub fn with_headroom(permits: usize) -> Self {
        Self { share: Some(Share { alone: permits, contended: permits.div_ceil(2) }), ..Self::fifo(permits) }
    }

    fn fifo(permits: usize) -> Self {
        Self { permits, share: None, max_waiters: UNLIMITED }
    }
}

impl Default for ClassLimits {
    fn default() -> Self {
        Self::fifo(UNLIMITED)
    }
}

/// The number of one account's requests that may hold a permit or wait in the shared queue.
///
/// Each request uses `1 / alone` or `1 / contended` of the share, as of its arrival. To keep these
/// fractions whole, the share has `alone * contended` units.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    pub(super) alone: usize,
    pub(super) contended: usize,
}

impl Share {
    pub(super) fn requests(self, is_contended: bool) -> usize {
        if is_contended { self.contended } else { self.alone }
    }

    pub(super) fn units(self) -> usize {
        self.alone * self.contended
    }

    pub(super) fn units_per_request(self, is_contended: bool) -> usize {
        if is_contended { self.alone } else { self.contended }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_from_the_pool_size_and_cpus() {
        let table = WorkerSize { connections: 13, cpus: 4, max_waiters: 256 }.limits();
        let rows = table.map(|(class, ClassLimits { permits, share, max_waiters })| {
            (class, permits, share.map(|share| [share.alone, share.contended]), max_waiters)
        });

        let expected = [
            (WorkClass::Backup, 5, Some([5, 3]), UNLIMITED),
            (WorkClass::FallbackScan, 2, Some([2, 2]), UNLIMITED),
            (WorkClass::RowWait, 256, None, 0),
            (WorkClass::LockWait, 5, None, UNLIMITED),
            (WorkClass::AgentCall, UNLIMITED, Some([26, 6]), 256),
            (WorkClass::Statement, UNLIMITED, Some([26, 6]), 256),
            (WorkClass::Connection, 13, None, 256),
        ];
        assert_eq!(rows, expected);
    }
}
