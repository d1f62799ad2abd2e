//! Makes requests wait for permits, by adding a mutex, a clock and wakeups to a [`Schedule`].

use super::current;
use atoll_core::fairness::{
    AdmissionController, Arrival, ClassLimits, Schedule, Ticket, TicketId, TimeoutOutcome, Wait, WorkClass,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

/// The permits and the admission control of one worker. Clones share them.
///
/// All methods act for the current request's claimant.
#[derive(Debug, Clone)]
pub struct Scheduler(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    created_at: Instant,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    schedule: Schedule,
    admission: AdmissionController,
    /// Has one entry for each request that waits in `schedule`.
    waiters: BTreeMap<TicketId, oneshot::Sender<()>>,
}

/// The right to do one piece of work, which is released on drop.
///
/// A waiter has its `Permit` from its arrival, and `acquire` returns it only after the grant. A
/// dropped future therefore leaves the queue or releases the permit, whichever applies.
#[derive(Debug)]
#[must_use]
pub struct Permit {
    /// `None` for work that is exempt from its class's limits.
    ticket: Option<(Scheduler, Ticket)>,
}

/// The reason that a request got no permit.
#[derive(Debug, PartialEq, Eq)]
pub enum AcquireError {
    /// The queue is full, or too slow for the deadline.
    Overloaded,
    /// No connection became free, and the server responded to no request during the wait.
    Unresponsive(Elapsed),
}

/// A request that has entered the schedule.
struct Entry {
    permit: Permit,
    /// Receives the grant. `None` if the request need not wait.
    grant: Option<oneshot::Receiver<()>>,
}

impl Scheduler {
    pub fn new(limits: &[(WorkClass, ClassLimits)]) -> Self {
        let schedule = Schedule::new(limits);
        let state = State { schedule, admission: AdmissionController::default(), waiters: BTreeMap::new() };

        Self(Arc::new(Shared { created_at: Instant::now(), state: Mutex::new(state) }))
    }

    /// Waits for a permit of `class`, at most until `deadline`. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the queue is full, or by the rules of [`Wait`].
    pub async fn acquire(&self, class: WorkClass, deadline: Instant) -> Result<Permit, AcquireError> {
        let Entry { permit, grant } = self.enter(class)?;
        let Some(grant) = grant else { return Ok(permit) };

        let deadline = deadline.saturating_duration_since(self.0.created_at);
        let wait = self.with_state(|state, now| Wait::new(class, deadline, &state.admission, now));

        if let Err(elapsed) = timeout_at(self.0.created_at + wait.timeout_at(), receive(grant)).await {
            return match self.with_state(|state, now| wait.timeout_outcome(&state.admission, now)) {
                TimeoutOutcome::Overloaded => Err(AcquireError::Overloaded),
                TimeoutOutcome::Unresponsive => Err(AcquireError::Unresponsive(elapsed)),
                TimeoutOutcome::RunWithoutPermit => Ok(Permit { ticket: None }),
            };
        }

        if self.with_state(|state, now| wait.is_grant_too_late(&state.admission, now)) {
            return Err(AcquireError::Overloaded);
        }
        Ok(permit)
    }

    fn enter(&self, class: WorkClass) -> Result<Entry, AcquireError> {
        let claimant = current();
        if !class.applies_to(claimant) {
            return Ok(Entry { permit: Permit { ticket: None }, grant: None });
        }

        // A permit locks the state when it is dropped, so none may be dropped under this lock.
        let permit = |ticket| Permit { ticket: Some((self.clone(), ticket)) };
        self.with_state(|state, now| match state.schedule.arrive(class, claimant, now) {
            Arrival::Granted(ticket) => {
                if class == WorkClass::Connection {
                    state.admission.record_idle(now);
                }
                Ok(Entry { permit: permit(ticket), grant: None })
            }
            Arrival::Queued(ticket) => {
                let (sender, grant) = oneshot::channel();
                state.waiters.insert(ticket.id(), sender);
                Ok(Entry { permit: permit(ticket), grant: Some(grant) })
            }
            Arrival::QueueFull => Err(AcquireError::Overloaded),
        })
    }

    fn leave(&self, ticket: Ticket) {
        let mut state = self.0.state.lock();
        let own_sender = state.waiters.remove(&ticket.id());

        let mut senders = Vec::new();
        for id in state.schedule.leave(ticket) {
            senders.push(state.waiters.remove(&id).expect("only a waiter is granted a permit"));
        }

        // Sending on a channel or closing it wakes a task, which should not happen under the lock.
        drop(state);
        drop(own_sender);
        for sender in senders {
            // If the waiter has just been dropped, its `Permit` passes the grant on.
            let _ = sender.send(());
        }
    }

    /// Returns true if admission control accepts a search of `statements` with this deadline.
    pub fn has_capacity(&self, statements: usize, deadline: Instant) -> bool {
        let deadline = deadline.saturating_duration_since(self.0.created_at);

        self.with_state(|state, now| {
            let load = state.schedule.pool_load(current().account);
            state.admission.has_capacity(statements, load, deadline.saturating_sub(now), now)
        })
    }

    /// Returns true if one more statement of any kind could finish within `timeout`.
    pub fn has_capacity_for_one(&self, timeout: Duration) -> bool {
        self.with_state(|state, now| {
            let load = state.schedule.pool_load(current().account);
            state.admission.has_capacity_for_one(load, timeout, now)
        })
    }

    /// Returns true if the server responds, but requests have been queuing for a sustained period,
    /// either for a connection or in the API key's backlog.
    pub fn is_overloaded(&self) -> bool {
        self.with_state(|state, now| state.admission.is_overloaded(state.schedule.pool_load(current().account), now))
    }

    /// Returns true if the server has not responded to any request recently.
    pub fn is_unresponsive(&self) -> bool {
        self.with_state(|state, now| state.admission.is_unresponsive(now))
    }

    /// Records a response from the server, whether a result or an error.
    pub fn record_response(&self) {
        self.with_state(|state, now| state.admission.record_response(now));
    }

    /// Records how long a successful search held its connection.
    pub fn record_search(&self, service_time: Duration) {
        self.with_state(|state, now| state.admission.record_service_time(service_time, now));
    }

    /// Returns the number of requests to which the server has responded.
    pub fn response_count(&self) -> u64 {
        self.0.state.lock().admission.response_count()
    }

    /// Returns true if requests wait for a connection, or in the API key's backlog of statements.
    pub fn has_waiters(&self) -> bool {
        self.0.state.lock().schedule.pool_load(current().account).has_waiters()
    }

    /// Returns the number of requests that wait for a connection, or in any backlog of statements.
    pub fn waiting(&self) -> usize {
        let schedule = &self.0.state.lock().schedule;
        schedule.waiting(WorkClass::Connection) + schedule.waiting(WorkClass::Statement)
    }

    /// Returns the number of requests that hold or wait for a connection.
    pub fn in_flight(&self) -> usize {
        let schedule = &self.0.state.lock().schedule;
        schedule.holders(WorkClass::Connection) + schedule.waiting(WorkClass::Connection)
    }

    /// Runs `access` under the lock, with the time since the scheduler's creation.
    fn with_state<T>(&self, access: impl FnOnce(&mut State, Duration) -> T) -> T {
        let now = self.0.created_at.elapsed();
        access(&mut self.0.state.lock(), now)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some((scheduler, ticket)) = self.ticket.take() {
            scheduler.leave(ticket);
        }
    }
}

/// A [`Scheduler`] with one class and no deadlines, for a resource other than a worker.
#[derive(Debug)]
pub struct FairSemaphore(Scheduler);

impl FairSemaphore {
    /// Creates a semaphore with the limits of [`ClassLimits::fair`].
    pub fn new(permits: usize) -> Self {
        Self(Scheduler::new(&[(WorkClass::Standalone, ClassLimits::fair(permits))]))
    }

    /// Creates a semaphore with the limits of [`ClassLimits::with_headroom`].
    pub fn with_headroom(permits: usize) -> Self {
        Self(Scheduler::new(&[(WorkClass::Standalone, ClassLimits::with_headroom(permits))]))
    }

    /// Waits for a permit for the current request. The caller must bound the wait. Cancel safe.
    pub async fn acquire(&self) -> Permit {
        let Entry { permit, grant } = self.0.enter(WorkClass::Standalone).expect("the queues have no bound");
        if let Some(grant) = grant {
            receive(grant).await;
        }

        permit
    }
}

async fn receive(grant: oneshot::Receiver<()>) {
    grant.await.expect("only a waiter's own permit removes its sender without a grant");
}

#[cfg(test)]
#[path = "scheduler_tests.rs"]
mod tests;
