//! The coordinator's in-memory cache of search results.
//!
//! The key is a digest of the request and the catalog version. A search by stored entry (`like`)
//! fetches that entry's vector first, because the vector is part of the key. The caller's API key
//! is not: `search_request::validate` authorizes the request before any lookup.
//!
//! A result is served until [`atoll_core::consistency`] invalidates it, its TTL (counted from the
//! start of its fan-out) elapses, or one of its hits expires.
//!
//! Only complete results from primaries are stored: not partial results, results whose entries
//! changed during the search, or explained searches. A cached result also satisfies `eventual`
//! consistency. Searches with `session` consistency bypass the cache if the collection is
//! replicated to standbys.
//!
//! With a shared cache, results are also written there and local misses are looked up there. A
//! shared result must pass the same checks, and is then cached locally.
//!
//! A result's *validator* records the state before its fan-out: this coordinator's write counters,
//! and the LSN below which each group's writes were visible.

use crate::cache::shared::{CacheKey, MAX_VALUE_BYTES, SharedCache};
use crate::config::CacheSettings;
use crate::consistency::FreshnessTracker;
use crate::routing::error::RequestError;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use crate::telemetry::{Metrics, millis_since};
use atoll_core::consistency::{CacheValidator, ClockReading, CounterSet, SessionToken, VisibleLsns};
use atoll_fairness::MemorySize;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::Vector;
use atoll_proto::api::search::{CacheOutcome, CachePolicy, Consistency, SearchProfile, SearchResponse, SearchTimings};
use moka::sync::Cache;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// TTL of a result for which overload resolved the profile `auto` to `speed`. Short, because the
/// same search gets a better recall once the load drops.
const DEGRADED_RESULT_TTL: Duration = Duration::from_secs(1);

/// Larger results are not cached, because each hit of the cache copies its result.
const MAX_RESULT_BYTES: usize = 4 * 1024 * 1024;

/// One coordinator's cache of search results.
pub struct ResultCache {
    /// `None` if caching is disabled.
    local: Option<Cache<CacheKey, Arc<CachedResult>>>,
    shared: Option<SharedCache>,
    ttl: Duration,
    freshness: FreshnessTracker,
    metrics: Metrics,
}

/// A cached response and the conditions under which it may be served.
struct CachedResult {
    response: SearchResponse,
    validator: CacheValidator,
    started_at: Instant,
    expires_at: Option<SystemTime>,
}

/// A [`CachedResult`] as stored in the shared cache. Write counters and `Instant`s are omitted,
/// because they are meaningless to other coordinators.
#[derive(Serialize, Deserialize)]
struct SharedResult<'a> {
    response: Cow<'a, SearchResponse>,
    visible_lsns: Cow<'a, VisibleLsns>,
    /// The time of the shared cache lookup that preceded the fan-out.
    started_after: ClockReading,
    expires_at: Option<SystemTime>,
}

/// A search that is eligible for the cache.
pub(crate) struct CacheLookup {
    key: CacheKey,
    /// The write counters that cover the searched namespaces.
    counters: CounterSet,
    /// Maximum acceptable age of a result, counted from the start of its fan-out.
    max_age: Duration,
    /// Time of the shared cache lookup, if there was one.
    shared_lookup_at: Option<ClockReading>,
}

/// State captured just before a search's fan-out, which is needed to cache its result.
pub(crate) struct PendingResult {
    key: CacheKey,
    /// The requested profile, before `auto` is resolved.
    profile: SearchProfile,
    validator: CacheValidator,
    started_at: Instant,
    shared_lookup_at: Option<ClockReading>,
}

impl ResultCache {
    /// Creates an empty cache. `freshness` tracks the writes that invalidate results.
    pub fn new(
        settings: &CacheSettings,
        shared: Option<SharedCache>,
        freshness: FreshnessTracker,
        metrics: Metrics,
    ) -> Self {
        let ttl = Duration::from_secs(settings.ttl_seconds);
        let local = (settings.max_bytes > 0).then(|| {
            Cache::builder()
                .max_capacity(settings.max_bytes)
                .weigher(|_, cached: &Arc<CachedResult>| cached.bytes())
                // This TTL only reclaims memory. It starts at insertion, whereas a result's age
                // counts from the start of its fan-out.
                .time_to_live(ttl)
                .build()
        });

        Self { local, shared, ttl, freshness, metrics }
    }

    /// Returns the approximate size of the cached results in bytes.
    pub fn bytes(&self) -> u64 {
        let Some(local) = &self.local else { return 0 };
        local.run_pending_tasks();
        local.weighted_size()
    }

    /// Builds the lookup for a search with this query vector. Returns `None` if the search must
    /// bypass the cache.
    pub(crate) fn prepare_lookup(
        &self,
        collection_scope: &CollectionScope,
        search: &ValidatedSearch,
        vector: &Vector,
    ) -> Option<CacheLookup> {
        // A session read must return the LSNs that it observed, and cached results do not record
        // them.
        let is_session = search.read_policy.consistency == Consistency::Session;
        if self.local.is_none() || search.explain || is_session || search.cache == CachePolicy::Bypass {
            return None;
        }

        debug_assert!(search.keyword.is_none() && !search.is_rescored(), "the key describes only a vector ranking");

        let counters = match &search.scope {
            SearchScope::Namespaces(namespaces) => CounterSet::for_namespaces(&collection_scope.name, namespaces),
            SearchScope::Prefix(_) | SearchScope::All => CounterSet::for_collection(&collection_scope.name),
        };
        let max_age = search.read_policy.max_staleness.map_or(self.ttl, |max_staleness| max_staleness.min(self.ttl));

        let key = cache_key(collection_scope, search, vector);
        Some(CacheLookup { key, counters, max_age, shared_lookup_at: None })
    }

    /// Returns a cached response that is valid for `session`. Tries the local cache, then the
    /// shared one.
    pub(crate) async fn get(
        &self,
        lookup: &mut CacheLookup,
        session: &SessionToken,
        received_at: Instant,
        deadline: Instant,
    ) -> Option<SearchResponse> {
        let local = self.local.as_ref()?;
        let max_age = lookup.max_age;
        let is_valid = |cached: &Arc<CachedResult>| {
            cached.is_fresh(max_age, received_at) && self.freshness.is_valid(&cached.validator, session)
        };

        let mut cached = local.get(&lookup.key).filter(is_valid);
        if cached.is_none()
            && let Some(shared) = &self.shared
        {
            // Boxed to keep the future small on the common path.
            cached = Box::pin(self.get_shared(shared, lookup, deadline)).await.filter(is_valid);
            if let Some(cached) = &cached {
                self.metrics.cache_shared_hits.inc();
                local.insert(lookup.key, cached.clone());
            }
        }

        let Some(cached) = cached else {
            self.metrics.cache_misses.inc();
            return None;
        };
        self.metrics.cache_hits.inc();

        let timings =
            SearchTimings { total_ms: millis_since(received_at), fanout_ms: 0.0, slowest_shard_ms: 0.0, merge_ms: 0.0 };
        Some(SearchResponse { cache: CacheOutcome::Hit, timings, ..cached.response.clone() })
    }

    /// Fetches a result from the shared cache. Returns `None` if the result might miss a write that
    /// this coordinator has acknowledged.
    async fn get_shared(
        &self,
        shared: &SharedCache,
        lookup: &mut CacheLookup,
        deadline: Instant,
    ) -> Option<Arc<CachedResult>> {
        let reply = shared.get(&lookup.key, deadline).await?;
        lookup.shared_lookup_at = Some(reply.timestamp);

        let SharedResult { response, visible_lsns, started_after, expires_at } =
            serde_json::from_slice(&reply.value?).ok()?;

        let age = started_after.age_at(reply.timestamp)?;
        let started_at = reply.requested_at.checked_sub(age)?;
        let validator =
            self.freshness.validator_since(&lookup.counters, visible_lsns.into_owned(), started_at.into_std())?;

        Some(Arc::new(CachedResult { response: response.into_owned(), validator, started_at, expires_at }))
    }

    /// Captures the state that validates a result. Call it just before the fan-out. Returns `None`
    /// if the result must not be cached.
    pub(crate) fn begin_search(
        &self,
        lookup: &CacheLookup,
        collection_scope: &CollectionScope,
        search: &ValidatedSearch,
    ) -> Result<Option<PendingResult>, RequestError> {
        if search.read_policy.consistency != Consistency::Primary {
            // A group's known visible LSN applies only to its primary.
            return Ok(None);
        }

        let groups = collection_scope.groups_for(&search.scope)?;
        let started_at = Instant::now();
        let validator = self.freshness.validator(&lookup.counters, collection_scope.routing.version, groups);

        Ok(validator.map(|validator| PendingResult {
            key: lookup.key,
            profile: search.profile,
            validator,
            started_at,
            shared_lookup_at: lookup.shared_lookup_at,
        }))
    }

    /// Caches a complete response, unless a write has invalidated it since [`Self::begin_search`].
    /// `expires_at` is the earliest expiry of its hits.
    pub(crate) fn insert(&self, pending: PendingResult, response: &SearchResponse, expires_at: Option<SystemTime>) {
        let PendingResult { key, profile, validator, started_at, shared_lookup_at } = pending;
        let Some(local) = &self.local else { return };

        let is_degraded = profile == SearchProfile::Auto && response.plan.profile == Some(SearchProfile::Speed);
        let degraded_expiry = is_degraded.then(|| SystemTime::now() + DEGRADED_RESULT_TTL);
        let expires_at = expires_at.into_iter().chain(degraded_expiry).min();

        let is_too_large = response.hits.memory_bytes() > MAX_RESULT_BYTES;
        if is_too_large || !self.freshness.is_valid(&validator, &SessionToken::default()) {
            return;
        }

        let cached = CachedResult { response: response.clone(), validator, started_at, expires_at };
        if let (Some(shared), Some(shared_lookup_at)) = (&self.shared, shared_lookup_at)
            && cached.bytes() as usize <= MAX_VALUE_BYTES
        {
            shared.put(&key, cached.encode_shared(shared_lookup_at), self.ttl);
        }
        local.insert(key, Arc::new(cached));
    }

    /// Returns a function that is true until the collection is written through this coordinator. It
    /// is always false if a write is in progress now.
    pub(crate) fn watch_unmodified(&self, collection_scope: &CollectionScope) -> impl Fn() -> bool {
        let counters = CounterSet::for_collection(&collection_scope.name);
        let validator = self.freshness.validator(&counters, collection_scope.routing.version, []);

        move || validator.as_ref().is_some_and(|validator| self.freshness.is_valid(validator, &SessionToken::default()))
    }
}

/// Returns the SHA-256 of everything that affects the result. A cryptographic hash rules out
/// collisions, even deliberate ones.
fn cache_key(collection_scope: &CollectionScope, search: &ValidatedSearch, vector: &Vector) -> CacheKey {
    let ValidatedSearch {
        // The `vector` argument replaces these fields, because it may come from `like` or `text`.
        vector: _,
        text: _,
        // Only the mode `vector` is cached, and only without `recency`.
        mode: _,
        keyword: _,
        fusion: _,
        recency: _,
        // The cache holds the fetched fields, from which each response is derived.
        requested_fields: _,
        highlight: _,
        like,
        k,
        scope,
        exclude,
        filter,
        min_score,
        profile,
        target_recall,
        ef,
        exact,
        overfetch,
        include,
        offset,
        group_by,
        group_size,
        // Only complete results are cached, and they do not depend on this policy.
        partial: _,
        // Only results from primaries are cached, and they are at least as fresh as a standby's.
        read_policy: _,
        // Checked at lookup time.
        cache: _,
        explain: _,
        is_background: _,
    } = search;

    // The catalog version also covers the collection's settings and identity (names can be reused).
    let collection_fields = (collection_scope.routing.version, &collection_scope.name);
    let query_fields = (like, k, scope, exclude, filter, min_score, profile, target_recall, ef, exact, overfetch);
    // `Debug` quotes strings and prints numbers exactly, so different values give different text.
    let text = format!("{collection_fields:?} {query_fields:?} {include:?} {offset} {group_by:?} {group_size}");

    let mut digest = Sha256::new();
    digest.update((text.len() as u64).to_le_bytes());
    digest.update(text);
    for component in vector.as_slice() {
        digest.update(component.to_le_bytes());
    }

    digest.finalize().into()
}

impl CachedResult {
    /// Returns whether the result is unexpired and was younger than `max_age` at `received_at`.
    fn is_fresh(&self, max_age: Duration, received_at: Instant) -> bool {
        let is_recent = received_at.saturating_duration_since(self.started_at) < max_age;
        is_recent && self.expires_at.is_none_or(|expiry| SystemTime::now() < expiry)
    }

    fn encode_shared(&self, started_after: ClockReading) -> Vec<u8> {
        let response = Cow::Borrowed(&self.response);
        let visible_lsns = Cow::Borrowed(&self.validator.visible_lsns);
        let result = SharedResult { response, visible_lsns, started_after, expires_at: self.expires_at };

        // Serialization fails only for an expiry before 1970, and such a result is never served.
        serde_json::to_vec(&result).unwrap_or_default()
    }

    /// Returns the approximate memory footprint in bytes.
    fn bytes(&self) -> u32 {
        let fixed_bytes = size_of::<Self>() + size_of::<CacheKey>() + self.validator.heap_bytes();
        let bytes = fixed_bytes + self.response.hits.memory_bytes();
        u32::try_from(bytes).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
#[path = "results_tests.rs"]
mod tests;
