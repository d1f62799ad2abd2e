//! The connections on which the tables' tasks read rows.
//!
//! Tables normally take turns on a few connections. If those are busy with slow or large reads, the
//! pool opens more, so that the other tables keep up.

use super::reader::TableReader;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use atoll_proto::internal::index::Epoch;
use parking_lot::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

const USUAL_CONNECTIONS: usize = 2;
const MAX_CONNECTIONS: usize = 6;
/// A task that has waited this long for one of the usual connections may take a further one.
const TURN_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_IDLE_TIME: Duration = Duration::from_secs(60);

/// Connections to the run of the server that one epoch belongs to.
#[derive(Debug)]
pub(crate) struct ReaderPool {
    options: ConnectOptions,
    epoch: Epoch,
    turns: Semaphore,
    connections: Semaphore,
    /// The idle connections with the time of their last use, oldest first.
    idle: Mutex<Vec<(TableReader, Instant)>>,
}

/// A connection that is checked out. Dropping it closes the connection, because a statement may
/// still be running.
pub(crate) struct PooledReader<'a> {
    pub(crate) reader: TableReader,
    pool: &'a ReaderPool,
    _turn: Option<SemaphorePermit<'a>>,
    _connection: SemaphorePermit<'a>,
}

impl ReaderPool {
    pub(crate) fn new(options: ConnectOptions, epoch: Epoch) -> Self {
        let turns = Semaphore::new(USUAL_CONNECTIONS);

        Self { options, epoch, turns, connections: Semaphore::new(MAX_CONNECTIONS), idle: Mutex::default() }
    }

    /// Waits for a connection. Cancel safe.
    pub(crate) async fn check_out(&self) -> Result<PooledReader<'_>, PgError> {
        let turn = timeout(TURN_TIMEOUT, self.turns.acquire()).await.ok().and_then(Result::ok);
        let connection = self.connections.acquire().await.expect("the semaphore is never closed");

        self.close_unused();
        let idle = self.idle().pop();
        let reader = match idle {
            Some((reader, _)) => reader,
            None => TableReader::connect(&self.options, self.epoch).await?,
        };

        Ok(PooledReader { reader, pool: self, _turn: turn, _connection: connection })
    }

    /// Forgets the broken connections, and closes those that have been idle for long. The most
    /// recently used one stays open.
    fn close_unused(&self) {
        let mut idle = self.idle();
        idle.retain(|(reader, _)| !reader.is_closed());

        debug_assert!(idle.is_sorted_by_key(|(_, used_at)| *used_at), "idle connections are ordered by last use");
        let unused = idle.partition_point(|(_, used_at)| used_at.elapsed() > MAX_IDLE_TIME);
        let closed = unused.min(idle.len().saturating_sub(1));
        idle.drain(..closed);
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(TableReader, Instant)>> {
        self.idle.lock()
    }
}

impl PooledReader<'_> {
    /// Returns the connection to the pool. No statement may be running on it.
    pub(crate) fn release(self) {
        self.pool.idle().push((self.reader, Instant::now()));
    }
}
