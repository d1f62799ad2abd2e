//! A small tmpfs that tests can fill to provoke "No space left on device" errors.

use crate::support::processes;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// The warning that an agent logs when its disk is almost full.
pub const BALLAST_RELEASED_LOG: &str = "the ballast file was deleted";
/// The warnings that an agent logs when its disk has no space for index files.
pub const INDEX_STORAGE_LOGS: [&str; 2] = ["failed to save the indexes", "failed to build an index"];

/// Mount points are named `<prefix><pid>-<number>`.
const MOUNT_PREFIX: &str = "small-disk-";

/// Gives each disk of this process its own mount point.
static NEXT_DISK_NUMBER: AtomicU32 = AtomicU32::new(0);

/// A tmpfs of limited size. Dropping it unmounts it.
#[derive(Debug)]
pub struct SmallDisk {
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Mounts a new tmpfs. Panics without the privilege to mount, so the calling test must be marked
    /// `#[ignore = "needs root to mount a disk"]`.
    pub fn mount(megabytes: u32) -> Self {
        unmount_orphans();
        let number = NEXT_DISK_NUMBER.fetch_add(1, Ordering::Relaxed);
        let mount_point = std::env::temp_dir().join(format!("{MOUNT_PREFIX}{}-{number}", std::process::id()));
        std::fs::create_dir(&mount_point).expect("failed to create the mount point");
        let disk = Self { mount_point };

        let size = format!("size={megabytes}m,mode=755");
        let output = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(&disk.mount_point).output();
        let is_mounted = output.as_ref().is_ok_and(|output| output.status.success());
        assert!(is_mounted, "this test needs the privilege to mount a file system: {output:?}");
        disk
    }

    /// Moves `directory` with its contents onto this disk, and leaves a symlink in its place.
    pub fn move_directory(&self, directory: &Path) {
        let metadata = std::fs::metadata(directory).expect("the directory exists");
        let destination = self.mount_point.join("moved");
        let copied = Command::new("cp").arg("-a").arg(directory).arg(&destination).status();
        assert!(
            copied.is_ok_and(|copied| copied.success()),
            "failed to copy {} to the small disk",
            directory.display()
        );
        std::fs::set_permissions(&destination, metadata.permissions()).expect("failed to set the copy's mode");
        std::fs::remove_dir_all(directory).expect("failed to remove the original directory");
        std::os::unix::fs::symlink(&destination, directory).expect("failed to create the symlink");
    }

    /// Fills the disk completely, and returns the path of the filler file. A worker's ballast file is
    /// deleted too, so that its agent cannot free any space.
    pub fn fill(&self) -> PathBuf {
        // The agent deletes the ballast as the disk fills. Without this handle, the kernel could free
        // that space after the last write below.
        let ballast_path = self.mount_point.join("moved/postgres.ballast");
        let ballast = std::fs::File::options().write(true).open(&ballast_path);
        self.fill_leaving(0);

        if let Ok(ballast) = ballast {
            let _ = std::fs::remove_file(ballast_path);
            ballast.set_len(0).expect("failed to truncate the ballast file");
        }
        self.fill_leaving(0)
    }

    /// Grows the filler file until only `free_mb` MiB are free, and returns its path.
    pub fn fill_leaving(&self, free_mb: u64) -> PathBuf {
        let path = self.mount_point.join("filler");
        let file = std::fs::File::options().create(true).append(true).open(&path);
        let mut file = file.expect("failed to create the filler file");
        let free_bytes = || {
            let disk = rustix::fs::statvfs(&self.mount_point).expect("failed to read the disk's free space");
            disk.f_bavail * disk.f_frsize
        };

        // The agent may release its ballast meanwhile. Only a disk that must be full loses that space too.
        let block = vec![7_u8; 64 << 10];
        let max_bytes = if free_mb == 0 { u64::MAX } else { free_bytes().saturating_sub(free_mb << 20) };
        let mut written = 0;
        while written < max_bytes && free_bytes() > free_mb << 20 && file.write_all(&block).is_ok() {
            written += block.len() as u64;
        }
        path
    }
}

/// Unmounts the disks of test processes that were killed, which would otherwise keep using memory.
fn unmount_orphans() {
    let entries = std::fs::read_dir(std::env::temp_dir()).expect("failed to read the temporary directory");
    for entry in entries.flatten() {
        let name = entry.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix(MOUNT_PREFIX)?.split('-').next()?.parse().ok());
        if pid.is_some_and(|pid| !processes::is_running(pid)) {
            drop(SmallDisk { mount_point: entry.path() });
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a process may still have files open on the disk.
        let _ = Command::new("umount").arg("-l").arg(&self.mount_point).status();
        let _ = std::fs::remove_dir(&self.mount_point);
    }
}
