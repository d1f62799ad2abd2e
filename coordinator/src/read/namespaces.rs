//! Lists a collection's namespaces across all shards.

use super::{EntryReader, ReadOptions};
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::scope::{CollectionScope, ShardTarget};
use crate::traces;
use atoll_core::routing::grants::AccessScope;
use atoll_postgres::sql::list::PageCursor;
use atoll_postgres::sql::read;
use atoll_proto::api::entry::NamespacePage;
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Namespace};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use tracing::Instrument;

impl EntryReader {
    /// Returns one page of the non-empty namespaces that the request may access, in byte order.
    /// `with_counts` also counts the entries of the page's namespaces.
    ///
    /// # Errors
    /// Fails if an argument is invalid, the collection is missing or not ready, or any shard fails.
    pub async fn list_namespaces(
        &self,
        collection: &CollectionName,
        prefix: &str,
        limit: u32,
        cursor: Option<&str>,
        with_counts: bool,
        options: &ReadOptions,
    ) -> Result<NamespacePage, RequestError> {
        if !(1..=limits::MAX_PAGE_ENTRIES).contains(&limit) {
            return Err(RequestError::invalid("/limit", format!("limit must be 1 to {}", limits::MAX_PAGE_ENTRIES)));
        }
        if !prefix.is_empty() && Namespace::parse(prefix).is_err() {
            let detail = "prefix must be at most 256 bytes without control characters";
            return Err(RequestError::invalid("/prefix", detail));
        }

        let scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        let attempt = |scope: CollectionScope| async move {
            self.namespace_page(&scope, prefix, limit, cursor, with_counts, options).await
        };
        let reading = read_in_one_layout(&self.routing_watch, &scope, options.deadline, attempt);
        reading.instrument(traces::phase("read")).await
    }

    async fn namespace_page(
        &self,
        scope: &CollectionScope,
        prefix: &str,
        limit: u32,
        cursor: Option<&str>,
        with_counts: bool,
        options: &ReadOptions,
    ) -> Result<NamespacePage, RequestError> {
        let list_id = serde_json::json!([scope.name, "namespaces", prefix]).to_string();
        let after: Option<PageCursor> = match cursor {
            Some(cursor) => Some(self.cursor_signer.verify(&list_id, cursor).ok_or(RequestError::BadCursor)?),
            None => None,
        };
        let after = after.map(|after| after.namespace);

        // The extra row shows whether there is a next page.
        let fetch_limit = limit + 1;
        let mut namespaces: Vec<String> = Vec::new();
        let mut counts = BTreeMap::new();
        for access in options.grant.scopes_with_prefix(prefix) {
            let found = self.query_namespaces(scope, access, after.as_deref(), fetch_limit, options).await?;
            let on_page = &found[..found.len().min(limit as usize - namespaces.len())];
            if with_counts && !on_page.is_empty() {
                counts.extend(self.count_by_namespace(scope, access, on_page, options).await?);
            }

            namespaces.extend(found);
            if namespaces.len() >= fetch_limit as usize {
                break;
            }
        }

        let has_more = namespaces.len() > limit as usize;
        namespaces.truncate(limit as usize);
        let next_cursor = namespaces.last().filter(|_| has_more).map(|last| {
            let position = PageCursor { namespace: last.clone(), ..PageCursor::default() };
            self.cursor_signer.sign(&list_id, &position)
        });

        Ok(NamespacePage { namespaces, counts: with_counts.then_some(counts), next_cursor })
    }

    /// Fetches up to `limit` namespaces after `after` from each shard that `access` covers, and
    /// sorts them. A spread namespace is returned once.
    async fn query_namespaces(
        &self,
        scope: &CollectionScope,
        access: AccessScope<'_>,
        after: Option<&str>,
        limit: u32,
        options: &ReadOptions,
    ) -> Result<Vec<String>, RequestError> {
        let reads = scope.routes(access)?.iter().map(|route| async move {
            let target = scope.shard_target(&self.workers, route);
            self.read_shard(scope, &target, options, |target: ShardTarget| async move {
                read::list_namespaces(&target.pool, &target.table, access, after, limit, options.deadline).await
            })
            .await
        });

        let mut namespaces: Vec<String> = try_join_all(reads).await?.into_iter().flatten().collect();
        namespaces.sort_unstable();
        namespaces.dedup();

        Ok(namespaces)
    }

    /// Sums the entries of each of `namespaces` over the shards that `access` covers. A namespace
    /// that was emptied after it was listed has the count 0.
    async fn count_by_namespace(
        &self,
        scope: &CollectionScope,
        access: AccessScope<'_>,
        namespaces: &[String],
        options: &ReadOptions,
    ) -> Result<BTreeMap<String, u64>, RequestError> {
        let reads = scope.routes(access)?.iter().map(|route| async move {
            let target = scope.shard_target(&self.workers, route);
            self.read_shard(scope, &target, options, |target: ShardTarget| async move {
                read::count_by_namespace(&target.pool, &target.table, namespaces, options.deadline).await
            })
            .await
        });
        let shard_counts = try_join_all(reads).await?;

        let mut counts: BTreeMap<String, u64> = namespaces.iter().map(|name| (name.clone(), 0)).collect();
        for (namespace, count) in shard_counts.into_iter().flatten() {
            *counts.entry(namespace).or_default() += count;
        }

        Ok(counts)
    }
}
