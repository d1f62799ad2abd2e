//! Atomic, durable file writes: after a crash a file has either its old or its new contents. Also the
//! limit on open files, and the permissions of secret files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use tempfile::NamedTempFile;

const TEMPORARY_SUFFIX: &str = ".new";

/// Replaces the file at `path` atomically. `mode` is the Unix permissions before the umask applies.
///
/// A path must have only one writer at a time.
///
/// # Errors
///
/// Returns the first I/O error. The file then has its old or its new contents.
pub fn write_atomically(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    write_atomically_with(path, contents, mode, |_| Ok(()))
}

/// Like [`write_atomically`], but first calls `prepare` with the path of the empty temporary file,
/// for example to change its owner.
///
/// # Errors
///
/// Returns the first I/O error, including that of `prepare`.
pub fn write_atomically_with(
    path: &Path,
    contents: &[u8],
    mode: u32,
    prepare: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    StagedFile::create(path, contents, mode, prepare)?.commit()
}

/// The new contents of a file, flushed to a temporary file. Dropping it leaves the file unchanged.
#[derive(Debug)]
pub struct StagedFile<'a> {
    path: &'a Path,
    temporary: NamedTempFile,
}

impl<'a> StagedFile<'a> {
    /// Performs the slow part of [`write_atomically_with`], which takes the same arguments.
    ///
    /// # Errors
    ///
    /// Returns the first I/O error, including that of `prepare`.
    pub fn create(
        path: &'a Path,
        contents: &[u8],
        mode: u32,
        prepare: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<Self> {
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;

        // The temporary name is fixed, so that crashes cannot accumulate files. A file that a crash
        // left is removed and not reused, because its permissions could be wider.
        let mut leftover = path.as_os_str().to_owned();
        leftover.push(TEMPORARY_SUFFIX);
        if let Err(error) = std::fs::remove_file(leftover)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }

        let mut temporary = tempfile::Builder::new()
            .prefix(name)
            .suffix(TEMPORARY_SUFFIX)
            .rand_bytes(0)
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(parent(path))?;
        prepare(temporary.path())?;

        temporary.as_file_mut().write_all(contents)?;
        temporary.as_file().sync_all()?;
        Ok(Self { path, temporary })
    }

    /// Renames the temporary file over the file, and flushes the directory.
    ///
    /// # Errors
    ///
    /// Returns the I/O error of the rename or of the flush.
    pub fn commit(self) -> io::Result<()> {
        self.temporary.persist(self.path)?;
        File::open(parent(self.path))?.sync_all()
    }
}

/// Writes and flushes one byte in `directory`, to an anonymous file. Blocks while the disk is stalled.
///
/// # Errors
///
/// Returns the first I/O error.
pub fn probe_disk(directory: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&[0])?;
    file.sync_data()
}

/// Renames a file or a directory, and flushes the directory that contains `to`. If `from` is in another
/// directory, a crash can leave both names.
///
/// # Errors
///
/// Returns the I/O error of the rename or of the flush.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)?;
    File::open(parent(to))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns true if a secret file's permissions are too wide. As for PostgreSQL's private key, a file that
/// root owns may be readable by its group. Kubernetes mounts a Secret in that way.
pub fn is_secret_exposed(metadata: &Metadata) -> bool {
    is_mode_exposed(metadata.mode(), metadata.uid())
}

fn is_mode_exposed(mode: u32, owner_uid: u32) -> bool {
    let forbidden = if owner_uid == 0 { 0o037 } else { 0o077 };
    mode & forbidden != 0
}

/// Raises the soft limit on open files, which is often only 1,024, to the hard limit. Returns the
/// limit in force.
pub fn raise_open_file_limit() -> usize {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // After a failure, the previous limit stays in force.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });

    getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn group_may_read_a_secret_only_if_root_owns_it() {
        assert!(!is_mode_exposed(0o600, 7700) && !is_mode_exposed(0o440, 0));
        assert!(is_mode_exposed(0o440, 7700) && is_mode_exposed(0o660, 0) && is_mode_exposed(0o444, 0));
    }

    #[test]
    fn leftover_temporary_file_does_not_widen_the_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("w1.secret");
        let leftover = directory.path().join("w1.secret.new");
        std::fs::write(&leftover, "").unwrap();
        std::fs::set_permissions(&leftover, Permissions::from_mode(0o644)).unwrap();
        write_atomically(&path, b"x", 0o600).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!leftover.exists());
    }
}
