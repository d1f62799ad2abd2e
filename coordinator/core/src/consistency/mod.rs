//! Decides whether a cached result ([`CacheValidator`]) or a standby read ([`ReplayRequirement`])
//! is fresh enough for a request.
//!
//! # Cache validity
//!
//! Just before a search fans out, it records the [`WriteCounters`] of the data that it will read
//! ([`CounterSnapshot`]), and the LSN below which each group's writes are known to be visible
//! ([`VisibleLsns`]). The result is cached only if those counters were idle then (no write in
//! progress or in doubt) and are unchanged when the search ends. It is served from the cache only
//! while:
//!
//! 1. The counters are unchanged, so this coordinator has sent no relevant write since.
//! 2. The LSNs cover the request's [`SessionToken`], so no write of the session is missing.
//!
//! The catalog version and the full request are part of the cache key.
//!
//! A cached result therefore includes every write that this coordinator acknowledged before the
//! request arrived, and every write in the token. Other writes through other coordinators may be
//! missing until the entry expires. All of this state, including the results, is in one
//! coordinator's memory, so a crash leaves nothing stale behind.
//!
//! # Shared cache
//!
//! A result from another coordinator carries its [`VisibleLsns`] and a [`ClockReading`] from before
//! its fan-out. This coordinator accepts it only if it was already running at that time and its own
//! counters have been idle ever since, as if it had computed the result itself.

mod replica_visibility;
mod session;
mod shared_clock;
mod visible_lsns;
mod write_counters;

pub use replica_visibility::{ReadWalSpan, ReplayCheck, ReplayRequirement};
pub use session::{GroupPosition, ParseTokenError, SessionToken};
pub use shared_clock::ClockReading;
pub use visible_lsns::{VisibleLsnTracker, VisibleLsns};
pub use write_counters::{CounterSet, CounterSnapshot, WriteCounters, WriteOutcome};

/// The state recorded just before a search fans out, used to validate its cached result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheValidator {
    /// The write counters of the searched data, which were idle at that time.
    pub counters: CounterSnapshot,
    /// The LSNs below which the result is guaranteed to include every write.
    pub visible_lsns: VisibleLsns,
}

impl CacheValidator {
    /// Returns true if the cached result may be served to a request with this token.
    pub fn is_valid(&self, counters: &WriteCounters, token: &SessionToken) -> bool {
        counters.is_unchanged(&self.counters) && self.visible_lsns.covers(token)
    }

    /// Returns the size of the validator's heap allocations.
    pub fn heap_bytes(&self) -> usize {
        self.counters.heap_bytes() + size_of_val(&*self.visible_lsns.groups)
    }
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod model_tests;
