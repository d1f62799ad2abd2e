//! Finds the third-party programs that some tests need.

use std::path::PathBuf;

/// Returns the path of a program in `PATH` or `/usr/sbin`.
pub fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    directories.map(|directory| directory.join(name)).find(|program| program.is_file())
}

/// Like [`find`], but reports the calling test as skipped if the program is missing.
#[track_caller]
pub fn require(name: &str) -> Option<PathBuf> {
    let program = find(name);
    if program.is_none() {
        crate::report_skipped(&format!("`{name}` is not installed"));
    }
    program
}
