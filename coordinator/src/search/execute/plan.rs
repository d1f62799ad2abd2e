//! The plan phase: chooses each shard's strategy, and groups the shards into round trips.

use super::locate::{LocatedShards, locate};
use super::{RowRef, SearchContext, SearchQuery, ShardBatch};
use crate::routing::error::RequestError;
use crate::routing::scope::ShardTarget;
use crate::search::samples::SelectivityEstimator;
use atoll_core::search::params::SearchParams;
use atoll_core::search::plan::{
    FilterInput, ScopeKind, SearchStrategy, Selectivity, ShardInput, ShardPlan, UsableIndex, plan_shard,
};
use atoll_core::search::prefilter::prefilter;
use atoll_postgres::pool::{ShardError, WorkerPool};
use atoll_postgres::sql::knn::{KnnRow, MAX_BATCH_TABLES, Ranking, SearchScope};
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::internal::index::{Condition, KeywordQuery};
use atoll_proto::{GroupId, IndexKind, ShardId, WorkerId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A costlier exact scan gets its own connection, so that a worker's CPUs run such scans in parallel.
const MAX_BATCHED_EXACT_COST_US: f64 = 1_000.0;
/// A scope with at most this many rows is planned without a sample, because scanning it is cheaper
/// than estimating a filter's selectivity.
const MIN_SAMPLED_ROWS: u64 = 300;

/// A search's plan and its progress.
pub(crate) struct SearchPlan {
    pub(crate) params: SearchParams,
    /// The filter in the form that agents evaluate.
    pub(super) prefilter: Option<Condition>,
    /// The weighted terms of a keyword search. The weights are valid after the statistics phase.
    pub(super) keyword_query: Option<KeywordQuery>,
    /// The number of neighbours to request from the agents in the current round.
    pub(crate) neighbours: u32,
    /// The number of the current round, from 1.
    pub(super) round: u32,
    pub(crate) batches: Vec<ShardBatch>,
    /// The number of shards that are in no batch, because they hold no namespace with the search's prefix.
    skipped_shards: usize,
}

/// One shard's share of a search.
pub(crate) struct ShardSearch {
    pub(crate) target: ShardTarget,
    pub(crate) search_scope: SearchScope,
    pub(crate) input: ShardInput,
    pub(crate) plan: ShardPlan,
    /// Set once an exact scan has replaced the planned index.
    pub(crate) fallback: Option<FallbackReason>,
    /// True if the fallback scan timed out, in which case the earlier round's result is used.
    pub(crate) fallback_timed_out: bool,
    /// True if the term statistics may count rows that were deleted from this shard.
    pub(crate) has_stale_statistics: bool,
}

/// Finds a search's shards, and plans their reads.
pub(crate) async fn plan(context: &SearchContext<'_>) -> Result<SearchPlan, RequestError> {
    let shards = locate(context).await?;

    Ok(plan_shards(context, shards))
}

fn plan_shards(context: &SearchContext<'_>, shards: LocatedShards<'_>) -> SearchPlan {
    let SearchContext { searcher, scope, search, reader, .. } = context;
    debug_assert!(search.exclude.is_sorted(), "the excluded namespaces are sorted, for binary search");

    let targets: Vec<_> = shards
        .parts
        .into_iter()
        .map(|(route, search_scope)| (scope.shard_target(&searcher.workers, route), search_scope))
        .collect();

    let is_overloaded = reader.is_primary_only() && targets.iter().any(|(target, _)| target.pool.is_overloaded());
    let params = search.params(is_overloaded);
    let prefilter = search.filter.as_deref().map(prefilter);
    let keyword_query = match context.query {
        SearchQuery::Vector(_) => None,
        SearchQuery::Keyword(keyword) => Some(keyword.weighted(&keyword.empty_statistics())),
    };
    let mut plan = SearchPlan {
        params,
        prefilter,
        keyword_query,
        neighbours: 0,
        round: 1,
        batches: Vec::new(),
        skipped_shards: shards.skipped,
    };

    let estimator = searcher.samples.estimator(search.filter.as_deref(), scope.grant.namespaces());
    let shard_count = targets.len();
    let mut open_batches = BTreeMap::new();
    for (target, search_scope) in targets {
        let input = shard_input(context, &estimator, &target, &search_scope, shard_count);
        let shard_plan = plan_shard(&params, &input);
        if let SearchStrategy::AgentIndex { neighbours } = shard_plan.strategy {
            plan.neighbours = plan.neighbours.max(neighbours);
        }

        let shard = ShardSearch {
            target,
            search_scope,
            input,
            plan: shard_plan,
            fallback: None,
            fallback_timed_out: false,
            has_stale_statistics: false,
        };
        if can_share_round_trip(context, &shard) {
            add_to_shared_batch(&mut plan.batches, &mut open_batches, shard);
        } else {
            plan.batches.push(ShardBatch::new(shard));
        }
    }

    debug_assert_eq!(plan.shards().count(), shard_count, "each shard is in exactly one batch");
    plan
}

/// Adds a shard to its group's open batch, or opens a new one if that is missing or full.
/// `open_batches` holds positions in `batches`.
fn add_to_shared_batch(batches: &mut Vec<ShardBatch>, open_batches: &mut BTreeMap<GroupId, usize>, shard: ShardSearch) {
    debug_assert!(!shard.plan.strategy.scans_postgres_index(), "an HNSW or vchordrq scan is alone in its batch");

    let group = shard.target.route.group;
    if let Some(&position) = open_batches.get(&group)
        && batches[position].shards.len() < MAX_BATCH_TABLES
    {
        batches[position].shards.push(shard);
        return;
    }

    open_batches.insert(group, batches.len());
    batches.push(ShardBatch::new(shard));
}

/// Rejects a search that cannot finish in time, given the primaries' queues.
pub(super) fn check_capacity(context: &SearchContext<'_>, plan: &SearchPlan) -> Result<(), RequestError> {
    // In these cases another replica may have capacity, or the other shards may suffice.
    if !context.reader.is_primary_only() || context.search.partial.allow {
        return Ok(());
    }

    let mut round_trips: BTreeMap<WorkerId, (&WorkerPool, usize)> = BTreeMap::new();
    for pool in plan.batches.iter().map(|batch| &batch.lead_target().pool) {
        let (_, count) = round_trips.entry(pool.worker_id()).or_insert((pool, 0));
        *count += 1;
    }

    let has_capacity = round_trips.into_values().all(|(pool, count)| pool.has_capacity(count, context.deadline));
    if has_capacity { Ok(()) } else { Err(RequestError::Overloaded) }
}

/// Collects the planner's input for one shard: usable index, row counts and filter selectivity.
fn shard_input(
    context: &SearchContext<'_>,
    estimator: &SelectivityEstimator<'_>,
    target: &ShardTarget,
    search_scope: &SearchScope,
    shard_count: usize,
) -> ShardInput {
    let SearchContext { searcher, scope, search, .. } = context;
    let statistics = &searcher.statistics;
    let shard = scope.table_shard(&target.route);
    let counted_rows = statistics.rows(shard, scope.collection.table_name(), None);
    let index = usable_index(context, shard, counted_rows.is_some());

    let (kind, mut rows) = match search_scope {
        SearchScope::Namespaces(names) => {
            let kind = if names.len() == 1 { ScopeKind::One } else { ScopeKind::List };
            (kind, statistics.rows(shard, scope.collection.table_name(), Some(names)))
        }
        SearchScope::Prefix(_) | SearchScope::All => (ScopeKind::Range, counted_rows),
    };
    let table_rows = counted_rows.unwrap_or_default();

    // Agents do not count the rows of a prefix, so those also come from the sample.
    let is_partial_range = kind == ScopeKind::Range && !search.is_all_namespaces();
    let scans_whole_table = matches!(index, UsableIndex::Hnsw | UsableIndex::Vchordrq);
    let agent_filters = matches!(index, UsableIndex::Quantized | UsableIndex::Text) && !search.exact;
    let needs_sample = (search.filter.is_some() && !agent_filters) || (is_partial_range && scans_whole_table);
    let sample = rows
        .filter(|rows| needs_sample && *rows > MIN_SAMPLED_ROWS)
        .and_then(|_| estimator.estimate(scope, target, table_rows));
    let sample = sample.filter(|sample| !sample.is_empty());

    let in_scope = |name: &str| {
        search_scope.contains(name) && search.exclude.binary_search_by(|excluded| excluded.as_str().cmp(name)).is_err()
    };
    if let Some(sample) = sample.as_ref().filter(|_| is_partial_range) {
        rows = Some((sample.scope_share(in_scope) * table_rows as f64) as u64);
    }

    let filter = search.filter.as_ref().map(|_| {
        let sample = sample.filter(|sample| sample.evaluated_rows() > 0);
        let selectivity = sample
            .map(|sample| Selectivity { matching: sample.matching_share(in_scope), indexed: sample.indexed_share() });
        FilterInput { selectivity }
    });

    ShardInput { index, scope: kind, rows, table_rows, filter, shard_count }
}

/// Returns the index that can serve the search in a shard's table. `is_counted` is true if the
/// table's row count is known.
fn usable_index(context: &SearchContext<'_>, shard: Option<ShardId>, is_counted: bool) -> UsableIndex {
    if context.is_keyword() {
        return UsableIndex::Text;
    }

    // A resharding job indexes its large copies before the cutover, but they are counted only after
    // it. On a small copy without an index, the HNSW statement sorts the rows, which is correct too.
    let scope = context.scope;
    let is_resharded = |shard: ShardId| scope.routing.catalog.layout.resharded.contains_key(&shard);
    let is_uncounted_copy = !is_counted && shard.is_some_and(is_resharded);
    let is_indexed =
        || is_uncounted_copy || context.searcher.statistics.has_hnsw_index(shard, scope.collection.table_name());

    match scope.collection.settings.index.kind {
        IndexKind::Quantized => UsableIndex::Quantized,
        IndexKind::Hnsw if is_indexed() => UsableIndex::Hnsw,
        IndexKind::Vchordrq if is_indexed() => UsableIndex::Vchordrq,
        IndexKind::Hnsw | IndexKind::Vchordrq | IndexKind::None => UsableIndex::None,
    }
}

fn can_share_round_trip(context: &SearchContext<'_>, shard: &ShardSearch) -> bool {
    let is_short = match shard.plan.strategy {
        SearchStrategy::AgentIndex { .. } => true,
        SearchStrategy::Exact => shard.plan.exact_cost_us.is_some_and(|cost| cost <= MAX_BATCHED_EXACT_COST_US),
        SearchStrategy::Hnsw { .. } | SearchStrategy::Vchordrq => false,
    };
    // A background search batches even its long exact scans, to use few connections.
    let is_background_scan = context.search.is_background && shard.plan.strategy == SearchStrategy::Exact;
    if !is_short && !is_background_scan {
        return false;
    }

    // A moving shard gets its own batch, so that it can be followed to its new group.
    !context.scope.routing.is_moving(shard.target.route.shard) && !context.reader.is_routing_stale()
}

impl SearchPlan {
    pub(crate) fn shards(&self) -> impl Iterator<Item = &ShardSearch> {
        self.batches.iter().flat_map(|batch| &batch.shards)
    }

    /// Returns the number of shards that the search covers, including those that need no read.
    pub(super) fn covered_shard_count(&self) -> usize {
        self.shards().count() + self.skipped_shards
    }

    /// Returns the query in the form that agents and PostgreSQL evaluate.
    pub(super) fn ranking<'a>(&'a self, context: &SearchContext<'a>) -> Ranking<'a> {
        match context.query {
            SearchQuery::Vector(vector) => Ranking::Vector(vector),
            SearchQuery::Keyword(keyword) => {
                let query = self.keyword_query.as_ref().expect("the plan of a keyword search has its query");
                Ranking::Keyword(&keyword.analyzer, query)
            }
        }
    }

    /// Returns a row of the last fetch.
    pub(super) fn row(&self, reference: RowRef) -> &KnnRow {
        let fetched = self.batches[reference.batch].fetched().expect("only fetched rows are referenced");
        &fetched.nearest.rows[reference.row]
    }

    /// Splits each batch whose failure may be due to a single table into one batch per shard, so
    /// that a moved shard is followed and the others succeed. Returns true if any batch was split.
    pub(super) fn split_failed_batches(&mut self, context: &SearchContext<'_>) -> bool {
        let is_due_to_one_table = |batch: &ShardBatch| match batch.error() {
            Some(ShardError::StaleBatch { .. } | ShardError::PermissionDenied { .. } | ShardError::Rejected { .. }) => {
                true
            }
            // One locked table stalls the whole round trip.
            Some(
                ShardError::DeadlineExceeded { .. }
                | ShardError::StatementTimeout { .. }
                | ShardError::IndexUnavailable { .. },
            ) => context.search.partial.allow,
            _ => false,
        };

        let failed = self.batches.extract_if(.., |batch| batch.shards.len() > 1 && is_due_to_one_table(batch));
        let singles: Vec<ShardBatch> = failed.flat_map(|batch| batch.shards).map(ShardBatch::new).collect();

        let did_split = !singles.is_empty();
        self.batches.extend(singles);
        did_split
    }
}

impl ShardSearch {
    /// Returns the strategy of the next fetch.
    pub(crate) fn strategy(&self) -> SearchStrategy {
        if self.fallback.is_some() { SearchStrategy::Exact } else { self.plan.strategy }
    }

    /// Returns the name of the next fetch's strategy.
    pub(crate) fn strategy_name(&self) -> &'static str {
        self.strategy().as_str(self.input.index)
    }

    /// Returns the time that an exact scan is expected to take, or zero if that is unknown. The rows of a
    /// prefix are not counted.
    pub(super) fn expected_scan_time(&self) -> Duration {
        let cost_us = self.plan.exact_cost_us.filter(|_| !matches!(self.search_scope, SearchScope::Prefix(_)));

        Duration::from_micros(cost_us.unwrap_or_default() as u64)
    }

    pub(super) fn uses_agent_index(&self) -> bool {
        matches!(self.strategy(), SearchStrategy::AgentIndex { .. })
    }
}
