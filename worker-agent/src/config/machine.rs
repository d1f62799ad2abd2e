//! Detects the memory, CPUs and disk space of the host or container, and this process's usage.

use atoll_proto::internal::agent::DiskSpace;
use std::path::{Path, PathBuf};

/// The resources available to the agent, after cgroup limits.
#[derive(Debug, Clone, Copy)]
pub struct MachineResources {
    /// The smaller of physical memory and the cgroup limit. `None` if unknown.
    pub memory_bytes: Option<u64>,
    /// The size of `/dev/shm`. `None` if unknown.
    pub shared_memory_bytes: Option<u64>,
    /// The number of usable CPU cores, at least 1.
    pub cores: u32,
}

impl Default for MachineResources {
    /// Returns a machine with one core and unknown memory.
    fn default() -> Self {
        Self { memory_bytes: None, shared_memory_bytes: None, cores: 1 }
    }
}

impl MachineResources {
    /// Detects the resources of this machine.
    pub fn detect() -> Self {
        let shared_memory_bytes =
            rustix::fs::statvfs("/dev/shm").ok().map(|stats| stats.f_blocks.saturating_mul(stats.f_frsize));

        let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let cgroup_limit = cgroup_limit_bytes(&cgroups, Path::new("/sys/fs/cgroup"));
        let physical_bytes = read_proc_bytes("/proc/meminfo", "MemTotal:");
        let memory_bytes = physical_bytes.into_iter().chain(cgroup_limit).min();

        Self { memory_bytes, shared_memory_bytes, cores: Self::cores() }
    }

    /// Returns one server's share when `servers` servers run on this machine.
    ///
    /// Memory is divided evenly. Cores are not, because the servers are rarely all busy at once.
    pub fn shared_by(self, servers: u32) -> Self {
        let share = |bytes: Option<u64>| bytes.map(|bytes| bytes / u64::from(servers.max(1)));
        Self {
            memory_bytes: share(self.memory_bytes),
            shared_memory_bytes: share(self.shared_memory_bytes),
            cores: self.cores,
        }
    }

    /// Returns the number of CPU cores that this process may use.
    pub fn cores() -> u32 {
        std::thread::available_parallelism().ok().and_then(|cores| cores.get().try_into().ok()).unwrap_or(1)
    }

    /// Returns this process's resident set size, or `None` if `/proc` is unavailable.
    pub fn process_memory_bytes() -> Option<u64> {
        read_proc_bytes("/proc/self/status", "VmRSS:")
    }

    /// Returns this process's number of open file descriptors, or `None` if `/proc` is unavailable.
    pub fn process_open_files() -> Option<u64> {
        // Listing the directory opens one more descriptor.
        Some(std::fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1) as u64)
    }
}

/// Returns the name of the host or container, or `None` if `/proc` is unavailable.
pub(super) fn host_name() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
}

/// Returns the size and free space of the file system that holds `directory`, if available.
pub(crate) fn disk_space(directory: &Path) -> Option<DiskSpace> {
    let stats = rustix::fs::statvfs(directory).ok()?;
    // `f_bavail` excludes the blocks reserved for root, which PostgreSQL cannot use.
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Some(DiskSpace { bytes: bytes(stats.f_blocks), free_bytes: bytes(stats.f_bavail) })
}

/// Parses a line such as `MemTotal: 16316412 kB` from a file in `/proc`, and returns bytes.
fn read_proc_bytes(file: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kibibytes * 1024)
}

/// Returns the smallest memory limit of a process's cgroups and their ancestors.
///
/// `cgroups` is the content of `/proc/PID/cgroup`. Cgroup v2 has a single hierarchy, while v1 has a
/// separate one for memory. A container may see its own cgroup as the root.
fn cgroup_limit_bytes(cgroups: &str, root: &Path) -> Option<u64> {
    let mut files: Vec<PathBuf> = Vec::new();
    for line in cgroups.lines() {
        // The format is `hierarchy-id:controllers:path`.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else {
            continue;
        };
        let (hierarchy, file) = if controllers.is_empty() {
            (root.to_owned(), "memory.max")
        } else if controllers.split(',').any(|controller| controller == "memory") {
            (root.join("memory"), "memory.limit_in_bytes")
        } else {
            continue;
        };

        let path = Path::new(path.trim_start_matches('/'));
        files.extend(path.ancestors().map(|group| hierarchy.join(group).join(file)));
    }

    // An unlimited cgroup contains `max`, which fails to parse and is skipped.
    files.iter().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn write(path: &Path, text: &str) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    #[test]
    fn process_usage_is_plausible() {
        if let Some(resident_bytes) = MachineResources::process_memory_bytes() {
            assert!(
                (1 << 20..read_proc_bytes("/proc/meminfo", "MemTotal:").unwrap()).contains(&resident_bytes),
                "{resident_bytes}"
            );
            assert!(MachineResources::process_open_files().unwrap() >= 3);
        }
    }

    #[test]
    fn smallest_cgroup_limit_applies() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        assert_eq!(cgroup_limit_bytes("0::/a/b\n", root), None);
        write(&root.join("a/b/memory.max"), "max\n");
        write(&root.join("a/memory.max"), "2147483648\n");
        assert_eq!(cgroup_limit_bytes("0::/a/b\n", root), Some(2 << 30));
        write(&root.join("memory.max"), "1073741824\n");
        assert_eq!(cgroup_limit_bytes("0::/\n", root), Some(1 << 30));

        write(&root.join("memory/docker/x/memory.limit_in_bytes"), "536870912\n");
        let cgroup_v1 = "9:cpu,cpuacct:/docker/x\n5:memory:/docker/x\n";
        assert_eq!(cgroup_limit_bytes(cgroup_v1, root), Some(512 << 20));
    }
}
