//! Shares a resource by dynamic thresholds (Choudhury and Hahne, 1998): an account may hold half of
//! what the other accounts leave. Some capacity therefore stays free for the next key, and nothing
//! has to be taken back from a holder.
//!
//! Administrators have a reserve on top of the capacity, which they share by the same rule.

use super::claimant::{Account, Claimant};
use std::collections::BTreeMap;

/// The reserve is `1 / RESERVE_DIVISOR` of the capacity.
const RESERVE_DIVISOR: usize = 8;
/// The smallest reserve, of which one account can use 2 units.
const MIN_RESERVE_UNITS: usize = 4;

/// The units of one resource that each account holds.
#[derive(Debug)]
pub struct ShareLedger {
    capacity: usize,
    /// The sum of `held`.
    used: usize,
    held: BTreeMap<Account, usize>,
}

impl ShareLedger {
    /// Creates a ledger for `capacity` units, plus the administrators' reserve.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, used: 0, held: BTreeMap::new() }
    }

    /// Gives `units` more to the claimant if they fit into its share. Returns whether they did.
    pub fn try_take(&mut self, claimant: Claimant, units: usize) -> bool {
        let held = self.held_by(claimant.account);
        let fits = held.saturating_add(units) <= self.share(claimant, self.used - held);

        if fits {
            self.take(claimant.account, units);
        }
        fits
    }

    /// Gives `units` more to an account even beyond its share, because they are already in use.
    /// [`Self::try_take`] then fails until the account is within its share again.
    pub fn take(&mut self, account: Account, units: usize) {
        if units > 0 {
            *self.held.entry(account).or_default() += units;
            self.used += units;
        }
    }

    /// Returns whether the claimant holds more than half of its current share.
    pub fn is_over_half_of_share(&self, claimant: Claimant) -> bool {
        let held = self.held_by(claimant.account);
        held > self.share(claimant, self.used - held) / 2
    }

    /// Returns units that `account` has taken.
    pub fn release(&mut self, account: Account, units: usize) {
        let Some(held) = self.held.get_mut(&account) else { return };
        debug_assert!(units <= *held, "an account releases only units that it has taken");

        *held -= units;
        self.used -= units;
        if *held == 0 {
            self.held.remove(&account);
        }
        debug_assert_eq!(self.used == 0, self.held.is_empty(), "`used` is the sum of `held`");
    }

    /// Returns the claimant's share while no other account holds anything.
    pub fn max_share(&self, claimant: Claimant) -> usize {
        self.share(claimant, 0)
    }

    fn held_by(&self, account: Account) -> usize {
        self.held.get(&account).copied().unwrap_or(0)
    }

    fn share(&self, claimant: Claimant, held_by_others: usize) -> usize {
        let left = self.capacity.saturating_sub(held_by_others);
        let share = if claimant.has_peers { left.div_ceil(2) } else { left };
        if !claimant.is_admin {
            return share;
        }

        let reserve = (self.capacity / RESERVE_DIVISOR).max(MIN_RESERVE_UNITS);
        share.max((self.capacity + reserve).saturating_sub(held_by_others).div_ceil(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::api::api_key::KeyId;

    fn tenant(number: u64) -> Claimant {
        let account = Account { key: Some(KeyId::from_u64(number)), is_admin_route: false };
        Claimant { account, is_admin: false, has_peers: true }
    }

    fn operator() -> Claimant {
        Claimant { account: Account { is_admin_route: true, ..tenant(0).account }, is_admin: true, has_peers: true }
    }

    /// Takes single units until the ledger rejects one, and returns their number.
    fn take_all(ledger: &mut ShareLedger, claimant: Claimant) -> usize {
        (0..10_000).take_while(|_| ledger.try_take(claimant, 1)).count()
    }

    #[test]
    fn key_holds_half_of_what_other_keys_leave() {
        let mut ledger = ShareLedger::new(512);
        assert_eq!([1, 2, 3].map(|number| take_all(&mut ledger, tenant(number))), [256, 128, 64]);
        assert_eq!(ledger.max_share(tenant(4)), 256);
    }

    #[test]
    fn key_without_peers_holds_the_whole_capacity() {
        assert_eq!(take_all(&mut ShareLedger::new(512), Claimant { has_peers: false, ..tenant(1) }), 512);
        assert_eq!(take_all(&mut ShareLedger::new(512), Claimant::default()), 512);
    }

    #[test]
    fn busy_keys_converge_to_equal_shares() {
        let mut ledger = ShareLedger::new(300);
        let mut held = [0; 2];
        for _ in 0..300 {
            for (number, held) in (1..).zip(&mut held) {
                if *held > 0 {
                    ledger.release(tenant(number).account, 1);
                    *held -= 1;
                }
                *held += take_all(&mut ledger, tenant(number));
            }
        }
        assert!(held.iter().all(|units| (99..=101).contains(units)), "{held:?}");
    }

    #[test]
    fn administrator_is_admitted_whatever_other_keys_hold() {
        for capacity in [1, 2, 16, 512] {
            let mut ledger = ShareLedger::new(capacity);
            assert_eq!((1..20).map(|number| take_all(&mut ledger, tenant(number))).sum::<usize>(), capacity);
            // An application floods the coordinator with the operator's key.
            assert!(take_all(&mut ledger, Claimant { is_admin: true, ..tenant(0) }) >= 2);
            assert!(take_all(&mut ledger, operator()) >= 1, "capacity {capacity}");
            assert!(ledger.used <= capacity + (capacity / RESERVE_DIVISOR).max(MIN_RESERVE_UNITS));
        }
    }

    #[test]
    fn overdrawn_account_gets_nothing_until_it_is_within_its_share() {
        let mut ledger = ShareLedger::new(10);
        ledger.take(tenant(1).account, 7);
        assert!(!ledger.try_take(tenant(1), 1));
        assert!(ledger.is_over_half_of_share(tenant(1)));

        ledger.release(tenant(1).account, 5);
        assert!(!ledger.is_over_half_of_share(tenant(1)));
        assert_eq!(take_all(&mut ledger, tenant(1)), 3);
    }

    #[test]
    fn rejected_and_released_units_leave_no_trace() {
        let mut ledger = ShareLedger::new(10);
        assert!(!ledger.try_take(tenant(1), 6) && !ledger.try_take(tenant(1), usize::MAX));
        assert!(ledger.try_take(tenant(1), 5) && ledger.try_take(tenant(2), 0));
        ledger.release(tenant(1).account, 5);
        assert_eq!((ledger.used, ledger.held.len()), (0, 0));
    }
}
