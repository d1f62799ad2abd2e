//! Lists a collection's namespaces across all shards.
//!
//! The groups' namespace directories propose *candidates*: names with the shards that may hold them. Those
//! shards confirm each name, because a directory also has names whose entries were deleted or have expired.

use super::scatter::ShardQuery;
use super::{EntryReader, ReadContext, ReadOptions};
use crate::routing::directory::GroupLookup;
use crate::routing::error::RequestError;
use crate::routing::fan_out::limit_per_worker;
use crate::routing::layout::read_in_one_layout;
use crate::routing::replicas::ReadPolicy;
use crate::routing::scope::{CollectionScope, ShardTarget};
use crate::traces;
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::AccessScope;
use atoll_postgres::pool::ReservedRows;
use atoll_postgres::sql::list::PageCursor;
use atoll_postgres::sql::namespace_directory::NameRange;
use atoll_postgres::sql::read::{self, NamespaceCount};
use atoll_postgres::sql::{LsnTracking, ReadOutput};
use atoll_proto::api::entry::NamespacePage;
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Namespace, ShardId};
use futures::future::{join_all, try_join_all};
use std::collections::BTreeMap;
use tracing::Instrument;

/// Bounds the memory of a request that skips many empty namespaces.
const MAX_CANDIDATES_PER_ROUND: usize = 4_000;

/// Namespaces, each with the shards that may hold its entries.
type LocatedNames<'a> = BTreeMap<String, Vec<&'a ShardRoute>>;

/// The first candidates of a range of names.
#[derive(Default)]
struct Candidates<'a> {
    names: LocatedNames<'a>,
    /// The name up to which `names` is complete. `None` if it covers the whole range.
    complete_through: Option<String>,
}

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
        let context = &self.context(&scope, ReadPolicy::default(), options);

        let attempt = |scope: CollectionScope| async move {
            self.namespace_page(&scope, prefix, limit, cursor, with_counts, context).await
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
        context: &ReadContext<'_>,
    ) -> Result<NamespacePage, RequestError> {
        let list_id = serde_json::json!([scope.name, "namespaces", prefix]).to_string();
        let after: Option<PageCursor> = match cursor {
            Some(cursor) => Some(self.cursor_signer.verify(&list_id, cursor).ok_or(RequestError::BadCursor)?),
            None => None,
        };
        let after = after.map(|after| after.namespace);

        // The extra row shows whether there is a next page.
        let fetch_limit = limit + 1;
        let mut found = BTreeMap::new();
        for access in scope.grant.scopes_with_prefix(prefix) {
            let wanted = fetch_limit - found.len() as u32;
            found.extend(self.find_namespaces(scope, access, after.as_deref(), wanted, with_counts, context).await?);

            if found.len() >= fetch_limit as usize {
                break;
            }
        }

        let has_more = found.len() > limit as usize;
        let counts: BTreeMap<String, u64> = found.into_iter().take(limit as usize).collect();
        let namespaces: Vec<String> = counts.keys().cloned().collect();

        let next_cursor = namespaces.last().filter(|_| has_more).map(|last| {
            let position = PageCursor { namespace: last.clone(), ..PageCursor::default() };
            self.cursor_signer.sign(&list_id, &position)
        });

        Ok(NamespacePage { namespaces, counts: with_counts.then_some(counts), next_cursor })
    }

    /// Returns the first non-empty namespaces of `access` after `after`: at least `wanted`, or else all.
    /// Each has its number of entries if `with_counts` is true, and otherwise 0.
    async fn find_namespaces(
        &self,
        scope: &CollectionScope,
        access: AccessScope<'_>,
        after: Option<&str>,
        wanted: u32,
        with_counts: bool,
        context: &ReadContext<'_>,
    ) -> Result<BTreeMap<String, u64>, RequestError> {
        let lookups = GroupLookup::for_access(scope, &self.workers, access)?;
        let mut range = NameRange::new(access);
        if let Some(after) = after {
            range.skip_through(after);
        }

        let mut found = BTreeMap::new();
        let mut empty_count = 0;
        loop {
            // The rounds grow within a long run of names that have no rows, or whose table was dropped.
            let round_size = (wanted as usize - found.len() + empty_count).min(MAX_CANDIDATES_PER_ROUND);
            let candidates = self.find_candidates(scope, &lookups, &range, round_size as u32, context).await?;

            let mut confirmed = self.confirm(scope, &candidates.names, with_counts, context).await?;
            empty_count += round_size - confirmed.len();
            found.append(&mut confirmed);

            match candidates.complete_through {
                Some(name) if found.len() < wanted as usize => range.skip_through(&name),
                Some(_) | None => return Ok(found),
            }
        }
    }

    /// Returns at most `limit` candidates from the start of `range`.
    async fn find_candidates<'a>(
        &self,
        scope: &CollectionScope,
        lookups: &[GroupLookup<'a>],
        range: &NameRange,
        limit: u32,
        context: &ReadContext<'_>,
    ) -> Result<Candidates<'a>, RequestError> {
        let reads: Vec<_> = lookups.iter().map(|lookup| context.read_directory(lookup, range, limit)).collect();
        let pages = join_all(reads).await;

        let mut candidates = Candidates::default();
        let mut uncovered = Vec::new();
        for (lookup, page) in lookups.iter().zip(pages) {
            let Some(page) = page else {
                uncovered.extend(lookup.routes.iter().copied());
                continue;
            };

            candidates.limit_to(page.truncated_after);
            for (route, names) in lookup.routes.iter().copied().zip(page.names) {
                match names {
                    Some(names) => candidates.add(route, names),
                    None => uncovered.push(route),
                }
            }
        }

        let mut scans = Vec::new();
        for route in uncovered.iter().copied() {
            let scan = async move {
                let read = |target: ShardTarget, tracking| async move {
                    debug_assert_eq!(tracking, LsnTracking::Off, "namespaces are listed on primaries");

                    let names = read::list_namespaces(&target.pool, &target.table, range, limit, context.deadline);
                    Ok(ReadOutput { value: names.await?, wal_span: None })
                };
                context.read_shard(&scope.shard_target(&self.workers, route), read).await
            };
            scans.push((route.primary.worker, scan));
        }

        let scanned = try_join_all(limit_per_worker(scans)).await?;
        for (route, names) in uncovered.into_iter().zip(scanned) {
            candidates.limit_to(names.get(limit as usize - 1).cloned());
            candidates.add(route, names);
        }

        candidates.truncate(limit as usize);
        Ok(candidates)
    }

    /// Returns those of `namespaces` that have entries, each with its count if `with_counts` is true, and
    /// otherwise with 0. A shard is asked only about the names that it may hold.
    async fn confirm(
        &self,
        scope: &CollectionScope,
        namespaces: &LocatedNames<'_>,
        with_counts: bool,
        context: &ReadContext<'_>,
    ) -> Result<BTreeMap<String, u64>, RequestError> {
        let mut by_shard = BTreeMap::<ShardId, (ShardTarget, Vec<String>)>::new();
        for (name, routes) in namespaces {
            for route in routes {
                let new_shard = || (scope.shard_target(&self.workers, route), Vec::new());
                let (_, names) = by_shard.entry(route.shard).or_insert_with(new_shard);
                names.push(name.clone());
            }
        }

        let query = if with_counts { read::count_by_namespace } else { read::filter_non_empty };
        let queries: Vec<_> =
            by_shard.values().map(|(target, names)| ShardQuery { target, query: query(names) }).collect();

        let mut counts = BTreeMap::new();
        let add = |_, found: ReservedRows<NamespaceCount>| {
            for NamespaceCount { namespace, entries } in found.rows {
                *counts.entry(namespace).or_default() += entries;
            }
        };
        self.scatter(&queries, context, add).await?;

        Ok(counts)
    }
}

impl<'a> Candidates<'a> {
    fn add(&mut self, route: &'a ShardRoute, names: Vec<String>) {
        for name in names {
            self.names.entry(name).or_default().push(route);
        }
    }

    /// Records that a source may have further names after `last_read`. `None` means that it has none.
    fn limit_to(&mut self, last_read: Option<String>) {
        self.complete_through = self.complete_through.take().into_iter().chain(last_read).min();
    }

    /// Keeps at most `limit` names, and only those that every source has reached.
    fn truncate(&mut self, limit: usize) {
        if self.names.len() > limit {
            let last_kept = self.names.keys().nth(limit - 1).cloned();
            self.limit_to(last_kept);
        }

        if let Some(last) = &self.complete_through {
            self.names.retain(|name, _| name <= last);
        }
    }
}
