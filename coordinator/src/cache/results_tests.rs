//! Tests of the result cache's keys, invalidation and expiry.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::routing::replicas::ReadPolicy;
use crate::routing::search_request;
use atoll_core::catalog::{Catalog, CatalogCommand, Collection, testing};
use atoll_core::consistency::GroupPosition;
use atoll_core::routing::RoutingTable;
use atoll_core::routing::grants::NamespaceGrant;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::search::SearchRequest;
use atoll_proto::{CatalogVersion, CollectionSettings, Generation, GroupId, Lsn, Namespace};
use futures::FutureExt;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Returns a collection on 2 groups of 2 shards each, at catalog version `version`.
fn collection_scope(version: u64) -> CollectionScope {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 2));
    catalog.apply(2, CatalogCommand::RegisterWorker(testing::worker("w2")));
    catalog.apply(3, CatalogCommand::RegisterWorker(testing::worker("w3")));
    catalog.version = CatalogVersion(version);
    let settings = CollectionSettings { dimensions: Some(2), ..CollectionSettings::memory_entries() };
    let name = "c".parse().unwrap();
    let (state, copies) = (CollectionState::Active, BTreeMap::new());
    let collection = Collection {
        name,
        settings,
        state,
        changed_at: CatalogVersion(4),
        converged: true,
        reindex_epoch: 0,
        copies,
        table: None,
        original_id: None,
        reembed: None,
    };
    let routing = Arc::new(RoutingTable::new(Arc::new(catalog), None));
    CollectionScope {
        routing,
        name: collection.name.clone(),
        collection: collection.into(),
        grant: NamespaceGrant::unrestricted(),
        requested_durability: None,
    }
}

fn search(scope: &CollectionScope, overrides: &Value) -> ValidatedSearch {
    let mut body = json!({"vector": [1, 2], "k": 3, "namespaces": ["a"]});
    for (name, value) in overrides.as_object().unwrap() {
        body[name] = value.clone();
    }
    let request: SearchRequest = serde_json::from_value(body).unwrap();
    search_request::validate(&request, scope).unwrap()
}

fn vector(components: [f32; 2]) -> Vector {
    Vector::new(components.to_vec()).unwrap()
}

fn response() -> SearchResponse {
    serde_json::from_value(json!({
        "mode": "vector",
        "hits": [{"namespace": "a", "key": "k", "score": 1.0, "distance": 0.0, "version": 1, "value": "v",
                  "metadata": {"a": [1]},
                  "created_at":"2026-03-01T16:00:00.123456Z","updated_at":"2026-03-02T09:30:00.000000Z",
                  "tags": ["t"], "vector": null}],
        "complete": true, "short_reason": null,
        "coverage": {"shards": {"total": 1, "ok": 1, "failed": 0}, "failures": []},
        "plan": {"profile": "balanced", "ef": null, "overfetch": 2.0, "candidates": 1,
                 "strategies": {"exact": 1, "quantized": 0, "hnsw": 0, "exact_fallback": 0}},
        "catalog_version": 5, "cache": "miss", "session": null,
        "timings": {"total_ms": 9e9, "fanout_ms": 8.0, "slowest_shard_ms": 7.0, "merge_ms": 0.1}, "explain": null}))
    .unwrap()
}

struct Fixture {
    cache: ResultCache,
    freshness: FreshnessTracker,
    metrics: Metrics,
    scope: CollectionScope,
}

impl Fixture {
    fn new(max_bytes: u64) -> Self {
        let (freshness, metrics) = (FreshnessTracker::new(Duration::from_secs(1)), Metrics::new());
        let settings = CacheSettings { max_bytes, ..CacheSettings::default() };
        let cache = ResultCache::new(&settings, None, freshness.clone(), metrics.clone());
        Self { cache, freshness, metrics, scope: collection_scope(5) }
    }

    fn lookup(&self, overrides: &Value) -> Option<CacheLookup> {
        self.cache.prepare_lookup(&self.scope, &search(&self.scope, overrides), &vector([1.0, 2.0]))
    }

    fn insert(&self, overrides: &Value, expires_at: Option<SystemTime>) {
        let lookup = self.lookup(overrides).unwrap();
        let pending = self.cache.begin_search(&lookup, &self.scope, &search(&self.scope, overrides)).unwrap().unwrap();
        self.cache.insert(pending, &response(), expires_at);
    }

    fn is_hit(&self, overrides: &Value, session: &SessionToken) -> bool {
        self.get(self.lookup(overrides).unwrap(), session).is_some()
    }

    fn get(&self, mut lookup: CacheLookup, session: &SessionToken) -> Option<SearchResponse> {
        let future = self.cache.get(&mut lookup, session, Instant::now(), Instant::now());
        future.now_or_never().expect("a lookup without a shared cache completes immediately")
    }
}

#[test]
fn hit_returns_the_response_with_its_own_timings() {
    let fixture = Fixture::new(1 << 20);
    let no_session = SessionToken::default();
    assert!(!fixture.is_hit(&json!({}), &no_session));
    fixture.insert(&json!({}), None);
    let hit = fixture.get(fixture.lookup(&json!({})).unwrap(), &no_session).unwrap();
    let SearchResponse { cache, timings, .. } = &hit;
    assert_eq!((*cache, timings.fanout_ms, timings.slowest_shard_ms), (CacheOutcome::Hit, 0.0, 0.0));
    assert_ne!(timings.total_ms, response().timings.total_ms);
    assert_eq!(SearchResponse { cache: CacheOutcome::Miss, timings: response().timings, ..hit }, response());
    assert_eq!((fixture.metrics.cache_hits.get(), fixture.metrics.cache_misses.get()), (1, 1));
    assert!((400..2_000).contains(&fixture.cache.bytes()), "{}", fixture.cache.bytes());
}

#[test]
fn write_or_expiry_invalidates_the_result() {
    let fixture = Fixture::new(1 << 20);
    let no_session = SessionToken::default();
    fixture.insert(&json!({}), Some(SystemTime::now() + Duration::from_secs(60)));
    assert!(fixture.is_hit(&json!({}), &no_session));
    fixture.freshness.begin_write(CounterSet::for_write(&fixture.scope.name, ["b"])).mark_outcome_known();
    assert!(fixture.is_hit(&json!({}), &no_session), "the write was to another namespace");
    fixture.freshness.begin_write(CounterSet::for_write(&fixture.scope.name, ["a"])).mark_outcome_known();
    assert!(!fixture.is_hit(&json!({}), &no_session));
    fixture.insert(&json!({}), Some(SystemTime::now() - Duration::from_millis(1)));
    assert!(!fixture.is_hit(&json!({}), &no_session), "a hit has expired");

    // Any write to the collection invalidates all-namespace and prefix searches.
    for scope in [json!({"namespaces": null, "all": true}), json!({"namespaces": null, "prefix": "x"})] {
        fixture.insert(&scope, None);
        assert!(fixture.is_hit(&scope, &no_session));
        fixture.freshness.begin_write(CounterSet::for_write(&fixture.scope.name, ["b"])).mark_outcome_known();
        assert!(!fixture.is_hit(&scope, &no_session));
    }
}

#[test]
fn watch_detects_concurrent_and_later_writes() {
    let fixture = Fixture::new(0);
    let write = || fixture.freshness.begin_write(CounterSet::for_write(&fixture.scope.name, ["a"]));
    let in_progress = write();
    let during = fixture.cache.watch_unmodified(&fixture.scope);
    in_progress.mark_outcome_known();
    let after = fixture.cache.watch_unmodified(&fixture.scope);
    assert!(!during() && after());
    write().mark_outcome_known();
    assert!(!after());
}

#[tokio::test(start_paused = true)]
async fn ttl_counts_from_the_start_of_the_fan_out() {
    let fixture = Fixture::new(1 << 20);
    let (no_session, ttl) = (SessionToken::default(), Duration::from_secs(CacheSettings::default().ttl_seconds));
    let begin = || {
        fixture.cache.begin_search(
            &fixture.lookup(&json!({})).unwrap(),
            &fixture.scope,
            &search(&fixture.scope, &json!({})),
        )
    };
    let pending = begin().unwrap().unwrap();
    tokio::time::advance(ttl - Duration::from_secs(1)).await;
    fixture.cache.insert(pending, &response(), None);
    assert!(fixture.is_hit(&json!({}), &no_session));
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(!fixture.is_hit(&json!({}), &no_session), "other coordinators may have written since the fan-out started");
}

#[tokio::test(start_paused = true)]
async fn result_older_than_max_staleness_is_a_miss() {
    let fixture = Fixture::new(1 << 20);
    fixture.insert(&json!({}), None);
    tokio::time::advance(Duration::from_secs(2)).await;
    let is_hit = |ms: u32| {
        let eventual = json!({"consistency": "eventual", "max_staleness_ms": ms});
        fixture.is_hit(&eventual, &SessionToken::default())
    };
    assert!(is_hit(2_001) && !is_hit(2_000));
}

#[test]
fn result_degraded_by_overload_gets_a_short_ttl() {
    let fixture = Fixture::new(1 << 20);
    let mut degraded = response();
    degraded.plan.profile = Some(SearchProfile::Speed);
    for (profile, has_short_ttl) in [("auto", true), ("speed", false)] {
        let overrides = json!({"profile": profile});
        let lookup = fixture.lookup(&overrides).unwrap();
        let pending =
            fixture.cache.begin_search(&lookup, &fixture.scope, &search(&fixture.scope, &overrides)).unwrap().unwrap();
        fixture.cache.insert(pending, &degraded, None);
        let cached = fixture.cache.local.as_ref().unwrap().get(&lookup.key).unwrap();
        assert_eq!(cached.expires_at.is_some(), has_short_ttl, "{profile}");
    }
}

#[test]
fn concurrent_write_prevents_caching() {
    let fixture = Fixture::new(1 << 20);
    let baseline = search(&fixture.scope, &json!({}));
    let lookup = fixture.lookup(&json!({})).unwrap();
    let pending = fixture.cache.begin_search(&lookup, &fixture.scope, &baseline).unwrap().unwrap();
    let writing = fixture.freshness.begin_write(CounterSet::for_write(&fixture.scope.name, ["a"]));
    assert!(fixture.cache.begin_search(&lookup, &fixture.scope, &baseline).unwrap().is_none());
    fixture.cache.insert(pending, &response(), None);
    writing.mark_outcome_known();
    assert!(!fixture.is_hit(&json!({}), &SessionToken::default()));
}

#[test]
fn result_behind_the_session_token_is_a_miss() {
    let fixture = Fixture::new(1 << 20);
    let route = fixture.scope.route(&Namespace::parse("a").unwrap(), "k").unwrap();
    let position = |lsn| GroupPosition { generation: Generation(1), lsn: Lsn(lsn) };
    let token = |group: GroupId, lsn| {
        let mut token = SessionToken::default();
        token.add(group, position(lsn), CatalogVersion(5));
        token
    };
    fixture.freshness.record_visible_lsn(route.group, position(100));
    fixture.insert(&json!({}), None);
    assert!(fixture.is_hit(&json!({}), &token(route.group, 99)));
    assert!(!fixture.is_hit(&json!({}), &token(route.group, 100)));
    let mut resharded = SessionToken::default();
    resharded.add(route.group, position(99), CatalogVersion(6));
    assert!(!fixture.is_hit(&json!({}), &resharded), "a newer catalog may have routed the write to another shard");
    let other = if route.group == GroupId(2) { GroupId(3) } else { GroupId(2) };
    assert!(fixture.is_hit(&json!({}), &token(other, 999)), "the search does not query that group");
    let all = json!({"namespaces": null, "all": true});
    fixture.insert(&all, None);
    assert!(!fixture.is_hit(&all, &token(other, 1)), "the search queries that group, whose LSN is unknown");
}

#[test]
fn key_covers_every_field_that_affects_the_result() {
    let fixture = Fixture::new(1 << 20);
    let key_of = |scope: &CollectionScope, overrides: &Value, components: [f32; 2]| {
        cache_key(scope, &search(scope, overrides), &vector(components))
    };
    let baseline = key_of(&fixture.scope, &json!({}), [1.0, 2.0]);
    let filter = |value: Value| json!({"filter": {"must": [{"field": "metadata.a", "eq": value}]}});
    let different = [
        json!({"k": 4}),
        json!({"namespaces": ["b"]}),
        json!({"namespaces": ["a", "b"]}),
        json!({"namespaces": null, "prefix": "a"}),
        json!({"namespaces": null, "all": true}),
        json!({"namespaces": null, "all": true, "exclude": ["a"]}),
        json!({"min_score": 0.5}),
        filter(json!(1)),
        filter(json!("1")),
        json!({"profile": "speed"}),
        json!({"target_recall": 0.9}),
        json!({"exact": true}),
        json!({"overfetch": 3.0}),
        json!({"include": []}),
        json!({"offset": 1}),
        json!({"group_by": "namespace"}),
        json!({"group_by": "namespace", "group_size": 2}),
        json!({"group_by": "metadata.a"}),
        json!({"group_by": "metadata.b"}),
        json!({"vector": null, "like": {"namespace": "a", "key": "k"}}),
    ];
    let mut keys: BTreeSet<CacheKey> =
        different.iter().map(|overrides| key_of(&fixture.scope, overrides, [1.0, 2.0])).collect();
    keys.extend([
        baseline,
        key_of(&fixture.scope, &json!({}), [1.0, 2.5]),
        key_of(&collection_scope(6), &json!({}), [1.0, 2.0]),
    ]);
    assert_eq!(keys.len(), different.len() + 3);
    // These fields affect how the search runs, not its result.
    for equivalent in
        [json!({"partial": {"allow": true}}), json!({"namespaces": ["a", "a"]}), json!({"consistency": "session"})]
    {
        assert_eq!(key_of(&fixture.scope, &equivalent, [1.0, 2.0]), baseline, "{equivalent}");
    }
}

#[test]
fn ineligible_searches_bypass_the_cache() {
    assert!(Fixture::new(0).lookup(&json!({})).is_none());
    let fixture = Fixture::new(1 << 20);
    assert!(fixture.lookup(&json!({"cache": "bypass"})).is_none());
    assert!(fixture.lookup(&json!({"explain": true})).is_none());
    assert!(fixture.lookup(&json!({})).is_some());
}

#[test]
fn standby_results_are_not_cached() {
    let fixture = Fixture::new(1 << 20);
    let search_with = |consistency| ValidatedSearch {
        read_policy: ReadPolicy { consistency, ..ReadPolicy::default() },
        ..search(&fixture.scope, &json!({}))
    };
    let lookup =
        |consistency| fixture.cache.prepare_lookup(&fixture.scope, &search_with(consistency), &vector([1.0, 2.0]));
    let begin = |lookup: &CacheLookup, consistency| {
        fixture.cache.begin_search(lookup, &fixture.scope, &search_with(consistency)).unwrap()
    };
    assert!(lookup(Consistency::Session).is_none(), "a session read must return the LSNs that it observed");
    let eventual = lookup(Consistency::Eventual).unwrap();
    assert!(begin(&eventual, Consistency::Eventual).is_none());
    fixture.insert(&json!({}), None);
    let found = fixture.get(eventual, &SessionToken::default());
    assert!(found.is_some(), "a primary's result satisfies eventual consistency");
}

#[test]
fn cache_stays_within_max_bytes() {
    let fixture = Fixture::new(4_000);
    for k in 1..=100 {
        fixture.insert(&json!({"k": k}), None);
    }
    assert!(fixture.cache.bytes() <= 4_000, "{}", fixture.cache.bytes());
    let found = (1..=100).filter(|k| fixture.is_hit(&json!({"k": k}), &SessionToken::default())).count();
    assert!((2..=10).contains(&found), "{found}");
}

#[test]
fn validator_counts_towards_the_cache_size() {
    let bytes = |namespaces: &[String]| {
        let fixture = Fixture::new(1 << 20);
        fixture.insert(&json!({"namespaces": namespaces}), None);
        fixture.cache.bytes()
    };
    let many: Vec<String> = (0..1_000).map(|i| format!("n{i}")).collect();
    let (one_namespace, many_namespaces) = (bytes(&many[..1]), bytes(&many));
    // The validator stores an index and a value per write counter (a few namespaces share one), and
    // the LSN of one more group.
    assert!((15_000..17_000).contains(&(many_namespaces - one_namespace)), "{one_namespace} {many_namespaces}");
}

#[test]
fn forbidden_namespaces_are_rejected_before_the_lookup() {
    let namespaces = serde_json::from_value(json!(["a", "a:*"])).unwrap();
    let scope = CollectionScope { grant: NamespaceGrant::for_namespaces(&namespaces), ..collection_scope(5) };
    let validate = |overrides: Value| {
        let mut body = json!({"vector": [1, 2], "k": 3});
        body.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        search_request::validate(&serde_json::from_value(body).unwrap(), &scope)
    };
    for allowed in
        [json!({"namespaces": ["a", "a:1"]}), json!({"prefix": "a:"}), json!({"prefix": "a:1", "exclude": ["a:2"]})]
    {
        assert!(validate(allowed.clone()).is_ok(), "{allowed}");
    }
    for forbidden in [
        json!({"all": true}),
        json!({"prefix": "a"}),
        json!({"namespaces": ["a", "b"]}),
        json!({"prefix": "a:", "exclude": ["b"]}),
        json!({"namespaces": ["a"], "vector": null, "like": {"namespace": "b", "key": "k"}}),
    ] {
        assert!(matches!(validate(forbidden.clone()), Err(RequestError::NamespaceForbidden)), "{forbidden}");
    }
    // Routing checks the grant too, in case a caller skips validation.
    let route = |name: &str| scope.route(&Namespace::parse(name).unwrap(), "k").is_ok();
    assert!(route("a:1") && !route("b"));
}
