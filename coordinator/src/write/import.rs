//! Streaming import: NDJSON in, progress out, bounded memory.
//!
//! Lines are checked one by one; a line that is not valid, or of a namespace that the key is not for, is counted and left out.
//! Good rows gather for their shard until a batch
//! is full, then go there by COPY while reading continues, a few batches at a time: when all hands are busy, reading waits, and
//! with it the client. Only committed rows are counted as written, so an import that was cut off may be sent again as a whole.

use super::batch::row;
use super::check::{self, Parts};
use super::commits::{Commits, Committed, Ids};
use super::lines::{Line, Lines};
use super::loading::Loading;
use super::{PartTerms, SessionLog, Writer, with_retries};
use crate::error::{RequestError, fault_in_short};
use crate::next_primary::Turn;
use crate::parsed::parsed_bytes;
use crate::targets::{Place, Target};
use crate::workers::write::{Past, WriteRow};
use crate::workers::{ShardError, copy};
use atoll_core::access::Grant;
use atoll_core::freshness::{MarkSet, SessionToken};
use atoll_proto::backup::{SavedEntry, Written};
use atoll_proto::entry::{EntryId, ImportFailure, NewEntry};
use atoll_proto::problem::{FieldError, Problem, ProblemCode};
use atoll_proto::{CollectionName, ShardId};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::pin::pin;
use std::time::{Duration, SystemTime};
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

/// Most failures that the last line of the answer names.
const FAILURES_NAMED: usize = 20;
/// Characters that are told of why a line can't be read.
const REASON_CHARS: usize = 200;
/// Longest that one batch may take; a worker that restarts in the meantime is tried again.
pub(super) const BATCH_TIME: Duration = Duration::from_secs(300);
/// Longest to wait for a worker that can't be reached, from the first failure on.
const PATIENCE: Duration = Duration::from_secs(30);
/// A batch whose rows take so many times `batch_bytes` is full, whatever their text.
const ORDINARY_GROWTH: usize = 4;
/// Bytes that wait in batches which are not full yet, as lines take them once they are parsed. Beyond that the largest goes as it is: shards may
/// be many. A line that would take more by itself is refused.
const OPEN_BYTES_MAX: usize = 64 * 1024 * 1024;

/// What the lines of an import are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinesOf {
    /// Entries to write ([`NewEntry`]).
    Now,
    /// Entries to restore ([`SavedEntry`]).
    ABackup,
}

/// How much an import may do at once.
#[derive(Debug, Clone, Copy)]
pub struct ImportSettings {
    /// Rows of a batch.
    pub batch_rows: usize,
    /// Bytes of NDJSON of a batch.
    pub batch_bytes: usize,
    /// Batches under way at once.
    pub parallel: usize,
    /// Longest line, in bytes.
    pub line_bytes: usize,
}

/// How far an import is.
#[derive(Debug, Clone, Default)]
pub struct ImportState {
    /// Rows committed.
    pub written: u64,
    /// Lines refused.
    pub failed: u64,
    /// The first of them.
    pub first_failures: Vec<ImportFailure>,
    /// Names what was committed, when the import has ended.
    pub session: SessionToken,
}

struct Batch {
    place: Place,
    rows: Vec<WriteRow>,
    ids: Ids,
    /// Of its lines.
    text_bytes: usize,
    /// What they take now that they are parsed.
    bytes: usize,
}

impl Batch {
    fn new(place: Place) -> Self {
        Self { place, rows: Vec::new(), ids: Ids::default(), text_bytes: 0, bytes: 0 }
    }
}

impl Writer {
    /// Imports lines until the stream ends, within the client's `session` and `grant`. Calls `progress` whenever a batch was committed. An error
    /// ends the import; the state then says what had been committed before.
    pub async fn import<E: std::error::Error + Send + Sync + 'static>(
        &self,
        collection: &CollectionName,
        session: SessionToken,
        grant: &Grant,
        lines_of: LinesOf,
        body: impl Stream<Item = Result<Bytes, E>> + Send,
        mut progress: impl FnMut(&ImportState) + Send,
    ) -> (ImportState, Result<(), RequestError>) {
        let mut state = ImportState::default();
        let session = SessionLog::new(session);
        let done = match Target::find(&self.views, collection, grant) {
            Ok(target) => self.import_lines(&target, &session, lines_of, body, &mut state, &mut progress).await,
            Err(error) => Err(error),
        };
        state.session = session.token();
        (state, done)
    }

    async fn import_lines<E: std::error::Error + Send + Sync + 'static>(
        &self,
        target: &Target,
        session: &SessionLog,
        lines_of: LinesOf,
        body: impl Stream<Item = Result<Bytes, E>> + Send,
        state: &mut ImportState,
        progress: &mut (impl FnMut(&ImportState) + Send),
    ) -> Result<(), RequestError> {
        let loading = Loading::begin(&self.load_agents, &self.views, target);
        let mut commits = Commits::new(self.import.parallel, state, progress);
        let read = self.read_lines(target, session, lines_of, loading.as_ref(), body, &mut commits).await;
        let committed = commits.end().await;
        read.and(committed)?;
        if let Some(loading) = loading {
            loading.end().await;
        }
        Ok(())
    }

    /// Reads lines until the stream ends, and lets a batch go whenever one is full.
    async fn read_lines<'a, E: std::error::Error + Send + Sync + 'static>(
        &'a self,
        target: &'a Target,
        session: &'a SessionLog,
        lines_of: LinesOf,
        loading: Option<&'a Loading>,
        body: impl Stream<Item = Result<Bytes, E>> + Send,
        commits: &mut Commits<'a, impl FnMut(&ImportState) + Send>,
    ) -> Result<(), RequestError> {
        let mut body = pin!(body);
        let line_bytes = self.import.line_bytes;
        let mut lines = Lines::new(line_bytes);
        let mut line_number = 0;
        let mut open: BTreeMap<ShardId, Batch> = BTreeMap::new();
        let mut open_bytes = 0;
        let mut ended = false;
        while !ended {
            let more = loop {
                // What is being committed goes on while the sender thinks: else its deadline would pass meanwhile.
                tokio::select! {
                    more = body.next() => break more,
                    committed = commits.next() => committed?,
                }
            };
            match more {
                Some(Ok(bytes)) => lines.push(&bytes),
                Some(Err(_)) => return Err(RequestError::invalid("", "the body broke off, or can't be decompressed")),
                None => ended = true,
            }
            // A few kilobytes may unpack to millions of lines, or to one without end, of which nothing is waited for: others have their turn.
            consume_budget().await;
            while let Some(line) = lines.next(ended) {
                consume_budget().await;
                line_number += 1;
                let Line::Whole(line) = line else {
                    let detail = format!("the line is longer than {line_bytes} bytes");
                    note(commits.state, line_number, Problem::invalid("", detail));
                    continue;
                };
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }
                let bytes = parsed_bytes(&line);
                if bytes > OPEN_BYTES_MAX {
                    let detail = "the line has too many values";
                    note(commits.state, line_number, Problem::invalid("", detail));
                    continue;
                }
                let (entry, past) = match parse(target, lines_of, &line) {
                    Ok(parsed) => parsed,
                    Err(problem) => {
                        note(commits.state, line_number, *problem);
                        continue;
                    }
                };
                let route = target.route(&entry.namespace)?;
                let shard = route.shard;
                let batch = open.entry(shard).or_insert_with(|| Batch::new(target.place(&self.workers, route)));
                commits.note(&mut batch.ids, &entry);
                batch.text_bytes += line.len();
                batch.bytes += bytes;
                open_bytes += bytes;
                batch.rows.push(WriteRow { past, ..row(entry) });
                let full = batch.rows.len() >= self.import.batch_rows
                    || batch.text_bytes.max(batch.bytes / ORDINARY_GROWTH) >= self.import.batch_bytes;
                let due = match open_bytes > OPEN_BYTES_MAX {
                    true => open.iter().max_by_key(|(_, batch)| batch.bytes).map(|(largest, _)| *largest),
                    false => full.then_some(shard),
                };
                if let Some(batch) = due.and_then(|shard| open.remove(&shard)) {
                    open_bytes -= batch.bytes;
                    let Batch { place, rows, ids, .. } = batch;
                    commits.begin(ids, self.commit(target, session, loading, place, rows)).await?;
                }
            }
        }
        for Batch { place, rows, ids, .. } in open.into_values() {
            commits.begin(ids, self.commit(target, session, loading, place, rows)).await?;
        }
        Ok(())
    }

    /// Writes a batch, again while its worker can't be reached. It has a name, under which it is written once however often it is sent.
    async fn commit(
        &self,
        target: &Target,
        session: &SessionLog,
        loading: Option<&Loading>,
        mut place: Place,
        rows: Vec<WriteRow>,
    ) -> Result<Committed, RequestError> {
        if let Some(loading) = loading {
            loading.may_go_on(target.table_of(&place.route)).await;
        }
        // The import may have outlasted the view that it began with, and the collection's settings of then.
        let before = target;
        let target = &mut before.still(&self.views)?;
        let copies = self.take_turn(target, Instant::now() + BATCH_TIME).await?;
        // Others may have had the turn for long.
        before.still(&self.views)?;
        place = match &copies {
            Some(copies) => copies.first().clone(),
            None => self.latest(place),
        };
        let batch = format!("{:032x}", rand::random::<u128>());
        let (mut gives_up_at, mut doubt) = (None, None);
        let changed = loop {
            let (rows, batch) = (&rows, &batch);
            let touched = MarkSet::of_write(&target.name, rows.iter().map(|row| row.namespace.as_str()));
            let write = |place: Place| async move {
                copy::import(&place.pool, &place.table, rows, batch, Instant::now() + BATCH_TIME).await
            };
            let turn = &Turn::default();
            let terms = PartTerms { session, turn, deadline: Instant::now() + BATCH_TIME, once: true };
            match with_retries(self, terms, touched, &place, write).await {
                Ok(changed) => break changed,
                Err(
                    error @ (ShardError::Unreachable { .. }
                    | ShardError::Broken { .. }
                    | ShardError::InDoubt { .. }
                    | ShardError::Superseded { .. }
                    | ShardError::Overloaded { .. }
                    | ShardError::Fenced { .. }
                    | ShardError::Stale { .. }),
                ) if Instant::now() < *gives_up_at.get_or_insert_with(|| Instant::now() + PATIENCE) => {
                    doubt = doubt.or_else(|| error.outcome_unknown().then_some(error));
                    tokio::time::sleep(Duration::from_millis(250)).await;
                    before.still(&self.views)?;
                    place = self.latest(place);
                }
                // What was sent before may have happened, whatever has become of it since.
                Err(error) => return Err(place.write_error(doubt.unwrap_or(error))),
            }
        };
        if let Some(loading) = loading {
            loading.committed(target.table_of(&place.route), &rows, changed);
        }
        let spread = match copies {
            Some(copies) => {
                let ids: Vec<EntryId> = rows.iter().filter_map(WriteRow::id).collect();
                copies.spread(&ids, Instant::now() + BATCH_TIME).await
            }
            None => Ok(()),
        };
        Ok((rows.len() as u64, spread))
    }
}

/// Checks a line. What is restored brings its past.
fn parse(target: &Target, lines_of: LinesOf, line: &[u8]) -> Result<(NewEntry, Option<Past>), Box<Problem>> {
    let (entry, past) = match lines_of {
        LinesOf::Now => (object::<NewEntry>(line)?, None),
        LinesOf::ABackup => {
            let SavedEntry { entry, written } = object(line)?;
            (entry, Some(past(&written)?))
        }
    };
    target.permit_each(std::iter::once(&entry.namespace)).map_err(|error| Box::new(error.problem()))?;
    let mut errors: Vec<FieldError> = Vec::new();
    let parts = Parts {
        value: entry.value.as_deref(),
        metadata: past.is_none().then_some(&entry.metadata),
        tags: Some(&entry.tags),
        vector: entry.vector.as_ref(),
    };
    // What is restored had its names before, and a backup has to come back whole. The server may write stored numbers with more digits than
    // they came with.
    match &past {
        None => check::names(&entry.namespace, &entry.key, "", &mut errors),
        Some(_) => check::texts(&entry.metadata, "", &mut errors),
    }
    check::entry(&parts, &target.collection.settings, "", &mut errors);
    if target.collection.settings.dimensions.is_some() && entry.vector.is_none() {
        let detail = "an imported entry needs its vector".to_owned();
        errors.push(FieldError { pointer: "/vector".to_owned(), detail });
    }
    match errors.into_iter().next() {
        Some(FieldError { pointer, detail }) => Err(Box::new(Problem::invalid(pointer, detail))),
        None => Ok((entry, past)),
    }
}

fn object<T: DeserializeOwned>(line: &[u8]) -> Result<T, Box<Problem>> {
    serde_json::from_slice(line).map_err(|error| match error.is_data() {
        true => Box::new(Problem::invalid("", reason(&error))),
        false => Box::new(Problem::new(ProblemCode::MalformedJson, reason(&error))),
    })
}

fn reason(error: &impl Display) -> String {
    fault_in_short(error, REASON_CHARS / 2, REASON_CHARS / 2)
}

fn past(written: &Written) -> Result<Past, Box<Problem>> {
    let time = |field: &str, text: &str| match text.parse::<Timestamp>() {
        Ok(time) => Ok(SystemTime::from(time)),
        Err(error) => Err(Box::new(Problem::invalid(format!("/written/{field}"), reason(&error)))),
    };
    if written.version < 1 {
        return Err(Box::new(Problem::invalid("/written/version", "versions begin with 1")));
    }
    Ok(Past {
        version: written.version,
        created_at: time("created_at", &written.created_at)?,
        updated_at: time("updated_at", &written.updated_at)?,
        expires_at: written.expires_at.as_deref().map(|text| time("expires_at", text)).transpose()?,
    })
}

fn note(state: &mut ImportState, line: u64, problem: Problem) {
    state.failed += 1;
    if state.first_failures.len() < FAILURES_NAMED {
        state.first_failures.push(ImportFailure { line, problem });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::catalog::testing;
    use atoll_core::routing::RoutingTable;
    use std::sync::Arc;

    #[test]
    fn metadata_that_grew_when_it_was_stored_is_restored() {
        let catalog = testing::two_groups(&["w1", "w2"]);
        let mut collection = catalog.collections.values().next().unwrap().clone();
        collection.settings.dimensions = None;
        let view = Arc::new(RoutingTable::new(Arc::new(catalog), None));
        let name = collection.name.clone();
        let target = Target { view, name, collection: Arc::new(collection), grant: Grant::everything() };
        let entry = |number: &str| {
            let numbers = [number].repeat(10_000).join(",");
            format!(r#"{{"namespace":"n","key":"k","metadata":{{"a":[{numbers}]}}}}"#)
        };
        assert!(parse(&target, LinesOf::Now, entry("1e18").as_bytes()).is_ok());
        let stored = entry("1000000000000000000");
        assert!(parse(&target, LinesOf::Now, stored.as_bytes()).is_err());
        let written = r#"{"version":1,"created_at":"2026-01-02T03:04:05Z","updated_at":"2026-01-02T03:04:05Z"}"#;
        let line = format!(r#"{{"entry":{stored},"written":{written}}}"#);
        assert!(parse(&target, LinesOf::ABackup, line.as_bytes()).is_ok());
    }

    #[test]
    fn a_failure_does_not_repeat_all_that_was_sent() {
        let line = format!(r#"{{"namespace":"n","key":"k","tags":"{}"}}"#, "ä".repeat(35_000));
        let detail = object::<NewEntry>(line.as_bytes()).unwrap_err().detail;
        assert_eq!(detail.chars().count(), REASON_CHARS + 1, "{detail}");
        assert!(detail.starts_with("invalid type: string \"ä"), "{detail}");
        assert!(detail.contains("ä\", expected a sequence"), "{detail}");
    }
}
