//! Reserves a range of ports for each test cluster. Tests run concurrently in several processes, so
//! each range is guarded by a file lock.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Covers the ports that `atoll dev` spreads its listeners over, plus room for another coordinator.
const RANGE_SIZE: u16 = 310;
const FIRST_PORT: u16 = 20_000;
/// All ranges lie below the kernel's ephemeral ports, which outgoing connections use.
const RANGE_COUNT: u16 = (32_700 - FIRST_PORT) / RANGE_SIZE;
const LOCK_DIR: &str = "/tmp/cluster-tests-ports";

/// A range of free ports that stays reserved until it is dropped.
#[derive(Debug)]
pub struct PortRange {
    first: u16,
    _lock: File,
}

impl PortRange {
    /// Reserves the first free range. Panics if there is none.
    pub fn reserve() -> Self {
        // Tests may run as different Unix users, so the lock directory is world-writable.
        if std::fs::create_dir(LOCK_DIR).is_ok() {
            let _ = std::fs::set_permissions(LOCK_DIR, PermissionsExt::from_mode(0o777));
        }
        for number in 0..RANGE_COUNT {
            let first = FIRST_PORT + number * RANGE_SIZE;
            let lock = open_lock_file(&Path::new(LOCK_DIR).join(format!("{first}.lock")));
            if lock.try_lock().is_ok() && is_free(first) {
                return Self { first, _lock: lock };
            }
        }
        panic!("no free port range at or above {FIRST_PORT}; see the lock files in {LOCK_DIR}")
    }

    /// Returns the first port of the range.
    pub fn first(&self) -> u16 {
        self.first
    }
}

fn open_lock_file(path: &Path) -> File {
    loop {
        // Open and create in separate steps, because the kernel may reject `O_CREAT` on an existing
        // file that another user owns (`fs.protected_regular`).
        match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => return file,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => panic!("failed to open {}: {error}", path.display()),
        }
        if let Ok(file) = OpenOptions::new().write(true).create_new(true).open(path) {
            let _ = file.set_permissions(PermissionsExt::from_mode(0o666));
        }
    }
}

/// Returns true if the ports that 5 coordinators and 5 workers would use can all be bound. The
/// offsets are those of the public API, the internal listeners, the agents and PostgreSQL.
fn is_free(first: u16) -> bool {
    let offsets = [0, 50, 100, 200].into_iter().flat_map(|start| start..start + 5);
    offsets.into_iter().all(|offset| TcpListener::bind((Ipv4Addr::LOCALHOST, first + offset)).is_ok())
}
