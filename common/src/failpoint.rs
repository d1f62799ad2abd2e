//! Failpoints: named places at which a test can pause a process, for example to kill it there.
//!
//! A test enables a failpoint by creating a file with its name in the directory that
//! `ATOLL_FAILPOINT_DIR` names. Release builds ignore failpoints.

use std::path::PathBuf;
use std::time::Duration;

const DIRECTORY_VARIABLE: &str = "ATOLL_FAILPOINT_DIR";
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits while the failpoint is enabled, and creates the file `<name>.reached` to notify the test.
///
/// `name` is evaluated only if failpoints are in use. Cancel safe.
pub async fn pause_at(name: impl FnOnce() -> String) {
    if !cfg!(debug_assertions) {
        return;
    }
    let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from) else { return };

    let name = name();
    while directory.join(&name).exists() {
        // If the write fails, the test times out.
        let _ = std::fs::write(directory.join(format!("{name}.reached")), "");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
