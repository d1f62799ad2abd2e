//! Explains a search: each shard's plan and run, the phases, PostgreSQL's plans, and warnings.

use super::embed::{PreparedQuery, SearchDeadline};
use super::execute::{self, ExecutionResult, RowRef, SearchContext, SearchPlan, SearchQuery, ShardBatch, ShardSearch};
use super::{Searcher, finish, queries, rescore};
use crate::routing::error::RequestError;
use crate::routing::fan_out::limit_per_worker;
use crate::routing::layout::read_in_one_layout;
use crate::routing::replicas::ReplicaReader;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request;
use crate::routing::worker_span;
use crate::telemetry::{millis, millis_since};
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_core::search::pg_plan::{self, ExpectedPlan};
use atoll_core::search::plan::{SearchStrategy, UsableIndex};
use atoll_core::search::warnings::{SearchEvidence, ShardEvidence, warnings};
use atoll_postgres::sql::knn;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::api::explain::{
    ExplainRequest, ExplainResponse, PhaseExplain, SearchExplanation, SearchWarning, ShardExplain, ShardRunStats,
    WarningCode,
};
use atoll_proto::api::search::{PlanSummary, SearchResponse};
use atoll_proto::api::text::SearchMode;
use atoll_proto::{CollectionName, error_chain};
use futures::future::{join_all, try_join};
use tokio::time::Instant;

impl Searcher {
    /// Plans a search and explains it. Also runs it if the request sets `analyze`.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or not authorized, or if the search fails. A worker that
    /// returns no PostgreSQL plan only causes a warning.
    pub async fn explain(
        &self,
        collection: &CollectionName,
        request: &ExplainRequest,
        session: &SessionToken,
        grant: &NamespaceGrant,
        deadline: SearchDeadline,
    ) -> Result<ExplainResponse, RequestError> {
        let started = Instant::now();
        let scope = CollectionScope::resolve(&self.routing_watch, collection, grant)?;
        if request.pg_plan {
            // PostgreSQL's plans count rows of all namespaces.
            scope.authorize(AccessScope::All).map_err(|_| RequestError::PgPlanForbidden)?;
        }

        let mut search = search_request::validate(&request.search, &scope)?;
        search.explain = request.analyze;

        let reader = &ReplicaReader::new(&self.replicas, search.read_policy, scope.routing.version, session.clone());
        let PreparedQuery { vector, deadline, embedding } =
            self.prepare_query(&scope, &mut search, reader, started, deadline).await?;
        let search = &search;
        let (query, second_query) = queries(search, vector.as_ref());

        let attempt = |scope: CollectionScope| async move {
            let context = SearchContext { searcher: self, scope: &scope, search, reader, query, started, deadline };
            let (plan, explanation, response) = if search.is_rescored() {
                Box::pin(explain_rescored(&context, second_query, request)).await?
            } else {
                let ranking = explain_ranking(&context, request).await?;
                (ranking.plan, ranking.explanation, ranking.result.map(|result| result.response))
            };

            let answer = match response {
                Some(response) => Some(finish::finish(&context, response).await?),
                None => None,
            };
            Ok::<_, RequestError>(ExplainResponse { plan, catalog_version: scope.routing.version, explanation, answer })
        };

        let mut explained = read_in_one_layout(&self.routing_watch, &scope, deadline, attempt).await?;
        embedding.add_to_explanation(&mut explained.explanation);
        if let Some(answer) = &mut explained.answer {
            embedding.add_to_response(answer);
        }

        Ok(explained)
    }
}

/// Explains the one or two rankings of a rescored search, and rescores their hits if the search runs.
async fn explain_rescored(
    context: &SearchContext<'_>,
    keyword: Option<SearchQuery<'_>>,
    request: &ExplainRequest,
) -> Result<(PlanSummary, SearchExplanation, Option<SearchResponse>), RequestError> {
    let mut rescorer = rescore::Rescorer::default();

    loop {
        let search = &rescorer.next_search(context.search);
        let by_query = SearchContext { search, ..*context };
        let by_keyword = async {
            let Some(query) = keyword else { return Ok(None) };
            explain_ranking(&SearchContext { query, ..by_query }, request).await.map(Some)
        };
        let (first, keyword) = try_join(explain_ranking(&by_query, request), by_keyword).await?;

        let ExplainedRanking { mut plan, mut explanation, result } = first;
        let mut keyword_result = None;
        if let Some(keyword) = keyword {
            plan = rescore::combine_plans(plan, &keyword.plan);
            explanation = rescore::combine_explanations(explanation, keyword.explanation);
            keyword_result = keyword.result;
        }

        let rescored = result.map(|first| rescorer.rescore(context, first, keyword_result));
        if rescored.as_ref().is_none_or(|rescored| !rescored.lacks_groups) {
            return Ok((plan, explanation, rescored.map(|rescored| rescored.response)));
        }
    }
}

/// The explanation of a vector ranking or a keyword ranking.
struct ExplainedRanking {
    plan: PlanSummary,
    explanation: SearchExplanation,
    /// `None` if the search was only planned.
    result: Option<ExecutionResult>,
}

async fn explain_ranking(
    context: &SearchContext<'_>,
    request: &ExplainRequest,
) -> Result<ExplainedRanking, RequestError> {
    let mut result = if request.analyze { Some(execute::search(context).await?) } else { None };
    let analyzed = result.as_mut().and_then(|result| result.response.explain.take());

    let plan = match &result {
        Some(result) => &result.plan,
        None => &execute::plan(context).await?,
    };
    let mut explanation = analyzed.unwrap_or_else(|| explain_plan(context, plan, &[], Vec::new()));

    if request.pg_plan {
        add_pg_plans(context, plan, &mut explanation, request.analyze).await;
    }

    Ok(ExplainedRanking { plan: execute::summarize(plan), explanation, result })
}

/// Explains a plan. `hits` and `phases` are empty if the search did not run.
pub(super) fn explain_plan(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    hits: &[RowRef],
    phases: Vec<PhaseExplain>,
) -> SearchExplanation {
    let mut explained: Vec<(&ShardSearch, ShardExplain)> = Vec::new();
    for (batch_index, batch) in plan.batches.iter().enumerate() {
        let hit_rows: Vec<usize> = hits.iter().filter(|hit| hit.batch == batch_index).map(|hit| hit.row).collect();
        for (table, shard) in batch.shards.iter().enumerate() {
            let run = shard_run_stats(context, batch, table, &hit_rows);
            explained.push((shard, explain_shard(context, plan, shard, run)));
        }
    }
    explained.sort_by_key(|(_, shard)| shard.shard);

    let is_restricted = context.scope.grant.namespaces().is_some();
    if is_restricted {
        explained.iter_mut().for_each(|(_, shard)| hide_other_namespaces(shard));
    }

    let wants_index = context.scope.collection.settings.index.kind.is_in_postgres() && !context.search.exact;
    let evidence = explained.iter().map(|(shard, explained)| ShardEvidence {
        explained,
        statistics_age_seconds: context.searcher.statistics.statistics_age_seconds(shard.target.route.primary.worker),
        lacks_hnsw_index: wants_index && shard.input.index == UsableIndex::None,
    });
    let mut warnings = warnings(&SearchEvidence {
        shards: evidence.collect(),
        // In a grouped search, few fetched rows do not imply a selective filter.
        filtered: context.search.filter.is_some() && context.search.group_by.is_none(),
        deadline_ms: millis(context.deadline.saturating_duration_since(context.started)),
        total_ms: (!phases.is_empty()).then(|| millis_since(context.started)),
    });
    warnings.retain(|warning| !is_restricted || warning.code != WarningCode::StatisticsMissing);

    let shards = explained.into_iter().map(|(_, shard)| shard).collect();
    SearchExplanation { shards, phases, warnings, keyword: None }
}

/// Removes the figures that depend on rows outside the scope, for an API key that is limited to
/// some namespaces. The planner's estimates derive from the whole table, and so do the tail (rows too
/// new for the index) and the score bounds with which the text index skips rows. The inverted lists
/// hold the rows of all namespaces.
fn hide_other_namespaces(explained: &mut ShardExplain) {
    explained.rows = None;
    explained.exact_cost_us = None;
    explained.index_cost_us = None;
    if let Some(run) = &mut explained.run {
        run.tail_rows = None;
        run.refined = run.refined.filter(|_| explained.mode == SearchMode::Vector);

        if run.probed_lists.take().is_some() {
            run.scanned = None;
            run.refined = None;
        }
    }
}

fn explain_shard(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    shard: &ShardSearch,
    run: Option<ShardRunStats>,
) -> ShardExplain {
    let ef = match shard.plan.strategy {
        SearchStrategy::Hnsw { ef } => Some(ef),
        SearchStrategy::Exact | SearchStrategy::AgentIndex { .. } | SearchStrategy::Vchordrq => None,
    };
    let candidates_wanted = match shard.strategy() {
        SearchStrategy::AgentIndex { .. } => plan.neighbours,
        SearchStrategy::Exact | SearchStrategy::Hnsw { .. } | SearchStrategy::Vchordrq => {
            plan.params.row_limit(shard.strategy())
        }
    };

    let target = &shard.target;
    ShardExplain {
        shard: target.route.shard,
        mode: if context.is_keyword() { SearchMode::Keyword } else { SearchMode::Vector },
        group: target.route.group_name.to_string(),
        worker: target.pool.worker().to_owned(),
        role: if target.is_primary() { "primary" } else { "standby" }.to_owned(),
        generation: target.route.generation,
        strategy: if shard.fallback.is_some() { "exact_fallback" } else { shard.strategy_name() }.to_owned(),
        why: shard.plan.reason.to_owned(),
        ef,
        rows_by: (shard.strategy() == SearchStrategy::Exact).then(|| shard.plan.row_path.as_str().to_owned()),
        candidates_wanted,
        rows: shard.input.rows,
        exact_cost_us: shard.plan.exact_cost_us,
        index_cost_us: shard.plan.index_cost_us,
        run,
        pg_plan: None,
    }
}

/// Returns a shard's execution statistics, or `None` if it was not fetched. `table` is the shard's
/// index in its batch, and `hit_rows` are the batch's rows that became hits.
fn shard_run_stats(
    context: &SearchContext<'_>,
    batch: &ShardBatch,
    table: usize,
    hit_rows: &[usize],
) -> Option<ShardRunStats> {
    let fetched = batch.fetched()?;
    let shard = &batch.shards[table];
    let nearest = &fetched.nearest;
    let scan = fetched.scans[table].scanned();
    let tail_size = nearest.tail_sizes.iter().find(|(index, _)| *index == table);

    Some(ShardRunStats {
        started_ms: millis(fetched.started.saturating_duration_since(context.started)),
        queued_ms: millis(nearest.queue_time),
        ms: millis(fetched.duration),
        scanned: scan.map(|scan| scan.scanned),
        refined: scan.map(|scan| scan.refined),
        probed_lists: scan.map(|scan| scan.probed_lists).filter(|lists| *lists > 0),
        tail_rows: tail_size.map(|(_, rows)| *rows),
        fetched: nearest.rows.iter().filter(|row| row.table == table).count() as u32,
        hits: hit_rows.iter().filter(|row| nearest.rows[**row].table == table).count() as u32,
        fallback: shard.fallback,
        fallback_timed_out: shard.fallback_timed_out,
        stale_statistics: shard.has_stale_statistics,
    })
}

/// Adds PostgreSQL's plan for each shard's statement. This runs after the search, so that it does
/// not distort the timings.
async fn add_pg_plans(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    explanation: &mut SearchExplanation,
    analyze: bool,
) {
    let shards = plan
        .batches
        .iter()
        .flat_map(|batch| batch.shards.iter().enumerate().map(move |(table, shard)| (batch, table, shard)));
    let requests = shards.map(|(batch, table, shard)| {
        (batch.worker(), async move {
            let candidates = batch.fetched().and_then(|fetched| fetched.candidates.as_ref());
            let (mut knn_batch, _) = execute::build_knn_batch(context, plan, batch, batch.lead_target(), candidates);
            knn_batch.tables = vec![knn_batch.tables.swap_remove(table)];

            let analyze = analyze && batch.fetched().is_some() && !shard.fallback_timed_out;
            let span = worker_span::sql("explain", &shard.target);
            let pg_plan = knn::pg_plan(&shard.target.pool, &knn_batch, analyze, context.deadline).await;
            (shard, span.finish(pg_plan))
        })
    });

    for (shard, result) in join_all(limit_per_worker(requests.collect())).await {
        let id = shard.target.route.shard;
        let Some(explained) = explanation.shards.iter_mut().find(|explained| explained.shard == id) else { continue };

        match result {
            Ok(pg_plan) => {
                let expected = ExpectedPlan {
                    shard: id,
                    // An uncounted table may be too small to have an index.
                    uses_hnsw: shard.strategy().scans_postgres_index() && shard.input.rows.is_some(),
                    all_namespaces: matches!(shard.search_scope, SearchScope::All),
                    table_rows: shard.input.rows.map(|_| shard.input.table_rows),
                };
                explanation.warnings.extend(pg_plan::warnings(expected, &pg_plan));
                explained.pg_plan = Some(pg_plan);
            }
            Err(error) => {
                tracing::warn!(error = error_chain(&error), shard = %id, "failed to get PostgreSQL's plan");
                let detail = format!("worker {} returned no plan: {}", explained.worker, error.reason());
                explanation.warnings.push(SearchWarning { code: WarningCode::PlanMissing, shards: vec![id], detail });
            }
        }
    }
}
