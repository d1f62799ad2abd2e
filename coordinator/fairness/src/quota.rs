//! A limited resource for which requests do not wait: a request beyond its key's share fails.

use super::current;
use atoll_core::fairness::{Claimant, ShareLedger};
use parking_lot::{Mutex, MutexGuard};
use std::cmp::Ordering;
use std::sync::Arc;

/// A number of units that API keys share by the rules of [`ShareLedger`]. Clones share the units.
#[derive(Debug, Clone)]
pub struct SharedQuota(Arc<Mutex<ShareLedger>>);

/// Units of a [`SharedQuota`], which are released on drop.
#[derive(Debug)]
pub struct QuotaPermit {
    quota: SharedQuota,
    claimant: Claimant,
    units: usize,
}

impl SharedQuota {
    /// Creates a quota of `capacity` units, plus the administrators' reserve.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(ShareLedger::new(capacity))))
    }

    /// Takes one unit for the current request. Returns `None` if its key's share is used up.
    pub fn try_acquire(&self) -> Option<QuotaPermit> {
        let mut permit = self.empty_permit();
        permit.try_grow_to(1).then_some(permit)
    }

    /// Returns a permit of the current request that holds no units yet.
    pub fn empty_permit(&self) -> QuotaPermit {
        self.empty_permit_of(current())
    }

    /// Returns a permit of `claimant` that holds no units yet.
    pub(crate) fn empty_permit_of(&self, claimant: Claimant) -> QuotaPermit {
        QuotaPermit { quota: self.clone(), claimant, units: 0 }
    }

    fn ledger(&self) -> MutexGuard<'_, ShareLedger> {
        self.0.lock()
    }
}

impl QuotaPermit {
    /// Grows the permit to at least `units`. Returns false if that would exceed its key's share.
    pub fn try_grow_to(&mut self, units: usize) -> bool {
        if units > self.units && self.quota.ledger().try_take(self.claimant, units - self.units) {
            self.units = units;
        }
        self.units >= units
    }

    /// Sets the permit's size, even if that exceeds its key's share.
    pub(crate) fn resize(&mut self, units: usize) {
        match units.cmp(&self.units) {
            Ordering::Greater => self.quota.ledger().take(self.claimant.account, units - self.units),
            Ordering::Less => self.quota.ledger().release(self.claimant.account, self.units - units),
            Ordering::Equal => {}
        }
        self.units = units;
    }

    /// Returns whether all permits of the key hold more than half of its current share.
    pub(crate) fn is_over_half_of_share(&self) -> bool {
        self.quota.ledger().is_over_half_of_share(self.claimant)
    }

    /// Returns the size that the permit could reach if no other permit existed.
    pub fn max_units(&self) -> usize {
        self.quota.ledger().max_share(self.claimant)
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        self.resize(0);
    }
}
