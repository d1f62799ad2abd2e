//! Counts the applied rows, records the rejected ones, and formats a follower's status.

use super::row::SourceRow;
use super::target::Applied;
use crate::output::error::CommandError;
use crate::output::{format_bytes, print_stderr, to_single_line};
use atoll_proto::api::entry::EntryId;
use serde::Serialize;
use serde_json::value::RawValue;
use std::fmt;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// At most this many rejected rows are printed per [`REJECTION_WINDOW`].
const MAX_PRINTED_REJECTIONS: u32 = 20;
const REJECTION_WINDOW: Duration = Duration::from_secs(60);

/// The work since the command started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(super) struct Counts {
    /// The number of rows that a copy has read.
    pub(super) copied: u64,
    pub(super) written: u64,
    pub(super) deleted: u64,
    pub(super) rejected: u64,
}

/// The counts, and the destination of rejected rows.
pub(super) struct Progress {
    pub(super) counts: Counts,
    rejects: Option<(PathBuf, File)>,
    window_start: Instant,
    printed_in_window: u32,
}

/// One line of the `--rejects` file, with the fields that a plain import writes.
#[derive(Serialize)]
struct RejectedRow<'a> {
    namespace: Option<&'a str>,
    key: Option<&'a str>,
    reason: &'a str,
    entry: Option<&'a RawValue>,
}

impl Progress {
    /// Opens the file of rejected rows. With `append`, it keeps the rows of earlier runs.
    pub(super) fn new(rejects: Option<&Path>, append: bool) -> Result<Self, CommandError> {
        let open =
            |path: &Path| match File::options().create(true).write(true).append(append).truncate(!append).open(path) {
                Ok(file) => Ok((path.to_owned(), file)),
                Err(source) => Err(CommandError::File { operation: "write", path: path.to_owned(), source }),
            };

        let rejects = rejects.map(open).transpose()?;
        Ok(Self { counts: Counts::default(), rejects, window_start: Instant::now(), printed_in_window: 0 })
    }

    pub(super) fn record(&mut self, applied: &Applied) -> Result<(), CommandError> {
        self.counts.written += applied.written;
        self.counts.deleted += applied.deleted;
        self.counts.rejected += applied.rejected.len() as u64;

        for row in &applied.rejected {
            self.print_rejection(row);
            self.save_rejection(row)?;
        }

        Ok(())
    }

    fn print_rejection(&mut self, row: &SourceRow) {
        if self.window_start.elapsed() > REJECTION_WINDOW {
            self.window_start = Instant::now();
            self.printed_in_window = 0;
        }

        if self.printed_in_window < MAX_PRINTED_REJECTIONS {
            self.printed_in_window += 1;
            let reason = row.rejection.as_deref().unwrap_or_default();
            print_stderr(to_single_line(&format!("rejected {}: {reason}", describe_row(row)), None));
        }
    }

    fn save_rejection(&mut self, row: &SourceRow) -> Result<(), CommandError> {
        let Some((path, file)) = &mut self.rejects else { return Ok(()) };
        let id = row.name.id.as_ref();
        let record = RejectedRow {
            namespace: id.map(|id| id.namespace.as_str()),
            key: id.map(|id| id.key.as_str()),
            reason: row.rejection.as_deref().unwrap_or_default(),
            entry: serde_json::from_slice(&row.line).ok(),
        };

        let written = file.write_all(format!("{}\n", to_json(&record)).as_bytes());
        written.map_err(|source| CommandError::File { operation: "write", path: path.clone(), source })
    }
}

/// Names a row by its entry, or by its key at the source if it has no valid ID.
pub(super) fn describe_row(row: &SourceRow) -> String {
    match &row.name.id {
        Some(id) => describe_id(id),
        None if row.name.key.is_empty() => "a row".to_owned(),
        None => format!("row ({})", row.name.key.join(", ")),
    }
}

pub(super) fn describe_id(id: &EntryId) -> String {
    format!("{}:{}", id.namespace.as_str(), id.key.as_str())
}

/// Serializes a value that has only string keys.
pub(super) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a value with only string keys serializes")
}

/// A follower's activity, apart from applying changes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    Sweeping,
    Copying,
    Following,
}

/// One status line of a follower.
#[derive(Debug, Serialize)]
pub(super) struct Status {
    pub(super) stage: Stage,
    #[serde(flatten)]
    pub(super) counts: Counts,
    /// The planner's estimate of the table's rows.
    pub(super) estimated_rows: u64,
    /// The longest time from a commit to its acknowledgement since the previous status.
    pub(super) lag_seconds: f64,
    /// The WAL that the follower has not confirmed.
    pub(super) lag_bytes: u64,
    /// The WAL that the source cannot remove because of the slot.
    pub(super) retained_wal_bytes: u64,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { copied, written, deleted, rejected } = self.counts;
        match self.stage {
            Stage::Sweeping => write!(f, "looking for deleted rows")?,
            Stage::Copying if self.estimated_rows > copied => {
                write!(f, "copying ({copied} of about {} rows)", self.estimated_rows)?;
            }
            Stage::Copying => write!(f, "copying ({copied} rows)")?,
            Stage::Following => write!(f, "following")?,
        }

        write!(f, ": {written} written, {deleted} deleted, {rejected} rejected; ")?;
        write!(f, "lag {:.1} s ({}); ", self.lag_seconds, format_bytes(self.lag_bytes))?;
        write!(f, "the slot retains {} of WAL", format_bytes(self.retained_wal_bytes))
    }
}
