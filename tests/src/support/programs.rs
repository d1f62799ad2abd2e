//! Finds the third-party programs that some tests need.

use std::path::PathBuf;

/// Returns the path of a program in `PATH` or `/usr/sbin`.
pub fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    directories.map(|directory| directory.join(name)).find(|program| program.is_file())
}

/// Like [`find`], but panics if the program is missing. The calling test must be marked
/// `#[ignore = "needs ..."]`.
#[track_caller]
pub fn require(name: &str) -> PathBuf {
    find(name).unwrap_or_else(|| panic!("this test needs `{name}`: install it, and add it to PATH"))
}
