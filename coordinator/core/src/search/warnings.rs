//! What somebody who looks after the cluster would want to know of a search: statistics that are missing or old, graphs that
//! should be there, work that is paid for and changes nothing, time lost. Takes values, returns values.

use super::filtered::RowPath;
use crate::first_few::first_few;
use atoll_proto::agent::{GRAPH_FROM_ROWS, GRAPHS_MAX};
use atoll_proto::explain::{SearchWarning, ShardExplain, ShardRun, WarningCode};
use atoll_proto::{Namespace, ShardId};

/// Agents count every ten seconds unless told otherwise.
const OLD_SECONDS: u64 = 120;
/// Over-fetch that nobody asked for is not worth a warning.
const USUAL_OVERFETCH: f64 = 2.0;
/// A filter that keeps less than this share is selective, among so many rows at least.
const SELECTIVE_SHARE: f64 = 0.01;
const SELECTIVE_FROM_ROWS: u64 = 1_000;
/// A shard is slow beside the others by this factor, if it takes as long as is felt.
const SLOW_FACTOR: f64 = 3.0;
const SLOW_FROM_MS: f64 = 5.0;
/// Share of the deadline that is close to all of it.
const CLOSE_SHARE: f64 = 0.8;

/// What agents have told of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableKnown {
    /// Its rows.
    pub rows: u64,
    /// How long ago it was counted; none if nobody knows.
    pub counted_seconds_ago: Option<u64>,
    /// Its large namespaces, with their rows.
    pub large: Vec<(Namespace, u64)>,
    /// How many of its namespaces have a graph of their own.
    pub graphs: usize,
    /// Those among them whose graph is not walked, because copies crowd it.
    pub crowded: Vec<Namespace>,
    /// Whether it has a graph over all rows that is not walked for the same reason.
    pub is_shard_graph_crowded: bool,
}

/// What a search's warnings are drawn from.
#[derive(Debug, Clone)]
pub struct Evidence<'a> {
    /// Its shards.
    pub shards: &'a [ShardEvidence<'a>],
    /// Whether it has a filter.
    pub filtered: bool,
    /// Whether it asked for every row to be looked at.
    pub exact: bool,
    /// Whether it is of everything in a collection that has graphs of namespaces alone.
    pub whole_by_namespaces: bool,
    /// Its over-fetch.
    pub overfetch: f64,
    /// The time it had, in milliseconds.
    pub deadline_ms: f64,
    /// The time it took, in milliseconds; none if it was only planned.
    pub total_ms: Option<f64>,
}

/// One shard of a search.
#[derive(Debug, Clone)]
pub struct ShardEvidence<'a> {
    /// How it was searched.
    pub explained: &'a ShardExplain,
    /// What is known of its table.
    pub known: Option<&'a TableKnown>,
    /// Large namespaces asked for that have no graph to walk, where they should have one, with their rows.
    pub without_graph: Vec<(Namespace, u64)>,
    /// Whether there is no graph over all its rows to walk, though its collection wants one and the planner would choose it.
    pub without_shard_graph: bool,
}

impl ShardEvidence<'_> {
    fn is_crowded(&self, namespace: &Namespace) -> bool {
        self.known.is_some_and(|known| known.crowded.contains(namespace))
    }

    fn crowded_namespaces(&self) -> impl Iterator<Item = &(Namespace, u64)> {
        self.without_graph.iter().filter(|(name, _)| self.is_crowded(name))
    }

    fn misses_crowded_shard_graph(&self) -> bool {
        self.without_shard_graph && self.known.is_some_and(|known| known.is_shard_graph_crowded)
    }

    fn waits_for_shard_graph(&self) -> bool {
        let is_to_come = |known: &TableKnown| known.rows >= GRAPH_FROM_ROWS && !known.is_shard_graph_crowded;
        self.without_shard_graph && self.known.is_some_and(is_to_come)
    }
}

/// What looks wrong, one warning for each kind.
pub fn warnings(evidence: &Evidence<'_>) -> Vec<SearchWarning> {
    let all = [
        statistics_missing(evidence),
        statistics_old(evidence),
        graph_missing(evidence),
        graph_crowded(evidence),
        graphs_many(evidence),
        fell_back(evidence),
        filter_selective(evidence),
        overfetch_idle(evidence),
        shard_slow(evidence),
        connections_short(evidence),
        deadline_close(evidence),
    ];
    all.into_iter().flatten().collect()
}

/// A warning about the shards that `applies` to; none if there are none.
fn about(
    evidence: &Evidence<'_>,
    code: WarningCode,
    detail: &str,
    applies: impl Fn(&ShardEvidence<'_>) -> bool,
) -> Option<SearchWarning> {
    let shards: Vec<ShardId> =
        evidence.shards.iter().filter(|shard| applies(shard)).map(|shard| shard.explained.shard).collect();
    (!shards.is_empty()).then(|| SearchWarning { code, shards, detail: detail.to_owned() })
}

fn statistics_missing(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let detail = "rows were not counted yet, so every row is looked at; agents count soon after they start";
    about(evidence, WarningCode::StatisticsMissing, detail, |shard| shard.explained.rows.is_none())
}

fn statistics_old(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let age = |shard: &ShardEvidence<'_>| shard.known.and_then(|known| known.counted_seconds_ago);
    let oldest = evidence.shards.iter().filter_map(age).max()?;
    let detail = format!("rows were last counted up to {oldest} s ago: is the agent running, and its server?");
    about(evidence, WarningCode::StatisticsOld, &detail, |shard| age(shard).is_some_and(|age| age > OLD_SECONDS))
}

fn graph_missing(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    if evidence.exact {
        return None;
    }
    let missing = |shard: &ShardEvidence<'_>| {
        let is_missing = |(name, rows): &&(Namespace, u64)| *rows >= GRAPH_FROM_ROWS && !shard.is_crowded(name);
        shard.without_graph.iter().filter(is_missing).cloned().collect::<Vec<_>>()
    };
    let full = |shard: &ShardEvidence<'_>| shard.known.is_some_and(|known| known.graphs >= GRAPHS_MAX);
    let wholes = evidence.shards.iter().filter(|shard| shard.waits_for_shard_graph());
    let named = places(evidence.shards.iter().flat_map(missing).collect(), wholes).join(", and ");
    let why = match evidence.shards.iter().any(|shard| full(shard) && !missing(shard).is_empty()) {
        true => format!("a table has at most {GRAPHS_MAX} graphs, which the largest namespaces get"),
        false => "it is built when its rows have stopped growing fast".to_owned(),
    };
    let detail = format!("no graph of their own yet: {named}; {why}");
    about(evidence, WarningCode::GraphMissing, &detail, |shard| {
        !missing(shard).is_empty() || shard.waits_for_shard_graph()
    })
}

fn graph_crowded(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    if evidence.exact {
        return None;
    }
    let shards = evidence.shards.iter();
    let namespaces: Vec<_> = shards.clone().flat_map(ShardEvidence::crowded_namespaces).cloned().collect();
    let places = places(namespaces, shards.filter(|shard| shard.misses_crowded_shard_graph()));
    let detail = format!(
        "hundreds of entries share a vector, and would hide others from a walk, in {}; store what comes again and again once, under \
         one key",
        places.join(", and in ")
    );
    about(evidence, WarningCode::GraphCrowded, &detail, |shard| {
        shard.crowded_namespaces().next().is_some() || shard.misses_crowded_shard_graph()
    })
}

/// Some namespaces and some shards, for people: a text for each of the two of which there are any.
fn places<'a>(namespaces: Vec<(Namespace, u64)>, wholes: impl Iterator<Item = &'a ShardEvidence<'a>>) -> Vec<String> {
    let wholes: Vec<_> = wholes.map(|shard| format!("shard {} as a whole", shard.explained.shard)).collect();
    [largest(namespaces), first_few(wholes.into_iter())].into_iter().filter(|named| !named.is_empty()).collect()
}

/// The largest of some namespaces with their rows, for people.
fn largest(mut namespaces: Vec<(Namespace, u64)>) -> String {
    namespaces.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    first_few(namespaces.iter().map(|(namespace, rows)| format!("{namespace} ({rows} rows)")))
}

fn graphs_many(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let walked = |shard: &ShardEvidence<'_>| shard.explained.graphs.len();
    let graphs: usize = evidence.shards.iter().map(walked).sum();
    // Over shards there would be one for each. Which graph serves a filter best depends on the filter.
    if !evidence.whole_by_namespaces || evidence.filtered || graphs <= evidence.shards.len() {
        return None;
    }
    let detail = format!(
        "{graphs} graphs of namespaces are walked, and the other rows looked at; if the collection is often searched as a whole, give \
         it a graph over each shard as well (index.scope both), which writes pay for"
    );
    about(evidence, WarningCode::GraphsMany, &detail, |shard| walked(shard) > 0)
}

fn fell_back(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let detail = "a graph gave fewer than k, or many that are equally far and may hide others, so every row of its namespace was looked at after it, if there was time";
    about(evidence, WarningCode::FellBack, detail, |shard| {
        shard.explained.run.is_some_and(|run| run.added_by_fallback.is_some())
    })
}

fn filter_selective(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let detail = "every row was looked at, and the filter keeps less than 1 % of them: a tag, a key, or an equality of metadata \
                  can be found by an index";
    let keeps_little = |shard: &ShardEvidence<'_>| {
        let (Some(run), Some(rows)) = (shard.explained.run, shard.explained.rows) else { return false };
        // An index that leads to the matching rows is all that can be wished for.
        let looked_at_all = shard.explained.rows_by.as_deref() == Some(RowPath::Namespaces.word());
        let all_matches = run.candidates < shard.explained.candidates_wanted;
        looked_at_all
            && all_matches
            && rows >= SELECTIVE_FROM_ROWS
            && f64::from(run.candidates) < rows as f64 * SELECTIVE_SHARE
    };
    match evidence.filtered {
        true => about(evidence, WarningCode::FilterSelective, detail, keeps_little),
        false => None,
    }
}

fn overfetch_idle(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let detail = format!(
        "over-fetch of {} brings nothing where every row is looked at, or where ef is less than the candidates wanted",
        evidence.overfetch
    );
    if evidence.overfetch <= USUAL_OVERFETCH {
        return None;
    }
    about(evidence, WarningCode::OverfetchIdle, &detail, |shard| {
        let ShardExplain { ef, candidates_wanted, .. } = shard.explained;
        ef.is_none_or(|ef| ef < *candidates_wanted)
    })
}

fn shard_slow(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let mut times: Vec<f64> = runs(evidence).map(|run| run.ms).collect();
    if times.len() < 3 {
        return None;
    }
    times.sort_by(f64::total_cmp);
    let median = times[times.len() / 2];
    let limit = (median * SLOW_FACTOR).max(SLOW_FROM_MS);
    let detail =
        format!("took more than {SLOW_FACTOR} times the median of {median:.1} ms; the whole search waits for it");
    about(evidence, WarningCode::ShardSlow, &detail, |shard| shard.explained.run.is_some_and(|run| run.ms > limit))
}

fn connections_short(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let detail = "a connection was waited for longer than the statement ran: the worker has more to do than it can";
    about(evidence, WarningCode::ConnectionsShort, detail, |shard| {
        shard.explained.run.is_some_and(|run| run.queued_ms > SLOW_FROM_MS && run.queued_ms > run.ms / 2.0)
    })
}

fn deadline_close(evidence: &Evidence<'_>) -> Option<SearchWarning> {
    let total_ms = evidence.total_ms?;
    if total_ms <= evidence.deadline_ms * CLOSE_SHARE {
        return None;
    }
    let detail = format!("took {total_ms:.0} ms of the {:.0} ms it had", evidence.deadline_ms);
    Some(SearchWarning { code: WarningCode::DeadlineClose, shards: Vec::new(), detail })
}

fn runs<'a>(evidence: &'a Evidence<'_>) -> impl Iterator<Item = ShardRun> + 'a {
    evidence.shards.iter().filter_map(|shard| shard.explained.run)
}

#[cfg(test)]
#[path = "warnings_tests.rs"]
mod tests;
