//! A description of the machine that runs the load generator.

use serde::Serialize;

/// Hardware and operating system. Fields that the system does not expose are `None`.
#[derive(Debug, Serialize)]
pub(crate) struct Machine {
    os: String,
    architecture: &'static str,
    cpu: Option<String>,
    cores: usize,
    pub(crate) memory_bytes: Option<u64>,
}

impl Machine {
    /// Inspects the local machine.
    pub(crate) fn detect() -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let kib = field(&read("/proc/meminfo"), "MemTotal", ':').and_then(|size| size.split(' ').next()?.parse().ok());
        Self {
            os: field(&read("/etc/os-release"), "PRETTY_NAME", '=').unwrap_or_else(|| std::env::consts::OS.to_owned()),
            architecture: std::env::consts::ARCH,
            cpu: field(&read("/proc/cpuinfo"), "model name", ':'),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: kib.map(|kib: u64| kib * 1024),
        }
    }
}

impl std::fmt::Display for Machine {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cpu = self.cpu.as_deref().unwrap_or(self.architecture);
        let memory_gib = self.memory_bytes.unwrap_or_default() as f64 / f64::from(1 << 30);

        write!(formatter, "{} cores ({cpu}) and {memory_gib:.0} GiB", self.cores)
    }
}

/// Returns the unquoted value of the first line of the form `name<separator>value`.
fn field(text: &str, name: &str, separator: char) -> Option<String> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    let (_, value) = line.split_once(separator)?;
    Some(value.trim().trim_matches('"').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_strips_whitespace_and_quotes() {
        assert_eq!(field("A=1\nPRETTY_NAME=\"Debian 12\"", "PRETTY_NAME", '=').as_deref(), Some("Debian 12"));
        assert_eq!(field("MemTotal:   2048 kB", "MemTotal", ':').as_deref(), Some("2048 kB"));
        assert_eq!(field("", "MemTotal", ':'), None);
    }
}
