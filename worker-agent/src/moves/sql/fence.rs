//! The write fence: table locks that block writes to a shard during the cutover, while the target
//! applies the last changes. Reads continue.
//!
//! A *marker* is a numbered snapshot of the source, up to which the target copies changes.

use super::connection_pair::ConnectionPair;
use super::routed::markers;
use super::schemas;
use super::sessions::cancel_maintenance;
use super::spec::{source_schemas, source_tables};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::state::worker::WorkerContext;
use atoll_proto::CatalogVersion;
use atoll_proto::internal::moves::MoveSpec;
use std::time::{Duration, Instant};

/// Lower bound of the timeout for statements under the lock. Writers wait for these statements.
const MIN_STATEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Lower bound of the time after which PostgreSQL ends the lock's transaction if the agent hangs. A
/// running agent releases the lock itself, at the write pause limit.
const MIN_IDLE_IN_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5);

/// An open transaction that holds EXCLUSIVE locks on all tables of this group's sources. Dropping
/// it closes the connection, which releases the locks and leaves the schemas unchanged.
pub struct WriteFence {
    session: PgSession,
    spec: MoveSpec,
    phase_version: CatalogVersion,
    /// The marker committed under the lock. Every write to the shard precedes it.
    pub marker: u64,
    /// The time of the lock request. Writers queue behind the request even before it is granted.
    pub requested_at: Instant,
}

impl WriteFence {
    /// Locks the sources against writes, then commits a marker on a second connection.
    ///
    /// # Errors
    ///
    /// Fails if the locks are not all granted within `lock_timeout`, or if the source has failed
    /// over.
    pub async fn acquire(
        connections: &mut ConnectionPair,
        worker: &WorkerContext,
        spec: &MoveSpec,
        phase_version: CatalogVersion,
        lock_timeout: Duration,
    ) -> Result<Self, PgError> {
        let statement_timeout = (lock_timeout * 4).max(MIN_STATEMENT_TIMEOUT);
        // Connect before locking, so that connection setup does not extend the write pause.
        let [lock_session, marker_session] = connections.take(worker, spec, [statement_timeout; 2]).await?;
        cancel_maintenance(&marker_session, &source_schemas(spec)).await?;

        let requested_at = Instant::now();
        lock_shard(&lock_session, spec, lock_timeout).await?;
        let marker = markers::write(&marker_session, spec, None).await?;

        Ok(Self { session: lock_session, spec: spec.clone(), phase_version, marker, requested_at })
    }

    /// Renames the schemas to their retired names and commits. Writers that were waiting for the
    /// lock then fail with "undefined table", having written nothing.
    pub async fn retire(self) -> Result<(), PgError> {
        let statements = schemas::retire_statements(&self.spec, self.phase_version, self.marker);
        self.session.run("retire a shard", &statements).await
    }
}

/// Begins a transaction and locks all tables of this group's sources against writes. A schema's
/// idempotency table comes first, which matches the writers' lock order.
async fn lock_shard(session: &PgSession, spec: &MoveSpec, lock_timeout: Duration) -> Result<(), PgError> {
    let tables = source_tables(spec).join(", ");
    // Only this timeout releases the locks of an agent that is suspended.
    let idle_timeout = (lock_timeout * 8).max(MIN_IDLE_IN_TRANSACTION_TIMEOUT);

    // PostgreSQL's `lock_timeout` applies to each table separately, while the tables already locked
    // block writers. `statement_timeout` bounds the total wait.
    let statements = format!(
        "begin;
         set local idle_in_transaction_session_timeout = {};
         set local statement_timeout = {};
         lock table {tables} in exclusive mode;
         set local statement_timeout = {}",
        idle_timeout.as_millis(),
        lock_timeout.as_millis().max(1),
        session.statement_timeout().as_millis()
    );
    session.run("lock a shard", &statements).await
}
