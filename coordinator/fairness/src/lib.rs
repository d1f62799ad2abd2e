//! Enforces each API key's share of the coordinator's limited resources, and its rate limit. The
//! rules are in [`atoll_core::fairness`].
//!
//! - A [`SharedQuota`] rejects what exceeds a key's share: requests, streams, permits to wait for
//!   a failover, and the [`memory`] of requests.
//! - A worker's [`Scheduler`] makes requests wait for permits: for connections, agent calls, backups,
//!   large exact scans and lock waits.
//! - A [`FairSemaphore`] is a scheduler with one class: for embedder calls, recall measurements or
//!   the CPUs of large requests.
//! - The [`ImportThrottle`] makes all keys' imports yield to searches.
//!
//! The middleware stores the request's [`Claimant`] in a task-local value, from which these types
//! read it. A task that continues a request's work must be wrapped in [`inherit`].

mod channel;
mod import_throttle;
pub mod memory;
mod memory_size;
mod quota;
mod rate_limit;
mod scheduler;

pub use channel::{STREAM_CHANNEL_BYTES, STREAM_CHANNEL_ITEMS, send_sized};
pub use import_throttle::{ImportThrottle, SearchTimer};
pub use memory_size::{MemorySize, chunk_ranges};
pub use quota::{QuotaPermit, SharedQuota};
pub use rate_limit::RateLimiters;
pub use scheduler::{AcquireError, FairSemaphore, Permit, Scheduler};

use atoll_core::fairness::Claimant;
use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static CLAIMANT: Claimant;
}

/// Charges the resources that `work` uses to `claimant`.
pub fn scope<F: Future>(claimant: Claimant, work: F) -> TaskLocalFuture<Claimant, F> {
    CLAIMANT.scope(claimant, work)
}

/// Charges the resources that `work` uses to the current request, even if another task runs it.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    scope(current(), memory::inherit(work))
}

/// Returns the claimant of the current request, or the default for background work.
pub fn current() -> Claimant {
    CLAIMANT.try_with(|claimant| *claimant).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_core::fairness::Account;
    use atoll_proto::api::api_key::KeyId;

    /// Returns the claimant of one of several non-admin keys.
    pub(super) fn tenant(number: u64) -> Claimant {
        let account = Account { key: Some(KeyId::from_u64(number)), is_admin_route: false };
        Claimant { account, is_admin: false, has_peers: true }
    }

    #[tokio::test]
    async fn spawned_task_has_the_claimant_only_if_it_inherits() {
        let spawning = async {
            let inheriting = tokio::spawn(inherit(async { current() }));
            let plain = tokio::spawn(async { current() });
            (inheriting.await.ok(), plain.await.ok())
        };
        assert_eq!(scope(tenant(1), spawning).await, (Some(tenant(1)), Some(Claimant::default())));
    }
}
