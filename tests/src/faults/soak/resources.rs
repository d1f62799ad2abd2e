//! Measures a cluster's memory, connections and index files, and detects their growth.

use crate::support::processes;
use std::path::Path;
use std::time::Duration;

/// Fewer samples cannot tell growth from the effects of single rounds.
const MIN_SAMPLES: usize = 12;
const MAX_GROWTH_FACTOR: f64 = 1.25;
const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;

/// The totals over all members at one time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub(super) at: Duration,
    /// The anonymous memory of the coordinators and agents.
    pub(super) memory_mib: f64,
    /// The number of PostgreSQL processes, which includes one per connection.
    pub(super) backends: f64,
    pub(super) index_mib: f64,
}

/// A resource's name, and the function that reads it.
pub(super) type Measure = (&'static str, fn(&Usage) -> f64);

pub(super) const MEASURES: [Measure; 3] = [
    ("memory (MiB)", |usage| usage.memory_mib),
    ("PostgreSQL processes", |usage| usage.backends),
    ("index files (MiB)", |usage| usage.index_mib),
];

impl Usage {
    /// `directory` is the `--data-dir` of `atoll dev`. Blocks on I/O.
    pub(super) fn measure(directory: &Path, at: Duration) -> Self {
        let members = processes::find_by_directory(directory, &["atoll", "atoll-agent"]);
        let postmasters = processes::find_by_directory(directory, &["postgres"]);
        let workers = std::fs::read_dir(directory).into_iter().flatten().flatten();

        Self {
            at,
            memory_mib: members.into_iter().filter_map(anonymous_bytes).sum::<u64>() as f64 / BYTES_PER_MIB,
            backends: processes::trees(&postmasters).len() as f64,
            index_mib: workers.map(|worker| file_bytes(&worker.path().join("postgres.index"))).sum::<u64>() as f64
                / BYTES_PER_MIB,
        }
    }
}

/// Describes each resource whose median in the last quarter of `samples` clearly exceeds that in the second.
/// The first quarter is the warm-up.
pub(super) fn find_growth(samples: &[Usage]) -> Vec<String> {
    if samples.len() < MIN_SAMPLES {
        return Vec::new();
    }

    let quarter = samples.len() / 4;
    let mut problems = Vec::new();
    for (name, read) in MEASURES {
        let early = median(samples[quarter..2 * quarter].iter().map(read));
        let late = median(samples[samples.len() - quarter..].iter().map(read));
        if early == 0.0 || late > MAX_GROWTH_FACTOR * early {
            problems.push(format!("{name} went from {early:.0} to {late:.0}"));
        }
    }

    problems
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Returns `None` if the process has exited.
fn anonymous_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    size.trim_end_matches("kB").trim().parse::<u64>().ok().map(|kib| kib * 1024)
}

/// Skips the files that are deleted meanwhile.
fn file_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { file_bytes(&entry.path()) } else { metadata.len() })
    };

    entries.filter_map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_growth_is_found_but_a_warm_up_is_not() {
        let samples = |memory_mib: fn(u32) -> u32| {
            let usage = |round| Usage {
                at: Duration::ZERO,
                memory_mib: memory_mib(round).into(),
                backends: 9.0,
                index_mib: 9.0,
            };
            (0..20).map(usage).collect::<Vec<_>>()
        };

        assert_eq!(find_growth(&samples(|round| 100 + 20 * round.min(4))), [""; 0]);
        assert_eq!(find_growth(&samples(|round| 100 + 5 * round)), ["memory (MiB) went from 135 to 185"]);
    }
}
