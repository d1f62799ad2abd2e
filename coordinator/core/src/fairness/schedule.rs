//! The state machine that decides which requests to a worker hold a permit.

use super::activity::RecentActivity;
use super::admission::PoolLoad;
use super::claimant::{Account, Claimant};
use super::limits::{ClassLimits, WorkClass};
use super::queue::{ClassQueue, Entry, Request, TicketId};
use std::time::Duration;

/// The holders and waiters of all classes of work. Times are relative to any fixed instant.
#[derive(Debug, Default)]
pub struct Schedule {
    queues: [ClassQueue; WorkClass::COUNT],
    activity: RecentActivity,
    next_id: u64,
}

/// A request that holds or waits for a permit, until it is passed to [`Schedule::leave`].
#[derive(Debug)]
#[must_use]
pub struct Ticket {
    pub(super) class: WorkClass,
    pub(super) request: Request,
}

impl Ticket {
    pub fn id(&self) -> TicketId {
        self.request.id
    }
}

/// The immediate result of a request for a permit.
#[derive(Debug)]
pub enum Arrival {
    Granted(Ticket),
    /// The request holds a permit once [`Schedule::leave`] has returned its ID.
    Queued(Ticket),
    QueueFull,
}

impl Schedule {
    /// Creates an empty schedule. A class that is not in `limits` has none.
    pub fn new(limits: &[(WorkClass, ClassLimits)]) -> Self {
        let mut schedule = Self::default();
        for (class, limits) in limits {
            schedule.queues[*class as usize] = ClassQueue::new(*limits);
        }

        schedule
    }

    /// Requests a permit of a class that [applies](WorkClass::applies_to) to the claimant. An
    /// arrival never grants a permit to another request.
    pub fn arrive(&mut self, class: WorkClass, claimant: Claimant, now: Duration) -> Arrival {
        debug_assert!(class.applies_to(claimant), "work without a key has no key's share");

        // Short work can use the whole worker until another key appears. Other work may hold its
        // permit for long, so it leaves room for every key that exists.
        let account = claimant.account;
        let is_contended = if class.is_key_share() {
            self.activity.record(account, now.as_millis() as u64)
        } else {
            claimant.has_peers
        };

        let request = Request { id: TicketId(self.next_id), account, is_contended };
        self.next_id += 1;

        match self.queues[class as usize].enter(request, now) {
            Entry::Granted => Arrival::Granted(Ticket { class, request }),
            Entry::Queued => Arrival::Queued(Ticket { class, request }),
            Entry::QueueFull => Arrival::QueueFull,
        }
    }

    /// Releases the ticket's permit, or cancels its wait. Returns the waiters that now hold a permit.
    #[must_use]
    pub fn leave(&mut self, ticket: Ticket) -> Vec<TicketId> {
        self.queues[ticket.class as usize].leave(ticket.request)
    }

    /// Returns the number of requests that wait for a permit of `class`.
    pub fn waiting(&self, class: WorkClass) -> usize {
        self.queue(class).waiting()
    }

    /// Returns the number of requests that hold a permit of `class`.
    pub fn holders(&self, class: WorkClass) -> usize {
        self.queue(class).holders()
    }

    /// Returns the queues in which a new statement of `account` would wait.
    pub fn pool_load(&self, account: Account) -> PoolLoad {
        let connections = self.queue(WorkClass::Connection);
        let backlog = self.queue(WorkClass::Statement).backlog(account);

        PoolLoad { connections: connections.permits(), waiting: connections.waiting(), backlog }
    }

    fn queue(&self, class: WorkClass) -> &ClassQueue {
        &self.queues[class as usize]
    }

    /// Returns true if nothing remains of any request or account.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.queues.iter().all(ClassQueue::is_empty)
    }
}
