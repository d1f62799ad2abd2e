//! Answers that may be given again.
//!
//! An answer is kept under a digest of everything that was asked and the version of the catalog it was asked by, and given again while
//! [`atoll_core::freshness`] says that it would still be found, until so many seconds after its fan-out began at most, and until the first
//! of its hits expires. A stored entry's vector, where a search is by one, is looked up each time before: it is what was asked for. Whose
//! key asked is no part of it: what the key is not for was refused before ([`super::request::check`]).
//!
//! Only whole answers of primaries are kept. None is that lacks a shard, that entries changed under, or that explains itself. One that is
//! kept will do for `eventual` too, and for no session where there are standbys.
//!
//! Where coordinators share a cache, each leaves its answers there too, and looks there for what it lacks. What it finds is held to the same
//! rule, and kept as one of its own.

use super::millis_since;
use super::request::CheckedSearch;
use crate::error::RequestError;
use crate::freshness::Freshness;
use crate::shared_cache::{Key, SharedCache, SharedCacheSettings, VALUE_BYTES_MAX};
use crate::targets::Target;
use crate::telemetry::Metrics;
use crate::workers::knn::Scope;
use atoll_core::freshness::{Basis, MarkSet, Moment, SessionToken, Sight};
use atoll_proto::Vector;
use atoll_proto::search::{CachePolicy, Consistency, Hit, Profile, SearchAnswer, Timings};
use moka::sync::Cache;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Section `cache` of the configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CacheSettings {
    /// Most bytes that answers of searches may take which are kept to be given again; 0 for none.
    pub max_bytes: u64,
    /// How long after its fan-out began an answer is given again at most, 86,400 (a day) at the most: so long may a search lack what was
    /// written through another coordinator, unless it comes with the writer's session token.
    pub ttl_seconds: u64,
    /// Where coordinators leave answers for each other; without it each has its own alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared: Option<SharedCacheSettings>,
}

impl Default for CacheSettings {
    fn default() -> Self {
        Self { max_bytes: 64 * 1024 * 1024, ttl_seconds: 10, shared: None }
    }
}

/// How long an answer is kept to a search that left its profile open and was made a quick one by load: in quieter times a better one is found.
const HURRIED_LASTS: Duration = Duration::from_secs(1);

/// The answers that one coordinator keeps.
pub struct AnswerCache {
    /// None if there is no cache.
    kept: Option<Cache<Key, Arc<Kept>>>,
    shared: Option<SharedCache>,
    lasts: Duration,
    freshness: Freshness,
    metrics: Metrics,
}

/// An answer, and until when it may be given.
struct Kept {
    answer: SearchAnswer,
    basis: Basis,
    begun_at: Instant,
    expires_at: Option<SystemTime>,
}

/// The same for other coordinators, who have marks and a clock of their own.
#[derive(Serialize, Deserialize)]
struct Passed<'a> {
    answer: Cow<'a, SearchAnswer>,
    sight: Cow<'a, Sight>,
    begun_after: Moment,
    expires_at: Option<SystemTime>,
}

/// A search that may be answered from the cache.
pub(super) struct Asked {
    key: Key,
    wanted: MarkSet,
    /// How long after its fan-out began an answer will do.
    lasts: Duration,
    /// When the shared cache was asked, if it was.
    looked_at: Option<Moment>,
}

/// Such a search, from just before its fan-out on, if its answer may be kept.
pub(super) struct Begun {
    key: Key,
    /// As asked for.
    profile: Profile,
    basis: Basis,
    at: Instant,
    looked_at: Option<Moment>,
}

impl AnswerCache {
    /// Keeps answers as long as `freshness` lets it, and counts in `metrics`.
    pub fn new(settings: &CacheSettings, shared: Option<SharedCache>, freshness: Freshness, metrics: Metrics) -> Self {
        let lasts = Duration::from_secs(settings.ttl_seconds);
        let kept = (settings.max_bytes > 0).then(|| {
            Cache::builder()
                .max_capacity(settings.max_bytes)
                .weigher(|_, kept: &Arc<Kept>| kept.bytes())
                // Runs from when it was put there, which is later than what counts: this only makes room.
                .time_to_live(lasts)
                .build()
        });
        Self { kept, shared, lasts, freshness, metrics }
    }

    /// Bytes that answers take, about.
    pub fn bytes(&self) -> u64 {
        let Some(kept) = &self.kept else { return 0 };
        kept.run_pending_tasks();
        kept.weighted_size()
    }

    /// A search for this vector, if it may be answered from the cache.
    pub(super) fn asked(&self, target: &Target, search: &CheckedSearch, vector: &Vector) -> Option<Asked> {
        // A session is to be told up to where an answer shows all, and no kept one says that.
        let is_session = search.consistency == Consistency::Session;
        if self.kept.is_none() || search.explain || is_session || search.cache == CachePolicy::Bypass {
            return None;
        }
        let wanted = match &search.scope {
            Scope::Namespaces(namespaces) => MarkSet::of_namespaces(&target.name, namespaces),
            Scope::Prefix(_) | Scope::All => MarkSet::of_collection(&target.name),
        };
        let lasts = search.max_staleness.map_or(self.lasts, |most| most.min(self.lasts));
        Some(Asked { key: key(target, search, vector), wanted, lasts, looked_at: None })
    }

    /// The answer to a search, if there is one that is good for this session.
    pub(super) async fn find(
        &self,
        asked: &mut Asked,
        session: &SessionToken,
        started: Instant,
        deadline: Instant,
    ) -> Option<SearchAnswer> {
        let (own, lasts) = (self.kept.as_ref()?, asked.lasts);
        let is_good = |kept: &Arc<Kept>| kept.lasts(lasts, started) && self.freshness.holds(&kept.basis, session);
        let mut kept = own.get(&asked.key).filter(is_good);
        if let (None, Some(shared)) = (&kept, &self.shared) {
            // On the heap, so that the usual way does not carry its room along.
            kept = Box::pin(self.passed_on(shared, asked, deadline)).await.filter(is_good);
            if let Some(kept) = &kept {
                self.metrics.cache_shared_hits.inc();
                own.insert(asked.key, kept.clone());
            }
        }
        let Some(kept) = kept else {
            self.metrics.cache_misses.inc();
            return None;
        };
        self.metrics.cache_hits.inc();
        let timings = Timings { total_ms: millis_since(started), fanout_ms: 0.0, slowest_shard_ms: 0.0, merge_ms: 0.0 };
        Some(SearchAnswer { cache: "hit".to_owned(), timings, ..kept.answer.clone() })
    }

    /// What a coordinator left in the shared cache, unless it may lack what this one has acknowledged.
    async fn passed_on(&self, shared: &SharedCache, asked: &mut Asked, deadline: Instant) -> Option<Arc<Kept>> {
        let looked = shared.get(&asked.key, deadline).await?;
        asked.looked_at = Some(looked.moment);
        let Passed { answer, sight, begun_after, expires_at } = serde_json::from_slice(&looked.value?).ok()?;
        let begun_at = looked.asked_at.checked_sub(begun_after.age_at(looked.moment)?)?;
        let basis = self.freshness.basis_since(&asked.wanted, sight.into_owned(), begun_at.into_std())?;
        Some(Arc::new(Kept { answer: answer.into_owned(), basis, begun_at, expires_at }))
    }

    /// The fan-out of a search is about to begin; none if its answer is not to be kept.
    pub(super) fn begin(
        &self,
        asked: &Asked,
        target: &Target,
        search: &CheckedSearch,
    ) -> Result<Option<Begun>, RequestError> {
        if search.consistency != Consistency::Primary {
            // What is known of a group's positions holds for its primary.
            return Ok(None);
        }
        let groups = target.groups_of(&search.scope)?;
        let at = Instant::now();
        let basis = self.freshness.basis(&asked.wanted, target.view.version, groups);
        Ok(basis.map(|basis| Begun { key: asked.key, profile: search.profile, basis, at, looked_at: asked.looked_at }))
    }

    /// Keeps a whole answer until it expires, if it would still be found.
    pub(super) fn keep(&self, begun: Begun, answer: &SearchAnswer, expires_at: Option<SystemTime>) {
        let Begun { key, profile, basis, at: begun_at, looked_at } = begun;
        let Some(own) = &self.kept else { return };
        let is_hurried = profile == Profile::Auto && answer.plan.profile == Some(Profile::Speed);
        let goes_at = is_hurried.then(|| SystemTime::now() + HURRIED_LASTS);
        let expires_at = expires_at.into_iter().chain(goes_at).min();
        if !self.freshness.holds(&basis, &SessionToken::default()) {
            return;
        }
        let kept = Kept { answer: answer.clone(), basis, begun_at, expires_at };
        if let (Some(shared), Some(looked_at)) = (&self.shared, looked_at)
            && kept.bytes() as usize <= VALUE_BYTES_MAX
        {
            shared.put(&key, kept.to_pass_on(looked_at), self.lasts);
        }
        own.insert(key, Arc::new(kept));
    }

    /// Tells whether nothing of a collection has been written through this coordinator since now.
    pub(super) fn watch(&self, target: &Target) -> impl Fn() -> bool {
        let basis = self.freshness.basis(&MarkSet::of_collection(&target.name), target.view.version, []);
        move || basis.as_ref().is_some_and(|basis| self.freshness.holds(basis, &SessionToken::default()))
    }
}

/// SHA-256 of everything that bears on the answer: that two searches share it is out of the question, also if somebody wants them to.
fn key(target: &Target, search: &CheckedSearch, vector: &Vector) -> Key {
    let CheckedSearch {
        // It was looked up if it was not given.
        vector: _,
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
        per_namespace,
        // Whole answers are the same whether a partial one would have done.
        partial: _,
        // Only primaries' answers are kept, which show no less than others would.
        consistency: _,
        // Looked at when there is an answer.
        max_staleness: _,
        cache: _,
        explain: _,
        in_background: _,
    } = search;
    // The version stands for the collection, too: its settings, and which one it is that has the name.
    let asked_of = (target.view.version, &target.name);
    let asked = (like, k, scope, exclude, filter, min_score, profile, target_recall, ef, exact, overfetch);
    // Debug quotes texts and writes numbers in full, so what differs has different texts.
    let text = format!("{asked_of:?} {asked:?} {include:?} {per_namespace:?}");
    let mut digest = Sha256::new();
    digest.update((text.len() as u64).to_le_bytes());
    digest.update(text);
    for number in vector.as_slice() {
        digest.update(number.to_le_bytes());
    }
    digest.finalize().into()
}

impl Kept {
    /// Whether it may be given to a request that came then, as far as time goes.
    fn lasts(&self, for_so_long: Duration, came_at: Instant) -> bool {
        let is_young = came_at.saturating_duration_since(self.begun_at) < for_so_long;
        is_young && self.expires_at.is_none_or(|at| SystemTime::now() < at)
    }

    fn to_pass_on(&self, begun_after: Moment) -> Vec<u8> {
        let (answer, sight) = (Cow::Borrowed(&self.answer), Cow::Borrowed(&self.basis.sight));
        // Only a time before 1970 can't be written, and such an answer is given to nobody.
        serde_json::to_vec(&Passed { answer, sight, begun_after, expires_at: self.expires_at }).unwrap_or_default()
    }

    /// What it takes, about.
    fn bytes(&self) -> u32 {
        let fixed = size_of::<Self>() + size_of::<Key>() + self.basis.bytes();
        let bytes = fixed + self.answer.hits.iter().map(hit_bytes).sum::<usize>();
        u32::try_from(bytes).unwrap_or(u32::MAX)
    }
}

fn hit_bytes(hit: &Hit) -> usize {
    let Hit { namespace, key, score: _, distance: _, version: _, value, metadata, tags, vector } = hit;
    let texts = [Some(namespace), Some(key), value.as_ref()].into_iter().flatten().map(String::len).sum::<usize>();
    let tags = tags.iter().flatten().map(|tag| size_of::<String>() + tag.len()).sum::<usize>();
    let numbers = vector.as_ref().map_or(0, |vector| size_of_val(vector.as_slice()));
    size_of::<Hit>() + texts + tags + numbers + metadata.as_ref().map_or(0, |metadata| metadata.as_str().len())
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;
