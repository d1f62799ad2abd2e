//! A member's durable state, stored in a JSON file next to the data directory so that a rewind or
//! base backup does not replace it. The member saves each change before it acts on it or reports
//! it.
//!
//! The *restore nonce* is a changing value that is stored in the data directory, next to it and in
//! the catalog. A mismatch reveals a restore from an older snapshot.

use crate::state::identity::IdentityError;
use atoll_common::fs::write_atomically;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::internal::replication::{
    GroupPhase, Incarnation, LocalNonces, ReplicaId, ReplicationState, RestoreNonce,
};
use atoll_proto::{Generation, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The number of entries in [`PersistedMemberState::primaries`].
const MAX_REMEMBERED_PRIMARIES: usize = 4;

/// The content of the member's state file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistedMemberState {
    /// Identifies this data directory among all that the worker has had. Derived from the time of
    /// its creation or base backup, in Unix milliseconds.
    pub incarnation: Incarnation,
    /// The newest accepted replication state. `None` if the worker has never received one, and runs
    /// its server standalone.
    pub replication: Option<ReplicationState>,
    /// The addresses of the group's PostgreSQL servers.
    pub servers: BTreeMap<WorkerId, PostgresAddress>,
    /// The repair that the data needs before it may be started. `None` if the data is usable.
    pub unusable: Option<RepairMethod>,
    /// The replica's last two nonces. `None` if an earlier version of the agent wrote the file.
    #[serde(default)]
    pub restore_nonces: Option<LocalNonces>,
    /// A primary that has lost WAL which this member has. Its new WAL soon hides that from a comparison.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_of: Option<ReplicaId>,
    /// The primaries of the latest generations that this member has seen in a steady state.
    #[serde(default)]
    pub primaries: BTreeMap<Generation, ReplicaId>,
}

/// The cheapest operation that can repair an unusable data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairMethod {
    /// `pg_rewind`, with a base backup as the fallback.
    Rewind,
    BaseBackup,
}

impl PersistedMemberState {
    /// Reads the file. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or corrupt.
    pub fn load(path: &Path) -> Result<Option<Self>, IdentityError> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityError::File { path: path.to_owned(), source }),
        };

        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|source| IdentityError::Corrupt { path: path.to_owned(), source })
    }

    /// Reads the file, or creates it with a new incarnation if it does not exist.
    pub fn load_or_create(path: &Path) -> Result<Self, IdentityError> {
        if let Some(persisted) = Self::load(path)? {
            return Ok(persisted);
        }

        let incarnation = next_incarnation(None);
        let nonces = Some(LocalNonces::first(incarnation, rand::random()));
        let persisted = Self {
            incarnation,
            replication: None,
            servers: BTreeMap::new(),
            unusable: None,
            restore_nonces: nonces,
            ahead_of: None,
            primaries: BTreeMap::new(),
        };

        persisted.save(path)?;
        Ok(persisted)
    }

    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        let json = serde_json::to_vec_pretty(self).expect("all map keys are numbers or strings");
        write_atomically(path, &json, 0o600).map_err(|source| IdentityError::File { path: path.to_owned(), source })
    }

    /// Returns a copy with the given state and addresses. Advances the restore nonce if `state` has
    /// recorded the current one. `data_nonce` is the nonce in the data directory.
    ///
    /// If this is the member's first state and it names the replica neither as the primary nor as
    /// in sync, the data is foreign to the group and needs a base backup.
    #[must_use]
    pub fn with_update(
        &self,
        worker: WorkerId,
        state: ReplicationState,
        servers: BTreeMap<WorkerId, PostgresAddress>,
        data_nonce: Option<RestoreNonce>,
    ) -> Self {
        let replica_id = ReplicaId { worker, incarnation: self.incarnation };
        let is_foreign =
            self.replication.is_none() && state.primary != replica_id && !state.in_sync.contains(&replica_id);
        let unusable = if is_foreign { Some(RepairMethod::BaseBackup) } else { self.unusable };

        let ahead_of = self.ahead_of.filter(|_| state.primary != replica_id);
        let random = rand::random();
        let nonces = self
            .restore_nonces
            .or_else(|| recover_nonces(&state, replica_id, data_nonce))
            .unwrap_or_else(|| LocalNonces::first(replica_id.incarnation, random));
        let nonces = nonces.advance(&state, replica_id, random);

        let mut primaries = self.primaries.clone();
        if state.phase == GroupPhase::Steady {
            primaries.insert(state.generation, state.primary);
        }
        if primaries.len() > MAX_REMEMBERED_PRIMARIES {
            primaries.pop_first();
        }

        Self {
            replication: Some(state),
            servers,
            unusable,
            restore_nonces: Some(nonces),
            ahead_of,
            primaries,
            ..self.clone()
        }
    }

    /// Returns the nonce to report. `None` while the data is unusable.
    pub fn current_nonce(&self) -> Option<RestoreNonce> {
        self.restore_nonces.filter(|_| self.unusable.is_none()).map(|nonces| nonces.current)
    }

    /// Returns true if the data directory, this file or both were restored from an older snapshot.
    ///
    /// Once the catalog has recorded a nonce for this replica, both that nonce and `data_nonce`,
    /// the one in the data directory, must be among the two in this file. Returns false for
    /// unusable data, which counts toward no quorum anyway.
    pub fn is_restored(&self, worker: WorkerId, data_nonce: Option<RestoreNonce>) -> bool {
        let (None, Some(state)) = (self.unusable, &self.replication) else { return false };

        let is_local = |nonce| self.restore_nonces.is_some_and(|nonces| nonces.contains(nonce));
        let replica_id = ReplicaId { worker, incarnation: self.incarnation };
        let matches_catalog = self.restore_nonces.is_some_and(|nonces| !state.indicates_restore(replica_id, &nonces));
        state.recorded_nonce(replica_id).is_some() && !(matches_catalog && data_nonce.is_some_and(is_local))
    }

    /// Returns a copy with a higher incarnation and a new nonce sequence, marked as needing a base
    /// backup.
    #[must_use]
    pub fn with_new_incarnation(&self) -> Self {
        let incarnation = next_incarnation(Some(self.incarnation));
        let nonces = Some(LocalNonces::first(incarnation, rand::random()));
        Self { incarnation, unusable: Some(RepairMethod::BaseBackup), restore_nonces: nonces, ..self.clone() }
    }
}

/// Reconstructs the local nonces from the data directory's, after an earlier version of the agent
/// has rewritten the state file without them.
fn recover_nonces(
    state: &ReplicationState,
    replica_id: ReplicaId,
    data_nonce: Option<RestoreNonce>,
) -> Option<LocalNonces> {
    let current = data_nonce.filter(|data_nonce| data_nonce.incarnation == replica_id.incarnation)?;
    let previous = state.recorded_nonce(replica_id).filter(|recorded| recorded.count + 1 == current.count);
    Some(LocalNonces { current, previous })
}

/// Returns the current Unix time in milliseconds, but at least `previous + 1`, in case the clock
/// was set back.
fn next_incarnation(previous: Option<Incarnation>) -> Incarnation {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    Incarnation(previous.map_or(now_ms, |previous| now_ms.max(previous.0 + 1)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::CatalogVersion;

    #[test]
    fn state_round_trips_and_foreign_data_needs_base_backup() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("w1.group");
        assert_eq!(PersistedMemberState::load(&path).unwrap(), None);
        let persisted = PersistedMemberState::load_or_create(&path).unwrap();
        let workers = [WorkerId(1), WorkerId(2)].into();
        let founder = ReplicaId { worker: WorkerId(1), incarnation: persisted.incarnation };
        let state = ReplicationState::initial(founder, workers, 2, CatalogVersion(5));
        let address = PostgresAddress { host: "h".to_owned(), port: 1, database: "atoll".to_owned() };
        let servers = BTreeMap::from([(WorkerId(1), address)]);
        let first = persisted.with_update(WorkerId(1), state.clone(), servers.clone(), None);
        assert_eq!(first.unusable, None);
        first.save(&path).unwrap();
        assert_eq!(PersistedMemberState::load_or_create(&path).unwrap(), first);
        let second = persisted.with_update(WorkerId(2), state.clone(), servers.clone(), None);
        assert_eq!(second.unusable, Some(RepairMethod::BaseBackup));
        assert!(second.with_new_incarnation().incarnation > second.incarnation);
        let usable = PersistedMemberState { unusable: None, ..second };
        assert_eq!(
            usable.with_update(WorkerId(2), state, servers, None).unusable,
            None,
            "only the first state marks data as foreign"
        );
    }

    #[test]
    fn restore_is_detected_if_either_nonce_location_is_outdated() {
        let replica_id = ReplicaId { worker: WorkerId(1), incarnation: Incarnation(7) };
        let initial = ReplicationState::initial(replica_id, [replica_id.worker].into(), 2, CatalogVersion(5));
        let state_with =
            |nonce| ReplicationState { restore_nonces: [(replica_id.worker, nonce)].into(), ..initial.clone() };
        let persisted = PersistedMemberState {
            incarnation: replica_id.incarnation,
            replication: None,
            servers: BTreeMap::new(),
            unusable: None,
            restore_nonces: Some(LocalNonces::first(replica_id.incarnation, 1)),
            ahead_of: None,
            primaries: BTreeMap::new(),
        };
        let accept = |persisted: &PersistedMemberState, nonce| {
            persisted.with_update(replica_id.worker, state_with(nonce), BTreeMap::new(), None)
        };
        let first = persisted.current_nonce().unwrap();
        let next = accept(&persisted, first);
        let second = next.current_nonce().unwrap();
        for data_nonce in [first, second] {
            assert!(
                !next.is_restored(replica_id.worker, Some(data_nonce)),
                "the data directory's nonce may be one step behind"
            );
        }
        let third = accept(&next, second);
        let is_restored = |persisted: &PersistedMemberState, data_nonce| {
            accept(persisted, second).is_restored(replica_id.worker, data_nonce)
        };
        assert!(third.is_restored(replica_id.worker, Some(first)), "old data with a current state file");
        assert!(third.is_restored(replica_id.worker, None), "data without a nonce");
        assert!(
            is_restored(&persisted, Some(first)) && is_restored(&persisted, third.current_nonce()),
            "both restored, or only the state file"
        );
        let without_local_nonces = |data_nonce| {
            let persisted = PersistedMemberState { restore_nonces: None, ..persisted.clone() };
            persisted
                .with_update(replica_id.worker, state_with(second), BTreeMap::new(), data_nonce)
                .is_restored(replica_id.worker, data_nonce)
        };
        assert!(!without_local_nonces(Some(second)) && !without_local_nonces(third.current_nonce()));
        assert!(without_local_nonces(Some(first)) && without_local_nonces(None));
        let unusable = PersistedMemberState { unusable: Some(RepairMethod::Rewind), ..persisted.clone() };
        assert!(!is_restored(&unusable, None) && unusable.current_nonce().is_none());
        let copied = persisted.with_new_incarnation();
        assert!(copied.restore_nonces.is_some_and(|nonces| nonces.current.incarnation == copied.incarnation));
    }
}
