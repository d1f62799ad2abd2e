//! Streaming NDJSON import in bounded memory.
//!
//! Invalid or unauthorized lines, those for a full namespace, and those whose text the embedder
//! rejects, are counted and skipped. Valid rows are buffered per shard, and each full batch is written
//! with `COPY` while reading continues. When too many batches are in flight or memory is scarce, reading
//! pauses, which applies backpressure to the client. A batch stays in flight until the shard's index
//! has its rows, for up to 10 s.
//!
//! Only confirmed rows count as written, and they need not be a prefix of the input. An interrupted
//! import can be resent in full, which overwrites later writes to its entries.
//!
//! A line passes through `lines`, `memory`, `parse`, `batch` and `commit_pipeline`, in this order.

mod batch;
mod commit_pipeline;
mod lines;
mod memory;
mod normalize;
mod parse;

pub use parse::check_import_line;

use super::backpressure::throttle_import;
use super::capacity::CapacityChecker;
use super::embed::{RejectedText, RowEmbedder};
use super::json_size::estimate_parsed_bytes;
use super::memory::vector_bytes;
use super::options::ShardWriteOptions;
use super::parts::{Part, PartOutcome, WriteItems, select};
use super::reference::ReferenceWriter;
use super::shard::ShardWriter;
use super::{WriteSession, Writer, merge_errors};
use crate::agents::AgentClient;
use crate::embedding::{EmbedLimit, EmbedderWait};
use crate::routing::error::RequestError;
use crate::routing::failover_retry::WaitPermit;
use crate::routing::json_input;
use crate::routing::scope::{CollectionScope, RoutingWatch, ShardTarget};
use atoll_core::consistency::SessionToken;
use atoll_core::routing::retry::WriteKind;
use atoll_fairness::ImportThrottle;
use atoll_fairness::memory::{LARGE_REQUEST_BYTES, Reservation, outside_worker_thread};
use atoll_postgres::pool::ShardError;
use atoll_postgres::sql::copy;
use atoll_postgres::sql::idempotency::IdempotentOutcome;
use atoll_postgres::sql::write::WriteRow;
use atoll_proto::api::entry::{EntryId, ImportFailure};
use atoll_proto::api::problem::Problem;
use atoll_proto::types::limits::MAX_IMPORT_LINE_BYTES;
use batch::{ImportBatch, MAX_BUFFERED_BYTES, OpenBatches};
use bytes::Bytes;
use commit_pipeline::{CommitOutcome, CommitPipeline};
use futures::{Stream, StreamExt};
use lines::{InputLine, LineSplitter};
use memory::reserve_line;
use parse::{ParsedLine, parse_line};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::Instant;

/// Maximum number of rejected lines that the import's final report describes.
const MAX_REPORTED_FAILURES: usize = 20;
/// Timeout for one attempt to write a batch.
pub(super) const BATCH_TIMEOUT: Duration = Duration::from_mins(5);
/// A batch is retried for this long after its first transient failure, which covers a worker
/// restart.
const WORKER_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The type of an import's lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportFormat {
    /// Entries to write (`NewEntry`).
    Entries,
    /// Entries to restore with their versions and timestamps (`BackupEntry`).
    Backup,
}

/// The progress of an import.
#[derive(Debug, Clone, Default)]
pub struct ImportState {
    /// The number of committed rows.
    pub written: u64,
    /// The number of rejected lines.
    pub failed: u64,
    /// Details of the first rejected lines.
    pub first_failures: Vec<ImportFailure>,
    /// The read-your-writes token for all committed rows. Set when the import ends.
    pub session: SessionToken,
}

impl ImportState {
    /// Counts a rejected line. The embedder's rejections arrive out of order.
    fn record_failure(&mut self, line: u64, problem: Problem) {
        self.failed += 1;

        let position = self.first_failures.partition_point(|failure| failure.line < line);
        self.first_failures.insert(position, ImportFailure { line, problem });
        self.first_failures.truncate(MAX_REPORTED_FAILURES);
    }
}

/// The state that all batches of one import share.
#[derive(Clone, Copy)]
struct ImportContext<'a> {
    /// The collection as it was when the import started.
    scope: &'a CollectionScope,
    session: &'a WriteSession,
    embedder_wait: &'a EmbedderWait,
}

/// Executes imports, and restores of backups.
pub struct Importer {
    /// Limits the number of batches in flight.
    throttle: Arc<ImportThrottle>,
    routing_watch: RoutingWatch,
    embedder: RowEmbedder,
    agents: AgentClient,
    capacity: CapacityChecker,
    references: ReferenceWriter,
    shards: ShardWriter,
}

impl Importer {
    /// Creates an importer that shares the caches, locks and wait permits of `writer`.
    pub fn new(writer: &Writer, throttle: Arc<ImportThrottle>) -> Self {
        Self {
            throttle,
            routing_watch: writer.routing_watch.clone(),
            embedder: writer.embedder.clone(),
            agents: writer.agents.clone(),
            capacity: writer.capacity.clone(),
            references: writer.references.clone(),
            shards: writer.shards.clone(),
        }
    }

    /// Imports lines until the stream ends, and calls `on_progress` after each committed batch.
    /// `embedder_wait` shows when the import is waiting for its embedder.
    ///
    /// An error other than an invalid line ends the import. The returned state then reports what
    /// was committed.
    pub async fn import<E: std::error::Error + Send + Sync + 'static>(
        &self,
        scope: &CollectionScope,
        session: SessionToken,
        format: ImportFormat,
        body: impl Stream<Item = Result<Bytes, E>> + Send,
        embedder_wait: &EmbedderWait,
        mut on_progress: impl FnMut(&ImportState) + Send,
    ) -> (ImportState, Result<(), RequestError>) {
        let mut state = ImportState::default();
        let session = WriteSession::new(session);

        let context = ImportContext { scope, session: &session, embedder_wait };
        let result = self.import_lines(context, format, body, &mut state, &mut on_progress).await;

        state.session = session.token();
        (state, result)
    }

    async fn import_lines<E: std::error::Error + Send + Sync + 'static>(
        &self,
        context: ImportContext<'_>,
        format: ImportFormat,
        body: impl Stream<Item = Result<Bytes, E>> + Send,
        state: &mut ImportState,
        on_progress: &mut (impl FnMut(&ImportState) + Send),
    ) -> Result<(), RequestError> {
        let mut pipeline = CommitPipeline::new(&self.throttle, state, on_progress);
        let read = self.read_lines(context, format, body, &mut pipeline).await;
        pipeline.drain(read).await
    }

    /// Reads lines until the stream ends, and submits each batch when it is full.
    async fn read_lines<'a, E: std::error::Error + Send + Sync + 'static>(
        &'a self,
        context: ImportContext<'a>,
        format: ImportFormat,
        body: impl Stream<Item = Result<Bytes, E>> + Send,
        pipeline: &mut CommitPipeline<'a, impl FnMut(&ImportState) + Send>,
    ) -> Result<(), RequestError> {
        let scope = context.scope;
        let settings = &scope.collection.settings;
        let embedding_bytes = if settings.embedder.is_some() { vector_bytes(settings) } else { 0 };

        let mut body = pin!(body);
        let mut lines = LineSplitter::new(MAX_IMPORT_LINE_BYTES);
        let mut line_number = 0;
        let mut open_batches = OpenBatches::default();
        let mut input_memory = Reservation::default();
        let mut bytes_since_yield = 0;
        let mut is_eof = false;

        while !is_eof {
            let chunk = loop {
                // Keep driving the commits while waiting for the client, or they would miss their
                // deadlines.
                tokio::select! {
                    chunk = body.next() => break chunk,
                    committed = pipeline.wait_for_commit() => committed?,
                }
            };
            match chunk {
                Some(Ok(bytes)) => lines.push(&bytes),
                Some(Err(_)) => {
                    return Err(RequestError::invalid("", "the request body is truncated or cannot be decompressed"));
                }
                None => is_eof = true,
            }
            input_memory.resize(lines.buffered_bytes());

            // An import can outlast changes of the quota and of the shards.
            let latest = scope.refresh_across_reembed(&self.routing_watch)?;

            // Yield to other tasks. A few kilobytes can decompress to millions of lines, or to one
            // endless line, without any await that blocks.
            consume_budget().await;
            while let Some(line) = lines.next_line(is_eof) {
                consume_budget().await;
                line_number += 1;

                let InputLine::Complete(line) = line else {
                    let detail = format!("the line is longer than {MAX_IMPORT_LINE_BYTES} bytes");
                    pipeline.state.record_failure(line_number, Problem::invalid("", detail));
                    continue;
                };
                let line = json_input::strip_bom(&line);
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }

                let memory_bytes = estimate_parsed_bytes(line) + embedding_bytes;
                if memory_bytes > MAX_BUFFERED_BYTES {
                    let detail = "the line has too many values";
                    pipeline.state.record_failure(line_number, Problem::invalid("", detail));
                    continue;
                }

                let line_memory = self.wait_for_memory(context, memory_bytes, &mut open_batches, pipeline).await?;
                bytes_since_yield += memory_bytes;
                if bytes_since_yield >= LARGE_REQUEST_BYTES {
                    bytes_since_yield = 0;
                    yield_now().await;
                }

                let parse = || parse_line(scope, format, line);
                let parsed = if memory_bytes < LARGE_REQUEST_BYTES { parse() } else { outside_worker_thread(parse) };
                let parsed = match parsed.and_then(|parsed| self.check_line_quota(&latest, parsed)) {
                    Ok(parsed) => parsed,
                    Err(problem) => {
                        pipeline.state.record_failure(line_number, *problem);
                        continue;
                    }
                };

                let shard = scope.route(&parsed.entry.namespace, parsed.entry.key.as_str())?.shard;
                let batch = open_batches.by_shard.entry(shard).or_default();
                pipeline.add_entry_id(&mut batch.ids, &parsed.entry);
                batch.line_numbers.push(line_number);
                batch.push(settings, parsed, line, line_memory);
                open_batches.memory_bytes += memory_bytes;

                if let Some(batch) = open_batches.take_due(shard) {
                    self.submit_batch(context, batch, pipeline).await?;
                }
            }
        }

        for batch in open_batches.by_shard.into_values() {
            self.submit_batch(context, batch, pipeline).await?;
        }

        Ok(())
    }

    /// Reserves the memory for one line. While there is none, commits batches to release theirs.
    async fn wait_for_memory<'a>(
        &'a self,
        context: ImportContext<'a>,
        line_bytes: usize,
        open_batches: &mut OpenBatches,
        pipeline: &mut CommitPipeline<'a, impl FnMut(&ImportState) + Send>,
    ) -> Result<Reservation, RequestError> {
        loop {
            let held_bytes = open_batches.memory_bytes + pipeline.in_flight_bytes();
            if let Some(reservation) = reserve_line(line_bytes, held_bytes).await? {
                return Ok(reservation);
            }

            while pipeline.has_free_slot()
                && let Some(batch) = open_batches.take_largest()
            {
                self.submit_batch(context, batch, pipeline).await?;
            }

            debug_assert!(pipeline.in_flight_bytes() > 0, "the wait ends only if a batch is in flight");
            pipeline.wait_for_commit().await?;
        }
    }

    /// Rejects a line whose namespace is full. A restore must reproduce its backup, even of a namespace
    /// that exceeded its quota.
    fn check_line_quota(&self, scope: &CollectionScope, line: ParsedLine) -> Result<ParsedLine, Box<Problem>> {
        match self.capacity.reached_limit(scope, &line.entry.namespace) {
            Some(limit) if line.restored.is_none() => Err(Box::new(RequestError::QuotaExceeded(limit).to_problem())),
            Some(_) | None => Ok(line),
        }
    }

    /// Starts to commit a batch, which holds its memory until it has finished.
    async fn submit_batch<'a>(
        &'a self,
        context: ImportContext<'a>,
        batch: ImportBatch,
        pipeline: &mut CommitPipeline<'a, impl FnMut(&ImportState) + Send>,
    ) -> Result<(), RequestError> {
        let ImportBatch { rows, entry_ids, line_numbers, ids, memory, .. } = batch;
        let commit = Box::pin(self.commit_batch(context, line_numbers, entry_ids, rows));
        pipeline.submit(ids, memory, commit).await
    }

    /// Embeds the rows that omit their vector, and writes all rows but those whose text is rejected. Starts
    /// again if the collection switches to another model meanwhile.
    async fn commit_batch(
        &self,
        context: ImportContext<'_>,
        mut line_numbers: Vec<u64>,
        mut ids: Vec<EntryId>,
        mut rows: Vec<WriteRow>,
    ) -> Result<CommitOutcome, RequestError> {
        let omits_vectors = rows.iter().any(|row| row.vector.is_none());
        let supplies_vectors = rows.iter().any(|row| matches!(row.vector, Some(Some(_))) || row.restored.is_some());
        let mut scope = context.scope.clone();
        let mut rejected = Vec::new();

        loop {
            let latest = scope.refresh_across_reembed(&self.routing_watch)?;
            if latest.collection_id() != scope.collection_id() && !supplies_vectors {
                scope = latest;
            }

            let limit = EmbedLimit::Bulk(context.embedder_wait);
            let rejected_texts = self.embedder.fill_vectors(&scope, &ids, &mut rows, limit).await?;
            for RejectedText { row_index, problem } in rejected_texts.into_iter().rev() {
                ids.remove(row_index);
                rows.remove(row_index);
                rejected.push(ImportFailure { line: line_numbers.remove(row_index), problem });
            }

            match self.write_batch(ImportContext { scope: &scope, ..context }, &ids, &rows, omits_vectors).await {
                Err(RequestError::Reembedded(_)) if !supplies_vectors => {}
                outcome => return Ok(CommitOutcome { rejected, ..outcome? }),
            }

            for row in rows.iter_mut().filter(|row| row.embedding_digest.is_some()) {
                row.vector = None;
                row.embedding_digest = None;
            }
        }
    }

    /// Writes rows whose vectors are complete. `omits_vectors` is true if the input omitted some.
    ///
    /// A reference collection has a full copy in every group. Its batch is written to the
    /// authoritative copy under the collection's writer lock, and then propagated to the other
    /// copies.
    async fn write_batch(
        &self,
        ImportContext { scope: original, session, .. }: ImportContext<'_>,
        ids: &[EntryId],
        rows: &[WriteRow],
        omits_vectors: bool,
    ) -> Result<CommitOutcome, RequestError> {
        if rows.is_empty() {
            return Ok(CommitOutcome::default());
        }

        // The import may have outlived its routing snapshot and the collection's settings.
        // `refresh` also fails if the collection was dropped or recreated.
        let scope = &mut original.refresh(&self.routing_watch)?;
        let (before, after) = (&original.collection.settings, &scope.collection.settings);
        if omits_vectors && (before.embedder != after.embedder || before.model != after.model) {
            return Err(RequestError::invalid("", "the collection's embedder has changed; run the import again"));
        }

        // `None` for a sharded collection, which takes no lock.
        let copies = self.references.lock(scope, Instant::now() + BATCH_TIMEOUT).await?;
        // Check that the collection still exists, because the wait for the lock may have been long.
        original.refresh(&self.routing_watch)?;

        let router = self.shards.route(scope, WriteItems::Entries(ids))?;
        let parts = router.run(|part: Part| self.copy_part(original, session, part, rows)).await?;

        let part_count = parts.len();
        let mut written = 0;
        let mut errors = Vec::new();
        for part in parts {
            match part.values {
                Ok(_) => written += part.units.len() as u64,
                Err(error) => errors.push(error),
            }
        }

        let error = match (merge_errors(errors, part_count), copies) {
            (Some(error), _) if written == 0 => return Err(error),
            (None, Some(copies)) => copies.propagate(ids, Instant::now() + BATCH_TIMEOUT).await.err(),
            (error, _) => error,
        };

        Ok(CommitOutcome { written, rejected: Vec::new(), error })
    }

    /// Writes one shard's part of a batch, retrying transient failures.
    ///
    /// A random batch ID ensures that the part is applied only once. Rows that are routed again get a
    /// new ID, because resharding copies the recorded IDs to shards that hold other rows.
    async fn copy_part(
        &self,
        scope: &CollectionScope,
        session: &WriteSession,
        part: Part,
        rows: &[WriteRow],
    ) -> Result<PartOutcome<()>, RequestError> {
        let Part { mut target, units, counters } = part;
        self.capacity.check_disk_space(&scope.refresh(&self.routing_watch)?, &target.route)?;
        // An import waits for missing replicas, so that a standby's restart does not end it.
        self.shards.check_primary_settings(&target)?;

        let rows = select(rows, &units);
        let batch_id = format!("{:032x}", rand::random::<u128>());

        let mut retry_deadline = None;
        let mut in_doubt_error: Option<ShardError> = None;
        loop {
            let rows = &rows;
            let batch_id = &batch_id;
            let write = |target: ShardTarget| async move {
                copy::import(&target.pool, &target.table, rows, batch_id, Instant::now() + BATCH_TIMEOUT).await
            };
            let wait_permit = &WaitPermit::default();
            let options = ShardWriteOptions {
                session,
                wait_permit,
                deadline: Instant::now() + BATCH_TIMEOUT,
                kind: WriteKind::Idempotent,
            };

            match self.shards.write_with_retry(options, counters.clone(), &target, write).await {
                Ok(()) => {
                    // The write may have followed a move or a failover.
                    throttle_import(&self.agents, scope, &self.shards.refresh_target(target)).await;
                    return Ok(PartOutcome::Finished(IdempotentOutcome::Executed(Vec::new())));
                }
                // Under a new ID, rows that may have committed could overwrite later writes.
                Err(error) if self.shards.needs_rerouting(&target, &error) => {
                    return match in_doubt_error {
                        Some(in_doubt_error) => Err(target.write_error(in_doubt_error)),
                        None => Ok(PartOutcome::Resharded),
                    };
                }
                Err(
                    error @ (ShardError::Unreachable { .. }
                    | ShardError::ConnectionLost { .. }
                    | ShardError::InDoubt { .. }
                    | ShardError::Superseded { .. }
                    | ShardError::Overloaded { .. }
                    | ShardError::Fenced { .. }
                    | ShardError::Stale { .. }),
                ) if Instant::now() < *retry_deadline.get_or_insert_with(|| Instant::now() + WORKER_RETRY_TIMEOUT) => {
                    if in_doubt_error.is_none() && error.outcome_unknown() {
                        in_doubt_error = Some(error);
                    }

                    tokio::time::sleep(Duration::from_millis(250)).await;
                    scope.refresh(&self.routing_watch)?;
                    target = self.shards.refresh_target(target);
                }
                // If an earlier attempt's outcome is unknown, report that: it may have committed.
                Err(error) => return Err(target.write_error(in_doubt_error.unwrap_or(error))),
            }
        }
    }
}
