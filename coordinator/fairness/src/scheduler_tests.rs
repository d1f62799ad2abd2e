//! Tests of the scheduler's shares, deadlines and cancel safety.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::scope;
use crate::tests::tenant;
use atoll_core::fairness::{Claimant, WorkerSize};
use futures::FutureExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

/// Returns the scheduler of a worker whose queues hold 1 request.
fn worker(connections: usize) -> Scheduler {
    Scheduler::new(&WorkerSize { connections, cpus: 1, max_waiters: 1 }.limits())
}

fn in_a_minute() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Takes up to `count` permits, without waiting.
fn take(scheduler: &Scheduler, class: WorkClass, claimant: Claimant, count: usize) -> Vec<Permit> {
    (0..count).filter_map(|_| scope(claimant, scheduler.acquire(class, in_a_minute())).now_or_never()?.ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn key_gets_half_of_the_pool_only_while_another_is_active() {
    let scheduler = worker(5);
    let statements = |claimant, count| take(&scheduler, WorkClass::Statement, claimant, count);
    assert_eq!(statements(tenant(1), 12).len(), 10);
    assert_eq!(statements(tenant(2), 1).len(), 1);

    let flood = statements(tenant(1), 12);
    assert_eq!((flood.len(), statements(tenant(2), 12).len()), (2, 2));
    assert_eq!(statements(Claimant::default(), 12).len(), 12, "work without a key is not queued");

    drop(flood);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(statements(tenant(1), 12).len(), 10);
}

#[tokio::test(start_paused = true)]
async fn backlog_is_bounded_and_affects_only_its_own_key_and_class() {
    let scheduler = worker(5);
    let started = Instant::now();
    let acquire = |key, class| Box::pin(scope(tenant(key), scheduler.acquire(class, in_a_minute())));
    let backlog = |key| {
        let load = scheduler.0.state.lock().schedule.pool_load(tenant(key).account);
        load.backlog.map(|backlog| (backlog.waiting, backlog.share))
    };
    drop(take(&scheduler, WorkClass::Statement, tenant(2), 1));
    let _running = take(&scheduler, WorkClass::Statement, tenant(1), 2);

    let mut waiter = acquire(1, WorkClass::Statement);
    assert!(waiter.as_mut().now_or_never().is_none());
    assert_eq!((backlog(1), backlog(2)), (Some((1, 2)), None));
    assert_eq!((scheduler.waiting(), scheduler.in_flight()), (1, 0));

    assert_eq!(acquire(1, WorkClass::Statement).await.err(), Some(AcquireError::Overloaded));
    assert!(acquire(1, WorkClass::AgentCall).await.is_ok() && acquire(2, WorkClass::Statement).await.is_ok());
    assert_eq!(started.elapsed(), Duration::ZERO, "a full queue rejects at once");

    sleep(Duration::from_millis(44_500)).await;
    scheduler.record_response();
    assert_eq!(waiter.await.err(), Some(AcquireError::Overloaded));
    assert_eq!(started.elapsed(), Duration::from_secs(45), "a quarter of the time remains");
    assert_eq!(backlog(1), None);
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_hung_worker_runs_without_permits() {
    let scheduler = worker(2);
    let _running = take(&scheduler, WorkClass::Statement, tenant(1), 4);

    let permit = scope(tenant(1), scheduler.acquire(WorkClass::Statement, in_a_minute())).await.unwrap();
    assert!(permit.ticket.is_none());
    assert_eq!(scheduler.waiting(), 0);
}

/// Requests a connection with a timeout of `timeout_ms` from a pool whose permits are all held for
/// `release_after_ms`.
async fn wait_for_connection(timeout_ms: u64, release_after_ms: u64, responds: bool) -> Result<(), AcquireError> {
    let scheduler = worker(2);
    let all_permits = take(&scheduler, WorkClass::Connection, Claimant::default(), 2);
    let others = async {
        if responds {
            scheduler.record_response();
        }
        sleep(Duration::from_millis(release_after_ms)).await;
        drop(all_permits);
    };

    let deadline = Instant::now() + Duration::from_millis(timeout_ms);
    let (permit, ()) = tokio::join!(biased; scheduler.acquire(WorkClass::Connection, deadline), others);
    permit.map(drop)
}

#[tokio::test(start_paused = true)]
async fn connection_granted_near_the_deadline_is_rejected() {
    assert_eq!(wait_for_connection(1_000, 890, true).await, Ok(()));
    assert_eq!(wait_for_connection(1_000, 910, true).await, Err(AcquireError::Overloaded));
    assert_eq!(wait_for_connection(1_000, 1_010, true).await, Err(AcquireError::Overloaded));
    assert_eq!(wait_for_connection(15_000, 14_790, true).await, Ok(()), "the time reserve is capped");
}

#[tokio::test(start_paused = true)]
async fn unresponsive_worker_is_not_reported_as_overloaded() {
    assert_eq!(wait_for_connection(1_000, 910, false).await, Ok(()));
    assert!(matches!(wait_for_connection(1_000, 1_010, false).await, Err(AcquireError::Unresponsive(_))));
}

#[tokio::test]
async fn other_key_is_served_before_a_backlog() {
    let semaphore = FairSemaphore::new(1);
    let acquire = |key| Box::pin(scope(tenant(key), semaphore.acquire()));
    let running = acquire(1).await;
    let mut backlog = acquire(1);
    let mut other = acquire(2);
    assert!(backlog.as_mut().now_or_never().is_none() && other.as_mut().now_or_never().is_none());

    drop(running);
    assert!(backlog.as_mut().now_or_never().is_none());
    assert!(other.now_or_never().is_some());
    assert!(backlog.now_or_never().is_some());
}

#[tokio::test]
async fn key_with_peers_leaves_headroom() {
    let semaphore = FairSemaphore::with_headroom(2);
    let try_acquire = |key| scope(tenant(key), semaphore.acquire()).now_or_never();
    let permits = [1, 1, 2].map(try_acquire);
    assert_eq!(permits.each_ref().map(Option::is_some), [true, false, true]);

    let waiting = semaphore.0.0.state.lock().schedule.waiting(WorkClass::Standalone);
    assert_eq!(waiting, 0, "the rejected waiter was dropped");
}

#[tokio::test]
async fn waiter_that_is_dropped_after_its_grant_passes_the_permit_on() {
    let semaphore = FairSemaphore::new(1);
    let running = semaphore.acquire().await;
    let mut first = Box::pin(semaphore.acquire());
    let mut second = Box::pin(semaphore.acquire());
    assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());

    drop(running);
    assert!(second.as_mut().now_or_never().is_none());

    drop(first);
    assert!(second.now_or_never().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_cancellations_neither_lose_nor_add_permits() {
    const PERMITS: usize = 2;
    let shared = Arc::new((FairSemaphore::new(PERMITS), AtomicUsize::new(0)));

    let client = async |shared: Arc<(FairSemaphore, AtomicUsize)>| {
        let (semaphore, holders) = &*shared;
        for round in 0..200 {
            let _permit = tokio::select! {
                permit = semaphore.acquire() => permit,
                () = yield_now(), if round % 2 == 0 => continue,
            };

            assert!(holders.fetch_add(1, Ordering::SeqCst) < PERMITS);
            yield_now().await;
            holders.fetch_sub(1, Ordering::SeqCst);
        }
    };
    let tasks: Vec<_> = (0..12).map(|key| tokio::spawn(scope(tenant(key % 3), client(shared.clone())))).collect();
    for task in tasks {
        timeout(Duration::from_secs(60), task).await.unwrap().unwrap();
    }

    let state = shared.0.0.0.state.lock();
    assert!(state.waiters.is_empty());
    assert_eq!(state.schedule.holders(WorkClass::Standalone), 0);
}
