//! Sends a source's rows to the coordinator, in segments of one streaming request each.
//!
//! The coordinator commits a request's rows out of order, so only the end of a request proves that
//! all earlier rows are done. Each segment therefore ends with a checkpoint.

use super::checkpoint::CheckpointFile;
use super::reader::{CHUNK_BYTES, CHUNK_FLUSH_INTERVAL, ImportInputError};
use super::report::{MAX_LISTED_FAILURES, RejectsFile, Totals, find_problem};
use super::source::{ImportSource, Row};
use super::upload::{upload_to, with_session};
use super::{ImportArgs, progress_bar, run_blocking, stale_passages};
use crate::output::error::CommandError;
use crate::output::{pluralize, print_stderr};
use atoll_client::{Client, Method, path};
use atoll_proto::CollectionSettings;
use atoll_proto::api::entry::{CountResponse, ImportProgress};
use atoll_proto::api::problem::Problem;
use bytes::Bytes;
use indicatif::ProgressBar;
use serde::Serialize;
use std::time::Instant;

/// Segments grow with the rows so far, so that the first checkpoint is early and a large import
/// rarely waits for the end of a request.
const MIN_SEGMENT_ROWS: u64 = 10_000;
const MAX_SEGMENT_ROWS: u64 = 200_000;
/// A segment also ends once the lines that it keeps in memory have this size.
const MAX_RETAINED_BYTES: usize = 128 * 1024 * 1024;

/// The result of an import, as `--json` prints it.
#[derive(Default, Serialize)]
pub(super) struct Outcome {
    #[serde(flatten)]
    pub(super) totals: Totals,
    /// Always true, as in the last line of the API's response.
    done: bool,
    /// The number of rows that an earlier run had written.
    pub(super) resumed: u64,
    /// Like [`Totals::entries_before`], after the import.
    pub(super) entries_after: Option<u64>,
    session: Option<String>,
    /// The error with which the coordinator stopped the import, if any.
    pub(super) problem: Option<Problem>,
}

struct Transfer<'a> {
    client: &'a Client,
    import_path: String,
    settings: &'a CollectionSettings,
    rejects: Option<RejectsFile>,
    checkpoint: Option<CheckpointFile>,
    outcome: Outcome,
}

/// Imports the source, starting at its checkpoint if it has a valid one.
///
/// # Errors
///
/// Fails if the source cannot be read or a request fails. Rejected rows and an import that the
/// coordinator stops are reported in the returned value instead.
pub(super) async fn run(
    args: &ImportArgs,
    client: &Client,
    settings: &CollectionSettings,
    mut source: ImportSource,
) -> Result<Outcome, CommandError> {
    let checkpoint = CheckpointFile::locate(args, &source.info.files, client);
    let saved = match &checkpoint {
        Some(file) if !args.restart => file.load(client, args.rejects.as_deref()).await,
        Some(_) | None => None,
    };

    let (mut totals, rejects_bytes) = saved.map(|saved| (saved.totals, saved.rejects_bytes)).unwrap_or_default();
    if totals.source_rows > 0 {
        let rows = pluralize(totals.source_rows, "row");
        print_stderr(format_args!("resuming after {rows}; to import them again, pass --restart"));
        source.resume_after(totals.source_rows);
    } else {
        checkpoint.iter().for_each(CheckpointFile::remove);
        totals.entries_before = count_entries(args, client, None).await;
    }

    let rejects = args.rejects.as_deref().map(|path| RejectsFile::open(path, source.info.unit, rejects_bytes));
    let mut transfer = Transfer {
        client,
        import_path: path::collection(&args.collection.collection, "/import"),
        settings,
        rejects: rejects.transpose()?,
        checkpoint,
        outcome: Outcome { done: true, resumed: totals.written, totals, ..Outcome::default() },
    };

    // The coordinator aborts an idle request, so skip rows before the first one starts.
    let source = run_blocking(move || Ok(source.seek().map(|()| source)?)).await?;
    let bar = progress_bar(source.info.rows).with_position(transfer.outcome.totals.source_rows);
    let documents = source.info.documents.clone();
    let result = transfer.send_all(source, &bar).await;
    bar.finish_and_clear();

    let mut outcome = transfer.outcome;
    if result.is_err() && outcome.totals.source_rows > 0 {
        let rows = pluralize(outcome.totals.source_rows, "row");
        print_stderr(format_args!("{rows} were completed before the request that failed"));
    }
    result?;

    if outcome.problem.is_none() {
        if let Some(documents) = documents.filter(|_| args.reads_all_rows()) {
            outcome.totals.deleted = stale_passages::delete(args, client, &documents).await?;
        }

        transfer.checkpoint.iter().for_each(CheckpointFile::remove);
        outcome.entries_after = count_entries(args, client, outcome.session.as_deref()).await;
    }

    Ok(outcome)
}

/// Counts the entries of `--namespace`, or else of the collection. Returns `None` if the request
/// fails.
async fn count_entries(args: &ImportArgs, client: &Client, session: Option<&str>) -> Option<u64> {
    let request = client.request(Method::POST, &path::collection(&args.collection.collection, "/entries/count"));
    let request = request.json(&serde_json::json!({ "namespace": args.mapping.namespace }));

    let response = with_session(request, session).send().await.ok()?;
    response.json::<CountResponse>().ok().map(|response| response.count)
}

impl Transfer<'_> {
    async fn send_all(&mut self, mut source: ImportSource, bar: &ProgressBar) -> Result<(), CommandError> {
        loop {
            let start = self.outcome.totals.source_rows;
            let max_rows = start.clamp(MIN_SEGMENT_ROWS, MAX_SEGMENT_ROWS);
            let segment = Segment::new(source, self.settings.clone(), self.rejects.is_some(), max_rows);
            let on_progress = |line: &ImportProgress| bar.set_position(start + line.written + line.failed);

            let session = self.outcome.session.as_deref();
            let written = self.outcome.totals.written;
            let (progress, segment) =
                upload_to(self.client, &self.import_path, session, written, segment, Segment::next_chunk, on_progress)
                    .await?;

            self.outcome.totals.written += progress.written;
            self.outcome.totals.failed += progress.failed;
            self.outcome.session = progress.session.clone().or(self.outcome.session.take());
            if progress.problem.is_some() {
                self.outcome.problem = progress.problem;
                return Ok(());
            }

            let segment = segment.ok_or_else(|| CommandError::Failed("the source's reader stopped".to_owned()))?;
            self.record_rejections(&segment, progress).await?;
            self.outcome.totals.source_rows += segment.rows_read();
            if segment.at_end {
                return Ok(());
            }

            if let Some(checkpoint) = &self.checkpoint {
                let rejects_bytes = self.rejects.as_ref().map_or(0, |rejects| rejects.len_bytes);
                let session = self.outcome.session.as_deref();
                let totals = self.outcome.totals.clone();
                checkpoint.save(self.client, session, &segment.last_line, totals, rejects_bytes).await;
            }
            source = segment.source;
        }
    }

    /// Records the rows that the CLI or the coordinator rejected, in the source's order, and
    /// counts the other rows that have no vector.
    async fn record_rejections(&mut self, segment: &Segment, progress: ImportProgress) -> Result<(), CommandError> {
        let failed = progress.failed as usize;
        let written = progress.written;
        let last_listed = progress.first_failures.iter().flatten().map(|failure| failure.line as usize).max();
        let mut rejected = match_failures(&segment.sent, progress);
        if self.rejects.is_some() && rejected.len() < failed {
            debug_assert!(segment.saves_rejects, "rows can be sent again only if the segment has kept their lines");

            // Only the coordinator can check the API key's grant. Send the remaining rows again,
            // in requests so small that it lists every rejection.
            let rest = segment.sent.get(last_listed.unwrap_or(0)..).unwrap_or_default();
            for rows in rest.chunks(MAX_LISTED_FAILURES) {
                rejected.extend(match_failures(rows, self.resend(rows).await?));
            }
        }

        let sent_without_vector = segment.sent.iter().filter(|row| row.has_null_vector).count();
        let rejected_without_vector = rejected.iter().filter(|(row, _)| row.has_null_vector).count();
        let without_vector = sent_without_vector - rejected_without_vector;
        // Without `--rejects`, some rows that the API key may not write can be unlisted.
        self.outcome.totals.without_vector += written.min(without_vector as u64);

        rejected.extend(segment.rejected.iter().map(|(row, problem)| (row, problem.clone())));
        rejected.sort_by_key(|(row, _)| row.index);
        self.outcome.totals.failed += segment.rejected.len() as u64;
        for (row, problem) in rejected {
            if let Some(rejects) = &mut self.rejects {
                rejects.append(row, &problem)?;
            }
            self.outcome.totals.list_failure(row, problem);
        }

        Ok(())
    }

    async fn resend(&self, rows: &[Row]) -> Result<ImportProgress, CommandError> {
        let lines: Vec<&[u8]> = rows.iter().map(|row| row.line.as_slice()).collect();
        let body = Some(Bytes::from(lines.join(&b'\n')));
        let take = |body: &mut Option<Bytes>| Ok::<_, ImportInputError>(body.take());

        let (progress, _) =
            upload_to(self.client, &self.import_path, None, self.outcome.totals.written, body, take, |_| {}).await?;
        match &progress.problem {
            Some(problem) => Err(CommandError::Failed(format!("the import ended early: {problem}; run it again"))),
            None => Ok(progress),
        }
    }
}

/// Pairs the failures of a request with the rows that it sent.
fn match_failures(sent: &[Row], progress: ImportProgress) -> Vec<(&Row, Problem)> {
    let mut matched = Vec::new();
    for failure in progress.first_failures.into_iter().flatten() {
        let index = (failure.line as usize).checked_sub(1);
        if let Some(row) = index.and_then(|index| sent.get(index)) {
            matched.push((row, failure.problem));
        }
    }

    matched
}

/// The rows of one request.
struct Segment {
    source: ImportSource,
    settings: CollectionSettings,
    /// Set with `--rejects`. The coordinator lists only a few rejected rows per request, so the
    /// CLI then validates all rows itself, and `sent` keeps their lines.
    saves_rejects: bool,
    max_rows: u64,
    sent: Vec<Row>,
    /// The rows that were rejected without being sent.
    rejected: Vec<(Row, Problem)>,
    retained_bytes: usize,
    /// The last line that was sent.
    last_line: Vec<u8>,
    /// Whether the source has no more rows.
    at_end: bool,
}

impl Segment {
    fn new(source: ImportSource, settings: CollectionSettings, saves_rejects: bool, max_rows: u64) -> Self {
        Self {
            source,
            settings,
            saves_rejects,
            max_rows,
            sent: Vec::new(),
            rejected: Vec::new(),
            retained_bytes: 0,
            last_line: Vec::new(),
            at_end: false,
        }
    }

    fn rows_read(&self) -> u64 {
        (self.sent.len() + self.rejected.len()) as u64
    }

    /// Returns the next chunk of lines, or `None` at the end of the segment. Blocks on I/O.
    fn next_chunk(&mut self) -> Result<Option<Bytes>, ImportInputError> {
        let mut chunk = Vec::new();
        let started = Instant::now();

        while !self.at_end && self.rows_read() < self.max_rows && self.retained_bytes < MAX_RETAINED_BYTES {
            let Some(mut row) = self.source.next_row()? else {
                self.at_end = true;
                break;
            };

            // A row without a vector is validated so that it is counted only if it is imported.
            let settings = (self.saves_rejects || row.has_null_vector).then_some(&self.settings);
            if let Some(problem) = find_problem(&row, settings) {
                self.retained_bytes += row.line.len();
                self.rejected.push((row, problem));
            } else {
                chunk.extend_from_slice(&row.line);
                chunk.push(b'\n');
                self.last_line = if self.saves_rejects { row.line.clone() } else { std::mem::take(&mut row.line) };
                self.retained_bytes += row.line.len();
                self.sent.push(row);
            }

            if chunk.len() >= CHUNK_BYTES || (!chunk.is_empty() && started.elapsed() >= CHUNK_FLUSH_INTERVAL) {
                break;
            }
        }

        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }
}
