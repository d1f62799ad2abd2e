//! Two connections of a move beside the one that its orders are carried out over: one holds a lock while the other writes a marker, or sums up.
//!
//! They are made while the move waits for something else, and go from step to step. So no step waits for the server to start processes, and those
//! that keep writers out have their caches filled.

use super::{STATEMENT_LIMIT, session};
use crate::pg::connect::PgError;
use crate::pg::session::Session;
use crate::pg::spare::Spare;
use crate::worker::Worker;
use atoll_proto::chain;
use atoll_proto::moves::MoveSubject;
use std::time::Duration;

/// The two between uses. What is not there, or of no more use, is made when it is needed.
#[derive(Debug, Default)]
pub struct Pair([Spare; 2]);

impl Pair {
    /// Connects ahead of time. To fail is no failure yet.
    pub async fn make_ready(&mut self, worker: &Worker, subject: &MoveSubject) {
        match self.take(worker, subject, [STATEMENT_LIMIT; 2]).await {
            Ok(sessions) => self.keep(sessions),
            Err(error) => tracing::debug!(id = %subject.id, error = chain(&error), "not connected ahead of time"),
        }
    }

    /// Both as if they were new. Their statements may take these `limits` (zero: any time).
    pub async fn take(
        &mut self,
        worker: &Worker,
        subject: &MoveSubject,
        limits: [Duration; 2],
    ) -> Result<[Session; 2], PgError> {
        let [first, second] = &mut self.0;
        let both = tokio::try_join!(take(first, worker, subject, limits[0]), take(second, worker, subject, limits[1]));
        both.map(Into::into)
    }

    /// Keeps what was taken. Neither must be in a transaction, or have a limit of statements so short that it could not be set anew.
    pub fn keep(&mut self, sessions: [Session; 2]) {
        for (spare, session) in self.0.iter_mut().zip(sessions) {
            spare.keep(session);
        }
    }
}

async fn take(spare: &mut Spare, worker: &Worker, subject: &MoveSubject, limit: Duration) -> Result<Session, PgError> {
    // On the heap: else every step that may have to connect would carry the room of two handshakes along.
    let connect = Box::pin(async { session(&worker.target(), subject).await });
    spare.take_or(worker, connect).await?.anew(limit).await
}
