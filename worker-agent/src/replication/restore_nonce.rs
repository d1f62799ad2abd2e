//! Reads and writes the restore nonce inside the data directory. The nonce is a changing value that
//! the member's state file and the catalog also record. A data directory that is replaced manually,
//! for example from a backup, has an older nonce or none.

use super::persisted::PersistedMemberState;
use crate::replication::replica::{ReplicaError, ReplicaServer};
use crate::server::data_files;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::RestoreNonce;
use std::io;

/// Reads the nonce. Returns `None` if the file is missing or malformed. Any other I/O failure is an
/// error, because it is no evidence of a restore.
pub(super) fn read(replica: &ReplicaServer) -> Result<Option<RestoreNonce>, ReplicaError> {
    let path = replica.layout.restore_nonce_file();
    match std::fs::read(&path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(data_files::file_error(&path)(error).into()),
    }
}

/// Writes the current nonce from `persisted` if the data directory's differs. Restored data is left
/// unchanged, so that the restore stays detectable.
pub(super) fn refresh(
    replica: &ReplicaServer,
    persisted: &PersistedMemberState,
    worker: WorkerId,
) -> Result<(), ReplicaError> {
    let Some(nonce) = persisted.current_nonce() else { return Ok(()) };

    let data_nonce = read(replica)?;
    if data_nonce == Some(nonce) || persisted.is_restored(worker, data_nonce) {
        return Ok(());
    }

    write(replica, nonce)
}

/// Overwrites the nonce unconditionally.
pub(super) fn write(replica: &ReplicaServer, nonce: RestoreNonce) -> Result<(), ReplicaError> {
    let json = serde_json::to_string(&nonce).expect("a nonce always serializes");
    replica.write_file(replica.layout.restore_nonce_file(), &json)
}
