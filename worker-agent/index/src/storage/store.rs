//! The directory that holds the files of all of an agent's indexes.
//!
//! A file is immutable, appears by an atomic rename, and ends with a checksum. The directory is a
//! cache: deleting any of its files loses no data.

use super::StorageError;
use super::segment_file::SegmentFile;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::SystemTime;
use tantivy::Directory;
use tantivy::directory::{Advice, MmapDirectory, OwnedBytes};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

/// Identifies the layout of all files, and the encoding of codes and attributes.
const FORMAT_VERSION: u32 = 2;
const DATA_SUFFIX: &str = ".data";
const TEMPORARY_SUFFIX: &str = ".tmp";
const BUFFER_BYTES: usize = 256 << 10;

/// The directory of index files. One process at a time may use it.
#[derive(Debug)]
pub struct Store {
    directory: PathBuf,
    /// Returns false if the disk's remaining space must be left to others.
    has_space: fn(&Path) -> bool,
    /// The segments that some index uses. Their files are not removed.
    open_segments: Mutex<HashMap<FileId, Weak<SegmentFile>>>,
}

/// The random name of a segment or of a saved index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileId(u128);

/// The order in which a part of a file is read. Reading ahead makes a cold scan fast, but around each
/// random access it would fill the page cache with unused rows.
#[derive(Debug, Clone, Copy)]
pub(super) enum Access {
    Sequential,
    Random,
}

/// A file that is mapped once for each kind of [`Access`].
#[derive(Debug)]
pub(super) struct MappedFile {
    pub(super) id: FileId,
    path: PathBuf,
    /// The contents, with the checksum.
    sequential: OwnedBytes,
    random: OwnedBytes,
    metadata: Metadata,
    is_synced: AtomicBool,
    /// True once a read has found a wrong checksum.
    is_corrupt: AtomicBool,
}

/// Computes the checksum of the bytes that it writes.
pub(super) struct ChecksumWriter<W = File> {
    out: W,
    hasher: Xxh3Default,
}

/// A file that is removed unless it gets its final name.
struct TemporaryFile(PathBuf);

impl Store {
    /// Uses `directory`, which is created with the first file. Removes the files that an earlier
    /// process left unfinished. No file is created while `has_space` returns false for the directory.
    pub fn open(directory: PathBuf, has_space: fn(&Path) -> bool) -> Self {
        let store = Self { directory, has_space, open_segments: Mutex::default() };
        store.remove_files(|name| name.ends_with(TEMPORARY_SUFFIX));

        store
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Durably replaces the file `name` with `value`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. Its previous contents then remain.
    pub fn replace(&self, name: &str, value: &impl Serialize) -> Result<(), StorageError> {
        let encoded = postcard::to_stdvec(&(FORMAT_VERSION, value))?;
        let temporary = self.write_temporary(|out| out.write_all(&encoded))?;
        sync(&temporary.0)?;

        let path = self.directory.join(name);
        fs::rename(&temporary.0, &path).map_err(StorageError::at(&path))?;
        sync(&self.directory)
    }

    /// Reads the value that [`Self::replace`] wrote. Returns `None` if it has another format version.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, unreadable or damaged.
    pub fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StorageError> {
        let path = self.directory.join(name);
        let bytes = fs::read(&path).map_err(StorageError::at(&path))?;
        verify_checksum(&bytes, &path)?;

        let (version, value) = postcard::take_from_bytes::<u32>(&bytes)?;
        Ok((version == FORMAT_VERSION).then(|| postcard::from_bytes(value)).transpose()?)
    }

    /// Removes the segments and saved indexes that are neither in `retained` nor in use.
    pub fn remove_unused(&self, retained: impl IntoIterator<Item = FileId>) {
        let mut open_segments = self.open_segments();
        open_segments.retain(|_, segment| segment.strong_count() > 0);

        let names: HashSet<String> =
            retained.into_iter().chain(open_segments.keys().copied()).map(|id| id.to_string()).collect();
        self.remove_files(|name| name.ends_with(DATA_SUFFIX) && !names.contains(name));
    }

    /// Writes and opens a segment. The file is not durable until [`MappedFile::sync`].
    pub(super) fn create_segment(
        &self,
        write: impl FnOnce(&mut BufWriter<ChecksumWriter>) -> io::Result<()>,
    ) -> Result<Arc<SegmentFile>, StorageError> {
        let temporary = self.write_temporary(write)?;
        let id = FileId::random();
        let path = self.path_of(id);

        // The lock keeps `remove_unused` from seeing the file before it is registered.
        let mut open_segments = self.open_segments();
        fs::rename(&temporary.0, &path).map_err(StorageError::at(&path))?;
        let segment = Arc::new(SegmentFile::open(MappedFile::open(id, path)?)?);
        open_segments.insert(id, Arc::downgrade(&segment));

        Ok(segment)
    }

    /// Opens a segment and verifies its checksum, unless it is open already.
    pub(super) fn open_segment(&self, id: FileId) -> Result<Arc<SegmentFile>, StorageError> {
        let open = self.open_segments().get(&id).and_then(Weak::upgrade);
        if let Some(segment) = open {
            return segment.file.check_unchanged().map(|()| segment);
        }

        let path = self.path_of(id);
        verify_file(&path)?;

        let segment = Arc::new(SegmentFile::open(MappedFile::open(id, path)?)?);
        self.open_segments().insert(id, Arc::downgrade(&segment));
        Ok(segment)
    }

    pub(super) fn path_of(&self, id: FileId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    /// Files hold tenants' words and metadata, so only the owner may read them.
    fn write_temporary(
        &self,
        write: impl FnOnce(&mut BufWriter<ChecksumWriter>) -> io::Result<()>,
    ) -> Result<TemporaryFile, StorageError> {
        let temporary = TemporaryFile(self.directory.join(format!("{}{TEMPORARY_SUFFIX}", FileId::random())));
        let write_file = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            if !(self.has_space)(&self.directory) {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is almost full"));
            }

            let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary.0)?;
            let mut out =
                BufWriter::with_capacity(BUFFER_BYTES, ChecksumWriter { out: file, hasher: Xxh3Default::new() });
            write(&mut out)?;

            let ChecksumWriter { out: mut file, hasher } = out.into_inner()?;
            file.write_all(&hasher.digest().to_le_bytes())
        };

        write_file().map_err(|source| StorageError::Io { path: self.directory.clone(), source })?;
        Ok(temporary)
    }

    /// A file that cannot be removed now is removed by a later call.
    fn remove_files(&self, is_garbage: impl Fn(&str) -> bool) {
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            // The directory is configurable, and may hold files that are not ours.
            let is_ours = |name: &str| name.split('.').next().is_some_and(FileId::is_valid_stem);
            if entry.file_name().to_str().is_some_and(|name| is_ours(name) && is_garbage(name)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    fn open_segments(&self) -> MutexGuard<'_, HashMap<FileId, Weak<SegmentFile>>> {
        self.open_segments.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MappedFile {
    fn open(id: FileId, path: PathBuf) -> Result<Self, StorageError> {
        let metadata = fs::metadata(&path).map_err(StorageError::at(&path))?;

        let map = |advice| {
            let directory =
                MmapDirectory::open_with_madvice(path.parent().unwrap_or(&path), advice).map_err(io::Error::other)?;
            directory.open_read(Path::new(&id.to_string())).map_err(io::Error::other)?.read_bytes()
        };
        let sequential = map(Advice::Normal).map_err(StorageError::at(&path))?;
        let random = map(Advice::Random).map_err(StorageError::at(&path))?;

        Ok(Self {
            id,
            path,
            sequential,
            random,
            metadata,
            is_synced: AtomicBool::new(false),
            is_corrupt: AtomicBool::new(false),
        })
    }

    /// Returns the contents, without the checksum.
    #[inline]
    pub(super) fn contents(&self, access: Access) -> &[u8] {
        let bytes = match access {
            Access::Sequential => &self.sequential,
            Access::Random => &self.random,
        };

        &bytes[..bytes.len().saturating_sub(size_of::<u64>())]
    }

    pub(super) fn bytes(&self) -> u64 {
        self.metadata.len()
    }

    pub(super) fn created_at(&self) -> SystemTime {
        self.metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Reads the whole file, and compares it with its checksum, unless the file was deleted.
    pub(super) fn verify(&self) -> Result<(), StorageError> {
        match verify_file(&self.path) {
            Err(StorageError::Missing { .. }) => Ok(()),
            result => result,
        }
    }

    /// Records that a read has found wrong contents, so that every later use of the file fails.
    #[cold]
    pub(super) fn mark_corrupt(&self) -> StorageError {
        self.is_corrupt.store(true, Ordering::Relaxed);

        wrong_checksum(&self.path)
    }

    /// Checks the file's size and modification time, and that no read has failed. Reading beyond the end
    /// of a truncated file would kill this process.
    pub(super) fn check_unchanged(&self) -> Result<(), StorageError> {
        if self.is_corrupt.load(Ordering::Relaxed) {
            return Err(wrong_checksum(&self.path));
        }

        let current = fs::metadata(&self.path).map_err(StorageError::at(&self.path))?;
        let state = |metadata: &Metadata| (metadata.len(), metadata.mtime(), metadata.mtime_nsec());

        match state(&current) == state(&self.metadata) {
            true => Ok(()),
            false => Err(StorageError::Damaged(format!("{} was modified", self.path.display()))),
        }
    }

    /// Makes the contents durable. Most segments are merged before they need this.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        if !self.is_synced.load(Ordering::Relaxed) {
            sync(&self.path)?;
            self.is_synced.store(true, Ordering::Relaxed);
        }

        Ok(())
    }
}

impl FileId {
    pub(super) fn random() -> Self {
        Self(rand::random())
    }

    fn is_valid_stem(stem: &str) -> bool {
        stem.len() == 32 && stem.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// Formats the file's name.
impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}{DATA_SUFFIX}", self.0)
    }
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hasher.update(&bytes[..written]);

        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Compares a file with its checksum. A bad sector fails a `read`, but would kill this process if it were
/// read through a mapping, and would do so again after each restart.
fn verify_file(path: &Path) -> Result<(), StorageError> {
    let mut file = File::open(path).map_err(StorageError::at(path))?;
    let length = file.metadata().map_err(StorageError::at(path))?.len();

    let mut checksum = [0; size_of::<u64>()];
    let mut hashing = ChecksumWriter { out: io::sink(), hasher: Xxh3Default::new() };
    let contents = (&file).take(length.saturating_sub(checksum.len() as u64));

    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, contents), &mut hashing)
        .and_then(|_| file.read_exact(&mut checksum))
        .map_err(|error| StorageError::Damaged(format!("{} is unreadable: {error}", path.display())))?;

    match hashing.hasher.digest() == u64::from_le_bytes(checksum) {
        true => Ok(()),
        false => Err(wrong_checksum(path)),
    }
}

fn verify_checksum(bytes: &[u8], path: &Path) -> Result<(), StorageError> {
    match bytes.split_last_chunk() {
        Some((contents, checksum)) if xxh3_64(contents) == u64::from_le_bytes(*checksum) => Ok(()),
        _ => Err(wrong_checksum(path)),
    }
}

fn wrong_checksum(path: &Path) -> StorageError {
    StorageError::Damaged(format!("{} has a wrong checksum", path.display()))
}

fn sync(path: &Path) -> Result<(), StorageError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(StorageError::at(path))
}
