//! Lists the entries of one or more namespaces.

use super::page_merger::{MergedPage, PageMerger};
use super::scatter::{MAX_CONCURRENT_BATCHES, ShardQuery};
use super::{EntryReader, ReadContext, ReadOptions, SessionRead, check_include};
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::namespace_selection;
use crate::routing::replicas::ReadPolicy;
use crate::routing::scope::CollectionScope;
use crate::traces;
use atoll_core::filter;
use atoll_postgres::pool::ReservedRows;
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::list::{self, ListOrder, ListedEntry, PageQuery, SortField};
use atoll_proto::api::entry::{EntryPage, ListEntriesRequest};
use atoll_proto::api::filter::Filter;
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Namespace};
use tracing::Instrument;

const ONE_SCOPE: &str = "specify exactly one of namespace, namespaces, prefix and \"all\": true";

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
    ) -> Result<SessionRead<EntryPage>, RequestError> {
        let ListEntriesRequest { namespace, namespaces, prefix, all, .. } = request;
        if !(1..=limits::MAX_PAGE_ENTRIES).contains(&request.limit) {
            let detail = format!("limit must be 1 to {}, got {}", limits::MAX_PAGE_ENTRIES, request.limit);
            return Err(RequestError::invalid("/limit", detail));
        }
        check_include(&request.include)?;

        let order = &parse_order(&request.order).map_err(|detail| RequestError::invalid("/order", detail))?;
        let selected = &parse_scope(namespace.as_ref(), namespaces.as_deref(), prefix.as_deref(), *all)?
            .ok_or_else(|| RequestError::invalid("", ONE_SCOPE))?;

        let scope = &CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        scope.authorize_search(selected)?;
        let filter = validate_filter(request.filter.as_ref())?;
        let policy = ReadPolicy::new(scope, request.consistency, request.max_staleness_ms)?;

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

        let context = &self.context(scope, policy, options);
        let attempt = |scope: CollectionScope| async move { self.merge_pages(&scope, selected, page, context).await };
        let reading = read_in_one_layout(&self.routing_watch, scope, options.deadline, attempt);
        let MergedPage { entries, has_more } = reading.instrument(traces::phase("read")).await?;

        let next_cursor =
            entries.last().filter(|_| has_more).map(|last| self.cursor_signer.sign(&list_id, &last.position));
        let entries = entries.into_iter().map(|listed| listed.entry).collect();
        Ok(context.finish(EntryPage { entries, next_cursor }))
    }

    /// Merges the shards' entries into a page of fewer than `page.limit` entries.
    ///
    /// Each shard first returns a little more than its even share of the page. A shard is read again
    /// only if its further entries could be on the page.
    async fn merge_pages(
        &self,
        scope: &CollectionScope,
        selected: &SearchScope,
        page: &PageQuery<'_>,
        context: &ReadContext<'_>,
    ) -> Result<MergedPage, RequestError> {
        debug_assert!(page.limit >= 2, "the limit includes the extra row that shows a next page");

        let shards = self.locate(scope, selected, context).await?;
        let first_limit = first_read_limit(page.limit, shards.len());

        let mut first_reads = Vec::new();
        for (target, selected) in &shards {
            first_reads
                .push(ShardQuery { target, query: list::page(selected, PageQuery { limit: first_limit, ..*page }) });
        }

        let mut merger = PageMerger::new(page.limit as usize - 1, page.order.descending);
        let mut unfinished = Vec::new();
        let merge = |index: usize, entries: ReservedRows<ListedEntry>| {
            let may_have_more = first_limit < page.limit && entries.rows.len() == first_limit as usize;
            if let Some(last) = entries.rows.last().filter(|_| may_have_more) {
                unfinished.push((last.position.clone(), index));
            }
            merger.add(entries);
        };
        self.scatter(&first_reads, context, merge).await?;

        // The shards that stopped earliest come first, because their entries may fill the page.
        unfinished.sort_by(|(a, _), (b, _)| merger.compare(a, b));
        loop {
            unfinished.retain(|(position, _)| merger.has_room_after(position));
            if unfinished.is_empty() {
                return Ok(merger.finish());
            }

            let resumed: Vec<_> = unfinished.drain(..unfinished.len().min(MAX_CONCURRENT_BATCHES)).collect();
            let mut next_reads = Vec::new();
            for (position, index) in &resumed {
                let (target, selected) = &shards[*index];
                let query = list::page(selected, PageQuery { after: Some(position), ..*page });
                next_reads.push(ShardQuery { target, query });
            }

            let merge = |_, mut entries: ReservedRows<ListedEntry>| {
                merger.remove_repeated(&mut entries.rows);
                merger.add(entries);
            };
            self.scatter(&next_reads, context, merge).await?;
        }
    }
}

/// Returns the number of entries to read first from each of `shard_count` shards, for a page of `limit`.
fn first_read_limit(limit: u32, shard_count: usize) -> u32 {
    if shard_count <= MAX_CONCURRENT_BATCHES {
        return limit;
    }

    // If the entries are spread at random, a shard rarely has more than this on the page.
    let even_share = limit.div_ceil(shard_count as u32);
    (2 * even_share + 2).min(limit)
}

/// Returns the namespaces that a request selects, or `None` if it sets none of the four fields.
pub(super) fn parse_scope(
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
            selected.map(Some).map_err(RequestError::from)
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

pub(super) fn validate_filter(filter: Option<&Filter>) -> Result<Option<filter::Expr>, RequestError> {
    filter.map(|filter| filter::check(filter, "/filter").map_err(RequestError::Invalid)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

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
