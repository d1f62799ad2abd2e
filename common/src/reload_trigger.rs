//! Decides when a process reloads its certificates, keys and secrets.

use sha2::{Digest, Sha256};
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Fires on SIGHUP, and when the contents of a watched file change.
///
/// The files are polled, because Kubernetes replaces a mounted Secret by switching a symbolic link, which
/// a watch on the file would miss.
#[derive(Debug)]
pub struct ReloadTrigger {
    sighup: Signal,
    files: Vec<WatchedFile>,
}

impl ReloadTrigger {
    /// Installs the SIGHUP handler, and records the contents of `files`, which may be empty. Call this
    /// before loading the files, so that no change is missed.
    ///
    /// # Errors
    ///
    /// Fails if the signal handler cannot be installed.
    pub fn new(files: Vec<PathBuf>) -> io::Result<Self> {
        let sighup = signal(SignalKind::hangup())?;
        Ok(Self { sighup, files: files.into_iter().map(WatchedFile::new).collect() })
    }

    /// Waits until a reload is due, and logs the reason. Cancel safe.
    pub async fn wait(&mut self) {
        loop {
            let is_signalled = tokio::select! {
                Some(()) = self.sighup.recv() => true,
                () = tokio::time::sleep(POLL_INTERVAL) => false,
            };

            let mut has_changed = false;
            for file in &mut self.files {
                has_changed |= file.refresh();
            }

            if is_signalled || has_changed {
                let reason = if is_signalled { "received SIGHUP" } else { "a file has changed" };
                tracing::info!("{reason}; reloading certificates, keys and secrets");
                return;
            }
        }
    }
}

#[derive(Debug)]
struct WatchedFile {
    path: PathBuf,
    /// The SHA-256 digest of the contents. `None` if the file is unreadable.
    digest: Option<[u8; 32]>,
}

impl WatchedFile {
    fn new(path: PathBuf) -> Self {
        let mut file = Self { path, digest: None };
        file.refresh();
        file
    }

    /// Reads the file, and returns true if it differs from the previous read.
    fn refresh(&mut self) -> bool {
        let digest = std::fs::read(&self.path).ok().map(|contents| Sha256::digest(contents).into());
        std::mem::replace(&mut self.digest, digest) != digest
    }
}
