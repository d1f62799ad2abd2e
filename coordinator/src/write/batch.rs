//! Batch writes. Entries are grouped by shard, and each shard is written concurrently in its own
//! transaction.

use super::embed::VectorSlot;
use super::validate::EntryFields;
use super::{WriteOptions, Writer, merge_errors, unwrap_idempotent, validate};
use crate::postgres::sql::write;
use crate::postgres::sql::write::{RowOutcome, WriteRow, WriteRule};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::consistency::CounterSet;
use atoll_proto::api::entry::{
    EntryId, NewEntry, WriteBatchRequest, WriteMode, WriteResponse, WriteResult, WriteStatus,
};
use atoll_proto::api::problem::{FieldError, Problem, ProblemCode};
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, ShardId, error_chain};
use futures::future::join_all;
use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

/// The data about an entry that is needed to build its result.
struct RequestedEntry {
    id: EntryId,
    /// True if the entry cannot be inserted because it omits `vector`.
    lacks_vector: bool,
}

/// The outcomes of one shard's entries, and their indexes in the request.
struct ShardWriteResult {
    indexes: Vec<usize>,
    outcomes: Result<Vec<RowOutcome>, RequestError>,
}

impl Writer {
    /// Writes a batch and returns one result per entry.
    ///
    /// # Errors
    ///
    /// Rejects the whole batch if any entry is invalid or not authorized, or if the embedder
    /// fails. Also fails if no entry was written. For a reference collection, of which every group
    /// has a full copy, fails if a copy could be neither updated nor marked stale.
    pub async fn write_batch(
        &self,
        collection: &CollectionName,
        mut batch: WriteBatchRequest,
        options: &mut WriteOptions,
    ) -> Result<WriteResponse, RequestError> {
        let started = Instant::now();
        let mut scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        scope.authorize_namespaces(batch.entries.iter().map(|entry| &entry.namespace))?;
        validate_batch(&batch, &scope)?;
        let slots = batch.entries.iter_mut();
        let slots =
            slots.map(|entry| VectorSlot { value: entry.value.as_deref(), vector: &mut entry.vector }).collect();
        self.fill_request_vectors(&mut scope, slots, options).await?;
        self.claim_idempotency_key(&scope, options).await?;

        let rule = match batch.mode {
            WriteMode::Upsert => WriteRule::Upsert,
            WriteMode::InsertOnly => WriteRule::InsertOnly,
            WriteMode::UpdateOnly => WriteRule::UpdateOnly,
        };
        let needs_vector = scope.collection.settings.dimensions.is_some() && batch.mode != WriteMode::UpdateOnly;
        let requested: Vec<RequestedEntry> = batch
            .entries
            .iter()
            .map(|entry| RequestedEntry {
                id: EntryId { namespace: entry.namespace.clone(), key: entry.key.clone() },
                lacks_vector: needs_vector && entry.vector.is_none(),
            })
            .collect();
        let copies = self.begin_reference_write(&mut scope, options.deadline).await?;
        let shard_results = self.write_shards(&scope, batch.entries, rule, options).await?;
        let shard_count = shard_results.len();
        let mut results: Vec<Option<WriteResult>> = vec![None; requested.len()];
        let mut errors = Vec::new();
        for ShardWriteResult { indexes, outcomes } in shard_results {
            match outcomes {
                Ok(outcomes) => {
                    for (index, outcome) in indexes.into_iter().zip(outcomes) {
                        results[index] = Some(entry_result(index, &requested[index], outcome));
                    }
                }
                Err(error) => {
                    let problem = error.to_problem();
                    for index in indexes {
                        results[index] = Some(failed_result(&requested[index], problem.clone()));
                    }
                    errors.push(error);
                }
            }
        }
        let results: Vec<WriteResult> = results.into_iter().flatten().collect();
        let failed = results.iter().filter(|result| result.status == WriteStatus::Failed).count() as u64;
        let written = results.len() as u64 - failed;
        if written == 0 && !errors.is_empty() {
            return Err(merge_errors(errors, shard_count).unwrap_or_else(|| no_entries_written_error(&results)));
        }
        for error in &errors {
            tracing::warn!(error = error_chain(error), "failed to write a batch to a shard");
        }
        if let Some(copies) = copies {
            let ids: Vec<EntryId> = requested.into_iter().map(|entry| entry.id).collect();
            // Propagate even if every entry was rejected: an earlier attempt at the same batch may
            // have missed a copy.
            copies.propagate(&ids, options.deadline).await?;
        }
        if written == 0 && failed > 0 {
            return Err(no_entries_written_error(&results));
        }
        let session = options.session.token().encode();
        Ok(WriteResponse { written, failed, results, session, took_ms: started.elapsed().as_secs_f64() * 1_000.0 })
    }

    /// Writes each shard's entries concurrently. A shard's failure is returned in its own result.
    async fn write_shards(
        &self,
        scope: &CollectionScope,
        entries: Vec<NewEntry>,
        rule: WriteRule,
        options: &WriteOptions,
    ) -> Result<Vec<ShardWriteResult>, RequestError> {
        let mut by_shard: BTreeMap<ShardId, (ShardTarget, Vec<usize>, Vec<WriteRow>)> = BTreeMap::new();
        for (index, entry) in entries.into_iter().enumerate() {
            let route = scope.route(&entry.namespace)?;
            let (_, indexes, rows) = by_shard
                .entry(route.shard)
                .or_insert_with(|| (scope.shard_target(&self.workers, route), Vec::new(), Vec::new()));
            indexes.push(index);
            rows.push(to_write_row(entry));
        }
        let writes = by_shard.into_values().map(|(target, indexes, rows)| async move {
            let rows = &rows;
            let counters = CounterSet::for_write(&scope.name, rows.iter().map(|row| row.namespace.as_str()));
            let write = |target: ShardTarget| async move {
                write::write(&target.pool, &target.table, rows, rule, options.idempotency(), options.deadline).await
            };
            let result = self.write_shard(options, counters, &target, write).await;
            ShardWriteResult { indexes, outcomes: result.and_then(unwrap_idempotent) }
        });
        Ok(join_all(writes).await)
    }
}

pub(super) fn to_write_row(entry: NewEntry) -> WriteRow {
    let NewEntry { namespace, key, value, vector, metadata, tags, ttl_seconds, created_at: _ } = entry;
    WriteRow {
        namespace: namespace.into(),
        key: key.into(),
        value,
        metadata,
        tags,
        vector,
        ttl_seconds,
        created_at: None,
        restored: None,
    }
}

fn validate_batch(batch: &WriteBatchRequest, scope: &CollectionScope) -> Result<(), RequestError> {
    let count = batch.entries.len();
    if count > limits::MAX_BATCH_ENTRIES {
        let detail = format!("expected at most {} entries, got {count}", limits::MAX_BATCH_ENTRIES);
        return Err(RequestError::invalid("/entries", detail));
    }
    let mut errors: Vec<FieldError> = Vec::new();
    let mut first_indexes: HashMap<(&str, &str), usize> = HashMap::with_capacity(count);
    for (i, entry) in batch.entries.iter().enumerate() {
        let pointer = format!("/entries/{i}");
        let fields = EntryFields {
            value: entry.value.as_deref(),
            metadata: Some(&entry.metadata),
            tags: Some(&entry.tags),
            vector: entry.vector.as_ref().and_then(Option::as_ref),
        };
        validate::check_names(&entry.namespace, &entry.key, &pointer, &mut errors);
        validate::check_fields(&fields, &scope.collection.settings, &pointer, &mut errors);
        if entry.created_at.is_some() {
            let detail = "only an import accepts created_at".to_owned();
            errors.push(FieldError { pointer: format!("{pointer}/created_at"), detail });
        }
        if let Some(first) = first_indexes.insert((entry.namespace.as_str(), entry.key.as_str()), i) {
            let detail = format!("duplicates the namespace and key of /entries/{first}");
            errors.push(FieldError { pointer, detail });
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(RequestError::Invalid(errors)) }
}

fn entry_result(index: usize, requested: &RequestedEntry, outcome: RowOutcome) -> WriteResult {
    let (status, etag) = match outcome {
        RowOutcome::Created(etag) => (WriteStatus::Created, etag),
        RowOutcome::Updated(etag) => (WriteStatus::Updated, etag),
        RowOutcome::Unchanged(etag) => (WriteStatus::Unchanged, etag),
        RowOutcome::Exists(_) => {
            return failed_result(requested, Problem::new(ProblemCode::AlreadyExists, "the entry already exists"));
        }
        RowOutcome::Missing if requested.lacks_vector => {
            let detail = validate::VECTOR_REQUIRED;
            return failed_result(requested, Problem::invalid(format!("/entries/{index}/vector"), detail));
        }
        RowOutcome::Missing => {
            return failed_result(
                requested,
                Problem::new(ProblemCode::EntryNotFound, "the entry to update does not exist"),
            );
        }
    };
    let EntryId { namespace, key } = requested.id.clone();
    WriteResult { namespace, key, status, version: Some(etag.version), etag: Some(etag), problem: None }
}

fn failed_result(requested: &RequestedEntry, problem: Problem) -> WriteResult {
    let EntryId { namespace, key } = requested.id.clone();
    WriteResult { namespace, key, status: WriteStatus::Failed, version: None, etag: None, problem: Some(problem) }
}

/// Returns the error for a batch in which every entry failed, with the first entry's problem code.
fn no_entries_written_error(results: &[WriteResult]) -> RequestError {
    let problems = results.iter().enumerate().filter_map(|(i, result)| Some((i, result.problem.as_ref()?)));
    let code = problems.clone().next().map_or(ProblemCode::Internal, |(_, problem)| problem.code);
    let error = |(i, problem): (usize, &Problem)| match problem.errors.first() {
        Some(error) => error.clone(),
        None => FieldError { pointer: format!("/entries/{i}"), detail: problem.detail.clone() },
    };
    RequestError::NoEntriesWritten { code, errors: problems.map(error).collect() }
}
