//! Checks a [`Schedule`]'s decisions against a plain list of each class's requests.

use crate::fairness::queue::Request;
use crate::fairness::{Account, Arrival, Claimant, ClassLimits, Schedule, Ticket, TicketId, WorkClass};
use std::collections::BTreeMap;
use std::time::Duration;

/// A schedule whose every decision is checked.
pub(super) struct CheckedSchedule {
    schedule: Schedule,
    classes: BTreeMap<WorkClass, ClassModel>,
    /// The number of arrivals and departures so far.
    event: u64,
}

struct ClassModel {
    limits: ClassLimits,
    /// The holders and waiters, in the order of arrival.
    requests: Vec<RequestModel>,
}

struct RequestModel {
    request: Request,
    /// The event since which the request and its account's earlier ones fit into the share.
    within_share_at: Option<u64>,
    is_granted: bool,
}

impl CheckedSchedule {
    pub(super) fn new(limits: &[(WorkClass, ClassLimits)]) -> Self {
        let classes = limits.iter().map(|&(class, limits)| (class, ClassModel { limits, requests: Vec::new() }));
        Self { schedule: Schedule::new(limits), classes: classes.collect(), event: 0 }
    }

    pub(super) fn arrive(&mut self, class: WorkClass, claimant: Claimant, now_ms: u64) -> Result<Arrival, String> {
        self.event += 1;
        let model = self.classes.get_mut(&class).unwrap();
        let arrival = self.schedule.arrive(class, claimant, Duration::from_millis(now_ms));

        let (Arrival::Granted(ticket) | Arrival::Queued(ticket)) = &arrival else {
            ensure(model.has_full_queue(claimant.account), class, "a queue with room rejected a request")?;
            return Ok(arrival);
        };

        let request = ticket.request;
        model.requests.push(RequestModel { request, within_share_at: None, is_granted: false });

        let granted = matches!(arrival, Arrival::Granted(_)).then_some(request.id);
        self.check(class, request.account, granted.as_slice())?;
        Ok(arrival)
    }

    pub(super) fn leave(&mut self, ticket: Ticket) -> Result<Vec<TicketId>, String> {
        self.event += 1;
        let Ticket { class, request } = ticket;
        self.classes.get_mut(&class).unwrap().requests.retain(|other| other.request.id != request.id);

        let granted = self.schedule.leave(ticket);
        self.check(class, request.account, &granted)?;
        Ok(granted)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.schedule.is_empty()
    }

    /// Records the grants of an event that concerned `account`, and checks the class's invariants.
    fn check(&mut self, class: WorkClass, account: Account, granted: &[TicketId]) -> Result<(), String> {
        let model = self.classes.get_mut(&class).unwrap();
        model.update_share(account, self.event);
        for id in granted {
            model.grant(class, *id)?;
        }

        let ClassLimits { permits, max_waiters, .. } = model.limits;
        let holders = model.requests.iter().filter(|request| request.is_granted).count();
        let shared = model.shared_queue().count();
        ensure(holders <= permits, class, "too many requests hold a permit")?;
        ensure(shared.max(model.backlog_length(account)) <= max_waiters, class, "a queue is too long")?;
        ensure(shared == 0 || holders == permits, class, "a request waits although a permit is free")?;

        ensure(self.schedule.holders(class) == holders, class, "the number of holders is wrong")?;
        ensure(self.schedule.waiting(class) == model.requests.len() - holders, class, "the number of waiters is wrong")
    }
}

impl ClassModel {
    /// Adds up the fractions of the share that the account's requests use, in the order of arrival.
    fn update_share(&mut self, account: Account, event: u64) {
        const ROUNDING_ERROR: f64 = 1e-9;

        let mut used = 0.0;
        for model in self.requests.iter_mut().filter(|model| model.request.account == account) {
            used += self.limits.share.map_or(0.0, |share| 1.0 / share.requests(model.request.is_contended) as f64);
            if used <= 1.0 + ROUNDING_ERROR {
                model.within_share_at.get_or_insert(event);
            }
        }
    }

    fn grant(&mut self, class: WorkClass, id: TicketId) -> Result<(), String> {
        let index = self.requests.iter().position(|model| model.request.id == id && !model.is_granted);
        let index = index.ok_or_else(|| format!("{class:?}: a request that does not wait got a permit"))?;
        let granted = &self.requests[index];
        let within_share_at = granted.within_share_at.ok_or_else(|| format!("{class:?}: a share was exceeded"))?;

        let mut own_earlier =
            self.requests[..index].iter().filter(|model| model.request.account == granted.request.account);
        ensure(own_earlier.all(|model| model.is_granted), class, "an account's requests were reordered")?;

        let has_overtaken = self.shared_queue().any(|waiter| waiter.within_share_at < Some(within_share_at));
        ensure(!has_overtaken, class, "a request within its share was overtaken")?;

        self.requests[index].is_granted = true;
        Ok(())
    }

    fn has_full_queue(&self, account: Account) -> bool {
        let has_free_permit = self.requests.iter().filter(|model| model.is_granted).count() < self.limits.permits;
        let is_shared_queue_full = !has_free_permit && self.shared_queue().count() == self.limits.max_waiters;
        let is_backlog_full = self.limits.share.is_some() && self.backlog_length(account) == self.limits.max_waiters;

        is_shared_queue_full || is_backlog_full
    }

    fn shared_queue(&self) -> impl Iterator<Item = &RequestModel> {
        self.requests.iter().filter(|model| !model.is_granted && model.within_share_at.is_some())
    }

    fn backlog_length(&self, account: Account) -> usize {
        self.requests.iter().filter(|model| model.request.account == account && model.within_share_at.is_none()).count()
    }
}

fn ensure(holds: bool, class: WorkClass, violation: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("{class:?}: {violation}")) }
}
