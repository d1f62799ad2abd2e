//! The memory budget of all requests: their bodies, the rows that they fetch and their unsent
//! responses. Each API key gets a share. See `docs/explanation/security.md`.
//!
//! Code takes a [`Reservation`] for each allocation whose size a client or its stored data controls.
//! A reservation fails instead of waiting, so requests that each hold a part of the budget cannot
//! deadlock. Background work belongs to no request, and its reservations always succeed.
//!
//! A request's CPU work is proportional to its memory. A large request therefore computes outside
//! the runtime's worker threads, where it would delay other requests and Raft's heartbeats.

use super::{FairSemaphore, QuotaPermit, SharedQuota};
use atoll_core::fairness::Claimant;
use parking_lot::{Mutex, MutexGuard};
use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, yield_now};

/// The budget has this many units. A request locks the shared ledger only when its number of units
/// changes, which is a few times in a typical search.
const BUDGET_UNITS: usize = 16_384;
/// A request that holds this much is large. Parsing or serializing it takes a few milliseconds.
pub const LARGE_REQUEST_BYTES: usize = 2 * 1024 * 1024;

tokio::task_local! {
    /// `None` for work that is exempt from the budget.
    static REQUEST: Option<RequestMemory>;
    /// Whether the current poll runs outside the runtime's worker threads.
    static IS_OFFLOADED: bool;
}

/// The memory that all requests share.
#[derive(Debug)]
pub struct MemoryBudget {
    quota: SharedQuota,
    unit_bytes: usize,
    /// One permit per CPU for offloaded polls, which would otherwise starve the worker threads.
    cpu_permits: Arc<FairSemaphore>,
}

/// The total of one request's reservations. Clones share the total.
#[derive(Debug, Clone)]
pub struct RequestMemory(Arc<SharedRequest>);

#[derive(Debug)]
struct SharedRequest {
    claimant: Claimant,
    cpu_permits: Arc<FairSemaphore>,
    usage: Mutex<Usage>,
}

#[derive(Debug)]
struct Usage {
    /// Covers `bytes`, rounded up to units.
    permit: QuotaPermit,
    unit_bytes: usize,
    bytes: usize,
    /// The part of `bytes` that [`Reservation::hold_until_response`] has left to the request.
    held_bytes: usize,
    offload: Offload,
}

/// The polls of a request that run outside the runtime's worker threads. Each costs a thread switch,
/// so the many short polls that receive rows do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Offload {
    Never,
    NextPoll,
    AllPolls,
}

/// A part of a request's memory, which is released on drop. The default is an empty reservation of
/// the current request.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    request: Option<RequestMemory>,
    bytes: usize,
}

/// The reason that a reservation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemoryError {
    /// The request would not fit even if no other request were in progress.
    #[error(
        "the request needs more than the {max_bytes} bytes of memory that its API key may use; lower k or limit, \
         send fewer IDs, searches or entries, or omit large fields from include"
    )]
    TooLarge { max_bytes: usize },
    /// Other requests hold too much of the budget.
    #[error(
        "requests and unread responses hold too much memory, in total or with this API key; retry shortly, or \
         request less data at a time"
    )]
    Overloaded,
}

impl MemoryBudget {
    pub fn new(capacity_bytes: usize) -> Self {
        let unit_bytes = capacity_bytes.div_ceil(BUDGET_UNITS).max(1);
        let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let cpu_permits = Arc::new(FairSemaphore::with_headroom(cpus));

        Self { quota: SharedQuota::new(capacity_bytes.div_ceil(unit_bytes)), unit_bytes, cpu_permits }
    }

    /// Starts to count the memory of one request.
    pub fn begin_request(&self, claimant: Claimant) -> RequestMemory {
        // A key gets at most half even if it has no peers, which bounds the memory that one key adds.
        let permit = self.quota.empty_permit_of(Claimant { has_peers: true, ..claimant });
        let usage = Usage { permit, unit_bytes: self.unit_bytes, bytes: 0, held_bytes: 0, offload: Offload::Never };

        let request = SharedRequest { claimant, cpu_permits: self.cpu_permits.clone(), usage: Mutex::new(usage) };
        RequestMemory(Arc::new(request))
    }
}

impl RequestMemory {
    /// Returns the memory of the current request, or `None` in background work.
    pub fn current() -> Option<Self> {
        REQUEST.try_with(Clone::clone).ok().flatten()
    }

    /// Runs `work` as a part of this request. An offloaded poll first waits for a CPU's
    /// permit. It holds the permit only during the poll, so this wait cannot deadlock.
    pub async fn run<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        loop {
            // An MCP tool polls its request to the API, and may already hold a permit.
            let is_inside_offloaded_poll = IS_OFFLOADED.try_with(|is_offloaded| *is_offloaded).unwrap_or(false);
            let mut permit = None;
            if self.take_offload() && !is_inside_offloaded_poll {
                let acquire = Box::pin(super::scope(self.0.claimant, self.0.cpu_permits.acquire()));
                permit = Some(acquire.await);
            }

            let is_offloaded = is_inside_offloaded_poll || permit.is_some();
            let polled = poll_fn(|context| {
                let mut poll =
                    || IS_OFFLOADED.sync_scope(is_offloaded, || self.in_scope(|| work.as_mut().poll(context)));
                Poll::Ready(if permit.is_some() { outside_worker_thread(poll) } else { poll() })
            });
            if let Poll::Ready(output) = polled.await {
                return output;
            }

            // `work` has registered the task's waker.
            drop(permit);
            futures::pending!();
        }
    }

    /// Runs synchronous `work` as a part of this request.
    pub fn in_scope<T>(&self, work: impl FnOnce() -> T) -> T {
        REQUEST.sync_scope(Some(self.clone()), work)
    }

    /// Releases the reservations that were held until the response.
    pub fn end_handler(&self) {
        let mut usage = self.usage();
        let bytes = usage.bytes - std::mem::take(&mut usage.held_bytes);
        usage.resize(bytes);
    }

    /// Schedules `offload` if the request is large, and returns whether it is.
    fn schedule_offload(&self, offload: Offload) -> bool {
        let mut usage = self.usage();
        let is_large = usage.bytes >= LARGE_REQUEST_BYTES;
        if is_large {
            usage.offload = usage.offload.max(offload);
        }
        is_large
    }

    /// Returns whether the poll that starts now is offloaded.
    fn take_offload(&self) -> bool {
        let mut usage = self.usage();
        let offload = usage.offload;
        if offload == Offload::NextPoll {
            usage.offload = Offload::Never;
        }
        offload != Offload::Never
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.usage.lock()
    }
}

impl Usage {
    fn try_grow(&mut self, extra_bytes: usize) -> Result<(), MemoryError> {
        let bytes = self.bytes.saturating_add(extra_bytes);
        let units = bytes.div_ceil(self.unit_bytes);
        if self.permit.try_grow_to(units) {
            self.bytes = bytes;
            return Ok(());
        }

        let max_units = self.permit.max_units();
        if units > max_units {
            return Err(MemoryError::TooLarge { max_bytes: max_units * self.unit_bytes });
        }
        Err(MemoryError::Overloaded)
    }

    fn resize(&mut self, bytes: usize) {
        debug_assert!(bytes >= self.held_bytes, "the total includes the memory that is held until the response");
        self.bytes = bytes;
        self.permit.resize(bytes.div_ceil(self.unit_bytes));
    }
}

impl Default for Reservation {
    fn default() -> Self {
        Self { request: RequestMemory::current(), bytes: 0 }
    }
}

impl Reservation {
    /// Reserves `bytes` for the current request.
    ///
    /// # Errors
    ///
    /// Fails if the request's key would exceed its share.
    pub fn new(bytes: usize) -> Result<Self, MemoryError> {
        let mut reservation = Self::default();
        reservation.grow(bytes)?;
        Ok(reservation)
    }

    /// Reserves `extra_bytes` more.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::new`], and then leaves the reservation unchanged.
    pub fn grow(&mut self, extra_bytes: usize) -> Result<(), MemoryError> {
        if let Some(request) = &self.request {
            request.usage().try_grow(extra_bytes)?;
        }
        self.bytes += extra_bytes;
        Ok(())
    }

    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::grow`].
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), MemoryError> {
        self.grow(bytes.saturating_sub(self.bytes))
    }

    /// Sets the size even beyond the key's share, for memory that cannot be rejected, such as the
    /// response to a committed write. The key's other reservations fail while it is over its share.
    pub fn resize(&mut self, bytes: usize) {
        if let Some(request) = &self.request {
            let mut usage = request.usage();
            let total_bytes = usage.bytes - self.bytes + bytes;
            usage.resize(total_bytes);
        }
        self.bytes = bytes;
    }

    /// Returns the reserved size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes over another reservation of the same request.
    pub fn absorb(&mut self, mut other: Self) {
        debug_assert_eq!(self.request.is_some(), other.request.is_some(), "both reservations belong to one request");
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Holds the memory until the request's handler returns, for data that goes into the response.
    /// A stream outlives its handler, and must not use this method.
    pub fn hold_until_response(mut self) {
        if let Some(request) = self.request.take() {
            request.usage().held_bytes += self.bytes;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.resize(0);
        }
    }
}

/// If the request is large, runs the code from here to its next wait outside the worker threads.
pub async fn offload_next_step() {
    offload(Offload::NextPoll).await;
}

/// If the request is large, runs the rest of it outside the worker threads. A large body needs this,
/// because several steps parse, validate, copy and encode it.
pub async fn offload_remaining_steps() {
    offload(Offload::AllPolls).await;
}

async fn offload(polls: Offload) {
    let Some(request) = RequestMemory::current() else { return };
    while request.schedule_offload(polls) && IS_OFFLOADED.try_with(|is_offloaded| !is_offloaded).unwrap_or(false) {
        yield_now().await;
    }
}

/// Runs CPU work after the runtime has handed this thread's other tasks to another thread.
pub fn outside_worker_thread<T>(work: impl FnOnce() -> T) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread { block_in_place(work) } else { work() }
}

/// Returns whether the current request's key holds more than half of its share. Work that can wait
/// should then leave the rest to the key's other requests.
pub fn is_scarce() -> bool {
    RequestMemory::current().is_some_and(|request| request.usage().permit.is_over_half_of_share())
}

/// Runs `work` outside the budget. The work must bound its own memory for the whole coordinator.
pub fn exempt<F: Future>(work: F) -> impl Future<Output = F::Output> {
    REQUEST.scope(None, work)
}

/// Charges the memory of `work` to the current request, even if another task runs it.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    REQUEST.scope(RequestMemory::current(), work)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::tests::tenant;
    use std::pin::pin;
    use std::sync::mpsc;
    use std::time::Duration;

    fn reserve(request: &RequestMemory, bytes: usize) -> Result<Reservation, MemoryError> {
        request.in_scope(|| Reservation::new(bytes))
    }

    #[test]
    fn oversized_request_is_distinguished_from_a_busy_key() {
        let budget = MemoryBudget::new(1_000);
        let [first, second, other_key] = [1, 1, 2].map(|key| budget.begin_request(tenant(key)));

        let held = reserve(&first, 300).unwrap();
        assert_eq!(reserve(&first, 201).unwrap_err(), MemoryError::TooLarge { max_bytes: 500 });
        assert_eq!(reserve(&second, 201).unwrap_err(), MemoryError::Overloaded);
        assert!(reserve(&other_key, 350).is_ok());

        drop(held);
        assert!(reserve(&second, 500).is_ok());
        assert!(Reservation::new(usize::MAX).is_ok(), "background work has no limit");
    }

    #[test]
    fn response_outlives_the_data_that_it_was_built_from() {
        let budget = MemoryBudget::new(1_000);
        let [request, next] = [1, 1].map(|key| budget.begin_request(tenant(key)));
        reserve(&request, 400).unwrap().hold_until_response();
        let mut response = reserve(&request, 0).unwrap();
        response.resize(200);
        assert!(reserve(&next, 1).is_err());

        request.end_handler();
        assert!(reserve(&next, 301).is_err());
        assert!(reserve(&next, 300).is_ok());

        drop(response);
        assert!(reserve(&next, 500).is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_large_request_computes() {
        let request = MemoryBudget::new(4 * LARGE_REQUEST_BYTES).begin_request(tenant(1));
        let compute = async {
            let _memory = Reservation::new(LARGE_REQUEST_BYTES).unwrap();
            offload_next_step().await;

            let (heartbeat, heartbeats) = mpsc::channel();
            tokio::spawn(async move { heartbeat.send(()) });
            heartbeats.recv_timeout(Duration::from_secs(30))
        };

        let received = tokio::spawn(async move { request.run(pin!(compute)).await });
        assert_eq!(received.await.unwrap(), Ok(()));
    }
}
