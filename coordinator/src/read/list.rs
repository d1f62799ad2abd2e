//! Lists and counts the entries of one or more namespaces.

use super::{EntryReader, ReadOptions};
use crate::routing::error::RequestError;
use crate::routing::layout::{read_in_one_layout, split_scope_by_shard};
use crate::routing::namespace_selection;
use crate::routing::scope::{CollectionScope, ShardTarget};
use crate::traces;
use atoll_core::filter;
use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::list::{ListOrder, ListedEntry, PageQuery, SortField};
use atoll_postgres::sql::{list, read};
use atoll_proto::api::entry::{CountEntriesRequest, EntryPage, ListEntriesRequest};
use atoll_proto::api::filter::Filter;
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Namespace};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tracing::Instrument;

/// Maximum number of shards that one list or count reads concurrently. It bounds the connections
/// that the request takes, and the pages that it holds in memory.
const MAX_CONCURRENT_SHARDS: usize = 8;

const ONE_SCOPE: &str = "specify exactly one of namespace, namespaces, prefix and \"all\": true";

/// One page of entries from all shards, in list order.
struct MergedPage {
    entries: Vec<ListedEntry>,
    has_more: bool,
}

impl EntryReader {
    /// Returns one page of the entries of the requested namespaces.
    ///
    /// # Errors
    /// Fails if the request or its cursor is invalid or unauthorized, or if any shard fails.
    pub async fn list(
        &self,
        collection: &CollectionName,
        request: &ListEntriesRequest,
        options: &ReadOptions,
    ) -> Result<EntryPage, RequestError> {
        let ListEntriesRequest { namespace, namespaces, prefix, all, .. } = request;
        if !(1..=limits::MAX_PAGE_ENTRIES).contains(&request.limit) {
            let detail = format!("limit must be 1 to {}, got {}", limits::MAX_PAGE_ENTRIES, request.limit);
            return Err(RequestError::invalid("/limit", detail));
        }

        let order = &parse_order(&request.order).map_err(|detail| RequestError::invalid("/order", detail))?;
        let selected = &parse_scope(namespace.as_ref(), namespaces.as_deref(), prefix.as_deref(), *all)?
            .ok_or_else(|| RequestError::invalid("", ONE_SCOPE))?;

        let scope = &CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        scope.authorize_search(selected)?;
        let filter = validate_filter(request.filter.as_ref())?;

        // A cursor is valid for one combination of collection, namespaces, filter and order. It names
        // no shard, so it survives resharding.
        let list_id =
            serde_json::json!([scope.name, namespace, namespaces, prefix, request.filter, request.order]).to_string();
        let after = match &request.cursor {
            Some(cursor) => Some(self.cursor_signer.verify(&list_id, cursor).ok_or(RequestError::BadCursor)?),
            None => None,
        };

        let page = &PageQuery {
            filter: filter.as_ref(),
            order,
            after: after.as_ref(),
            // The extra row shows whether there is a next page.
            limit: request.limit + 1,
            include: &request.include,
        };

        let attempt = |scope: CollectionScope| async move { self.merge_pages(&scope, selected, page, options).await };
        let reading = read_in_one_layout(&self.routing_watch, scope, options.deadline, attempt);
        let MergedPage { entries, has_more } = reading.instrument(traces::phase("read")).await?;

        let next_cursor =
            entries.last().filter(|_| has_more).map(|last| self.cursor_signer.sign(&list_id, &last.position));
        let entries = entries.into_iter().map(|listed| listed.entry).collect();
        Ok(EntryPage { entries, next_cursor })
    }

    /// Reads `page` from each shard, and merges the results into fewer than `page.limit` entries.
    async fn merge_pages(
        &self,
        scope: &CollectionScope,
        selected: &SearchScope,
        page: &PageQuery<'_>,
        options: &ReadOptions,
    ) -> Result<MergedPage, RequestError> {
        debug_assert!(page.limit >= 2, "the limit includes the extra row that shows a next page");

        let shards = self.split_by_shard(scope, selected)?;
        let read = |(target, selected): (ShardTarget, SearchScope)| async move {
            let selected = &selected;
            self.read_shard(scope, &target, options, |target: ShardTarget| async move {
                list::page(&target.pool, &target.table, selected, page, options.deadline).await
            })
            .await
        };

        let mut merged = Vec::<ListedEntry>::new();
        let mut page_size = 0;
        let mut memory = Reservation::default();
        for_each_shard(shards, read, |entries| {
            merged.extend(entries.rows);
            memory.absorb(entries.memory);
            if page.order.descending {
                merged.sort_by(|a, b| b.position.cmp(&a.position));
            } else {
                merged.sort_by(|a, b| a.position.cmp(&b.position));
            }

            let lengths = merged.iter().map(|listed| listed.entry.value.as_ref().map_or(0, String::len));
            page_size = page_len(lengths.take(page.limit as usize - 1));
            merged.truncate(page_size + 1);
            memory.resize(merged.memory_bytes());
        })
        .await?;
        memory.hold_until_response();

        let has_more = merged.len() > page_size;
        merged.truncate(page_size);
        Ok(MergedPage { entries: merged, has_more })
    }

    /// Counts the matching entries of the requested namespaces, by default of all namespaces.
    ///
    /// # Errors
    /// Fails if the request is invalid or unauthorized, or if any shard fails.
    pub async fn count(
        &self,
        collection: &CollectionName,
        request: &CountEntriesRequest,
        options: &ReadOptions,
    ) -> Result<u64, RequestError> {
        let CountEntriesRequest { namespace, namespaces, prefix, all, filter } = request;
        let selected = parse_scope(namespace.as_ref(), namespaces.as_deref(), prefix.as_deref(), *all)?;
        let scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;

        self.count_entries(&scope, &selected.unwrap_or(SearchScope::All), filter.as_ref(), options).await
    }

    pub(super) async fn count_entries(
        &self,
        scope: &CollectionScope,
        selected: &SearchScope,
        filter: Option<&Filter>,
        options: &ReadOptions,
    ) -> Result<u64, RequestError> {
        scope.authorize_search(selected)?;
        let filter = validate_filter(filter)?;
        let filter = filter.as_ref();

        let attempt = |scope: CollectionScope| async move { self.sum_counts(&scope, selected, filter, options).await };
        let reading = read_in_one_layout(&self.routing_watch, scope, options.deadline, attempt);
        reading.instrument(traces::phase("read")).await
    }

    async fn sum_counts(
        &self,
        scope: &CollectionScope,
        selected: &SearchScope,
        filter: Option<&filter::Expr>,
        options: &ReadOptions,
    ) -> Result<u64, RequestError> {
        let shards = self.split_by_shard(scope, selected)?;
        let read = |(target, selected): (ShardTarget, SearchScope)| async move {
            let selected = &selected;
            self.read_shard(scope, &target, options, |target: ShardTarget| async move {
                read::count(&target.pool, &target.table, selected, filter, options.deadline).await
            })
            .await
        };

        let mut total = 0;
        for_each_shard(shards, read, |count| total += count).await?;
        Ok(total)
    }

    /// Authorizes the selected namespaces, and returns the shards that store them, each with its
    /// part of the selection.
    fn split_by_shard(
        &self,
        scope: &CollectionScope,
        selected: &SearchScope,
    ) -> Result<Vec<(ShardTarget, SearchScope)>, RequestError> {
        let parts = split_scope_by_shard(scope, selected)?.into_iter();
        Ok(parts.map(|(route, part)| (scope.shard_target(&self.workers, route), part)).collect())
    }
}

/// Runs `read` for each shard, at most [`MAX_CONCURRENT_SHARDS`] at a time, and passes the results
/// to `merge` as they arrive. The first error cancels the other reads.
async fn for_each_shard<T, F: Future<Output = Result<T, RequestError>>>(
    mut shards: Vec<(ShardTarget, SearchScope)>,
    read: impl Fn((ShardTarget, SearchScope)) -> F,
    mut merge: impl FnMut(T),
) -> Result<(), RequestError> {
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < MAX_CONCURRENT_SHARDS
            && let Some(shard) = shards.pop()
        {
            running.push(read(shard));
        }

        let Some(result) = running.next().await else { return Ok(()) };
        merge(result?);
    }
}

/// Returns the namespaces that a request selects, or `None` if it sets none of the four fields.
fn parse_scope(
    namespace: Option<&Namespace>,
    namespaces: Option<&[Namespace]>,
    prefix: Option<&str>,
    all: Option<bool>,
) -> Result<Option<SearchScope>, RequestError> {
    let has_selection = namespaces.is_some() || prefix.is_some() || all.is_some();

    match namespace {
        Some(_) if has_selection => Err(RequestError::invalid("/namespace", ONE_SCOPE)),
        Some(namespace) => Ok(Some(SearchScope::Namespaces(vec![namespace.clone()]))),
        None if has_selection => {
            let selected = namespace_selection::parse(namespaces, prefix, all);
            selected.map(Some).map_err(|error| RequestError::Invalid(vec![error]))
        }
        None => Ok(None),
    }
}

/// Parses a field and a direction, such as `metadata.at:desc`.
fn parse_order(order: &str) -> Result<ListOrder, String> {
    let (field, descending) = match order.rsplit_once(':') {
        Some((field, "asc")) => (field, false),
        Some((field, "desc")) => (field, true),
        Some(_) | None => return Err("order must end with :asc or :desc".to_owned()),
    };

    let field = match field {
        "key" => SortField::Key,
        "created_at" => SortField::CreatedAt,
        "updated_at" => SortField::UpdatedAt,
        path if path.starts_with("metadata.") => SortField::Metadata(filter::parse_member_path(path)?),
        _ => return Err("order must name key, created_at, updated_at or a path such as metadata.at".to_owned()),
    };

    Ok(ListOrder { field, descending })
}

fn validate_filter(filter: Option<&Filter>) -> Result<Option<filter::Expr>, RequestError> {
    filter.map(|filter| filter::check(filter, "/filter").map_err(RequestError::Invalid)).transpose()
}

/// Returns how many entries with these value lengths fit on a page. The page ends with the entry
/// that reaches [`limits::MAX_PAGE_VALUE_BYTES`]. The SQL query also returns the entry after that
/// one, which shows that there is a next page.
fn page_len(lengths: impl Iterator<Item = usize>) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for length in lengths {
        if bytes >= limits::MAX_PAGE_VALUE_BYTES {
            break;
        }
        count += 1;
        bytes += length;
    }

    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_ends_at_the_value_byte_limit() {
        let limit = limits::MAX_PAGE_VALUE_BYTES;
        assert_eq!(page_len([0; 1_000].into_iter()), 1_000);
        assert_eq!(page_len([limit, 0].into_iter()), 1);
        assert_eq!(page_len([limit - 1, 1, 0].into_iter()), 2);
        assert_eq!(page_len(std::iter::empty()), 0);
    }

    #[test]
    fn order_needs_a_field_and_a_direction() {
        assert_eq!(parse_order("key:asc"), Ok(ListOrder { field: SortField::Key, descending: false }));
        let field = SortField::Metadata(vec!["dc:date".to_owned(), "a.b".to_owned()]);
        assert_eq!(parse_order("metadata.dc:date.\"a.b\":desc"), Ok(ListOrder { field, descending: true }));
        for invalid in ["", "key", "key:up", "value:asc", "metadata:asc", "metadata.:asc", "metadata.to[]:asc"] {
            assert!(parse_order(invalid).is_err(), "{invalid}");
        }
    }
}
