//! Reads this process's resource usage from Linux.

use rustix::time::{ClockId, clock_gettime};

/// Returns the user and system CPU time of all threads.
pub(super) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the resident set size in bytes, or `None` if `/proc` is unavailable.
pub(super) fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    parse_resident_bytes(&status)
}

/// Returns the number of open file descriptors, or `None` if `/proc` is unavailable.
pub(super) fn open_fds() -> Option<u64> {
    let entries = std::fs::read_dir("/proc/self/fd").ok()?;
    // Exclude the descriptor that reads the directory.
    Some(entries.count().saturating_sub(1) as u64)
}

fn parse_resident_bytes(status: &str) -> Option<u64> {
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"))?;
    Some(kilobytes.trim().parse::<u64>().ok()? * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_bytes_are_parsed_from_vm_rss() {
        let status = "Name:\tatoll\nVmHWM:\t   99999 kB\nVmRSS:\t   51204 kB\nThreads:\t4\n";
        assert_eq!(parse_resident_bytes(status), Some(51_204 * 1_024));
        assert_eq!(parse_resident_bytes("Name:\tatoll\n"), None);
    }
}
