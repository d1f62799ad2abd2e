//! Executes a validated search in five phases: plan, get candidates, fetch, re-rank and respond.
//! A keyword search also collects term statistics after planning.
//!
//! The agents' indexes only propose candidates. Every hit is read from PostgreSQL and ranked by its
//! exact distance, which in a keyword search is the negated BM25 score. See `docs/explanation/search.md`.

mod agent;
mod batch;
mod candidates;
mod fetch;
mod locate;
mod plan;
mod rerank;
mod respond;
mod term_statistics;

pub(crate) use batch::ShardBatch;
pub(super) use fetch::build_knn_batch;
pub(crate) use plan::{SearchPlan, ShardSearch, plan};
pub(super) use respond::{short_reason, summarize};

use super::{Searcher, explain};
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::replicas::ReplicaReader;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use crate::telemetry::millis;
use crate::traces;
use atoll_core::search::bm25::KeywordSearch;
use atoll_fairness::memory::{self, Reservation};
use atoll_proto::Vector;
use atoll_proto::api::explain::{PhaseExplain, SearchExplanation, SearchPhase};
use atoll_proto::api::search::SearchResponse;
use std::time::SystemTime;
use tokio::time::Instant;
use tracing::Instrument;

/// The inputs that all phases share.
#[derive(Clone, Copy)]
pub(crate) struct SearchContext<'a> {
    pub(crate) searcher: &'a Searcher,
    pub(crate) scope: &'a CollectionScope,
    pub(crate) search: &'a ValidatedSearch,
    /// Chooses replicas, and retries across moves and failovers.
    pub(crate) reader: &'a ReplicaReader<'a>,
    pub(crate) query: SearchQuery<'a>,
    pub(crate) started: Instant,
    pub(crate) deadline: Instant,
}

/// The query that ranks the rows.
#[derive(Clone, Copy)]
pub(crate) enum SearchQuery<'a> {
    Vector(&'a Vector),
    Keyword(&'a KeywordSearch),
}

impl SearchContext<'_> {
    pub(crate) fn is_keyword(&self) -> bool {
        matches!(self.query, SearchQuery::Keyword(_))
    }
}

/// A finished search.
pub(crate) struct ExecutionResult {
    pub(crate) response: SearchResponse,
    /// The key of each hit's group. `None` for a hit that is its own group.
    pub(crate) groups: Vec<Option<String>>,
    /// The earliest expiry time of a hit.
    pub(crate) expires_at: Option<SystemTime>,
    /// The plan, with the results of each batch's last round.
    pub(crate) plan: SearchPlan,
    /// The reservation for the hits.
    _memory: Reservation,
}

/// Runs [`search`], and starts again if resharding replaces one of its shards.
pub(super) async fn search_with_restart(context: &SearchContext<'_>) -> Result<ExecutionResult, RequestError> {
    let attempt = |scope: CollectionScope| async move { search(&SearchContext { scope: &scope, ..*context }).await };
    read_in_one_layout(&context.searcher.routing_watch, context.scope, context.deadline, attempt).await
}

/// Runs a search in one shard layout. A round gets candidates, fetches and re-ranks, and nearly all
/// searches need only one. The loop terminates because each further round splits a failed batch into
/// single shards, requests more candidates, or switches to an exact scan, which is final.
pub(crate) async fn search(context: &SearchContext<'_>) -> Result<ExecutionResult, RequestError> {
    let mut timer = PhaseTimer::new(context);
    let mut plan = plan::plan(context).instrument(traces::phase("plan")).await?;
    plan::check_capacity(context, &plan)?;
    timer.end(SearchPhase::Plan);

    let mut statistics = None;
    if let SearchQuery::Keyword(keyword) = context.query {
        // Boxed, so that the future of a vector search stays small.
        let collecting = Box::pin(term_statistics::collect(context, &mut plan, keyword));
        statistics = Some((keyword, collecting.instrument(traces::phase("statistics")).await?));
        timer.end(SearchPhase::Statistics);
    }

    let ranking = loop {
        let prefetched = candidates::get_candidates(context, &mut plan).await;
        if prefetched.is_some() {
            timer.end(SearchPhase::Candidates);
        }

        fetch::fetch(context, &mut plan, prefetched.unwrap_or_default()).await;
        timer.end(SearchPhase::Fetch);
        if plan.split_failed_batches(context) {
            continue;
        }

        respond::check_coverage(context, &mut plan)?;
        memory::offload_next_step().await;
        let ranking = traces::phase("rerank").in_scope(|| rerank::rerank(context, &mut plan));
        timer.end(SearchPhase::Rerank);
        if let Some(ranking) = ranking {
            break ranking;
        }
    };

    let mut memory = Reservation::default();
    let (mut response, expires_at) = respond::respond(context, &plan, &ranking, &timer.phases, &mut memory)?;
    let returned = ranking.hits.get(context.search.offset..).unwrap_or_default();
    if context.search.explain {
        let keyword = statistics.map(|(keyword, statistics)| keyword.explain(&statistics));
        let explanation = explain::explain_plan(context, &plan, returned, timer.phases);
        response.explain = Some(SearchExplanation { keyword, ..explanation });
    }

    let groups = returned.iter().map(|hit| plan.row(*hit).group.clone()).collect();
    Ok(ExecutionResult { response, groups, expires_at, plan, _memory: memory })
}

/// Identifies a fetched row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowRef {
    /// The index into `SearchPlan::batches`.
    pub(crate) batch: usize,
    /// The index into the batch's rows.
    pub(super) row: usize,
}

/// Records the duration of each phase.
struct PhaseTimer<'a> {
    context: &'a SearchContext<'a>,
    phase_started: Instant,
    phases: Vec<PhaseExplain>,
}

impl<'a> PhaseTimer<'a> {
    fn new(context: &'a SearchContext<'a>) -> Self {
        Self { context, phase_started: Instant::now(), phases: Vec::with_capacity(4) }
    }

    fn end(&mut self, phase: SearchPhase) {
        let started = std::mem::replace(&mut self.phase_started, Instant::now());
        let duration = self.phase_started - started;

        if !self.context.search.is_background {
            let histogram = self.context.searcher.metrics.search_phase_seconds.with_label_values(&[phase.as_str()]);
            histogram.observe(duration.as_secs_f64());
        }

        let started_ms = millis(started - self.context.started);
        self.phases.push(PhaseExplain { phase, started_ms, ms: millis(duration) });
    }
}
