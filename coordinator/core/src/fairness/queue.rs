//! The permits and queues of one class of work.
//!
//! A request passes 3 stages, and skips those in which it need not wait:
//!
//! 1. It waits in its account's *backlog* until it fits into the account's share.
//! 2. It waits in the *shared queue* until a permit is free.
//! 3. It holds a permit.
//!
//! Both queues are first in, first out. An account has at most its share in the last 2 stages, so
//! its backlog delays only that account.

use super::claimant::Account;
use super::limits::ClassLimits;
use std::collections::BTreeMap;
use std::time::Duration;

/// Identifies a request within one scheduler. IDs ascend in the order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TicketId(pub(super) u64);

/// One request for a permit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) id: TicketId,
    pub(super) account: Account,
    /// Whether the smaller share applies.
    pub(super) is_contended: bool,
}

/// The immediate result of a request for a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    Granted,
    Queued,
    QueueFull,
}

/// A summary of one account's backlog.
#[derive(Debug, Clone, Copy)]
pub struct Backlog {
    pub waiting: usize,
    /// The number of concurrent requests that the share allows for the latest waiter.
    pub share: usize,
    /// The last time that the backlog was empty.
    pub since: Duration,
}

/// The state of one class.
#[derive(Debug, Default)]
pub(super) struct ClassQueue {
    limits: ClassLimits,
    holders: usize,
    shared: SharedQueue,
    /// Has only the accounts that have a request, and none if the class has no shares.
    accounts: BTreeMap<Account, AccountState>,
    /// The total length of all backlogs.
    backlogged: usize,
}

#[derive(Debug, Default)]
struct AccountState {
    /// The units of the share that the account's requests beyond the backlog use.
    used_units: usize,
    /// The units that each waiter needs.
    backlog: BTreeMap<TicketId, usize>,
    backlog_since: Duration,
    latest_share: usize,
}

impl ClassQueue {
    pub(super) fn new(limits: ClassLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Adds a request. Unless the queue is full, the caller must later pass it to [`Self::leave`].
    pub(super) fn enter(&mut self, request: Request, now: Duration) -> Entry {
        let has_free_permit = self.holders < self.limits.permits;
        let is_shared_queue_full = !has_free_permit && self.shared.len() >= self.limits.max_waiters;
        debug_assert!(!has_free_permit || self.shared.len() == 0, "no request waits while a permit is free");
        if is_shared_queue_full {
            return Entry::QueueFull;
        }

        if let Some(share) = self.limits.share {
            let units = share.units_per_request(request.is_contended);
            let account = self.accounts.entry(request.account).or_default();

            let must_wait = !account.backlog.is_empty() || account.used_units + units > share.units();
            if must_wait && account.backlog.len() >= self.limits.max_waiters {
                return Entry::QueueFull;
            }
            if must_wait {
                account.join_backlog(request.id, units, share.requests(request.is_contended), now);
                self.backlogged += 1;
                return Entry::Queued;
            }

            account.used_units += units;
        }

        if !has_free_permit {
            self.shared.push(request.id);
            return Entry::Queued;
        }

        self.holders += 1;
        Entry::Granted
    }

    /// Removes a request in any stage. Returns the waiters that now hold a permit.
    pub(super) fn leave(&mut self, request: Request) -> Vec<TicketId> {
        let was_backlogged = self.leave_share(request);
        let held_permit = !was_backlogged && !self.shared.remove(request.id);
        if held_permit {
            self.holders -= 1;
        }

        let mut granted = Vec::new();
        while self.holders < self.limits.permits
            && let Some(id) = self.shared.pop()
        {
            self.holders += 1;
            granted.push(id);
        }

        granted
    }

    /// Removes a request from its account, and moves the account's waiters that then fit into its
    /// share to the shared queue. Returns true if the request was in the backlog.
    fn leave_share(&mut self, request: Request) -> bool {
        let Some(share) = self.limits.share else { return false };
        let account = self.accounts.get_mut(&request.account).expect("an account has state while it has a request");

        let was_backlogged = account.backlog.remove(&request.id).is_some();
        if was_backlogged {
            self.backlogged -= 1;
        } else {
            account.used_units -= share.units_per_request(request.is_contended);
        }

        while let Some(first) = account.backlog.first_entry()
            && account.used_units + first.get() <= share.units()
        {
            let (id, units) = first.remove_entry();
            account.used_units += units;
            self.backlogged -= 1;
            self.shared.push(id);
        }

        if account.used_units == 0 {
            debug_assert!(account.backlog.is_empty(), "an unused share fits any request");
            self.accounts.remove(&request.account);
        }

        was_backlogged
    }

    pub(super) fn permits(&self) -> usize {
        self.limits.permits
    }

    pub(super) fn holders(&self) -> usize {
        self.holders
    }

    /// Returns the number of requests in the shared queue and in all backlogs.
    pub(super) fn waiting(&self) -> usize {
        self.shared.len() + self.backlogged
    }

    /// Returns `None` if the account's backlog is empty.
    pub(super) fn backlog(&self, account: Account) -> Option<Backlog> {
        let state = self.accounts.get(&account).filter(|state| !state.backlog.is_empty())?;
        Some(Backlog { waiting: state.backlog.len(), share: state.latest_share, since: state.backlog_since })
    }

    /// Returns true if nothing remains of any request or account.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.holders == 0 && self.waiting() == 0 && self.accounts.is_empty() && self.shared.positions.is_empty()
    }
}

impl AccountState {
    fn join_backlog(&mut self, id: TicketId, units: usize, share: usize, now: Duration) {
        if self.backlog.is_empty() {
            self.backlog_since = now;
        }

        self.backlog.insert(id, units);
        self.latest_share = share;
    }
}

/// A first-in, first-out queue that any request can leave in logarithmic time. Its order is not
/// that of the IDs, because a request may have waited in a backlog.
#[derive(Debug, Default)]
struct SharedQueue {
    next_position: u64,
    by_position: BTreeMap<u64, TicketId>,
    positions: BTreeMap<TicketId, u64>,
}

impl SharedQueue {
    fn len(&self) -> usize {
        self.by_position.len()
    }

    fn push(&mut self, id: TicketId) {
        self.by_position.insert(self.next_position, id);
        self.positions.insert(id, self.next_position);
        self.next_position += 1;
    }

    fn pop(&mut self) -> Option<TicketId> {
        let (_, id) = self.by_position.pop_first()?;
        self.positions.remove(&id);
        Some(id)
    }

    /// Returns false if the request is not in the queue.
    fn remove(&mut self, id: TicketId) -> bool {
        let Some(position) = self.positions.remove(&id) else { return false };
        self.by_position.remove(&position);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::api::api_key::KeyId;

    fn request(id: u64, key: u64, is_contended: bool) -> Request {
        let account = Account { key: Some(KeyId::from_u64(key)), is_admin_route: false };
        Request { id: TicketId(id), account, is_contended }
    }

    #[test]
    fn only_accounts_with_requests_have_state() {
        let mut queue = ClassQueue::new(ClassLimits::with_headroom(2));
        assert_eq!(queue.enter(request(0, 0, true), Duration::ZERO), Entry::Granted);

        for key in 1..200 {
            assert_eq!(queue.enter(request(key, key, true), Duration::ZERO), Entry::Granted);
            queue.leave(request(key, key, true));
        }

        assert_eq!(queue.accounts.len(), 1);
        assert_eq!(queue.enter(request(200, 0, true), Duration::ZERO), Entry::Queued);
    }

    #[test]
    fn cancelled_first_waiter_unblocks_the_waiters_behind_it() {
        let mut queue = ClassQueue::new(ClassLimits::with_headroom(4));
        let requests = [request(0, 1, true), request(1, 1, false), request(2, 1, true), request(3, 1, false)];

        // Three quarters of the share are in use, and the first waiter needs a half.
        let entries = requests.map(|request| queue.enter(request, Duration::ZERO));
        assert_eq!(entries, [Entry::Granted, Entry::Granted, Entry::Queued, Entry::Queued]);

        assert_eq!(queue.leave(requests[2]), [requests[3].id]);
    }

    #[test]
    fn backlog_dates_from_the_last_time_that_it_was_empty() {
        let mut queue = ClassQueue::new(ClassLimits::fair(1));
        let requests = [0, 1, 2, 3].map(|id| request(id, 1, false));
        let since = |queue: &ClassQueue| queue.backlog(requests[0].account).map(|backlog| backlog.since.as_secs());

        for request in &requests[..3] {
            queue.enter(*request, Duration::from_secs(request.id.0));
        }
        queue.leave(requests[0]);
        assert_eq!(since(&queue), Some(1));

        queue.leave(requests[1]);
        assert_eq!(since(&queue), None);

        queue.enter(requests[3], Duration::from_secs(3));
        assert_eq!(since(&queue), Some(3));
    }
}
