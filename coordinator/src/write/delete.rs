//! Deletes of many entries: by ids, by filter, and whole namespaces. Never on partial coverage: if a shard gives no answer, the
//! request fails and says so; what other shards deleted stays deleted, and sending it again is safe.

use super::reference::Matching;
use super::{WriteTerms, Writer, joined, outcome, with_retries};
use crate::error::RequestError;
use crate::targets::{Place, Target};
use crate::workers::delete;
use crate::workers::idempotency::Replay;
use atoll_core::filter::{self, Expr};
use atoll_core::freshness::MarkSet;
use atoll_proto::entry::{DeleteEntries, EntryId};
use atoll_proto::{CollectionName, Namespace, ShardId, limits};
use futures::future::join_all;
use std::collections::BTreeMap;

impl Writer {
    /// Deletes by ids or by filter; says how many there were.
    pub async fn delete_entries(
        &self,
        collection: &CollectionName,
        request: DeleteEntries,
        terms: &WriteTerms,
    ) -> Result<u64, RequestError> {
        let mut target = Target::find(&self.views, collection, &terms.grant)?;
        let named = request.ids.iter().flatten().map(|id| &id.namespace).chain(&request.namespace);
        target.permit_each(named)?;
        match request {
            DeleteEntries { ids: Some(ids), namespace: None, filter: None, limit: None } => {
                let count = ids.len();
                if count == 0 || count > limits::BATCH_ENTRIES {
                    let detail = format!("1 to {} ids, {count} given", limits::BATCH_ENTRIES);
                    return Err(RequestError::invalid("/ids", detail));
                }
                self.claim(&target, terms).await?;
                self.delete_ids(&mut target, ids, terms).await
            }
            DeleteEntries { ids: None, namespace: Some(namespace), filter, limit } => {
                let limit = limit.unwrap_or(limits::DELETE_ENTRIES);
                if !(1..=limits::DELETE_ENTRIES).contains(&limit) {
                    let detail = format!("limit must be 1 to {}, {limit} given", limits::DELETE_ENTRIES);
                    return Err(RequestError::invalid("/limit", detail));
                }
                let filter = filter::check(&filter.unwrap_or_default(), "/filter").map_err(RequestError::Invalid)?;
                if filter::is_vacuous(&filter) {
                    let detail = format!(
                        "a delete needs a filter that states a condition; to delete all entries of the namespace, \
                         send DELETE /v1/collections/{collection}/namespaces/{namespace}"
                    );
                    return Err(RequestError::invalid("/filter", detail));
                }
                self.claim(&target, terms).await?;
                self.delete_matching(&mut target, &namespace, &filter, limit, terms).await
            }
            DeleteEntries { .. } => {
                Err(RequestError::invalid("", "give either ids, or a namespace with a filter and an optional limit"))
            }
        }
    }

    /// Deletes every entry of a namespace; says how many there were.
    pub async fn delete_namespace(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        terms: &WriteTerms,
    ) -> Result<u64, RequestError> {
        let mut target = Target::find(&self.views, collection, &terms.grant)?;
        target.permit_each(std::iter::once(namespace))?;
        self.claim(&target, terms).await?;
        let copies = self.copies(&mut target, terms.deadline).await?;
        let done = self.delete_by_filter(&target, namespace, None, None, terms).await?;
        match (copies, &done) {
            (Some(copies), Replay::Fresh(_)) => copies.spread_loss(namespace, terms.deadline).await?,
            // Others may have written there since it was done: every copy gets what the first one has now.
            (Some(mut copies), Replay::Again(_)) => {
                let Matching { all, .. } = copies.matching(namespace, None, None, terms.deadline).await?;
                copies.spread(&all, terms.deadline).await?;
            }
            (Some(_), Replay::OtherRequest) | (None, _) => {}
        }
        outcome(done)
    }

    async fn delete_matching(
        &self,
        target: &mut Target,
        namespace: &Namespace,
        filter: &Expr,
        limit: u32,
        terms: &WriteTerms,
    ) -> Result<u64, RequestError> {
        let filter = Some(filter);
        let Some(mut copies) = self.copies(target, terms.deadline).await? else {
            return outcome(self.delete_by_filter(target, namespace, filter, Some(limit), terms).await?);
        };
        // By ids, so that every copy loses the same entries.
        let Matching { first, all } = copies.matching(namespace, filter, Some(limit), terms.deadline).await?;
        let (ids, place) = (&first, target.place(&self.workers, target.route(namespace)?));
        let touched = MarkSet::of_write(&target.name, [namespace.as_str()]);
        // Held for the next primary, it comes after others' writes: what matched may not any more.
        let write = |place: Place| async move {
            delete::by_ids(&place.pool, &place.table, ids, filter, terms.ticket(), terms.deadline).await
        };
        let deleted = outcome(self.carry_out(terms, touched, &place, write).await?)?;
        copies.spread(&all, terms.deadline).await?;
        Ok(deleted)
    }

    /// Deletes what matches where it is read, and in no other copy.
    async fn delete_by_filter(
        &self,
        target: &Target,
        namespace: &Namespace,
        filter: Option<&Expr>,
        limit: Option<u32>,
        terms: &WriteTerms,
    ) -> Result<Replay<u64>, RequestError> {
        let place = target.place(&self.workers, target.route(namespace)?);
        let touched = MarkSet::of_write(&target.name, [namespace.as_str()]);
        let write = |place: Place| async move {
            delete::by_filter(&place.pool, &place.table, namespace, filter, limit, terms.ticket(), terms.deadline).await
        };
        self.carry_out(terms, touched, &place, write).await
    }

    async fn delete_ids(
        &self,
        target: &mut Target,
        ids: Vec<EntryId>,
        terms: &WriteTerms,
    ) -> Result<u64, RequestError> {
        let copies = self.copies(target, terms.deadline).await?;
        let target = &*target;
        let copied = if copies.is_some() { ids.clone() } else { Vec::new() };
        let mut by_shard: BTreeMap<ShardId, (Place, Vec<EntryId>)> = BTreeMap::new();
        for id in ids {
            let route = target.route(&id.namespace)?;
            let part = by_shard.entry(route.shard).or_insert_with(|| (target.place(&self.workers, route), Vec::new()));
            part.1.push(id);
        }
        by_shard.values().try_for_each(|(place, _)| self.refuse_in_vain(place))?;
        let total = by_shard.len();
        let deletes = by_shard.into_values().map(|(place, ids)| async move {
            let ids = &ids;
            let touched = MarkSet::of_write(&target.name, ids.iter().map(|id| id.namespace.as_str()));
            let write = |place: Place| async move {
                delete::by_ids(&place.pool, &place.table, ids, None, terms.ticket(), terms.deadline).await
            };
            let done = with_retries(self, terms.of_part(), touched, &place, write).await;
            done.map_err(|error| place.write_error(error)).and_then(outcome)
        });
        let mut deleted = 0;
        let mut errors = Vec::new();
        for done in join_all(deletes).await {
            match done {
                Ok(count) => deleted += count,
                Err(error) => errors.push(error),
            }
        }
        let some_are_done = errors.len() < total;
        if let Some(error) = joined(errors, total) {
            return Err(if some_are_done { partly_deleted(error) } else { error });
        }
        if let Some(copies) = copies {
            copies.spread(&copied, terms.deadline).await?;
        }
        Ok(deleted)
    }
}

/// Why some shards did not delete their part, where others did: nobody may take it for a request that was refused.
fn partly_deleted(error: RequestError) -> RequestError {
    if let RequestError::Shards { failures, total, cause } = error {
        RequestError::PartlyDeleted { failures, total, cause }
    } else {
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workers::ShardError;
    use atoll_proto::problem::{ProblemCode, ShardFailure};

    #[test]
    fn what_was_deleted_in_part_is_not_told_as_refused() {
        let failure = ShardFailure { shard: ShardId(1), group: "g".to_owned(), reason: "overloaded".to_owned() };
        let overloaded = || Box::new(ShardError::Overloaded { worker: "w".to_owned() });
        let refused = RequestError::Shards { failures: vec![failure], total: 3, cause: overloaded() };
        assert_eq!(refused.problem().code, ProblemCode::Overloaded);
        let problem = partly_deleted(refused).problem();
        assert_eq!((problem.code, problem.failures.len()), (ProblemCode::ShardUnavailable, 1));
        assert!(problem.detail.contains("1 of 3 shards"), "{}", problem.detail);
        let unknown = partly_deleted(RequestError::OutcomeUnknown { cause: overloaded() });
        assert_eq!(unknown.problem().code, ProblemCode::WriteOutcomeUnknown);
    }
}
