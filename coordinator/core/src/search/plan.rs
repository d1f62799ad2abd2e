//! Chooses each shard's access path by estimated cost.
//!
//! The agent's index applies a filter itself, so its plan needs no estimate of the filter's
//! selectivity. An index in PostgreSQL cannot: if few rows match, a GIN index finds them instead, and
//! otherwise the search over-fetches. A wrong estimate costs time. With HNSW, it also affects `ef`
//! and therefore recall.

use super::params::SearchParams;
use atoll_proto::types::limits;

// All costs are CPU microseconds, measured with 384 dimensions and warm caches.
const EXACT_ROW_COST: f64 = 0.75;
/// Evaluating a filter of unknown selectivity, which may have to parse a timestamp.
const FILTER_ROW_COST: f64 = 2.25;
/// Sending a value of about 300 bytes to the coordinator and analyzing it, once to count its terms and
/// once to score it.
const TOKENIZE_ROW_COST: f64 = 50.0;
/// A keyword search assumes at least this many rows in the scope. Row counts can be seconds old, and
/// tokenizing a scope that has grown meanwhile can exceed the deadline.
const MIN_TOKENIZED_ROWS: u64 = 1_000;
const GIN_SCAN_COST: f64 = 60.0;
/// Reading a row that a GIN index found, which is a random heap access.
const GIN_ROW_COST: f64 = 1.8;
/// One entry of a bitmap that is intersected with another.
const BITMAP_ROW_COST: f64 = 0.05;
/// The request to an agent and the transfer of the hits, which all shards of a search share.
const QUANTIZED_SEARCH_COST: f64 = 280.0;
const QUANTIZED_TABLE_COST: f64 = 50.0;
const QUANTIZED_ROW_COST: f64 = 0.005;
/// Fetching one candidate by its key.
pub(super) const CANDIDATE_COST: f64 = 5.0;
/// Beyond this many neighbours, an exact scan replaces the quantized index.
pub(super) const MAX_NEIGHBOURS: u32 = 8_000;
/// The share of candidates that is assumed to pass a filter of unknown selectivity.
const UNKNOWN_PASS_RATE: f64 = 0.5;
/// The share of candidates that is assumed to survive the limit per group.
const GROUPED_PASS_RATE: f64 = 0.25;
/// Starting a `vchordrq` scan, and re-ranking the rows that its error bounds cannot exclude.
const VCHORDRQ_SCAN_COST: f64 = 250.0;
/// Estimating one row's distance from its code. A scan reads the codes of the whole table.
const VCHORDRQ_CODE_COST: f64 = 0.1;
/// Re-ranking one more row, and reading it from the table.
const VCHORDRQ_ROW_COST: f64 = 6.0;
/// A `vchordrq` scan ends after this many rows, whether they match or not. The limit bounds the
/// cost of a wrong selectivity estimate.
pub const MAX_VCHORDRQ_ROWS: u32 = 10_000;
/// Rounding `ef` up to a few values lets most statements reuse their connection's setting.
const EF_STEPS: [u32; 12] = [16, 24, 32, 40, 64, 80, 125, 160, 250, 320, 500, limits::MAX_EF];

/// The planner's input for one shard of a search.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ShardInput {
    /// The index that the search can use.
    pub index: UsableIndex,
    pub scope: ScopeKind,
    /// An upper estimate of the rows in the searched namespaces. `None` until the agent has counted
    /// them.
    pub rows: Option<u64>,
    /// The rows of the whole table, or 0 if unknown.
    pub table_rows: u64,
    /// The filter, if the search has one.
    pub filter: Option<FilterInput>,
    /// The number of shards in the search.
    pub shard_count: usize,
}

/// A table's index for one kind of query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UsableIndex {
    /// The collection has none, or its index in PostgreSQL is not built.
    None,
    /// The agent's quantized index.
    Quantized,
    /// A pgvector HNSW index.
    Hnsw,
    /// A VectorChord index.
    Vchordrq,
    /// The agent's text index. Every keyword search has this value.
    Text,
}

/// The kind of namespace selection in a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScopeKind {
    /// One namespace of this shard.
    One,
    /// Several namespaces of this shard.
    List,
    /// A prefix, or all namespaces.
    Range,
}

/// The planner's input about a filter.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FilterInput {
    /// `None` until the table has been sampled, and if the plan needs no sample.
    pub selectivity: Option<Selectivity>,
}

/// A filter's selectivity in a sample. Shares are above 0 and below 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Selectivity {
    /// The share of the scope's rows that match.
    pub matching: f64,
    /// The share of the table's rows that pass the filter's GIN-indexable conditions. `None` if the
    /// filter has no such conditions.
    pub indexed: Option<f64>,
}

/// The plan of one shard.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ShardPlan {
    pub strategy: SearchStrategy,
    /// The reason for the choice, as shown by explain.
    pub reason: &'static str,
    /// The cheapest exact scan, which is also the fallback of the other strategies.
    pub row_path: RowPath,
    /// The estimated cost of the exact scan. `None` if the rows have not been counted.
    pub exact_cost_us: Option<f64>,
    /// The estimated cost of using the index, if it was considered.
    pub index_cost_us: Option<f64>,
}

/// The access path for one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchStrategy {
    /// PostgreSQL computes the distance of every matching row.
    Exact,
    /// The agent proposes candidates from its quantized index or its text index. PostgreSQL returns
    /// those rows and the tail (recent writes that the index does not have yet).
    AgentIndex {
        /// The number of neighbours to request from the agent.
        neighbours: u32,
    },
    /// PostgreSQL scans its HNSW index.
    Hnsw {
        /// `hnsw.ef_search`.
        ef: u32,
    },
    /// PostgreSQL scans its VectorChord index, nearest first, until enough rows match.
    Vchordrq,
}

/// The access path of an exact scan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RowPath {
    /// PostgreSQL's planner decides.
    #[default]
    Any,
    /// The scan reads every row of the scope.
    Namespaces,
    /// The scan uses the GIN indexes on metadata and tags.
    Filter,
    /// The scan intersects the GIN indexes with one namespace's keys.
    Both,
}

impl SearchStrategy {
    /// Returns the name in responses and metric labels.
    pub fn as_str(self, index: UsableIndex) -> &'static str {
        match self {
            Self::Exact => "exact",
            Self::AgentIndex { .. } if index == UsableIndex::Text => "text_index",
            Self::AgentIndex { .. } => "quantized",
            Self::Hnsw { .. } => "hnsw",
            Self::Vchordrq => "vchordrq",
        }
    }

    /// Returns true if PostgreSQL scans one of its own vector indexes.
    pub fn scans_postgres_index(self) -> bool {
        match self {
            Self::Hnsw { .. } | Self::Vchordrq => true,
            Self::Exact | Self::AgentIndex { .. } => false,
        }
    }
}

impl RowPath {
    /// Returns the name that explain shows.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Any => "postgres",
            Self::Namespaces => "namespaces",
            Self::Filter => "filter",
            Self::Both => "both",
        }
    }
}

/// Chooses the cheapest strategy that the request allows for one shard. A usable index wins
/// regardless of cost for a range of namespaces (agent's index), an explicit `ef` (HNSW), or uncounted
/// rows.
pub fn plan_shard(params: &SearchParams, input: &ShardInput) -> ShardPlan {
    debug_assert!(input.shard_count > 0, "the shard count includes the planned shard");

    let (row_path, exact_cost) = cheapest_exact_scan(input);
    let exact_cost_us = input.rows.map(|_| exact_cost + tokenizing_cost(input));
    let exact =
        |reason| ShardPlan { strategy: SearchStrategy::Exact, reason, row_path, exact_cost_us, index_cost_us: None };
    if params.exact {
        return exact("the request asks for an exact search");
    }

    let indexed = match input.index {
        UsableIndex::None => Err("the table has no vector index"),
        UsableIndex::Quantized | UsableIndex::Text => agent_scan(params, input),
        UsableIndex::Hnsw => hnsw_scan(params, input),
        UsableIndex::Vchordrq => vchordrq_scan(params, input),
    };
    let (strategy, cost) = match indexed {
        Ok(indexed) => indexed,
        Err(reason) => return exact(reason),
    };

    let is_forced = match strategy {
        // Always use the index here: one statement then covers all of a worker's shards, and stale
        // row counts cannot cause a bad plan.
        SearchStrategy::AgentIndex { .. } => input.scope == ScopeKind::Range,
        SearchStrategy::Hnsw { .. } => params.ef.is_some(),
        SearchStrategy::Exact | SearchStrategy::Vchordrq => false,
    };
    let prefers_exact = !is_forced && exact_cost_us.is_some_and(|exact| exact < cost);

    let (strategy, reason) = match row_path {
        RowPath::Filter | RowPath::Both if prefers_exact => {
            (SearchStrategy::Exact, "few rows match, and a GIN index finds them")
        }
        RowPath::Namespaces | RowPath::Any if prefers_exact => {
            (SearchStrategy::Exact, "scanning the rows costs less than using the index")
        }
        RowPath::Filter | RowPath::Both | RowPath::Namespaces | RowPath::Any => (strategy, index_reason(input.index)),
    };

    ShardPlan { strategy, reason, row_path, exact_cost_us, index_cost_us: Some(cost) }
}

fn index_reason(index: UsableIndex) -> &'static str {
    if index == UsableIndex::Text {
        "the text index is preferred to tokenizing the rows"
    } else {
        "the vector index is preferred to scanning the rows"
    }
}

fn cheapest_exact_scan(input: &ShardInput) -> (RowPath, f64) {
    let rows = input.rows.unwrap_or_default() as f64;
    let scan = (RowPath::Namespaces, rows * EXACT_ROW_COST);

    let Some(filter) = input.filter else { return scan };
    let Some(Selectivity { matching, indexed }) = filter.selectivity else {
        return (RowPath::Any, scan.1 + rows * FILTER_ROW_COST);
    };
    debug_assert!(0.0 < matching && matching < 1.0, "a sample never proves that no row or every row matches");
    let Some(indexed) = indexed else { return scan };

    let indexed_rows = indexed * input.table_rows as f64;
    let by_filter = (RowPath::Filter, GIN_SCAN_COST + indexed_rows * GIN_ROW_COST);
    let bitmaps = 2.0 * GIN_SCAN_COST + (indexed_rows + rows) * BITMAP_ROW_COST;
    let by_both = (RowPath::Both, bitmaps + rows * indexed.max(matching) * GIN_ROW_COST);

    let mut cheapest = scan;
    if input.scope == ScopeKind::One && by_both.1 < cheapest.1 {
        cheapest = by_both;
    }
    if by_filter.1 < cheapest.1 {
        cheapest = by_filter;
    }
    cheapest
}

/// Returns the cost that a keyword search adds to an exact scan.
fn tokenizing_cost(input: &ShardInput) -> f64 {
    if input.index != UsableIndex::Text {
        return 0.0;
    }

    input.rows.unwrap_or_default().max(MIN_TOKENIZED_ROWS) as f64 * TOKENIZE_ROW_COST
}

/// Returns the strategy and cost of using the agent's index, or the reason why it cannot be used.
fn agent_scan(params: &SearchParams, input: &ShardInput) -> Result<(SearchStrategy, f64), &'static str> {
    // A few namespaces rarely fill `k` hits, and only a full scan of their vectors can prove that.
    if params.groups_by_namespace && input.scope != ScopeKind::Range && input.index == UsableIndex::Quantized {
        return Err("hits are limited per namespace");
    }

    // One extra neighbour makes up for a deleted row, or for the entry that `like` refers to.
    let neighbours = rows_needed(params.k, group_pass_rate(params)) + 1;
    if neighbours > MAX_NEIGHBOURS {
        return Err("too few candidates would pass the filter");
    }

    let shared = (QUANTIZED_SEARCH_COST + f64::from(neighbours) * CANDIDATE_COST) / input.shard_count as f64;
    let cost = shared + QUANTIZED_TABLE_COST + input.rows.unwrap_or_default() as f64 * QUANTIZED_ROW_COST;
    Ok((SearchStrategy::AgentIndex { neighbours }, cost))
}

/// Returns the strategy and cost of using the HNSW index, or the reason why it cannot be used.
///
/// The scan is not iterative: `ef` is raised until `k` of its rows should pass the scope and the
/// filter. If fewer do, an exact scan follows.
fn hnsw_scan(params: &SearchParams, input: &ShardInput) -> Result<(SearchStrategy, f64), &'static str> {
    let rows = index_rows_needed(params, input)?;
    let ef = match params.ef {
        Some(_) => params.base_ef().min(limits::MAX_EF),
        None => {
            let needed = params.base_ef().saturating_add(rows - params.k);
            EF_STEPS.into_iter().find(|ef| *ef >= needed).ok_or("hnsw.ef_search cannot be raised far enough")?
        }
    };

    let depth = (input.table_rows.max(2) as f64).log2();
    let cost = 60.0 + f64::from(ef) * 0.045 * depth * depth;
    Ok((SearchStrategy::Hnsw { ef }, cost))
}

/// Returns the strategy and cost of using the VectorChord index, or the reason why it cannot be
/// used. If fewer than `k` of the first [`MAX_VCHORDRQ_ROWS`] rows match, an exact scan follows.
fn vchordrq_scan(params: &SearchParams, input: &ShardInput) -> Result<(SearchStrategy, f64), &'static str> {
    let rows = index_rows_needed(params, input)?;
    if rows > MAX_VCHORDRQ_ROWS {
        return Err("too few candidates would pass the filter");
    }

    let cost = VCHORDRQ_SCAN_COST + input.table_rows as f64 * VCHORDRQ_CODE_COST + f64::from(rows) * VCHORDRQ_ROW_COST;
    Ok((SearchStrategy::Vchordrq, cost))
}

/// Returns how many rows an index of the whole table must yield so that `k` pass the scope, the
/// filter and the limit per group. The error is the reason why such an index cannot be used.
fn index_rows_needed(params: &SearchParams, input: &ShardInput) -> Result<u32, &'static str> {
    if params.groups_by_namespace {
        return Err("hits are limited per namespace");
    }

    let matching = match input.filter.map(|filter| filter.selectivity) {
        None => 1.0,
        Some(Some(selectivity)) => selectivity.matching,
        Some(None) => UNKNOWN_PASS_RATE,
    };
    let in_scope = input.rows.map_or(1.0, |rows| (rows as f64 / input.table_rows.max(1) as f64).min(1.0));

    Ok(rows_needed(params.k, in_scope * matching * group_pass_rate(params)))
}

fn group_pass_rate(params: &SearchParams) -> f64 {
    if params.per_group.is_some() { GROUPED_PASS_RATE } else { 1.0 }
}

/// Returns how many rows to examine so that `k` pass, with a margin of 2.5 standard deviations.
fn rows_needed(k: u32, pass_rate: f64) -> u32 {
    debug_assert!((0.0..=1.0).contains(&pass_rate), "a pass rate is a share of the rows");

    let margin = 2.5 * (f64::from(k) * (1.0 - pass_rate)).sqrt();
    ((f64::from(k) + margin) / pass_rate).ceil().min(1e9) as u32
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
