//! The directory that holds the files of all of an agent's indexes.
//!
//! A file is immutable, appears by an atomic rename, and ends with a checksum. The directory is a
//! cache: deleting any of its files loses no data.
//!
//! Files are read with `pread`. With a mapping, a bad sector or a truncation would kill the process.

use super::StorageError;
use super::cache::SectionCache;
use super::segment_file::SegmentFile;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::SystemTime;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

/// Identifies the layout of all files, and the encoding of codes and attributes.
const FORMAT_VERSION: u32 = 5;
const DATA_SUFFIX: &str = ".data";
const LISTS_SUFFIX: &str = ".lists";
const TEMPORARY_SUFFIX: &str = ".tmp";
const BUFFER_BYTES: usize = 256 << 10;
const CHECKSUM_BYTES: usize = size_of::<u64>();

/// The directory of index files. One process at a time may use it.
#[derive(Debug)]
pub struct Store {
    directory: PathBuf,
    /// Returns false if the disk's remaining space must be left to others.
    has_space: fn(&Path) -> bool,
    /// The segments that some index uses. Their files are not removed.
    open_segments: Mutex<HashMap<FileId, Weak<SegmentFile>>>,
    /// Each open segment takes a file descriptor.
    max_open_segments: usize,
    cache: Arc<SectionCache>,
}

/// The random name of a segment, of a saved index or of inverted lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileId(u128);

/// An open file. It remains readable if it is deleted.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) id: FileId,
    path: PathBuf,
    file: File,
    metadata: Metadata,
    is_synced: AtomicBool,
    /// The error of the first read that failed.
    damage: OnceLock<String>,
    pub(super) cache: Arc<SectionCache>,
}

/// Computes the checksum of the bytes that it writes.
pub(super) struct ChecksumWriter {
    out: File,
    hasher: Xxh3Default,
}

/// A file that is removed unless it gets its final name.
struct TemporaryFile(PathBuf);

impl Store {
    /// Uses `directory`, which is created with the first file. Removes the files that an earlier
    /// process left unfinished. No file is created while `has_space` returns false for the directory.
    pub fn open(directory: PathBuf, has_space: fn(&Path) -> bool) -> Self {
        let store = Self {
            directory,
            has_space,
            open_segments: Mutex::default(),
            max_open_segments: usize::MAX,
            cache: Arc::default(),
        };
        store.remove_files(|name| name.ends_with(TEMPORARY_SUFFIX));

        store
    }

    /// Makes flushes and loads fail while this many segments are open, so that the process keeps file
    /// descriptors for its connections. Merges still run, because they close segments.
    #[must_use]
    pub fn with_max_open_segments(self, max_open_segments: usize) -> Self {
        Self { max_open_segments, ..self }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Keeps copies of the files' most frequently read parts in memory, and returns their size, which is at
    /// most `budget_bytes`. Call this at a fixed interval. A read counts half as much after 22 calls.
    pub fn refresh_cache(&self, budget_bytes: u64) -> u64 {
        self.cache.refresh(budget_bytes)
    }

    /// Durably replaces the file `name` with `value`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. Its previous contents then remain.
    pub fn replace(&self, name: &str, value: &impl Serialize) -> Result<(), StorageError> {
        let encoded = postcard::to_vec(&(FORMAT_VERSION, value))?;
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
        if version != FORMAT_VERSION {
            return Ok(None);
        }

        Ok(Some(postcard::from_bytes(value)?))
    }

    /// Removes the segments and saved indexes that are neither in `retained` nor in use.
    pub fn remove_unused(&self, retained: impl IntoIterator<Item = FileId>) {
        let mut open_segments = self.open_segments();
        open_segments.retain(|_, segment| segment.strong_count() > 0);

        let names: HashSet<String> =
            retained.into_iter().chain(open_segments.keys().copied()).map(|id| id.to_string()).collect();
        self.remove_files(|name| name.ends_with(DATA_SUFFIX) && !names.contains(name));
    }

    /// Removes the file `name`, if it exists and can be removed.
    pub fn remove(&self, name: &str) {
        let _ = fs::remove_file(self.directory.join(name));
    }

    /// Removes the files of all inverted lists but `retained`. No lists may be built meanwhile.
    pub fn remove_unused_lists(&self, retained: impl IntoIterator<Item = FileId>) {
        let names: HashSet<String> = retained.into_iter().map(FileId::lists_name).collect();

        self.remove_files(|name| name.ends_with(LISTS_SUFFIX) && !names.contains(name));
    }

    /// Durably writes a file of inverted lists, and opens it.
    pub(super) fn create_lists(
        &self,
        write: impl FnOnce(&mut BufWriter<ChecksumWriter>) -> io::Result<()>,
    ) -> Result<OpenFile, StorageError> {
        let temporary = self.write_temporary(write)?;
        sync(&temporary.0)?;

        let id = FileId::random();
        let path = self.directory.join(id.lists_name());
        fs::rename(&temporary.0, &path).map_err(StorageError::at(&path))?;

        self.open_file(id, path)
    }

    /// Opens a file of inverted lists, and verifies its checksum.
    pub(super) fn open_lists(&self, id: FileId) -> Result<OpenFile, StorageError> {
        let file = self.open_file(id, self.directory.join(id.lists_name()))?;

        file.verify().map(|()| file)
    }

    /// Writes and opens a segment. The file is not durable until [`OpenFile::sync`].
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
        let segment = Arc::new(SegmentFile::open(self.open_file(id, path)?)?);
        open_segments.insert(id, Arc::downgrade(&segment));

        Ok(segment)
    }

    /// Opens a segment and verifies its checksum, unless it is open already.
    pub(super) fn open_segment(&self, id: FileId) -> Result<Arc<SegmentFile>, StorageError> {
        let open = self.open_segments().get(&id).and_then(Weak::upgrade);
        if let Some(segment) = open {
            return segment.file.check_unchanged().map(|()| segment);
        }

        self.check_open_segments()?;
        let file = self.open_file(id, self.path_of(id))?;
        file.verify()?;

        let segment = Arc::new(SegmentFile::open(file)?);
        self.open_segments().insert(id, Arc::downgrade(&segment));
        Ok(segment)
    }

    /// Fails if no further segment may be opened.
    pub(super) fn check_open_segments(&self) -> Result<(), StorageError> {
        let mut open_segments = self.open_segments();
        if open_segments.len() >= self.max_open_segments {
            open_segments.retain(|_, segment| segment.strong_count() > 0);
        }
        if open_segments.len() < self.max_open_segments {
            return Ok(());
        }

        let message = format!("{} index files are open: raise the agent's limit on open files", open_segments.len());
        Err(StorageError::Io { path: self.directory.clone(), source: io::Error::other(message) })
    }

    pub(super) fn path_of(&self, id: FileId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    fn open_file(&self, id: FileId, path: PathBuf) -> Result<OpenFile, StorageError> {
        let file = File::open(&path).map_err(StorageError::at(&path))?;
        let metadata = file.metadata().map_err(StorageError::at(&path))?;

        let cache = Arc::clone(&self.cache);
        Ok(OpenFile { id, path, file, metadata, is_synced: AtomicBool::new(false), damage: OnceLock::new(), cache })
    }

    /// Files hold tenants' values and metadata, so only the owner may read them.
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

        // `write` can also fail to read another file.
        let write_error = |source| StorageError::Io { path: self.directory.clone(), source };
        write_file().map_err(|error| error.downcast().unwrap_or_else(write_error))?;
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
        self.open_segments.lock()
    }
}

impl OpenFile {
    /// Fills `buffer` with unverified contents.
    pub(super) fn read_at(&self, buffer: &mut [u8], offset: usize) -> Result<(), StorageError> {
        let result = self.file.read_exact_at(buffer, offset as u64);

        result.map_err(|error| {
            if error.kind() == io::ErrorKind::UnexpectedEof {
                self.mark_damaged("is truncated")
            } else {
                self.mark_damaged(&format!("is unreadable: {error}"))
            }
        })
    }

    /// Returns the size without the checksum.
    pub(super) fn content_bytes(&self) -> usize {
        (self.bytes() as usize).saturating_sub(CHECKSUM_BYTES)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.metadata.len()
    }

    pub(super) fn created_at(&self) -> SystemTime {
        self.metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Reads the whole file, and compares it with its checksum.
    pub(super) fn verify(&self) -> Result<(), StorageError> {
        let length = self.content_bytes();
        let mut hasher = Xxh3Default::new();
        let mut buffer = vec![0; BUFFER_BYTES.min(length)];
        for offset in (0..length).step_by(BUFFER_BYTES) {
            let part = &mut buffer[..BUFFER_BYTES.min(length - offset)];
            self.read_at(part, offset)?;
            hasher.update(part);
        }

        let mut checksum = [0; CHECKSUM_BYTES];
        self.read_at(&mut checksum, length)?;

        if hasher.digest() == u64::from_le_bytes(checksum) {
            Ok(())
        } else {
            Err(self.mark_damaged("has a wrong checksum"))
        }
    }

    /// Records that a read has failed, so that every later use of the file fails. `problem` follows the
    /// file's path in the message.
    #[cold]
    pub(super) fn mark_damaged(&self, problem: &str) -> StorageError {
        let damage = self.damage.get_or_init(|| format!("{} {problem}", self.path.display()));

        StorageError::Damaged(damage.clone())
    }

    /// Checks the file's size and modification time, and that no read has failed.
    pub(super) fn check_unchanged(&self) -> Result<(), StorageError> {
        if let Some(damage) = self.damage.get() {
            return Err(StorageError::Damaged(damage.clone()));
        }

        let current = fs::metadata(&self.path).map_err(StorageError::at(&self.path))?;
        let state = |metadata: &Metadata| (metadata.len(), metadata.mtime(), metadata.mtime_nsec());

        if state(&current) == state(&self.metadata) {
            Ok(())
        } else {
            Err(StorageError::Damaged(format!("{} was modified", self.path.display())))
        }
    }

    /// Like [`Self::check_unchanged`], but accepts a deleted file, which remains readable.
    pub(super) fn check_readable(&self) -> Result<(), StorageError> {
        match self.check_unchanged() {
            Ok(()) | Err(StorageError::Missing { .. } | StorageError::Io { .. }) => Ok(()),
            Err(error @ StorageError::Damaged(_)) => Err(error),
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

    fn lists_name(self) -> String {
        format!("{:032x}{LISTS_SUFFIX}", self.0)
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

impl Write for ChecksumWriter {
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

fn verify_checksum(bytes: &[u8], path: &Path) -> Result<(), StorageError> {
    match bytes.split_last_chunk() {
        Some((contents, checksum)) if xxh3_64(contents) == u64::from_le_bytes(*checksum) => Ok(()),
        _ => Err(StorageError::Damaged(format!("{} has a wrong checksum", path.display()))),
    }
}

fn sync(path: &Path) -> Result<(), StorageError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(StorageError::at(path))
}
