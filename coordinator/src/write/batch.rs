//! Batch writes. Entries are grouped by shard, and each shard is written concurrently in one
//! transaction, which small writes of other requests may share.

use super::backpressure::throttle_batch;
use super::capacity::have_committed;
use super::combine::PendingWrite;
use super::memory::entry_bytes;
use super::parts::{Part, PartResult, WriteItems};
use super::validate::EntryFields;
use super::{WriteOptions, Writer, merge_errors, validate};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::routing::outcome_record::Unit;
use atoll_fairness::memory::{self, Reservation};
use atoll_postgres::sql::write::{RowOutcome, WriteRow, WriteRule};
use atoll_proto::api::entry::{
    EntryId, NewEntry, WriteBatchRequest, WriteMode, WriteResponse, WriteResult, WriteStatus,
};
use atoll_proto::api::problem::{FieldError, Problem, ProblemCode};
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, error_chain};
use std::collections::HashMap;
use std::slice;
use std::sync::Arc;
use std::time::Instant;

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
        batch: WriteBatchRequest,
        options: &mut WriteOptions,
    ) -> Result<WriteResponse, RequestError> {
        let started = Instant::now();
        let mut scope = self.resolve(collection, options)?;
        scope.authorize_namespaces(batch.entries.iter().map(|entry| &entry.namespace))?;
        validate_batch(&batch, &scope)?;

        let _memory = Reservation::new(batch_bytes(&batch, &scope))?;
        memory::offload_remaining_steps().await;

        let rule = match batch.mode {
            WriteMode::Upsert => WriteRule::Upsert,
            WriteMode::InsertOnly => WriteRule::InsertOnly,
            WriteMode::UpdateOnly => WriteRule::UpdateOnly,
        };
        let needs_vector = scope.collection.settings.dimensions.is_some() && batch.mode != WriteMode::UpdateOnly;

        let ids: Vec<EntryId> = batch
            .entries
            .iter()
            .map(|entry| EntryId { namespace: entry.namespace.clone(), key: entry.key.clone() })
            .collect();

        let to_row = |entry: NewEntry| {
            let reached_limit = self.capacity.reached_limit(&scope, &entry.namespace);
            WriteRow { reached_limit, ..to_write_row(entry) }
        };
        let mut rows: Vec<WriteRow> = batch.entries.into_iter().map(to_row).collect();

        self.fill_request_vectors(&mut scope, &ids, &mut rows, |i| format!("/entries/{i}/value"), options).await?;
        let rows: Arc<[WriteRow]> = rows.into();

        let copies = self.references.begin_write(&mut scope, options.deadline).await?;
        let parts = self.write_rows(&scope, &ids, &rows, rule, options).await?;
        let shard_count = parts.len();
        let (results, errors) = collect_results(parts, &ids, &rows, needs_vector);

        let failed = results.iter().filter(|result| result.status == WriteStatus::Failed).count() as u64;
        let written = results.len() as u64 - failed;
        if written == 0 && !errors.is_empty() {
            return Err(merge_errors(errors, shard_count).unwrap_or_else(|| no_entries_written_error(&results)));
        }
        // The switch of a re-embedding job fails some parts, which are then retried.
        for error in errors.iter().filter(|_| scope.collection.reembed.is_none()) {
            tracing::warn!(error = error_chain(error), "failed to write a batch to a shard");
        }

        if let Some(copies) = copies {
            // Propagate even if every entry was rejected: an earlier attempt at the same batch may
            // have missed a copy.
            copies.propagate(&ids, options.deadline).await?;
        }

        if written == 0 && failed > 0 {
            return Err(no_entries_written_error(&results));
        }

        let session = options.session.token().encode();
        let took_ms = started.elapsed().as_secs_f64() * 1_000.0;
        Ok(WriteResponse { written, failed, results, session, took_ms })
    }

    /// Writes each shard's rows concurrently. A shard's failure, including a lack of replicas, is
    /// returned in its own result.
    async fn write_rows(
        &self,
        scope: &CollectionScope,
        ids: &[EntryId],
        rows: &Arc<[WriteRow]>,
        rule: WriteRule,
        options: &WriteOptions,
    ) -> Result<Vec<PartResult<RowOutcome>>, RequestError> {
        let write = &|target: ShardTarget, units: Arc<[Unit]>| {
            self.combiner.write(target, PendingWrite::new(rows, units, rule, options))
        };

        let write_part = |part: Part| async move {
            if let Err(rejection) = self.capacity.check_disk_space(scope, &part.target.route)
                && !have_committed(slice::from_ref(&part), options).await
            {
                return Err(rejection);
            }

            self.shards.check_quorum(slice::from_ref(&part))?;
            Box::pin(throttle_batch(&self.agents, scope, &part.target, part.units.len(), options.deadline)).await;
            self.shards.write_part(options, part, write).await
        };

        self.shards.route(scope, WriteItems::Entries(ids))?.run(write_part).await
    }
}

pub(super) fn to_write_row(entry: NewEntry) -> WriteRow {
    let NewEntry { namespace, key, value, vector, metadata, tags, ttl_seconds, created_at: _, vector_model: _ } = entry;
    WriteRow {
        namespace: namespace.into(),
        key: key.into(),
        value,
        metadata,
        tags,
        vector,
        embedding_digest: None,
        ttl_seconds,
        created_at: None,
        restored: None,
        reached_limit: None,
    }
}

/// Returns the memory that writing a batch takes in addition to its body.
fn batch_bytes(batch: &WriteBatchRequest, scope: &CollectionScope) -> usize {
    let settings = &scope.collection.settings;
    let bytes = |entry: &NewEntry| entry_bytes(entry.value.as_deref(), Some(&entry.metadata), &entry.tags, settings);
    batch.entries.iter().map(bytes).sum()
}

pub(super) fn validate_batch(batch: &WriteBatchRequest, scope: &CollectionScope) -> Result<(), RequestError> {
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

        for (field, value) in [("created_at", &entry.created_at), ("vector_model", &entry.vector_model)] {
            if value.is_some() {
                let detail = format!("only an import accepts {field}");
                errors.push(FieldError { pointer: format!("{pointer}/{field}"), detail });
            }
        }
        if let Some(first) = first_indexes.insert((entry.namespace.as_str(), entry.key.as_str()), i) {
            let detail = format!("duplicates the namespace and key of /entries/{first}");
            errors.push(FieldError { pointer, detail });
        }
    }

    if errors.is_empty() { Ok(()) } else { Err(RequestError::Invalid(errors)) }
}

/// Returns each entry's result in request order, and the errors of the parts that failed as a whole.
/// `needs_vector` is true if an entry without a vector cannot be inserted.
fn collect_results(
    parts: Vec<PartResult<RowOutcome>>,
    ids: &[EntryId],
    rows: &[WriteRow],
    needs_vector: bool,
) -> (Vec<WriteResult>, Vec<RequestError>) {
    debug_assert_eq!(parts.iter().map(|part| part.units.len()).sum::<usize>(), ids.len(), "each entry is in one part");

    let mut results: Vec<Option<WriteResult>> = vec![None; ids.len()];
    let mut errors = Vec::new();

    for PartResult { units, values, .. } in parts {
        let indexes = units.iter().map(|unit| *unit as usize);
        match values {
            Ok(outcomes) => {
                for (index, outcome) in indexes.zip(outcomes) {
                    let lacks_vector = needs_vector && rows[index].vector.is_none();
                    results[index] = Some(entry_result(index, &ids[index], lacks_vector, outcome));
                }
            }
            Err(error) => {
                let problem = error.to_problem();
                for index in indexes {
                    results[index] = Some(failed_result(&ids[index], problem.clone()));
                }
                errors.push(error);
            }
        }
    }

    (results.into_iter().flatten().collect(), errors)
}

/// Returns an entry's result. `lacks_vector` is true if it cannot be inserted because it omits
/// `vector`.
fn entry_result(index: usize, id: &EntryId, lacks_vector: bool, outcome: RowOutcome) -> WriteResult {
    let (status, etag) = match outcome {
        RowOutcome::Created(etag) => (WriteStatus::Created, etag),
        RowOutcome::Updated(etag) => (WriteStatus::Updated, etag),
        RowOutcome::Unchanged(etag) => (WriteStatus::Unchanged, etag),
        RowOutcome::Exists(_) => {
            return failed_result(id, Problem::new(ProblemCode::AlreadyExists, "the entry already exists"));
        }
        RowOutcome::OverQuota(limit) => return failed_result(id, RequestError::QuotaExceeded(limit).to_problem()),
        RowOutcome::Missing if lacks_vector => {
            let detail = validate::VECTOR_REQUIRED;
            return failed_result(id, Problem::invalid(format!("/entries/{index}/vector"), detail));
        }
        RowOutcome::Missing => {
            return failed_result(id, Problem::new(ProblemCode::EntryNotFound, "the entry to update does not exist"));
        }
    };

    let EntryId { namespace, key } = id.clone();
    WriteResult { namespace, key, status, version: Some(etag.version), etag: Some(etag), problem: None }
}

fn failed_result(id: &EntryId, problem: Problem) -> WriteResult {
    let EntryId { namespace, key } = id.clone();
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
