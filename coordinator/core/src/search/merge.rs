//! Many shards' candidates into one answer, in one total order: distance, namespace, key. The order does not depend on which
//! shard a candidate came from or when, so the answer is that of one table with all rows.

use super::distance::score;
use super::plan::NEAR_TIES;
use atoll_proto::Metric;
use std::cmp::Ordering;
use std::collections::HashMap;

/// By how much workers' distances, of 32 bits, may differ from exact ones, relatively.
const WORKERS_NOISE: f64 = 1e-4;

/// What merging needs to know of a candidate.
pub trait Ranked {
    /// Exact distance, lower is nearer; never NaN.
    fn distance(&self) -> f64;
    /// Its namespace.
    fn namespace(&self) -> &str;
    /// Its key.
    fn key(&self) -> &str;
}

/// What the answer may hold.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MergeLimits {
    /// Hits wanted.
    pub k: usize,
    /// What distances mean.
    pub metric: Metric,
    /// Least score of a hit.
    pub min_score: Option<f64>,
    /// Most hits of one namespace.
    pub per_namespace: Option<usize>,
}

/// The answer.
#[derive(Debug, Clone, PartialEq)]
pub struct Merged<T> {
    /// At most k hits, best first.
    pub hits: Vec<T>,
    /// The best of the rest in order, for hits that turn out to be gone.
    pub reserve: Vec<T>,
    /// Whether a candidate was left out for its score alone.
    pub cut_by_score: bool,
}

/// The total order of an answer.
pub fn order<T: Ranked>(a: &T, b: &T) -> Ordering {
    let by_distance = a.distance().total_cmp(&b.distance());
    by_distance.then_with(|| a.namespace().cmp(b.namespace())).then_with(|| a.key().cmp(b.key()))
}

/// How many of a shard's candidates stand elsewhere in the order they came in than in that of an answer.
pub fn moved<T: Ranked>(as_given: &[T]) -> usize {
    let mut ordered: Vec<&T> = as_given.iter().collect();
    ordered.sort_by(|a, b| order(*a, *b));
    ordered.iter().zip(as_given).filter(|(ordered, given)| !std::ptr::eq(**ordered, *given)).count()
}

/// Merges candidates of any number of shards, in any order.
pub fn merge<T: Ranked>(mut candidates: Vec<T>, limits: MergeLimits) -> Merged<T> {
    candidates.sort_unstable_by(order);
    let mut hits = Vec::with_capacity(limits.k.min(candidates.len()));
    let mut reserve = Vec::new();
    let mut cut_by_score = false;
    let mut of_namespace: HashMap<Box<str>, usize> = HashMap::new();
    for candidate in candidates {
        // First, because a row beyond the limit is not left out for its score.
        if let Some(most) = limits.per_namespace {
            let taken = of_namespace.entry(candidate.namespace().into()).or_default();
            if *taken >= most {
                continue;
            }
            *taken += 1;
        }
        // By the score that a client is told, so that a hit of just that score stays. It falls as the distance grows.
        if limits.min_score.is_some_and(|least| score(limits.metric, candidate.distance()) < least) {
            cut_by_score = true;
            break;
        }
        if hits.len() < limits.k {
            hits.push(candidate);
        } else {
            reserve.push(candidate);
        }
    }
    Merged { hits, reserve, cut_by_score }
}

/// Merges by the workers' distances, which leave the order open at the end: near ties of the last hit are hits too, and no score cuts any off.
/// Who has their exact distances merges these once more.
pub fn merge_roughly<T: Ranked>(candidates: Vec<T>, limits: MergeLimits) -> Merged<T> {
    let mut merged = merge(candidates, MergeLimits { min_score: None, ..limits });
    let Some(last) = merged.hits.last().map(Ranked::distance) else { return merged };
    // An inner product may be small where its terms, and so its errors, are large.
    let may_be_nearer = |next: &&T| limits.metric == Metric::Dot || next.distance() - last <= 2.0 * workers_noise(last);
    let ties = merged.reserve.iter().take(NEAR_TIES as usize).take_while(may_be_nearer).count();
    merged.hits.extend(merged.reserve.drain(..ties));
    merged
}

/// By how much a worker's distance may differ from the exact one.
pub fn workers_noise(distance: f64) -> f64 {
    WORKERS_NOISE * distance.abs().max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Debug, Clone, PartialEq)]
    struct Row(f64, String, String);

    impl Ranked for Row {
        fn distance(&self) -> f64 {
            self.0
        }
        fn namespace(&self) -> &str {
            &self.1
        }
        fn key(&self) -> &str {
            &self.2
        }
    }

    fn rows() -> impl Strategy<Value = Vec<Row>> {
        // Few distinct distances, so that ties are common.
        let row = (0_u8..6, 0_u8..4, 0_u16..500);
        prop::collection::btree_set(row, 0..80).prop_map(|set| {
            set.into_iter().map(|(d, ns, key)| Row(f64::from(d) / 4.0, format!("n{ns}"), format!("k{key}"))).collect()
        })
    }

    #[test]
    fn only_what_may_turn_out_nearer_is_a_hit_beyond_k() {
        let hits = |metric, distances: &[f64]| {
            let rows = distances.iter().enumerate().map(|(i, distance)| Row(*distance, "n".to_owned(), i.to_string()));
            let limits = MergeLimits { k: 2, metric, min_score: Some(1.0), per_namespace: None };
            let Merged { hits, reserve, .. } = merge_roughly(rows.collect(), limits);
            assert_eq!(hits.len() + reserve.len(), distances.len(), "scores are not known yet");
            hits.len()
        };
        assert_eq!(hits(Metric::Cosine, &[0.1, 0.2, 0.21, 0.3]), 2);
        assert_eq!(hits(Metric::Cosine, &[0.1, 0.2, 0.200_01, 0.3]), 3);
        assert_eq!(hits(Metric::L2, &[1e5, 2e5, 2e5 + 1.0, 3e5]), 3);
        assert_eq!(hits(Metric::L2, &[0.5; 20]), 2 + NEAR_TIES as usize);
        assert_eq!(hits(Metric::Dot, &[0.1, 0.2, 0.21, 0.3]), 4);
        assert_eq!(hits(Metric::L2, &[]), 0);
    }

    proptest! {
        #[test]
        fn any_split_gives_the_one_table_answer(
            rows in rows(), shards in 1_usize..7, k in 1_usize..20, group in prop::option::of(1_usize..4),
            min_score in prop::option::of(0.0_f64..1.0),
        ) {
            let limits = MergeLimits { k, metric: Metric::L2, min_score, per_namespace: group };
            let far_enough = |row: &Row| min_score.is_none_or(|least| score(Metric::L2, row.0) >= least);
            let mut brute: Vec<Row> = rows.iter().filter(|row| far_enough(row)).cloned().collect();
            brute.sort_by(order);
            let mut seen: HashMap<String, usize> = HashMap::new();
            brute.retain(|row| {
                let n = seen.entry(row.1.clone()).or_default();
                *n += 1;
                group.is_none_or(|most| *n <= most)
            });

            let whole = merge(rows.clone(), limits);
            prop_assert_eq!(&whole.hits[..], &brute[..brute.len().min(k)]);
            prop_assert_eq!(&whole.reserve[..], &brute[brute.len().min(k)..]);
            let of_any_score = merge(rows.clone(), MergeLimits { min_score: None, ..limits });
            let more = of_any_score.hits.len() + of_any_score.reserve.len() > brute.len();
            prop_assert_eq!(whole.cut_by_score, more);

            // Each shard gives its own best k (per namespace, where grouped): namespaces are whole on a shard.
            let mut candidates = Vec::new();
            for shard in 0..shards {
                let own: Vec<Row> = rows.iter().filter(|row| row.1.as_bytes()[1] as usize % shards == shard).cloned().collect();
                candidates.extend(merge(own, MergeLimits { min_score: None, ..limits }).hits);
            }
            candidates.reverse();
            let merged = merge(candidates, limits);
            prop_assert_eq!(merged.hits, whole.hits);
            prop_assert!(merged.reserve.iter().all(|row| whole.reserve.contains(row)));
        }
    }

    #[test]
    fn what_stands_elsewhere_than_it_should_has_moved() {
        let row = |distance: f64, key: &str| Row(distance, "n".to_owned(), key.to_owned());
        assert_eq!(moved::<Row>(&[]), 0);
        assert_eq!(moved(&[row(0.1, "a"), row(0.1, "b"), row(0.2, "a")]), 0);
        assert_eq!(moved(&[row(0.1, "a"), row(0.3, "c"), row(0.2, "b"), row(0.4, "d")]), 2);
        assert_eq!(moved(&[row(0.2, "b"), row(0.3, "c"), row(0.1, "a")]), 3, "a late one moves all before it");
    }

    #[test]
    fn what_the_limit_of_a_namespace_leaves_out_is_not_cut_by_score() {
        let row = |distance: f64, namespace: &str| Row(distance, namespace.to_owned(), "k".to_owned());
        let limits = MergeLimits { k: 5, metric: Metric::Cosine, min_score: Some(0.5), per_namespace: Some(1) };
        assert!(!merge(vec![row(0.1, "a"), row(0.9, "a")], limits).cut_by_score);
        assert!(merge(vec![row(0.1, "a"), row(0.8, "a"), row(0.9, "b")], limits).cut_by_score);
        assert!(
            merge(vec![row(0.1, "a"), row(0.9, "a")], MergeLimits { per_namespace: Some(2), ..limits }).cut_by_score
        );
    }

    #[test]
    fn a_hit_of_just_the_least_score_stays() {
        for metric in [Metric::Cosine, Metric::L2, Metric::Dot] {
            for distance in [0.1, 0.3, 1.0 / 3.0, 0.7] {
                let row = || Row(distance, "n".to_owned(), "k".to_owned());
                let at = |least: f64| MergeLimits { k: 1, metric, min_score: Some(least), per_namespace: None };
                let least = score(metric, distance);
                assert_eq!(merge(vec![row()], at(least)).hits.len(), 1, "{metric:?} {distance}");
                let cut = merge(vec![row()], at(least.next_up()));
                assert!(cut.hits.is_empty() && cut.cut_by_score, "{metric:?} {distance}");
            }
        }
    }
}
