//! The fault harness's workload: concurrent clients that record their operations as a history.
//!
//! Each client has a [`Role`], which decides what it sends, and a `Session`, which sends it and
//! logs the result. Every write stores a number that is unique for its key, so each value that is
//! read identifies its write.

pub(crate) mod mixed;
pub(crate) mod pinned;
mod recording;
mod session;
pub(crate) mod single_namespace;

pub(crate) use recording::{ClientKind, Recording, SentRequest};

use super::failover_client::FailoverClient;
use crate::support::poll;
use mixed::MixedClient;
use pinned::PinnedClient;
use recording::ClientLog;
use session::Session;
use single_namespace::{ExactSearcher, IdempotentWriter, SequentialWriter};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The behaviour and state of one client.
pub(crate) enum Role {
    MixedWriter(MixedClient),
    EventualSearcher(MixedClient),
    SessionReader(MixedClient),
    SequentialWriter(SequentialWriter),
    IdempotentWriter(IdempotentWriter),
    ExactSearcher(ExactSearcher),
    Pinned(PinnedClient),
}

/// Running clients. Dropping the workload aborts them.
pub(crate) struct Workload {
    stop: Arc<AtomicBool>,
    successes: Vec<Arc<AtomicUsize>>,
    tasks: Vec<JoinHandle<(Role, ClientLog)>>,
}

impl Workload {
    /// Starts one client for each role. The history's times are relative to `epoch`.
    pub(crate) fn start(roles: Vec<Role>, client: &FailoverClient, epoch: Instant) -> Self {
        let mut workload = Self { stop: Arc::default(), successes: Vec::new(), tasks: Vec::new() };
        for (index, mut role) in roles.into_iter().enumerate() {
            let (stop, successes) = (Arc::clone(&workload.stop), Arc::<AtomicUsize>::default());
            workload.successes.push(Arc::clone(&successes));
            let mut session = Session::new(index as u64, role.kind(), role.connect(client, index), epoch, successes);
            workload.tasks.push(tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    role.step(&mut session).await;
                    tokio::time::sleep(role.think_time()).await;
                }
                (role, session.log)
            }));
        }
        workload
    }

    /// Waits until `count` more requests of every client have succeeded.
    pub(crate) async fn wait_for_successes(&self, count: usize, timeout: Duration) -> Result<(), String> {
        let totals = || self.successes.iter().map(|total| total.load(Ordering::Relaxed)).collect::<Vec<_>>();
        let before = totals();
        poll::try_until("every client to succeed", timeout, async || {
            let now = totals();
            let enough = now.iter().zip(&before).all(|(now, before)| *now >= before + count);
            if enough { Ok(()) } else { Err(format!("{now:?} successes, starting from {before:?}")) }
        })
        .await
    }

    /// Lets each client finish its operation. Also returns the roles, so that a later workload can
    /// resume them.
    pub(crate) async fn stop(mut self) -> (Recording, Vec<Role>) {
        self.stop.store(true, Ordering::Relaxed);
        let (mut logs, mut roles) = (Vec::new(), Vec::new());
        for task in &mut self.tasks {
            let (role, log) = task.await.expect("a workload client panicked");
            roles.push(role);
            logs.push(log);
        }
        (Recording { logs }, roles)
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Role {
    async fn step(&mut self, session: &mut Session) {
        match self {
            Self::MixedWriter(client) => client.write_step(session).await,
            Self::EventualSearcher(client) => client.search_step(session).await,
            Self::SessionReader(client) => client.read_step(session).await,
            Self::SequentialWriter(writer) => writer.step(session).await,
            Self::IdempotentWriter(writer) => writer.step(session).await,
            Self::ExactSearcher(searcher) => searcher.step(session).await,
            Self::Pinned(client) => client.step(session).await,
        }
    }

    /// The pause between operations, which leaves CPU time for the cluster.
    fn think_time(&self) -> Duration {
        match self {
            Self::MixedWriter(client) | Self::EventualSearcher(client) | Self::SessionReader(client) => {
                client.timing.think_time
            }
            Self::Pinned(_) => Duration::from_millis(400),
            Self::SequentialWriter(_) | Self::ExactSearcher(_) => Duration::from_millis(4),
            Self::IdempotentWriter(_) => Duration::from_millis(16),
        }
    }

    fn kind(&self) -> ClientKind {
        match self {
            Self::MixedWriter(_) | Self::SequentialWriter(_) => ClientKind::Writer,
            Self::IdempotentWriter(_) => ClientKind::IdempotentWriter,
            Self::EventualSearcher(_) | Self::ExactSearcher(_) => ClientKind::Searcher,
            Self::SessionReader(_) => ClientKind::SessionReader,
            Self::Pinned(_) => ClientKind::Pinned,
        }
    }

    fn connect(&self, shared: &FailoverClient, index: usize) -> FailoverClient {
        match self {
            Self::MixedWriter(_) | Self::EventualSearcher(_) | Self::SessionReader(_) => shared.independent(index),
            Self::SequentialWriter(_) | Self::ExactSearcher(_) => shared.clone(),
            // Its deliberate timeouts must not make other clients switch coordinators.
            Self::IdempotentWriter(_) => shared.independent(0),
            Self::Pinned(client) => shared.pinned(client.coordinator),
        }
    }
}
