//! Pauses agents and coordinators at named failpoints.
//!
//! A process pauses while a file with the failpoint's name exists, and creates `NAME.reached` when
//! it arrives there.

use crate::cluster::Cluster;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Short, because a move that is paused in its cutover holds a write lock that expires.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An armed failpoint.
#[derive(Debug)]
pub struct Failpoint {
    name: &'static str,
    file: PathBuf,
    reached_file: PathBuf,
}

impl Failpoint {
    /// Enables the failpoint, and forgets any earlier arrival at it.
    pub fn arm(cluster: &Cluster, name: &'static str) -> Self {
        let (file, reached_file) =
            (cluster.failpoint_dir().join(name), cluster.failpoint_dir().join(format!("{name}.reached")));
        let _ = std::fs::remove_file(&reached_file);
        std::fs::write(&file, "").expect("the failpoint directory is writable");
        Self { name, file, reached_file }
    }

    /// Waits until a process is paused at the failpoint.
    ///
    /// # Errors
    ///
    /// Returns a message if no process arrives within `timeout`.
    pub async fn wait_until_reached(&self, timeout: Duration) -> Result<(), String> {
        let deadline = Instant::now() + timeout;
        while !self.reached_file.exists() {
            if Instant::now() >= deadline {
                return Err(format!("the failpoint {} was not reached", self.name));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Lets the paused process continue. Calling it again has no effect.
    pub fn release(&self) {
        let _ = std::fs::remove_file(&self.file);
    }
}
