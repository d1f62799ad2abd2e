//! Asking shards side by side. Each answer is candidates or a typed failure; nothing here decides whether a failure matters.

use super::members::{First, Members};
use super::part::{Part, scopes};
use super::recall::Recall;
use super::request::CheckedSearch;
use super::samples::Samples;
use super::summaries::Summaries;
use super::{TableFacts, millis_since};
use crate::error::RequestError;
use crate::targets::{Place, Target};
use crate::workers::knn::{self, Bring, KnnQuery, Nearest};
use crate::workers::knn_row::KnnRow;
use crate::workers::{ShardError, WorkerPool, Workers};
use atoll_core::search::calibration::Tier;
use atoll_core::search::plan::{Reach, ShardPlan, ShardSize, Strategy, Wish, plan_after_walk, plan_shard};
use atoll_core::search::summary;
use atoll_proto::problem::ShardFailure;
use atoll_proto::search::Consistency;
use atoll_proto::{Namespace, Vector};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::error::Elapsed;

/// What to ask of whom.
pub(super) struct FanOut {
    /// In the order of shards.
    pub(super) asks: Vec<Ask>,
    /// What each shard was planned by.
    pub(super) wish: Wish,
    pub(super) reach: Reach,
    /// Whether winners' wide columns are fetched after the fan-out.
    pub(super) fetches: bool,
    /// Whether candidates come with the workers' distances in place of their vectors.
    pub(super) vectors_later: bool,
    tiers: Tiers,
}

/// Kinds of search that a search may be, by the graphs that it would walk; none where there are none of theirs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tiers {
    pub(super) own_graphs: Option<Tier>,
    pub(super) shard_graphs: Option<Tier>,
}

/// What to ask of one shard.
pub(super) struct Ask {
    pub(super) place: Place,
    pub(super) query: KnnQuery,
    /// What was asked after it, if a graph gave fewer than the answer may need of it.
    pub(super) again: Option<KnnQuery>,
    /// What it was planned by.
    pub(super) size: ShardSize,
    /// Rows of each namespace whose graph may be walked, in the order of the query.
    graph_rows: Vec<u64>,
}

/// What one shard gave.
pub(super) struct ShardAnswer {
    /// Position among the asks.
    pub(super) place: usize,
    pub(super) plan: ShardPlan,
    pub(super) rows: Result<Vec<KnnRow>, ShardError>,
    /// How many of the rows no walk had given, if a graph gave too few and every row of its namespace was to be looked at after it.
    pub(super) added: Option<u32>,
    /// Whether there was no time for that.
    pub(super) ran_out_of_time: bool,
    /// What gave the rows: the plan, or the one that followed it.
    pub(super) answered_by: ShardPlan,
    pub(super) started: Instant,
    /// How long connections were waited for.
    pub(super) queued: Duration,
    pub(super) ms: f64,
}

impl FanOut {
    /// Groups the targets by shard and plans each.
    pub(super) fn plan(
        target: &Target,
        workers: &Workers,
        facts: &dyn TableFacts,
        samples: &Samples,
        recall: &Recall,
        search: &CheckedSearch,
        vector: &Vector,
    ) -> Result<Self, RequestError> {
        let scopes = scopes(target, &search.scope)?.into_iter();
        let places: Vec<_> = scopes.map(|(route, scope)| (target.place(workers, route), scope)).collect();
        // Where others than primaries may be asked, one of them may have room.
        let are_primaries = search.consistency == Consistency::Primary;
        let wish = search.wish(are_primaries && places.iter().any(|(place, _)| place.pool.is_overrun()));
        let trial = samples.trial(search.filter.as_deref(), target.grant.namespaces());
        let part = |(place, scope)| Part::new(target, facts, &trial, search, &wish, place, scope);
        let parts: Vec<Part> = places.into_iter().map(part).collect();
        let tiers = Tiers::of(&parts);
        let reach = Reach {
            shards: parts.len() as u32,
            graphs: parts.iter().map(|part| part.size.graphs).sum(),
            calibrated: recall.calibrated(target, tiers, &wish),
        };
        let mut asks: Vec<Ask> = parts
            .into_iter()
            .map(|Part { place, scope, size, graphs, leaves_out_graphs }| {
                let (graphs, graph_rows) = graphs.into_iter().unzip();
                let plan = plan_shard(&wish, &reach, size);
                let query = KnnQuery {
                    vector: vector.clone(),
                    scope,
                    exclude: search.exclude.clone(),
                    filter: search.filter.clone(),
                    without: search.like.clone(),
                    bring: Bring::Columns(Arc::default()),
                    likely_hits: search.likely_hits(reach.shards),
                    plan,
                    graphs,
                    is_rare: leaves_out_graphs && plan.strategy == Strategy::OwnGraphs,
                };
                Ask { place, query, again: None, size, graph_rows }
            })
            .collect();
        let candidates: Vec<u32> = asks.iter().map(|ask| ask.query.plan.candidates).collect();
        let bytes = || {
            let of_one = |ask: &Ask| facts.row_bytes(target.table_of(&ask.place.route), &target.name);
            asks.iter().map(|ask| Some(of_one(ask)? * u64::from(ask.query.plan.candidates))).sum()
        };
        let wide = search.wide_columns();
        let wants_wide = !wide.is_empty();
        let bring = settling_ties(search.per_namespace, Bring::of_fan_out(&candidates, bytes, wide));
        asks.iter_mut().for_each(|ask| ask.query.bring = bring.clone());
        let fetches = wants_wide && bring.wide().is_empty();
        let vectors_later = matches!(bring, Bring::Distance);
        Ok(Self { asks, wish, reach, fetches, vectors_later, tiers })
    }

    /// Whether a shard was asked to walk a graph.
    pub(super) fn walks(&self) -> bool {
        self.asks.iter().any(|ask| ask.query.plan.strategy.walks())
    }

    /// The kind of search it was; none where no graphs were walked, or graphs of both kinds.
    pub(super) fn walked(&self) -> Option<Tier> {
        let by = |strategy| self.asks.iter().any(|ask| ask.query.plan.strategy == strategy);
        match (by(Strategy::OwnGraphs), by(Strategy::Hnsw)) {
            (true, false) => self.tiers.own_graphs,
            (false, true) => self.tiers.shard_graphs,
            (false, false) | (true, true) => None,
        }
    }

    /// Gives more of ef to shards where hits are likely, and less to others, in a search of everything. Summaries are of whole
    /// tables: they say nothing of a few namespaces, or of what a filter lets through.
    pub(super) fn share_out(&mut self, target: &Target, summaries: &Summaries, search: &CheckedSearch) {
        if !search.is_of_everything() || search.filter.is_some() || search.ef.is_some() {
            return;
        }
        let mut asks: Vec<&mut Ask> =
            self.asks.iter_mut().filter(|ask| summary::is_shared_out(&ask.query.plan)).collect();
        let [first, _, ..] = asks.as_slice() else { return };
        let vector = first.query.vector.clone();
        let places: Vec<_> = asks.iter().map(|ask| (&ask.place, ask.size.table_rows)).collect();
        let weights = summaries.weights(target, vector.as_slice(), &places);
        for (ask, weight) in asks.iter_mut().zip(weights) {
            ask.query.plan = summary::share_out(ask.query.plan, weight);
        }
    }

    /// Whether the workers would come to it in time, by what waits for each of them.
    pub(super) fn has_room(&self, deadline: Instant) -> bool {
        let rounds = if self.fetches || self.vectors_later { 2 } else { 1 };
        if let [only] = self.asks.as_slice() {
            return only.place.pool.has_room(1, deadline, rounds);
        }
        let mut asked: BTreeMap<&str, (&WorkerPool, usize)> = BTreeMap::new();
        for Ask { place, .. } in &self.asks {
            asked.entry(place.pool.worker()).or_insert((&place.pool, 0)).1 += 1;
        }
        asked.into_values().all(|(pool, statements)| pool.has_room(statements, deadline, rounds))
    }

    /// How many shards are asked.
    pub(super) fn shards(&self) -> usize {
        self.asks.len()
    }

    /// Asks every shard and waits for all, at most until the deadline. From then on each place is the one that answered, and each ask
    /// has what was asked after its query.
    ///
    /// An exact search in the background asks each worker for one shard after the other: the worker's other connections, and its other
    /// cores, are for those who are waited for. After a failure it does not go on there, for it is of no use without all.
    pub(super) async fn run(&mut self, members: &Members<'_>, deadline: Instant) -> Vec<ShardAnswer> {
        let (asks, wish, reach) = (&self.asks, &self.wish, &self.reach);
        // Most searches are of one: nothing has to be gathered.
        if let [only] = asks.as_slice() {
            let (place, again, answer) = Box::pin(only.run(0, wish, reach, members, deadline)).await;
            (self.asks[0].place, self.asks[0].again) = (place, again);
            return vec![answer];
        }
        let worker = |i: usize| asks[i].place.pool.worker_id();
        let one_by_one = wish.exact && members.in_background();
        let is_later = |i: &usize| one_by_one && (0..*i).any(|before| worker(before) == worker(*i));
        let (mut later, first): (Vec<usize>, Vec<usize>) = (0..asks.len()).partition(is_later);
        // Boxed, for they are moved about as they gather.
        let run = move |i: usize| Box::pin(asks[i].run(i, wish, reach, members, deadline));
        let mut under_way: FuturesUnordered<_> = first.into_iter().map(run).collect();
        let mut answers = Vec::with_capacity(asks.len());
        while let Some(answer) = under_way.next().await {
            let (_, _, ShardAnswer { place, rows, .. }) = &answer;
            let next = later.iter().position(|next| rows.is_ok() && worker(*next) == worker(*place));
            under_way.extend(next.map(|next| run(later.remove(next))));
            answers.push(answer);
        }
        drop(under_way);
        let answered = answers.into_iter().map(|(place, again, answer)| {
            let ask = &mut self.asks[answer.place];
            (ask.place, ask.again) = (place, again);
            answer
        });
        answered.collect()
    }

    /// Where a candidate came from.
    pub(super) fn place(&self, i: usize) -> &Place {
        &self.asks[i].place
    }

    /// The failure, as an answer names it.
    pub(super) fn failure(&self, place: usize, error: &ShardError) -> ShardFailure {
        self.asks[place].place.failure(error)
    }
}

impl Ask {
    /// What was asked last.
    pub(super) fn last(&self) -> &KnnQuery {
        self.again.as_ref().unwrap_or(&self.query)
    }

    /// Asks, and where graphs gave too few asks again until none did, so that nothing is missing that others' rows would hide. Says who
    /// answered, and what was asked last if that was not the query.
    async fn run(
        &self,
        i: usize,
        wish: &Wish,
        reach: &Reach,
        members: &Members<'_>,
        deadline: Instant,
    ) -> (Place, Option<KnnQuery>, ShardAnswer) {
        let started = Instant::now();
        let plan = self.query.plan;
        let (mut place, mut found) = nearest(&self.query, &self.place, First::Anyone, members, deadline).await;
        let (mut again, mut answered_by, mut queued) = (None, plan, Duration::ZERO);
        let (mut walked, mut ran_out_of_time) = (None, false);
        while !ran_out_of_time
            && let Ok(few) = &found
            && let Some(next) = self.after(again.as_ref().unwrap_or(&self.query), &few.given, wish, reach)
        {
            let queued_before = few.queued;
            let until = scan_until(Instant::now(), deadline);
            let (asked_at, scanned) = Box::pin(nearest(&next, &place, First::Same, members, until)).await;
            // Without the time or the room for it, what the walk gave is the best there is.
            ran_out_of_time = scanned.as_ref().is_err_and(is_out_of_time);
            if !ran_out_of_time {
                (place, answered_by) = (asked_at, next.plan);
                let before = std::mem::replace(&mut found, scanned);
                walked = walked.or(before.ok().map(|before| before.rows));
                queued += queued_before;
            }
            again = Some(next);
        }
        let rows = found.map(|found| {
            queued += found.queued;
            found.rows
        });
        let ms = millis_since(started);
        let added = again.as_ref().map(|_| match (&walked, &rows) {
            (Some(walked), Ok(rows)) => not_among(rows, walked),
            (None, _) | (_, Err(_)) => 0,
        });
        let answer = ShardAnswer { place: i, plan, rows, added, ran_out_of_time, answered_by, started, queued, ms };
        (place, again, answer)
    }

    /// What to ask after a query whose graphs gave so many rows each: the same, but that every row is looked at of those namespaces whose
    /// graphs gave too few. All in one statement, so that what it gives is of a single moment. None if no graph did.
    fn after(&self, query: &KnnQuery, given: &[usize], wish: &Wish, reach: &Reach) -> Option<KnnQuery> {
        let graphs = graphs_left(&query.graphs, given, wish.k as usize)?;
        let all = self.query.graphs.iter().zip(&self.graph_rows);
        let graph_rows: u64 = all.filter(|(namespace, _)| graphs.contains(namespace)).map(|(_, rows)| rows).sum();
        let size = ShardSize { graphs: graphs.len() as u32, graph_rows, shard_graph: false, ..self.size };
        let plan = plan_after_walk(wish, reach, size, query.plan);
        Some(KnnQuery { is_rare: !graphs.is_empty(), graphs, plan, ..query.clone() })
    }
}

/// How many of these rows are none of the others.
fn not_among(rows: &[KnnRow], others: &[KnnRow]) -> u32 {
    let others: HashSet<(&String, &String)> = others.iter().map(|row| (&row.namespace, &row.key)).collect();
    rows.iter().filter(|row| !others.contains(&(&row.namespace, &row.key))).count() as u32
}

/// Whether there was no time or no room for what failed so.
fn is_out_of_time(error: &ShardError) -> bool {
    match error {
        ShardError::Deadline { .. } | ShardError::TimedOut { .. } | ShardError::Overloaded { .. } => true,
        // A connection was waited for until the time was up, and nobody else got an answer either.
        ShardError::Unreachable { source, .. } => source.is::<Elapsed>(),
        ShardError::Broken { .. }
        | ShardError::Superseded { .. }
        | ShardError::InDoubt { .. }
        | ShardError::Stale { .. }
        | ShardError::Fenced { .. }
        | ShardError::Conflict { .. }
        | ShardError::Denied { .. }
        | ShardError::Refused { .. }
        | ShardError::Malformed { .. } => false,
    }
}

/// Graphs that gave as many rows as an answer may need of each; none if all did that were walked.
fn graphs_left(graphs: &[Namespace], given: &[usize], needed: usize) -> Option<Vec<Namespace>> {
    let is_enough = |given: &usize| *given >= needed;
    if given.iter().all(is_enough) {
        return None;
    }
    let left = graphs.iter().zip(given).filter(|(_, given)| is_enough(given));
    Some(left.map(|(namespace, _)| namespace.clone()).collect())
}

/// Asks a member of a shard's group, and says which one answered.
async fn nearest(
    query: &KnnQuery,
    place: &Place,
    first: First,
    members: &Members<'_>,
    deadline: Instant,
) -> (Place, Result<Nearest, ShardError>) {
    let in_background = members.in_background();
    let nearest = |place: Place, watch| async move {
        knn::nearest(&place.pool, &place.table, query, watch, in_background, deadline).await
    };
    members.read(place, first, deadline, nearest).await
}

/// When a scan after a walk is given up: early enough to make an answer of what the walk gave.
fn scan_until(now: Instant, deadline: Instant) -> Instant {
    now + deadline.saturating_duration_since(now) * 3 / 4
}

/// What candidates bring along where hits of a namespace may be limited: then near ties decide within each namespace, and the workers'
/// distances do not settle them, but vectors do.
fn settling_ties(per_namespace: Option<u32>, bring: Bring) -> Bring {
    match bring {
        Bring::Distance if per_namespace.is_some() => Bring::Columns(Arc::default()),
        Bring::Distance | Bring::Columns(_) => bring,
    }
}

impl Tiers {
    fn of(parts: &[Part]) -> Self {
        let tier = |rows: u64, walks: u32| (walks > 0).then(|| Tier::of(rows / u64::from(walks.max(1)), walks));
        let own = parts.iter().map(|part| &part.size);
        let shards = parts.iter().map(|part| &part.size).filter(|size| size.shard_graph);
        Self {
            own_graphs: tier(own.clone().map(|size| size.graph_rows).sum(), own.map(|size| size.graphs).sum()),
            shard_graphs: tier(shards.clone().filter_map(|size| size.rows).sum(), shards.count() as u32),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::entry::Include;
    use std::future::pending;
    use tokio::time::timeout;

    #[test]
    fn graphs_that_gave_enough_are_walked_again_beside_a_scan_of_the_others() {
        let graphs = ["a", "b", "c"].map(|name| Namespace::parse(name).unwrap());
        let left = |given: &[usize]| graphs_left(&graphs, given, 10);
        assert_eq!(left(&[10, 9, 14]), Some(vec![graphs[0].clone(), graphs[2].clone()]));
        assert_eq!(left(&[10, 10, 14]), None);
        assert_eq!(left(&[9]), Some(Vec::new()), "of a graph over all, or nothing came");
        assert_eq!(left(&[]), None, "every row was looked at");
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_for_which_nobody_had_a_connection_leaves_what_the_walk_gave() {
        let worker = || "w".to_owned();
        assert!(is_out_of_time(&ShardError::Overloaded { worker: worker() }));
        assert!(!is_out_of_time(&ShardError::Stale { worker: worker() }));
        let waited_in_vain = timeout(Duration::from_secs(1), pending::<()>()).await.unwrap_err();
        assert!(is_out_of_time(&ShardError::Unreachable { worker: worker(), source: waited_in_vain.into() }));
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        assert!(!is_out_of_time(&ShardError::Unreachable { worker: worker(), source: refused.into() }));
    }

    #[test]
    fn a_scan_leaves_time_to_answer_without_it() {
        let now = Instant::now();
        assert_eq!(scan_until(now, now + Duration::from_secs(2)), now + Duration::from_millis(1_500));
        assert_eq!(scan_until(now + Duration::from_secs(1), now), now + Duration::from_secs(1), "it is late already");
    }

    #[test]
    fn near_ties_within_namespaces_are_settled_by_vectors() {
        assert!(matches!(settling_ties(None, Bring::Distance), Bring::Distance));
        assert!(matches!(settling_ties(Some(1), Bring::Distance), Bring::Columns(wide) if wide.is_empty()));
        let whole = settling_ties(Some(1), Bring::Columns(Include::usual().into()));
        assert!(!whole.wide().is_empty(), "few candidates still need no second round trip");
    }
}
