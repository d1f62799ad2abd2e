//! The errors of pgBackRest's configuration and commands.

use crate::config::secret::SecretError;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// pgBackRest could not be configured, or a command failed.
#[derive(Debug, thiserror::Error)]
pub enum PgBackRestError {
    #[error("failed to write {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("the pgBackRest option `{name}` contains a line break: correct the [archive] section or its file")]
    LineBreak { name: String },
    #[error("failed to run `{}`: install pgBackRest, or set `archive.binary`", binary.display())]
    Spawn { binary: PathBuf, source: io::Error },
    #[error("pgBackRest failed: {message}")]
    Failed {
        /// The exit code, which is pgBackRest's error code. `None` if it did not exit with an error.
        code: Option<i32>,
        /// pgBackRest's warnings, error and hints, on one line.
        message: String,
    },
    #[error("pgBackRest did not finish within {} s: check that the repository is reachable", .0.as_secs())]
    Timeout(Duration),
    #[error("failed to parse the output of `pgbackrest info`: check `archive.cipher_pass_file`")]
    Info(#[from] serde_json::Error),
}

/// Joins the lines of pgBackRest's standard error, without process numbers such as `P00`.
pub fn error_message(stderr: &str) -> String {
    let is_process_number =
        |word: &str| word.len() == 3 && word.strip_prefix('P').is_some_and(|number| number.parse::<u8>().is_ok());
    stderr.split_whitespace().filter(|word| !is_process_number(word)).collect::<Vec<_>>().join(" ")
}
