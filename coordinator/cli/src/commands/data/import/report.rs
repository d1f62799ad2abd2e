//! Counts an import's rows, and records the rejected ones.

use super::field::to_cell;
use super::files::is_regular_file;
use super::format_rejection;
use super::source::Row;
use super::table::Cells;
use crate::output::error::CommandError;
use crate::output::{pluralize, print_stderr, to_single_line};
use atoll_coordinator::write::check_import_line;
use atoll_proto::api::problem::Problem;
use atoll_proto::types::limits::MAX_IMPORT_LINE_BYTES;
use atoll_proto::{CollectionSettings, Namespace};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The number of rejected rows that the CLI prints, and that a coordinator lists per request.
pub(super) const MAX_LISTED_FAILURES: usize = 20;

/// The outcome of the rows so far, including those of an earlier run that was resumed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Totals {
    /// The number of rows that were read from the source.
    pub(super) source_rows: u64,
    /// The number of committed rows. In a dry run, the number of valid rows.
    pub(super) written: u64,
    /// The number of `written` rows whose vector is null.
    pub(super) without_vector: u64,
    pub(super) failed: u64,
    /// The first rejected rows, by their position in the source.
    pub(super) first_failures: Vec<Rejection>,
    /// The number of passages of an earlier import that were deleted.
    pub(super) deleted: u64,
    /// The number of entries in `--namespace`, or else in the collection, before the import. `None`
    /// if counting failed.
    pub(super) entries_before: Option<u64>,
}

/// A rejected row.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Rejection {
    /// The row's file, if the source has several or is documents.
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    /// The row's line or row number.
    line: u64,
    problem: Problem,
}

impl Totals {
    /// Keeps a rejection for the summary if it is among the first. Does not count it.
    pub(super) fn list_failure(&mut self, row: &Row, problem: Problem) {
        if self.first_failures.len() < MAX_LISTED_FAILURES {
            let file = row.file.as_deref().map(str::to_owned);
            self.first_failures.push(Rejection { file, line: row.position, problem });
        }
    }

    /// Returns a suffix for the count of `written` rows, which is empty if all have a vector.
    pub(super) fn vector_note(&self) -> String {
        match self.without_vector {
            0 => String::new(),
            rows => format!(" ({rows} without a vector)"),
        }
    }

    /// Compares the counts of the source and of `namespace`, or else of the collection.
    pub(super) fn compare(&self, namespace: Option<&Namespace>, entries_after: Option<u64>) -> String {
        let Self { written, failed, deleted, .. } = *self;
        let rows = pluralize(self.source_rows, "row");
        let mut source = format!("source: {rows}, {written} imported{}, {failed} rejected", self.vector_note());
        if deleted > 0 {
            source.push_str(&format!("; {} deleted", pluralize(deleted, "outdated passage")));
        }
        let scope = namespace.map_or_else(|| "collection".to_owned(), |namespace| format!("namespace {namespace}"));

        let (Some(before), Some(after)) = (self.entries_before, entries_after) else {
            return format!("{source}\n{scope}: not counted, because the count timed out or was not permitted");
        };

        let note = match (after + deleted).checked_sub(before).and_then(|added| written.checked_sub(added)) {
            Some(0) => String::new(),
            Some(rows) => format!("; {} replaced an entry with the same namespace and key", pluralize(rows, "row")),
            None => "; other writes or expiry changed the count meanwhile".to_owned(),
        };
        format!("{source}\n{scope}: {before} entries before, {after} now{note}")
    }

    /// Prints the first rejected rows. `unit` is the unit of their positions.
    pub(super) fn print_failures(&self, unit: &str) {
        for Rejection { file, line, problem } in &self.first_failures {
            let file = file.as_ref().map_or_else(String::new, |file| format!("{}: ", to_single_line(file, None)));
            print_stderr(format_args!("{file}{unit} {line}: {}", format_rejection(problem)));
            for error in problem.errors.iter().filter(|error| error.detail != problem.detail) {
                print_stderr(to_single_line(&format!("  {}: {}", error.pointer, error.detail), None));
            }
        }

        let unlisted = self.failed.saturating_sub(self.first_failures.len() as u64);
        if unlisted > 0 {
            print_stderr(format_args!("… and {unlisted} more"));
        }
    }

    /// Fails with the next step if any row was rejected.
    pub(super) fn require_no_failures(&self, rejects: Option<&Path>) -> Result<(), CommandError> {
        if self.failed == 0 {
            return Ok(());
        }

        let mut message = format!("{} failed; ", pluralize(self.failed, "row"));
        match rejects {
            Some(path) => message.push_str(&format!("see {}", path.display())),
            None => message.push_str("to save all rejected rows, pass --rejects FILE"),
        }

        Err(CommandError::Failed(message))
    }
}

/// Returns the reason to reject a row without sending it. Without `settings`, only a malformed row
/// is rejected.
pub(super) fn find_problem(row: &Row, settings: Option<&CollectionSettings>) -> Option<Problem> {
    if let Some(error) = &row.error {
        return Some(Problem::invalid("", error.as_str()));
    }
    if row.line.len() > MAX_IMPORT_LINE_BYTES {
        return Some(Problem::invalid("", format!("the line is longer than {MAX_IMPORT_LINE_BYTES} bytes")));
    }

    check_import_line(settings?, &row.line).err().map(|problem| *problem)
}

/// The file of `--rejects`, with one JSON object per rejected row.
pub(super) struct RejectsFile {
    file: File,
    path: PathBuf,
    /// The name of the field with a row's position.
    unit: &'static str,
    pub(super) len_bytes: u64,
}

impl RejectsFile {
    /// Opens the file, and keeps only its first `len_bytes`, which an earlier run wrote.
    pub(super) fn open(path: &Path, unit: &'static str, len_bytes: u64) -> Result<Self, CommandError> {
        let open = || -> io::Result<File> {
            let file = File::options().append(true).create(true).open(path)?;
            if is_regular_file(path) {
                file.set_len(len_bytes)?;
            }
            Ok(file)
        };

        let file = open().map_err(|source| CommandError::File { operation: "write", path: path.to_owned(), source })?;
        Ok(Self { file, path: path.to_owned(), unit, len_bytes })
    }

    /// Appends a row with its namespace, key and reason.
    pub(super) fn append(&mut self, row: &Row, problem: &Problem) -> Result<(), CommandError> {
        let entry = serde_json::from_slice::<Cells>(&row.line).ok();
        let mut record = Cells::new();
        for name in ["namespace", "key"] {
            record.insert(name.to_owned(), to_cell(&entry.as_ref().and_then(|entry| entry.get(name))));
        }
        record.extend(row.file.as_deref().map(|file| ("file".to_owned(), to_cell(file))));
        record.insert(self.unit.to_owned(), to_cell(&row.position));
        record.insert("reason".to_owned(), to_cell(&format_rejection(problem)));
        let entry = entry.map_or_else(|| to_cell(&String::from_utf8_lossy(&row.line)), |entry| to_cell(&entry));
        record.insert("entry".to_owned(), entry);

        let line = format!("{}\n", to_cell(&record));
        self.len_bytes += line.len() as u64;
        let written = self.file.write_all(line.as_bytes());
        written.map_err(|source| CommandError::File { operation: "write", path: self.path.clone(), source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_explains_a_difference() {
        let totals = Totals { source_rows: 5, written: 4, failed: 1, entries_before: Some(10), ..Totals::default() };
        assert!(totals.compare(None, Some(14)).ends_with("10 entries before, 14 now"));
        assert!(totals.compare(None, Some(11)).contains("3 rows replaced"));
        assert!(totals.compare(None, Some(9)).contains("other writes"));
        assert!(totals.compare(None, None).contains("not counted"));
    }
}
