//! Bulk deletes: by ID, by filter, or of a whole namespace.
//!
//! A delete is not atomic across shards. If a shard fails, the request fails, the other shards'
//! deletions stay committed, and it is safe to retry. A delete by ID or with a limit is one
//! transaction on each shard. The others have no bound on their size, and are in `delete_all`.
//!
//! Every group (a primary and its standbys) has a full copy of a *reference* collection. A delete
//! goes to its *authoritative* copy, which serves reads, and is then propagated to the others.
//! `ReferenceWriter::begin_write` takes the writer lock for this, and returns `None` for a sharded
//! collection.

use super::delete_all::BatchedDelete;
use super::parts::{Part, WriteItems, select, total_count};
use super::reference::MatchingIds;
use super::{WriteOptions, Writer};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::filter::{self, Expr};
use atoll_core::routing::outcome_record::Unit;
use atoll_postgres::pool::{ShardError, WriteOutput};
use atoll_postgres::sql::delete;
use atoll_postgres::sql::idempotency::IdempotentOutcome;
use atoll_postgres::sql::matching_keys::KeySelection;
use atoll_proto::api::entry::{DeleteEntriesRequest, EntryId};
use atoll_proto::types::limits;
use atoll_proto::types::shard_map::KEY_BUCKETS;
use atoll_proto::{CollectionName, Namespace};
use std::sync::Arc;

impl Writer {
    /// Deletes entries by ID or by filter, and returns how many were deleted.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or not authorized, or if any shard fails.
    pub async fn delete_entries(
        &self,
        collection: &CollectionName,
        request: DeleteEntriesRequest,
        resume_after: Option<&str>,
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let mut scope = self.resolve(collection, options)?;
        let namespaces = request.ids.iter().flatten().map(|id| &id.namespace).chain(&request.namespace);
        scope.authorize_namespaces(namespaces)?;

        if resume_after.is_some() && (request.ids.is_some() || request.limit.is_some()) {
            return Err(RequestError::invalid("", "resume_after applies only to a delete by filter without a limit"));
        }

        match request {
            DeleteEntriesRequest { ids: Some(ids), namespace: None, filter: None, limit: None } => {
                let count = ids.len();
                if count > limits::MAX_BATCH_ENTRIES {
                    let detail = format!("expected at most {} IDs, got {count}", limits::MAX_BATCH_ENTRIES);
                    return Err(RequestError::invalid("/ids", detail));
                }

                self.delete_by_ids(&mut scope, &ids, options).await
            }
            DeleteEntriesRequest { ids: None, namespace: Some(namespace), filter, limit } => {
                if let Some(limit) = limit.filter(|limit| !(1..=limits::MAX_DELETE_ENTRIES).contains(limit)) {
                    let detail = format!("limit must be 1 to {}, got {limit}", limits::MAX_DELETE_ENTRIES);
                    return Err(RequestError::invalid("/limit", detail));
                }

                let filter = filter::check(&filter.unwrap_or_default(), "/filter").map_err(RequestError::Invalid)?;
                if filter::is_vacuous(&filter) {
                    let detail = format!(
                        "a delete requires a filter with at least one condition; to delete all entries in the namespace, \
                         send DELETE /v1/collections/{collection}/namespaces/{namespace}"
                    );
                    return Err(RequestError::invalid("/filter", detail));
                }

                match limit {
                    Some(limit) => self.delete_matching(&mut scope, &namespace, &filter, limit, options).await,
                    None => {
                        let delete = BatchedDelete::new(self, &scope, &namespace, Some(&filter), options);
                        delete.resume_after(resume_after).run().await
                    }
                }
            }
            DeleteEntriesRequest { .. } => {
                Err(RequestError::invalid("", "specify either ids, or a namespace with a filter and an optional limit"))
            }
        }
    }

    /// Deletes every entry in a namespace, and returns how many were deleted.
    pub async fn delete_namespace(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let scope = self.resolve(collection, options)?;
        scope.authorize_namespaces(std::iter::once(namespace))?;

        BatchedDelete::new(self, &scope, namespace, None, options).run().await
    }

    /// Deletes up to `limit` of a namespace's entries that match `filter`. For a reference
    /// collection, this affects every copy.
    async fn delete_matching(
        &self,
        scope: &mut CollectionScope,
        namespace: &Namespace,
        filter: &Expr,
        limit: u32,
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let filter = Some(filter);
        let Some(mut copies) = self.references.begin_write(scope, options.deadline).await? else {
            return self.delete_in_turn(scope, namespace, filter, limit, options).await;
        };

        // Delete by ID, so that every copy loses the same entries. `any_copy` adds the matches that
        // an interrupted delete left in the other copies.
        let MatchingIds { authoritative, any_copy } =
            copies.matching_ids(namespace, filter, limit, options.deadline).await?;

        // Apply the filter again: a write that waits for a failover may run after other writes, and
        // a row may no longer match.
        let ids = &authoritative;
        let write = |target: ShardTarget, buckets: Arc<[Unit]>| async move {
            let idempotency = self.capacity.idempotent_delete(&target, &buckets, options);
            delete::by_ids(&target.pool, &target.table, ids, filter, idempotency, options.deadline).await
        };
        let parts = self.shards.write_parts(scope, WriteItems::Namespace(namespace), options, write).await?;
        let deleted = total_count(parts, "delete")?;

        copies.propagate(&any_copy, options.deadline).await?;
        Ok(deleted)
    }

    /// Deletes matching entries from one shard after another, until `limit` entries are deleted or a
    /// shard fails.
    ///
    /// The shards are visited in bucket order. Whatever the layout, a retry therefore replays all
    /// recorded counts before it deletes anything.
    async fn delete_in_turn(
        &self,
        scope: &CollectionScope,
        namespace: &Namespace,
        filter: Option<&Expr>,
        limit: u32,
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let mut router = self.shards.route(scope, WriteItems::Namespace(namespace))?;
        self.shards.check_quorum(router.pending())?;

        let mut parts = Vec::new();
        let mut remaining = limit;
        while remaining > 0 && !router.is_done() {
            let limit = remaining;
            let write = &|target: ShardTarget, buckets: Arc<[Unit]>| async move {
                self.delete_part(&target, &buckets, namespace, filter, limit, options).await
            };

            let finished = router.run_next(1, |part: Part| self.shards.write_part(options, part, write)).await?;

            for part in finished {
                remaining = match &part.values {
                    Ok(counts) => {
                        let deleted: u64 = counts.iter().sum();
                        remaining.saturating_sub(u32::try_from(deleted).unwrap_or(u32::MAX))
                    }
                    Err(_) => 0,
                };
                parts.push(part);
            }
        }

        let mut result = total_count(parts, "delete");
        if let Err(RequestError::PartialWrite { untried, .. }) = &mut result {
            *untried = router.pending().len();
        }
        result
    }

    async fn delete_by_ids(
        &self,
        scope: &mut CollectionScope,
        ids: &[EntryId],
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let copies = self.references.begin_write(scope, options.deadline).await?;

        let write = |target: ShardTarget, units: Arc<[Unit]>| async move {
            let ids: Vec<EntryId> = select(ids, &units).into_iter().cloned().collect();
            let idempotency = self.capacity.idempotent_delete(&target, &units, options);
            delete::by_ids(&target.pool, &target.table, &ids, None, idempotency, options.deadline).await
        };
        let parts = self.shards.write_parts(scope, WriteItems::Entries(ids), options, write).await?;
        let deleted = total_count(parts, "delete")?;

        if let Some(copies) = copies {
            copies.propagate(ids, options.deadline).await?;
        }
        Ok(deleted)
    }

    /// Deletes at most `limit` matching entries in `buckets` from one shard. The shard holds other
    /// buckets only if it was resharded after a part of the request had finished.
    async fn delete_part(
        &self,
        target: &ShardTarget,
        buckets: &[Unit],
        namespace: &Namespace,
        filter: Option<&Expr>,
        limit: u32,
        options: &WriteOptions,
    ) -> Result<WriteOutput<IdempotentOutcome<u64>>, ShardError> {
        // A retry must find every count of a limit that several shards share.
        let shares_limit = buckets.len() < KEY_BUCKETS as usize;
        let idempotency = if shares_limit {
            options.idempotent_part(buckets)
        } else {
            self.capacity.idempotent_delete(target, buckets, options)
        };
        let deadline = options.deadline;

        if buckets.len() == target.route.range.buckets().len() {
            return delete::by_filter(&target.pool, &target.table, namespace, filter, limit, idempotency, deadline)
                .await;
        }

        let selection = KeySelection { namespace, filter, candidates: None, buckets };
        // Boxing keeps this rare path from enlarging the future of every delete.
        Box::pin(delete::in_buckets(&target.pool, &target.table, selection, limit, idempotency, deadline)).await
    }
}
