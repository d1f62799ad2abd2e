//! Temporary directories that a failed test leaves behind for diagnosis.

use rustix::fs::{StatVfsMountFlags, statvfs};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

const MEMORY_DIR: &str = "/dev/shm";
/// The largest test writes about 4 GiB of WAL, and other tests run concurrently.
const MIN_FREE_MEMORY_BYTES: u64 = 8 << 30;

/// Creates `atoll-NAME-XXXXXX` in memory or in `/tmp`. The caller removes it when the test has
/// passed.
///
/// A worker gets a Unix socket only if its data directory's path is at most 78 bytes long.
/// Therefore `TMPDIR` is ignored, and a cluster's `name` must not exceed 35 bytes.
pub fn create_directory(name: &str) -> PathBuf {
    let parent = parent_directory();
    let directory = tempfile::Builder::new().prefix(&format!("atoll-{name}-")).tempdir_in(&parent);
    let path = directory.unwrap_or_else(|error| panic!("{}: {error}", parent.display())).keep();

    // PostgreSQL may run as another user.
    std::fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("the test owns the directory");
    path
}

/// Returns `ATOLL_TEST_DIR`, or else `/dev/shm` if enough memory is free, or else `/tmp`.
///
/// On a disk, `initdb` and base backups spend most of their time in `fsync`. The tests kill
/// processes and not the kernel, so they do not depend on it.
fn parent_directory() -> PathBuf {
    if let Some(directory) = std::env::var_os("ATOLL_TEST_DIR") {
        return directory.into();
    }
    let is_memory_usable = free_memory_bytes().is_some_and(|bytes| bytes >= MIN_FREE_MEMORY_BYTES);
    PathBuf::from(if is_memory_usable { MEMORY_DIR } else { "/tmp" })
}

/// Returns the space that [`MEMORY_DIR`] can provide, or `None` if a test cannot run its scripts
/// there.
fn free_memory_bytes() -> Option<u64> {
    let file_system = statvfs(MEMORY_DIR).ok()?;
    if file_system.f_flag.intersects(StatVfsMountFlags::NOEXEC | StatVfsMountFlags::RDONLY) {
        return None;
    }

    // The size of a tmpfs is only a limit, which may exceed the available memory.
    let memory_info = std::fs::read_to_string("/proc/meminfo").ok()?;
    let available = memory_info.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let available_kib: u64 = available.trim_end_matches("kB").trim().parse().ok()?;
    Some((available_kib * 1024).min(file_system.f_bavail * file_system.f_frsize))
}
