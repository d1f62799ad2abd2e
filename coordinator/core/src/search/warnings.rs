//! Derives the warnings of an explained search from its shards' plans and runs.

use super::plan::RowPath;
use atoll_proto::api::explain::{SearchWarning, ShardExplain, ShardRunStats, WarningCode};

/// Older row counts cause a warning. Agents count rows every 10 seconds by default.
const STALE_STATISTICS_SECONDS: u64 = 120;
/// Scanning fewer rows than this is cheap and causes no warning.
const LARGE_SCAN_ROWS: u64 = 1_000;
/// A filter that keeps less than this share of the rows is selective.
const SELECTIVE_SHARE: f64 = 0.01;
/// A shard is slow if it takes this many times the median, and at least `SLOW_MS`.
const SLOW_FACTOR: f64 = 3.0;
const SLOW_MS: f64 = 5.0;
/// A search that takes more than this share of its time budget causes a warning.
const CLOSE_TO_DEADLINE_SHARE: f64 = 0.8;

/// The inputs from which a search's warnings are derived.
#[derive(Debug, Clone)]
pub struct SearchEvidence<'a> {
    pub shards: Vec<ShardEvidence<'a>>,
    /// True if the search has a filter.
    pub filtered: bool,
    /// The request's time budget.
    pub deadline_ms: f64,
    /// The search's duration. `None` if the search was planned but not run.
    pub total_ms: Option<f64>,
}

/// The inputs for one shard.
#[derive(Debug, Clone)]
pub struct ShardEvidence<'a> {
    /// The shard's plan and run statistics.
    pub explained: &'a ShardExplain,
    /// The age of the shard's row counts. `None` if unknown.
    pub statistics_age_seconds: Option<u64>,
    /// True if the search could have used an `hnsw` or `vchordrq` index that is not built.
    pub lacks_hnsw_index: bool,
}

/// Returns at most one warning of each kind.
pub fn warnings(evidence: &SearchEvidence<'_>) -> Vec<SearchWarning> {
    let mut warnings = Vec::new();
    let mut warn = |code, detail: &str, applies: &dyn Fn(&ShardEvidence<'_>) -> bool| {
        let shards: Vec<_> =
            evidence.shards.iter().filter(|shard| applies(shard)).map(|shard| shard.explained.shard).collect();
        if !shards.is_empty() {
            warnings.push(SearchWarning { code, shards, detail: detail.to_owned() });
        }
    };
    let is_large = |shard: &ShardEvidence<'_>| shard.explained.rows.is_some_and(|rows| rows >= LARGE_SCAN_ROWS);

    let detail = "the agent has not counted the rows yet";
    warn(WarningCode::StatisticsMissing, detail, &|shard| shard.explained.rows.is_none());

    let detail = "the row counts are old; check that the agent and its server are running";
    warn(WarningCode::StatisticsOld, detail, &|shard| {
        shard.statistics_age_seconds.is_some_and(|age| age > STALE_STATISTICS_SECONDS)
    });

    let detail = "the vector index is not built; see `atoll status` and `atoll doctor`";
    warn(WarningCode::IndexMissing, detail, &|shard| shard.lacks_hnsw_index && is_large(shard));

    let detail = "an exact scan replaced the index; each shard's details have the cause";
    warn(WarningCode::FellBack, detail, &|shard| shard.run().is_some_and(|run| run.fallback.is_some()));

    let detail = "many recent writes are not indexed yet, so PostgreSQL scanned them";
    warn(WarningCode::IndexLagging, detail, &|shard| {
        shard.run().is_some_and(|run| run.tail_rows.is_some_and(|rows| rows >= LARGE_SCAN_ROWS))
    });

    let detail = "the filter keeps under 1 % of the scanned rows; a tag or a metadata equality would use an index";
    warn(WarningCode::FilterSelective, detail, &|shard| evidence.filtered && is_large(shard) && shard.keeps_few_rows());

    let slow_ms = slow_threshold_ms(evidence);
    let detail = "the shard took over 3 times the median, and the search waited for it";
    warn(WarningCode::ShardSlow, detail, &|shard| shard.run().is_some_and(|run| run.ms > slow_ms));

    let detail = "most of the time was spent waiting for a connection to the worker";
    warn(WarningCode::ConnectionsShort, detail, &|shard| {
        shard.run().is_some_and(|run| run.queued_ms > SLOW_MS && run.queued_ms > run.ms / 2.0)
    });

    if let Some(total_ms) = evidence.total_ms.filter(|ms| *ms > evidence.deadline_ms * CLOSE_TO_DEADLINE_SHARE) {
        let detail = format!("the search took {total_ms:.0} of its {:.0} ms", evidence.deadline_ms);
        warnings.push(SearchWarning { code: WarningCode::DeadlineClose, shards: Vec::new(), detail });
    }

    warnings
}

impl ShardEvidence<'_> {
    fn run(&self) -> Option<&ShardRunStats> {
        self.explained.run.as_ref()
    }

    /// Returns true if a scan of the whole scope returned all matches, and these are few.
    fn keeps_few_rows(&self) -> bool {
        let ShardExplain { run: Some(run), rows: Some(rows), rows_by, candidates_wanted, .. } = self.explained else {
            return false;
        };

        let scans_scope = rows_by.as_deref() == Some(RowPath::Namespaces.as_str());
        let returned_all_matches = run.fetched < *candidates_wanted;
        scans_scope && returned_all_matches && f64::from(run.fetched) < *rows as f64 * SELECTIVE_SHARE
    }
}

/// Returns the duration above which a shard is slow. Infinite if fewer than 3 shards ran.
fn slow_threshold_ms(evidence: &SearchEvidence<'_>) -> f64 {
    let mut times: Vec<f64> = evidence.shards.iter().filter_map(ShardEvidence::run).map(|run| run.ms).collect();
    if times.len() < 3 {
        return f64::INFINITY;
    }

    times.sort_by(f64::total_cmp);
    let median = times[times.len() / 2];
    (median * SLOW_FACTOR).max(SLOW_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::api::explain::FallbackReason;
    use atoll_proto::api::text::SearchMode;
    use atoll_proto::{Generation, ShardId};

    fn shard(run: ShardRunStats) -> ShardExplain {
        ShardExplain {
            shard: ShardId(1),
            mode: SearchMode::Vector,
            group: "g1".to_owned(),
            worker: "w1".to_owned(),
            role: "primary".to_owned(),
            generation: Generation(1),
            strategy: "quantized".to_owned(),
            why: String::new(),
            ef: None,
            rows_by: None,
            candidates_wanted: 11,
            rows: Some(10_000),
            exact_cost_us: None,
            index_cost_us: None,
            run: Some(run),
            pg_plan: None,
        }
    }

    fn codes(shards: &[ShardExplain], total_ms: f64) -> Vec<WarningCode> {
        let evidence =
            |explained| ShardEvidence { explained, statistics_age_seconds: Some(1), lacks_hnsw_index: false };
        let shards = shards.iter().map(evidence).collect();
        let warnings =
            warnings(&SearchEvidence { shards, filtered: true, deadline_ms: 2_000.0, total_ms: Some(total_ms) });
        warnings.into_iter().map(|warning| warning.code).collect()
    }

    #[test]
    fn each_condition_gives_its_own_warning() {
        let run = ShardRunStats { ms: 1.0, ..ShardRunStats::default() };
        let codes_for = |run| codes(&[shard(run)], 1.0);
        assert_eq!(codes_for(run), []);
        assert_eq!(
            codes_for(ShardRunStats { fallback: Some(FallbackReason::IndexBuilding), ..run }),
            [WarningCode::FellBack]
        );
        assert_eq!(codes_for(ShardRunStats { tail_rows: Some(5_000), ..run }), [WarningCode::IndexLagging]);
        assert_eq!(codes_for(ShardRunStats { queued_ms: 9.0, ms: 10.0, ..run }), [WarningCode::ConnectionsShort]);
        assert_eq!(codes(&[shard(run)], 1_900.0), [WarningCode::DeadlineClose]);
        assert_eq!(codes(&[ShardExplain { rows: None, ..shard(run) }], 1.0), [WarningCode::StatisticsMissing]);
        let scanned = ShardExplain { rows_by: Some("namespaces".to_owned()), ..shard(run) };
        assert_eq!(codes(&[scanned], 1.0), [WarningCode::FilterSelective]);
        assert_eq!(
            codes(&[shard(run), shard(run), shard(ShardRunStats { ms: 9.0, ..run })], 9.0),
            [WarningCode::ShardSlow]
        );
    }
}
