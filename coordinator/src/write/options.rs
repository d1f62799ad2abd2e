//! The per-request options of a write, and the session token that it returns.

use crate::routing::failover_retry::WaitPermit;
use atoll_core::consistency::{GroupPosition, SessionToken};
use atoll_core::routing::grants::NamespaceGrant;
use atoll_core::routing::outcome_record::Unit;
use atoll_core::routing::retry::WriteKind;
use atoll_postgres::sql::idempotency::{IdempotentPart, IdempotentRequest};
use atoll_proto::{CatalogVersion, Durability, GroupId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The options of one write request.
#[derive(Debug)]
pub struct WriteOptions {
    /// The idempotency key and request fingerprint, if the client sent a key.
    pub idempotency: Option<IdempotentRequest>,
    pub deadline: Instant,
    /// False if `deadline` is the default, which is extended by the time spent embedding text.
    pub has_client_deadline: bool,
    pub session: WriteSession,
    /// Overrides the collection's durability. Never `Ephemeral`.
    pub durability: Option<Durability>,
    /// The namespaces that the request may write.
    pub grant: NamespaceGrant,
    /// Only a limited number of requests may wait for a shard move's cutover or for a failover.
    /// This permit is acquired on the first wait, and shared by all shards of the request.
    pub wait_permit: WaitPermit,
}

impl WriteOptions {
    pub(super) fn for_shard(&self) -> ShardWriteOptions<'_> {
        let Self { idempotency, deadline, session, wait_permit, .. } = self;
        let kind = if idempotency.is_some() { WriteKind::Idempotent } else { WriteKind::NonIdempotent };
        ShardWriteOptions { session, wait_permit, deadline: *deadline, kind }
    }

    /// Identifies some units of this request. Returns `None` if it has no idempotency key.
    pub(super) fn idempotent_part<'a>(&'a self, units: &'a [Unit]) -> Option<IdempotentPart<'a>> {
        self.idempotency.as_ref().map(|request| IdempotentPart { request, units, is_disk_full: false })
    }
}

/// The options for one shard's part of a write.
pub(super) struct ShardWriteOptions<'a> {
    pub(super) session: &'a WriteSession,
    pub(super) wait_permit: &'a WaitPermit,
    pub(super) deadline: Instant,
    pub(super) kind: WriteKind,
}

/// Builds the response's session token as the shards commit.
#[derive(Debug, Default)]
pub struct WriteSession {
    client_token: SessionToken,
    /// The WAL positions of this request's writes, all of which happened after `client_token` was
    /// issued.
    written: Mutex<SessionToken>,
}

impl WriteSession {
    /// Starts from the token that the client sent.
    pub fn new(client_token: SessionToken) -> Self {
        Self { client_token, written: Mutex::default() }
    }

    /// Returns a token that covers both the client's token and this request's writes.
    pub fn token(&self) -> SessionToken {
        self.client_token.followed_by(&self.lock_written())
    }

    pub(super) fn record_write(&self, group: GroupId, position: GroupPosition, catalog_version: CatalogVersion) {
        self.lock_written().add_concurrent(group, position, catalog_version);
    }

    fn lock_written(&self) -> MutexGuard<'_, SessionToken> {
        self.written.lock()
    }
}
