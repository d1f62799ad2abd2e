//! The error of an invalid TLS configuration.

use std::path::PathBuf;

/// An invalid TLS configuration. The message names the setting to correct.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("{setting}: failed to read {}", path.display())]
    Read {
        /// The setting that refers to the file.
        setting: String,
        path: PathBuf,
        source: std::io::Error,
    },
    /// A file does not contain a usable certificate or key.
    #[error("{setting}: {} {detail}", path.display())]
    InvalidContent {
        /// The setting that refers to the file.
        setting: String,
        path: PathBuf,
        /// The problem, phrased to follow the file name: "has expired".
        detail: String,
    },
    /// The system's trust store is empty.
    #[error("no system CA certificates were found: specify a CA file with --ca-file")]
    NoSystemRoots,
}
