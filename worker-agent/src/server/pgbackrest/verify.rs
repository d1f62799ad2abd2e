//! Parses the output of `pgbackrest verify`. This module does no I/O.
//!
//! The command exits with status 0 whatever it finds. Its report has only counts, so the files' names
//! come from its log. It reports `status: ok` despite a missing manifest. It does not notice a missing
//! WAL segment, which `files` finds instead.

use super::StanzaInfo;
use super::damage::DamageRecord;
use super::error::{PgBackRestError, error_message};
use std::collections::BTreeMap;
use std::fmt;

/// The starts of the log messages that name a damaged file.
const FILE_PROBLEMS: [&str; 4] = ["file missing", "invalid checksum", "invalid size", "invalid result"];
/// The statuses of a backup that cannot be restored.
const BACKUP_PROBLEMS: [&str; 2] = ["invalid", "manifest missing"];
/// The length of a full backup's label, with which the labels of its incremental backups start.
const FULL_LABEL_BYTES: usize = "20261230-081500F".len();
const MAX_DISPLAYED_FILES: usize = 5;

/// The damaged files of one stanza. The `Display` output names the first few.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DamagedFiles {
    /// The problem of each path below the stanza's directory in `archive/` or `backup/`.
    problems: BTreeMap<String, &'static str>,
    /// True unless all damaged files precede the newest full backup.
    pub affects_newest_backup: bool,
}

impl DamagedFiles {
    /// Returns the backups and segments that the files belong to. A segment's file is named
    /// `<segment>-<checksum>`.
    pub fn to_record(&self) -> DamageRecord {
        let names = self.problems.keys().filter_map(|path| {
            let segment = || Some(path.rsplit('/').next()?.split_once('-')?.0);
            backup_label(path).or_else(segment)
        });
        DamageRecord::new(names)
    }
}

impl fmt::Display for DamagedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let displayed = self.problems.iter().take(MAX_DISPLAYED_FILES);
        let mut parts: Vec<String> = displayed.map(|(path, problem)| format!("{path} ({problem})")).collect();
        if self.problems.len() > MAX_DISPLAYED_FILES {
            parts.push(format!("and {} more", self.problems.len() - MAX_DISPLAYED_FILES));
        }

        write!(f, "pgBackRest found damaged files: {}", parts.join(", "))
    }
}

/// Returns the damaged files in the command's log and report, or `None` if there are none.
///
/// # Errors
///
/// Fails if the report is negative and names no file, as when the stanza's records are unreadable.
pub(super) fn parse(output: &str, info: &StanzaInfo) -> Result<Option<DamagedFiles>, PgBackRestError> {
    let mut problems: BTreeMap<String, &'static str> = output.lines().filter_map(damaged_file).collect();
    for (label, problem) in output.lines().filter_map(damaged_backup) {
        if !problems.keys().any(|path| path.split('/').next() == Some(label)) {
            problems.insert(label.to_owned(), problem);
        }
    }

    if problems.is_empty() && !output.lines().any(|line| line == "status: ok") {
        let report = output.rfind("\nstanza: ").map_or(output, |start| &output[start..]);
        return Err(PgBackRestError::Failed { code: None, message: error_message(report) });
    }

    // An aborted backup is not in the records, and no restore reads it.
    let is_recorded = |label: &str| info.extents.iter().any(|extent| extent.label == label);
    problems.retain(|path, _| backup_label(path).is_none_or(is_recorded));

    let affects_newest_backup = problems.keys().any(|path| !precedes_newest_full_backup(path, info));
    Ok((!problems.is_empty()).then_some(DamagedFiles { problems, affects_newest_backup }))
}

/// Parses a log line such as `P01   INFO: invalid checksum '20261230-081500F/bundle/1'`.
fn damaged_file(line: &str) -> Option<(String, &'static str)> {
    let (_, message) = line.split_once("INFO: ")?;
    let problem = FILE_PROBLEMS.into_iter().find(|problem| message.starts_with(problem))?;
    let path = message[problem.len()..].split_whitespace().next()?;
    Some((path.trim_matches(['\'', ':']).to_owned(), problem))
}

/// Parses a report line such as `  backup: 20261230-081500F, status: invalid, total files checked: 9`.
fn damaged_backup(line: &str) -> Option<(&str, &'static str)> {
    let (label, status) = line.trim_start().strip_prefix("backup: ")?.split_once(", status: ")?;
    let problem = BACKUP_PROBLEMS.into_iter().find(|problem| status.starts_with(problem))?;
    Some((label, problem))
}

/// Returns `None` for a WAL segment, whose path starts with a short directory name such as `18-1`.
fn backup_label(path: &str) -> Option<&str> {
    path.split('/').next().filter(|directory| directory.len() >= FULL_LABEL_BYTES)
}

/// Labels and the names of WAL segments both sort by time.
fn precedes_newest_full_backup(path: &str, info: &StanzaInfo) -> bool {
    let Some(full) = info.extents.iter().rfind(|extent| extent.label.len() == FULL_LABEL_BYTES) else {
        return false;
    };

    match backup_label(path) {
        Some(label) => label < full.label.as_str(),
        None => path.rsplit('/').next().is_some_and(|segment| segment < full.first_segment.as_str()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::server::pgbackrest::info;
    use serde_json::json;

    const OLD: &str = "20270104-083338F";
    const NEW: &str = "20270105-083340F";

    /// Parses an output for a stanza with full backups in the segments 2 and 8. `status` is the stanza's.
    fn parse_output(log: &str, status: &str, report: &str) -> Result<Option<DamagedFiles>, PgBackRestError> {
        let backups = [(OLD, 2), (NEW, 8)].map(|(label, number)| {
            let segment = format!("00000001{number:016X}");
            json!({"label": label, "type": "full", "timestamp": {"start": number, "stop": number},
                   "archive": {"start": segment, "stop": segment}, "info": {"repository": {"delta": 1}}})
        });
        let info = info::parse(&json!([{"name": "ab-1-g", "backup": backups}]).to_string()).unwrap().remove(0);

        parse(&format!("P01   INFO: {log}\nstanza: ab-1-g\nstatus: {status}\n  {report}"), &info)
    }

    #[test]
    fn damage_affects_the_newest_backup_unless_it_precedes_the_newest_full_one() {
        let segment = |number: u64| format!("18-1/0000000100000000/00000001{number:016X}-ab.zst");
        for (log, expected) in [
            (format!("invalid checksum '{}'", segment(7)), false),
            (format!("invalid checksum '{}'", segment(8)), true),
            (format!("invalid result {}: [29] zst error", segment(9)), true),
            (format!("file missing '{OLD}/bundle/1'"), false),
            (format!("invalid size '{NEW}/bundle/1'"), true),
        ] {
            assert_eq!(parse_output(&log, "error", "").unwrap().unwrap().affects_newest_backup, expected, "{log}");
        }
    }

    #[test]
    fn missing_manifest_is_damage_only_in_a_recorded_backup() {
        let damage = |label, status| parse_output("", "ok", &format!("backup: {label}, status: {status}, total"));

        let text = damage(NEW, "manifest missing").unwrap().unwrap().to_string();
        assert_eq!(text, format!("pgBackRest found damaged files: {NEW} (manifest missing)"));
        assert_eq!(damage("20270106-000000F", "manifest missing").unwrap(), None);
        assert_eq!(damage(NEW, "valid").unwrap(), None);
    }

    #[test]
    fn negative_report_without_files_is_an_error() {
        let error = parse_output("", "error", "No usable backup.info file").unwrap_err();
        assert!(error.to_string().contains("No usable backup.info file"), "{error}");
    }
}
