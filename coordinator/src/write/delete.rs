//! Bulk deletes: by ID, by filter, or of a whole namespace.
//!
//! A delete is not atomic across shards. If a shard fails, the request fails, the other shards'
//! deletions stay committed, and it is safe to retry.
//!
//! Every group (a primary and its standbys) has a full copy of a *reference* collection. A delete
//! goes to its *authoritative* copy, which serves reads, and is then propagated to the others.
//! `begin_reference_write` takes the writer lock for this, and returns `None` for a sharded
//! collection. A `CounterSet` lists the write counters that invalidate cached search results.

use super::reference::MatchingIds;
use super::{WriteOptions, Writer, merge_errors, unwrap_idempotent, write_with_retry};
use crate::postgres::sql::delete;
use crate::postgres::sql::idempotency::IdempotentOutcome;
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::consistency::CounterSet;
use atoll_core::filter::{self, Expr};
use atoll_proto::api::entry::{DeleteEntriesRequest, EntryId};
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Namespace, ShardId};
use futures::future::join_all;
use std::collections::BTreeMap;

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
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let mut scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        let namespaces = request.ids.iter().flatten().map(|id| &id.namespace).chain(&request.namespace);
        scope.authorize_namespaces(namespaces)?;
        match request {
            DeleteEntriesRequest { ids: Some(ids), namespace: None, filter: None, limit: None } => {
                let count = ids.len();
                if count > limits::MAX_BATCH_ENTRIES {
                    let detail = format!("expected at most {} IDs, got {count}", limits::MAX_BATCH_ENTRIES);
                    return Err(RequestError::invalid("/ids", detail));
                }
                self.claim_idempotency_key(&scope, options).await?;
                self.delete_by_ids(&mut scope, ids, options).await
            }
            DeleteEntriesRequest { ids: None, namespace: Some(namespace), filter, limit } => {
                let limit = limit.unwrap_or(limits::MAX_DELETE_ENTRIES);
                if !(1..=limits::MAX_DELETE_ENTRIES).contains(&limit) {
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
                self.claim_idempotency_key(&scope, options).await?;
                self.delete_matching(&mut scope, &namespace, &filter, limit, options).await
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
        let mut scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        scope.authorize_namespaces(std::iter::once(namespace))?;
        self.claim_idempotency_key(&scope, options).await?;
        let copies = self.begin_reference_write(&mut scope, options.deadline).await?;
        let result = self.delete_by_filter(&scope, namespace, None, None, options).await?;
        match (copies, &result) {
            (Some(copies), IdempotentOutcome::Executed(_)) => {
                copies.propagate_namespace_delete(namespace, options.deadline).await?
            }
            // Other clients may have written to the namespace since the original request, so
            // propagate the authoritative copy's current rows.
            (Some(mut copies), IdempotentOutcome::Replayed(_)) => {
                let MatchingIds { any_copy, .. } = copies.matching_ids(namespace, None, None, options.deadline).await?;
                copies.propagate(&any_copy, options.deadline).await?;
            }
            (Some(_), IdempotentOutcome::KeyReused) | (None, _) => {}
        }
        unwrap_idempotent(result)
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
        let Some(mut copies) = self.begin_reference_write(scope, options.deadline).await? else {
            return unwrap_idempotent(self.delete_by_filter(scope, namespace, filter, Some(limit), options).await?);
        };
        // Delete by ID, so that every copy loses the same entries. `any_copy` adds the matches that
        // an interrupted delete left in the other copies.
        let MatchingIds { authoritative, any_copy } =
            copies.matching_ids(namespace, filter, Some(limit), options.deadline).await?;
        let (ids, target) = (&authoritative, scope.shard_target(&self.workers, scope.route(namespace)?));
        let counters = CounterSet::for_write(&scope.name, [namespace.as_str()]);
        // Apply the filter again: a write that waits for a failover may run after other writes, and
        // a row may no longer match.
        let write = |target: ShardTarget| async move {
            delete::by_ids(&target.pool, &target.table, ids, filter, options.idempotency(), options.deadline).await
        };
        let deleted = unwrap_idempotent(self.write_shard(options, counters, &target, write).await?)?;
        copies.propagate(&any_copy, options.deadline).await?;
        Ok(deleted)
    }

    /// Deletes a namespace's entries that match `filter`. `None` means no filter or no limit. For a
    /// reference collection, this affects only the authoritative copy.
    async fn delete_by_filter(
        &self,
        scope: &CollectionScope,
        namespace: &Namespace,
        filter: Option<&Expr>,
        limit: Option<u32>,
        options: &WriteOptions,
    ) -> Result<IdempotentOutcome<u64>, RequestError> {
        let target = scope.shard_target(&self.workers, scope.route(namespace)?);
        let counters = CounterSet::for_write(&scope.name, [namespace.as_str()]);
        let write = |target: ShardTarget| async move {
            delete::by_filter(
                &target.pool,
                &target.table,
                namespace,
                filter,
                limit,
                options.idempotency(),
                options.deadline,
            )
            .await
        };
        self.write_shard(options, counters, &target, write).await
    }

    async fn delete_by_ids(
        &self,
        scope: &mut CollectionScope,
        ids: Vec<EntryId>,
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let copies = self.begin_reference_write(scope, options.deadline).await?;
        let scope = &*scope;
        let propagated_ids = if copies.is_some() { ids.clone() } else { Vec::new() };
        let mut by_shard: BTreeMap<ShardId, (ShardTarget, Vec<EntryId>)> = BTreeMap::new();
        for id in ids {
            let route = scope.route(&id.namespace)?;
            let shard_entry =
                by_shard.entry(route.shard).or_insert_with(|| (scope.shard_target(&self.workers, route), Vec::new()));
            shard_entry.1.push(id);
        }
        by_shard.values().try_for_each(|(target, _)| self.check_quorum(target))?;
        let total = by_shard.len();
        let deletes = by_shard.into_values().map(|(target, ids)| async move {
            let ids = &ids;
            let counters = CounterSet::for_write(&scope.name, ids.iter().map(|id| id.namespace.as_str()));
            let write = |target: ShardTarget| async move {
                delete::by_ids(&target.pool, &target.table, ids, None, options.idempotency(), options.deadline).await
            };
            let result = write_with_retry(self, options.for_shard(), counters, &target, write).await;
            result.map_err(|error| target.write_error(error)).and_then(unwrap_idempotent)
        });
        let mut deleted = 0;
        let mut errors = Vec::new();
        for result in join_all(deletes).await {
            match result {
                Ok(count) => deleted += count,
                Err(error) => errors.push(error),
            }
        }
        let any_succeeded = errors.len() < total;
        if let Some(error) = merge_errors(errors, total) {
            return Err(if any_succeeded { into_partial_delete(error) } else { error });
        }
        if let Some(copies) = copies {
            copies.propagate(&propagated_ids, options.deadline).await?;
        }
        Ok(deleted)
    }
}

/// Marks a shard failure as a partial delete, so that the client does not assume that nothing was
/// deleted.
fn into_partial_delete(error: RequestError) -> RequestError {
    if let RequestError::ShardsFailed { failures, total, cause } = error {
        RequestError::PartialDelete { failures, total, cause }
    } else {
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::pool::ShardError;
    use atoll_proto::api::problem::{ProblemCode, ShardFailure};

    #[test]
    fn partial_delete_is_not_reported_as_rejected() {
        let failure = ShardFailure { shard: ShardId(1), group: "g".to_owned(), reason: "overloaded".to_owned() };
        let overloaded = || Box::new(ShardError::Overloaded { worker: "w".to_owned() });
        let rejected = RequestError::ShardsFailed { failures: vec![failure], total: 3, cause: overloaded() };
        assert_eq!(rejected.to_problem().code, ProblemCode::Overloaded);
        let problem = into_partial_delete(rejected).to_problem();
        assert_eq!((problem.code, problem.failures.len()), (ProblemCode::ShardUnavailable, 1));
        assert!(problem.detail.contains("1 of 3 shards"), "{}", problem.detail);
        let unknown = into_partial_delete(RequestError::OutcomeUnknown { cause: overloaded() });
        assert_eq!(unknown.to_problem().code, ProblemCode::WriteOutcomeUnknown);
    }
}
