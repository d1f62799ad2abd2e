//! Temporary directories that a failed test leaves behind for diagnosis.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

/// Creates `/tmp/atoll-test-NAME-XXXXXX`. The caller removes it when the test has passed.
///
/// `TMPDIR` is ignored, because a worker gets a Unix socket only if its data directory's path is at
/// most 78 bytes long. For the same reason, a cluster's `name` must not exceed 35 bytes.
pub fn create_directory(name: &str) -> PathBuf {
    let directory = tempfile::Builder::new().prefix(&format!("atoll-test-{name}-")).tempdir_in("/tmp");
    let path = directory.expect("/tmp is writable").keep();
    // PostgreSQL may run as another user.
    std::fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("the test owns the directory");
    path
}
