//! Counts the entries of one or more namespaces, in total and for each value of a field.

use super::list::{parse_scope, validate_filter};
use super::scatter::ShardQuery;
use super::{EntryReader, ReadContext, ReadOptions, SessionRead};
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::replicas::ReadPolicy;
use crate::routing::scope::{CollectionScope, ShardTarget};
use crate::traces;
use atoll_core::filter::Expr;
use atoll_core::search::grouping::counts::{CountField, GroupCounter, LabelCount};
use atoll_fairness::memory::Reservation;
use atoll_postgres::pool::ReservedRows;
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::read::{self, EntryCount, GroupPage, ShardGroup};
use atoll_proto::CollectionName;
use atoll_proto::api::entry::{CountEntriesRequest, CountResponse, GroupCount};
use atoll_proto::types::limits;
use tracing::Instrument;

/// A validated count.
struct CountQuery<'a> {
    selected: &'a SearchScope,
    filter: Option<&'a Expr>,
    grouping: Option<Grouping>,
}

/// A validated `group_by` and `limit`.
struct Grouping {
    field: CountField,
    limit: usize,
}

impl EntryReader {
    /// Counts the matching entries of the requested namespaces, by default of all namespaces.
    ///
    /// # Errors
    /// Fails if the request is invalid or unauthorized, or if any shard fails.
    pub async fn count(
        &self,
        collection: &CollectionName,
        request: &CountEntriesRequest,
        options: &ReadOptions,
    ) -> Result<SessionRead<CountResponse>, RequestError> {
        let CountEntriesRequest { namespace, namespaces, prefix, all, .. } = request;
        let selected = parse_scope(namespace.as_ref(), namespaces.as_deref(), prefix.as_deref(), *all)?;
        let selected = selected.unwrap_or(SearchScope::All);
        let grouping = parse_grouping(request)?;

        let scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        let policy = ReadPolicy::new(&scope, request.consistency, request.max_staleness_ms)?;
        scope.authorize_search(&selected)?;
        let filter = validate_filter(request.filter.as_ref())?;

        let context = self.context(&scope, policy, options);
        let query = CountQuery { selected: &selected, filter: filter.as_ref(), grouping };
        let response = self.run_count(&scope, &query, &context).await?;

        Ok(context.finish(response))
    }

    /// Returns the number of entries in the selected namespaces.
    pub(super) async fn count_entries(
        &self,
        scope: &CollectionScope,
        selected: &SearchScope,
        context: &ReadContext<'_>,
    ) -> Result<u64, RequestError> {
        let query = CountQuery { selected, filter: None, grouping: None };
        Ok(self.run_count(scope, &query, context).await?.count)
    }

    async fn run_count(
        &self,
        scope: &CollectionScope,
        query: &CountQuery<'_>,
        context: &ReadContext<'_>,
    ) -> Result<CountResponse, RequestError> {
        let attempt = |scope: CollectionScope| async move { self.count_shards(&scope, query, context).await };
        let reading = read_in_one_layout(&self.routing_watch, scope, context.deadline, attempt);
        reading.instrument(traces::phase("read")).await
    }

    async fn count_shards(
        &self,
        scope: &CollectionScope,
        query: &CountQuery<'_>,
        context: &ReadContext<'_>,
    ) -> Result<CountResponse, RequestError> {
        let shards = self.locate(scope, query.selected, context).await?;

        let mut queries = Vec::new();
        for (target, selected) in &shards {
            queries.push(ShardQuery { target, query: read::count(selected, query.filter) });
        }

        let mut count = 0;
        let add = |_, counts: ReservedRows<EntryCount>| count += counts.rows.iter().map(|count| count.0).sum::<u64>();
        self.scatter(&queries, context, add).await?;

        let Some(grouping) = &query.grouping else { return Ok(CountResponse { count, groups: None }) };
        let groups = Box::pin(self.largest_groups(&shards, query.filter, grouping, context)).await?;

        Ok(CountResponse { count, groups: Some(groups.into_iter().map(GroupCount::from).collect()) })
    }

    /// Returns the largest groups, largest first.
    async fn largest_groups(
        &self,
        shards: &[(ShardTarget, SearchScope)],
        filter: Option<&Expr>,
        grouping: &Grouping,
        context: &ReadContext<'_>,
    ) -> Result<Vec<LabelCount>, RequestError> {
        let Grouping { field, limit } = grouping;

        // A single shard has the totals, so one statement suffices for any number of groups.
        if let [(target, selected)] = shards {
            let query = read::count_groups(selected, filter, field, GroupPage::Largest(*limit));
            let mut largest = Vec::new();
            let keep = |_, page: ReservedRows<ShardGroup>| largest = page.hold_until_response();
            self.scatter(&[ShardQuery { target, query }], context, keep).await?;

            return Ok(largest.into_iter().map(|group| group.0).collect());
        }

        let mut counter = GroupCounter::new(*limit, shards.len());
        let mut memory = Reservation::default();
        let mut next_pass = Some(String::new());
        while let Some(after) = next_pass {
            let page = GroupPage::ByLabel { after: &after, limit: counter.page_groups() };
            let mut queries = Vec::new();
            for (target, selected) in shards {
                queries.push(ShardQuery { target, query: read::count_groups(selected, filter, field, page) });
            }

            // The pages' memory is reserved already. Beyond the key's share, the next page fails.
            let add = |_, page: ReservedRows<ShardGroup>| {
                counter.add_page(page.rows.into_iter().map(|group| group.0).collect());
                memory.resize(counter.memory_bytes());
            };
            self.scatter(&queries, context, add).await?;

            next_pass = counter.finish_pass();
            memory.resize(counter.memory_bytes());
        }

        memory.hold_until_response();
        Ok(counter.into_largest())
    }
}

/// Returns `None` if the request has no `group_by`.
fn parse_grouping(request: &CountEntriesRequest) -> Result<Option<Grouping>, RequestError> {
    let Some(group_by) = &request.group_by else {
        return match request.limit {
            Some(_) => Err(RequestError::invalid("/limit", "limit requires group_by")),
            None => Ok(None),
        };
    };

    let field = CountField::parse(group_by).map_err(|detail| RequestError::invalid("/group_by", detail))?;
    let limit = request.limit.unwrap_or(limits::DEFAULT_COUNT_GROUPS);
    if !(1..=limits::MAX_COUNT_GROUPS).contains(&limit) {
        let detail = format!("limit must be 1 to {}, got {limit}", limits::MAX_COUNT_GROUPS);
        return Err(RequestError::invalid("/limit", detail));
    }

    Ok(Some(Grouping { field, limit: limit as usize }))
}
