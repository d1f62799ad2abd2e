//! Single-entry writes: put, patch and delete, each with an optional HTTP precondition.

use super::combine::PendingWrite;
use super::memory::entry_bytes;
use super::parts::WriteItems;
use super::validate::EntryFields;
use super::{WriteOptions, Writer, validate};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::routing::outcome_record::Unit;
use atoll_fairness::memory::Reservation;
use atoll_postgres::pool::{ShardError, WriteOutput};
use atoll_postgres::sql::delete::DeleteOutcome;
use atoll_postgres::sql::idempotency::IdempotentOutcome;
use atoll_postgres::sql::patch::StoredFields;
use atoll_postgres::sql::write::{RowOutcome, WriteRow, WriteRule};
use atoll_postgres::sql::{delete, patch};
use atoll_proto::api::entry::{EntryBody, EntryId, EntryPatch, Metadata, WriteStatus};
use atoll_proto::api::problem::FieldError;
use atoll_proto::{CollectionName, CollectionSettings, ETag};
use serde_json::Value;
use std::slice;
use std::sync::Arc;

/// The condition under which a write is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// The write is unconditional.
    None,
    /// `If-Match: "<etag>"`: only if the entry has this ETag.
    IfMatch(ETag),
    /// `If-Match: *`: only if the entry exists.
    Exists,
    /// `If-None-Match: *`: only if the entry does not exist.
    Absent,
}

impl Precondition {
    /// Returns the ETag that the existing entry must have, if any. Rejects `If-None-Match`, and names
    /// the request as `operation` in that error.
    fn required_etag(self, operation: &str) -> Result<Option<ETag>, RequestError> {
        match self {
            Self::IfMatch(etag) => Ok(Some(etag)),
            Self::None | Self::Exists => Ok(None),
            Self::Absent => Err(RequestError::invalid("", format!("If-None-Match is not supported for a {operation}"))),
        }
    }
}

impl Writer {
    /// Creates or replaces one entry, and returns the outcome and the new ETag.
    ///
    /// # Errors
    ///
    /// Fails if the entry is invalid or not authorized, the precondition does not hold, or the
    /// embedder or the shard fails.
    pub async fn put(
        &self,
        collection: &CollectionName,
        id: &EntryId,
        body: EntryBody,
        precondition: Precondition,
        options: &mut WriteOptions,
    ) -> Result<(WriteStatus, ETag), RequestError> {
        let mut scope = self.authorized_scope(collection, id, options)?;
        let EntryBody { value, vector, metadata, tags, ttl_seconds } = body;

        let mut errors = Vec::new();
        let fields = EntryFields {
            value: value.as_deref(),
            metadata: Some(&metadata),
            tags: Some(&tags),
            vector: vector.as_ref().and_then(Option::as_ref),
        };
        validate::check_names(&id.namespace, &id.key, "", &mut errors);
        validate::check_fields(&fields, &scope.collection.settings, "", &mut errors);
        if !errors.is_empty() {
            return Err(RequestError::Invalid(errors));
        }

        let capacity = self.capacity.check_disk_space(&scope, scope.route(&id.namespace, id.key.as_str())?);
        self.admit_retry(capacity, &scope, WriteItems::Entries(slice::from_ref(id)), options).await?;
        let bytes = entry_bytes(value.as_deref(), Some(&metadata), &tags, &scope.collection.settings);
        let _memory = Reservation::new(bytes)?;

        let mut row = WriteRow {
            namespace: id.namespace.to_string(),
            key: id.key.to_string(),
            value,
            metadata,
            tags,
            vector,
            embedding_digest: None,
            ttl_seconds,
            created_at: None,
            restored: None,
            reached_limit: self.capacity.reached_limit(&scope, &id.namespace),
        };
        self.fill_entry_vector(&mut scope, id, &mut row, options).await?;

        let rule = match precondition {
            Precondition::None => WriteRule::Upsert,
            Precondition::IfMatch(etag) => WriteRule::IfMatch(etag),
            Precondition::Exists => WriteRule::UpdateOnly,
            Precondition::Absent => WriteRule::InsertOnly,
        };

        let rows: Arc<[WriteRow]> = Arc::new([row]);
        let options = &*options;
        let write = |target: ShardTarget, units: Arc<[Unit]>| {
            self.combiner.write(target, PendingWrite::new(&rows, units, rule, options))
        };
        let outcome = self.write_one(&mut scope, id, options, write).await?;

        match outcome.unwrap_or(RowOutcome::Missing) {
            RowOutcome::Created(etag) => Ok((WriteStatus::Created, etag)),
            RowOutcome::Updated(etag) => Ok((WriteStatus::Updated, etag)),
            RowOutcome::Unchanged(etag) => Ok((WriteStatus::Unchanged, etag)),
            RowOutcome::Exists(version) => Err(RequestError::VersionMismatch { current: Some(version) }),
            RowOutcome::OverQuota(limit) => Err(RequestError::QuotaExceeded(limit)),
            RowOutcome::Missing => match precondition {
                Precondition::None | Precondition::Absent => {
                    Err(RequestError::invalid("/vector", validate::VECTOR_REQUIRED))
                }
                Precondition::IfMatch(_) | Precondition::Exists => Err(RequestError::VersionMismatch { current: None }),
            },
        }
    }

    /// Updates some fields of one entry, and returns the outcome and the new ETag.
    ///
    /// # Errors
    ///
    /// Fails like `put`, and also if the entry does not exist.
    pub async fn patch(
        &self,
        collection: &CollectionName,
        id: &EntryId,
        mut patch: EntryPatch,
        precondition: Precondition,
        options: &mut WriteOptions,
    ) -> Result<(WriteStatus, ETag), RequestError> {
        let mut scope = self.authorized_scope(collection, id, options)?;
        let collection_info = scope.collection.clone();
        let settings = &collection_info.settings;

        let mut errors = Vec::new();
        let value = patch.value.as_ref().and_then(|value| value.as_deref());
        let fields = EntryFields {
            value,
            metadata: None,
            tags: patch.tags.as_deref(),
            vector: patch.vector.as_ref().and_then(Option::as_ref),
        };
        validate::check_fields(&fields, settings, "", &mut errors);
        if !errors.is_empty() {
            return Err(RequestError::Invalid(errors));
        }
        let if_match = precondition.required_etag("patch")?;

        let route = scope.route(&id.namespace, id.key.as_str())?;
        let capacity = if can_add_bytes(&patch) {
            self.capacity.check_room_for_update(&scope, &id.namespace, slice::from_ref(route))
        } else {
            self.capacity.check_disk_space(&scope, route)
        };
        self.admit_retry(capacity, &scope, WriteItems::Entries(slice::from_ref(id)), options).await?;
        let tags = patch.tags.as_deref().unwrap_or_default();
        let _memory = Reservation::new(entry_bytes(value, patch.metadata.as_ref(), tags, settings))?;

        // A patch that leaves the value alone also keeps the vector.
        let mut embedding_digest = None;
        if patch.value.is_some() && settings.embedder.is_some() {
            let mut row = build_patched_row(id, StoredFields::default(), &patch);
            self.fill_entry_vector(&mut scope, id, &mut row, options).await?;

            patch.vector = row.vector;
            embedding_digest = row.embedding_digest;
        }

        let options = &*options;
        let apply_patch = &|stored: StoredFields| {
            let row = WriteRow { embedding_digest, ..build_patched_row(id, stored, &patch) };
            check_patched_row(&row, &patch, settings).map(|()| row)
        };
        let write = |target: ShardTarget, units: Arc<[Unit]>| async move {
            let idempotency = options.idempotent_part(&units);
            patch::patch(&target.pool, &target.table, id, if_match, apply_patch, idempotency, options.deadline).await
        };
        let outcome = self.write_one(&mut scope, id, options, write).await?;

        match outcome.unwrap_or(RowOutcome::Missing) {
            RowOutcome::Created(etag) | RowOutcome::Updated(etag) => Ok((WriteStatus::Updated, etag)),
            RowOutcome::Unchanged(etag) => Ok((WriteStatus::Unchanged, etag)),
            RowOutcome::Exists(version) => Err(RequestError::VersionMismatch { current: Some(version) }),
            RowOutcome::OverQuota(limit) => Err(RequestError::QuotaExceeded(limit)),
            RowOutcome::Missing => match precondition {
                Precondition::None | Precondition::Absent => Err(RequestError::EntryNotFound),
                Precondition::IfMatch(_) | Precondition::Exists => Err(RequestError::VersionMismatch { current: None }),
            },
        }
    }

    /// Deletes one entry.
    ///
    /// # Errors
    ///
    /// Fails if the entry is missing or not authorized, the precondition does not hold, or the
    /// shard fails.
    pub async fn delete(
        &self,
        collection: &CollectionName,
        id: &EntryId,
        precondition: Precondition,
        options: &WriteOptions,
    ) -> Result<(), RequestError> {
        let mut scope = self.authorized_scope(collection, id, options)?;
        let if_match = precondition.required_etag("delete")?;

        let write = |target: ShardTarget, units: Arc<[Unit]>| async move {
            let idempotency = self.capacity.idempotent_delete(&target, &units, options);
            delete::one(&target.pool, &target.table, id, if_match, idempotency, options.deadline).await
        };
        let outcome = self.write_one(&mut scope, id, options, write).await?;

        match outcome.unwrap_or(DeleteOutcome::Missing) {
            DeleteOutcome::Deleted => Ok(()),
            DeleteOutcome::Missing if precondition != Precondition::None => {
                Err(RequestError::VersionMismatch { current: None })
            }
            DeleteOutcome::Missing => Err(RequestError::EntryNotFound),
            DeleteOutcome::EtagMismatch(version) => Err(RequestError::VersionMismatch { current: Some(version) }),
        }
    }

    async fn fill_entry_vector(
        &self,
        scope: &mut CollectionScope,
        id: &EntryId,
        row: &mut WriteRow,
        options: &mut WriteOptions,
    ) -> Result<(), RequestError> {
        self.fill_request_vectors(scope, slice::from_ref(id), slice::from_mut(row), |_| "/value".to_owned(), options)
            .await
    }

    fn authorized_scope(
        &self,
        collection: &CollectionName,
        id: &EntryId,
        options: &WriteOptions,
    ) -> Result<CollectionScope, RequestError> {
        let scope = self.resolve(collection, options)?;
        scope.authorize_namespaces(std::iter::once(&id.namespace))?;
        Ok(scope)
    }

    /// Runs `write` on the entry's shard, and returns the entry's outcome if there is one. For a
    /// reference collection, also propagates the entry to the other groups' copies.
    async fn write_one<T, F: Future<Output = Result<WriteOutput<IdempotentOutcome<T>>, ShardError>>>(
        &self,
        scope: &mut CollectionScope,
        id: &EntryId,
        options: &WriteOptions,
        write: impl Fn(ShardTarget, Arc<[Unit]>) -> F,
    ) -> Result<Option<T>, RequestError> {
        let ids = slice::from_ref(id);
        let copies = self.references.begin_write(scope, options.deadline).await?;

        let mut parts = self.shards.write_parts(scope, WriteItems::Entries(ids), options, write).await?;
        debug_assert!(parts.len() <= 1, "an entry is written by at most one part");
        let outcome = parts.pop().expect("a write of one entry has one part").values?.pop();

        if let Some(copies) = copies {
            copies.propagate(ids, options.deadline).await?;
        }
        Ok(outcome)
    }
}

/// Returns false if a patch only restarts or changes the entry's TTL.
fn can_add_bytes(EntryPatch { value, vector, metadata, tags, ttl_seconds: _ }: &EntryPatch) -> bool {
    let changes_metadata = metadata.as_ref().is_some_and(|metadata| !metadata.is_empty());
    value.is_some() || vector.is_some() || tags.is_some() || changes_metadata
}

fn build_patched_row(id: &EntryId, stored: StoredFields, patch: &EntryPatch) -> WriteRow {
    let StoredFields { value, mut metadata, tags, ttl_seconds } = stored;
    if let Some(changes) = &patch.metadata {
        merge_patch(&mut metadata, changes);
    }

    WriteRow {
        namespace: id.namespace.to_string(),
        key: id.key.to_string(),
        value: patch.value.clone().unwrap_or(value),
        metadata,
        tags: patch.tags.clone().unwrap_or(tags),
        vector: patch.vector.clone(),
        embedding_digest: None,
        ttl_seconds: patch.ttl_seconds.unwrap_or(ttl_seconds),
        created_at: None,
        restored: None,
        reached_limit: None,
    }
}

/// Validates the metadata only if the patch changes it. Stored metadata can exceed the limit, because
/// PostgreSQL prints numbers without exponents.
fn check_patched_row(row: &WriteRow, patch: &EntryPatch, settings: &CollectionSettings) -> Result<(), Vec<FieldError>> {
    let metadata = patch.metadata.is_some().then_some(&row.metadata);
    let fields = EntryFields { value: None, metadata, tags: None, vector: None };

    let mut errors = Vec::new();
    validate::check_fields(&fields, settings, "", &mut errors);
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// Applies a JSON Merge Patch (RFC 7396): null removes a member, an object is merged, and any other
/// value replaces the member.
pub(crate) fn merge_patch(metadata: &mut Metadata, changes: &Metadata) {
    for (name, change) in changes {
        match change {
            Value::Null => {
                metadata.remove(name);
            }
            Value::Object(changes) => {
                let member = metadata.entry(name.clone()).or_insert(Value::Null);
                if !member.is_object() {
                    *member = Value::Object(Metadata::new());
                }
                if let Value::Object(member) = member {
                    merge_patch(member, changes);
                }
            }
            Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
                metadata.insert(name.clone(), change.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    /// The examples of RFC 7396, appendix A, whose target and patch are objects.
    #[test]
    fn merge_patch_matches_rfc_7396_examples() {
        let cases = [
            (json!({"a":"b"}), json!({"a":"c"}), json!({"a":"c"})),
            (json!({"a":"b"}), json!({"b":"c"}), json!({"a":"b","b":"c"})),
            (json!({"a":"b"}), json!({"a":null}), json!({})),
            (json!({"a":"b","b":"c"}), json!({"a":null}), json!({"b":"c"})),
            (json!({"a":["b"]}), json!({"a":"c"}), json!({"a":"c"})),
            (json!({"a":"c"}), json!({"a":["b"]}), json!({"a":["b"]})),
            (json!({"a":{"b":"c"}}), json!({"a":{"b":"d","c":null}}), json!({"a":{"b":"d"}})),
            (json!({"a":[{"b":"c"}]}), json!({"a":[1]}), json!({"a":[1]})),
            (json!({"e":null}), json!({"a":1}), json!({"e":null,"a":1})),
            (json!({}), json!({"a":{"bb":{"ccc":null}}}), json!({"a":{"bb":{}}})),
        ];
        for (original, patch, result) in cases {
            let mut merged = original.as_object().unwrap().clone();
            merge_patch(&mut merged, patch.as_object().unwrap());
            assert_eq!(Value::Object(merged), result, "{original} {patch}");
        }
    }
}
