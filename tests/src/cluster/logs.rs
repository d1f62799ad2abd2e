//! Checks a cluster's logs for unexpected warnings, errors and panics.
//!
//! Each test passes an allow-list of the warnings and errors that it provokes. Any other such line
//! fails the test.

use serde_json::Value;
use std::path::Path;

/// The problem code of a request that hit a bug.
const INTERNAL_ERROR_CODE: &str = r#""code":"internal""#;

/// A log line that a check has flagged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// The name of the log file, which identifies the process.
    pub file_name: String,
    pub line: String,
}

/// Returns the WARN and ERROR lines, and the lines that are not JSON (such as panics), that contain
/// none of the `allowed` substrings.
///
/// An internal error is always returned, even if it matches `allowed`, because it indicates a bug.
pub fn unexpected_lines(directory: &Path, allowed: &[&str]) -> Vec<LogLine> {
    let mut unexpected = Vec::new();
    for (file_name, text) in read_logs(directory) {
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            let is_allowed =
                allowed.iter().any(|allowed| line.contains(allowed)) && !line.contains(INTERNAL_ERROR_CODE);
            if is_warning_or_error(line) && !is_allowed {
                unexpected.push(LogLine { file_name: file_name.clone(), line: line.to_owned() });
            }
        }
    }
    unexpected
}

/// Returns the last `line_count` lines of each log file, formatted for printing.
pub fn tails(directory: &Path, line_count: usize) -> String {
    let mut output = String::new();
    for (file_name, text) in read_logs(directory) {
        output.push_str(&format!("--- {file_name}\n"));
        let lines: Vec<&str> = text.lines().collect();
        for line in &lines[lines.len().saturating_sub(line_count)..] {
            output.push_str(&format!("{}\n", line.chars().take(600).collect::<String>()));
        }
    }
    output
}

/// A line that is not JSON counts as an error.
fn is_warning_or_error(line: &str) -> bool {
    match serde_json::from_str::<Value>(line) {
        Ok(line) => matches!(line["level"].as_str(), Some("WARN" | "ERROR")),
        Err(_) => true,
    }
}

/// Returns the name and contents of each log file, sorted by name.
fn read_logs(directory: &Path) -> Vec<(String, String)> {
    let mut logs = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let text = std::fs::read(entry.path()).unwrap_or_default();
        logs.push((entry.file_name().to_string_lossy().into_owned(), String::from_utf8_lossy(&text).into_owned()));
    }
    logs.sort();
    logs
}

/// Returns the lines that report a panic.
pub fn panic_lines(directory: &Path) -> Vec<LogLine> {
    let mut panics = Vec::new();
    for (file_name, text) in read_logs(directory) {
        let lines = text.lines().filter(|line| line.contains("panicked at"));
        panics.extend(lines.map(|line| LogLine { file_name: file_name.clone(), line: line.to_owned() }));
    }
    panics
}

/// Warnings and errors that are expected when a worker is killed and restarted. The list does not
/// cover requests that fail in the meantime.
pub const WORKER_LOSS_LOGS: [&str; 9] = [
    "the agent is not responding",
    "killing leftover processes of a dead PostgreSQL server",
    "failed to count rows and bytes, will retry",
    "failed to delete expired rows; will retry",
    "failed to maintain the namespace directory; will retry",
    "PostgreSQL exited unexpectedly, restarting",
    "desired state not applied",
    "the agent could not apply the desired state; will retry",
    "PostgreSQL is unavailable",
];

/// An agent warns with this error if a test locks a table for long, and a background task needs the table.
pub const TABLE_LOCK_LOG: &str = "canceling statement due to lock timeout";
