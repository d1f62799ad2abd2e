//! Merges the candidates of all shards into the top-k hits, ordered by distance, namespace and key.
//! This total order does not depend on a candidate's shard or arrival time, so the result equals
//! that of a single table with all rows.

use super::distance::score;
use atoll_proto::Metric;
use std::cmp::Ordering;
use std::collections::HashMap;

/// The sort key of a candidate.
pub trait MergeCandidate {
    /// Returns the exact distance. Lower is nearer. [`merge`] drops a candidate whose distance is
    /// NaN.
    fn distance(&self) -> f64;
    fn namespace(&self) -> &str;
    fn key(&self) -> &str;
    /// Returns the key of the group that [`MergeLimits::per_group`] applies to. `None` if the
    /// candidate is its own group.
    fn group(&self) -> Option<&str> {
        Some(self.namespace())
    }
}

/// The limits that a search places on its hits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MergeLimits {
    /// The maximum number of hits.
    pub k: usize,
    /// The metric, which determines how distances convert to scores.
    pub metric: Metric,
    /// The lowest score that a hit may have, inclusive.
    pub min_score: Option<f64>,
    /// The maximum number of hits per group.
    pub per_group: Option<usize>,
}

/// The result of [`merge`].
#[derive(Debug, Clone, PartialEq)]
pub struct MergeResult<T> {
    /// At most k hits, best first.
    pub hits: Vec<T>,
    /// True if there are fewer than k hits because a candidate scored too low.
    pub cut_by_score: bool,
}

/// Orders candidates by distance, then namespace, then key.
pub fn compare_candidates<T: MergeCandidate>(a: &T, b: &T) -> Ordering {
    let by_distance = a.distance().total_cmp(&b.distance());
    by_distance.then_with(|| a.namespace().cmp(b.namespace())).then_with(|| a.key().cmp(b.key()))
}

/// Merges the candidates of any number of shards, given in any order. Duplicate rows count once.
///
/// A row whose distance is NaN is dropped. Manual SQL can store a zero vector, whose cosine
/// distance is NaN.
pub fn merge<T: MergeCandidate>(mut candidates: Vec<T>, limits: MergeLimits) -> MergeResult<T> {
    debug_assert!(limits.k > 0, "a search requests at least 1 hit");

    candidates.retain(|candidate| !candidate.distance().is_nan());
    candidates.sort_unstable_by(compare_candidates);
    candidates.dedup_by(|a, b| compare_candidates(a, b).is_eq());

    let mut hits = Vec::with_capacity(limits.k.min(candidates.len()));
    let mut cut_by_score = false;
    let mut group_counts: HashMap<Box<str>, usize> = HashMap::new();
    for candidate in candidates {
        // Check this limit first, so that a row over the limit does not set `cut_by_score`.
        if let Some(max_hits) = limits.per_group
            && let Some(group) = candidate.group()
        {
            let count = group_counts.entry(group.into()).or_default();
            if *count >= max_hits {
                continue;
            }
            *count += 1;
        }

        // Compare the score that the client sees, so that a hit at exactly `min_score` is returned.
        // Scores fall as distances grow, so no later candidate can qualify.
        if limits.min_score.is_some_and(|threshold| score(limits.metric, candidate.distance()) < threshold) {
            cut_by_score = true;
            break;
        }

        hits.push(candidate);
        if hits.len() == limits.k {
            break;
        }
    }

    MergeResult { hits, cut_by_score }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Debug, Clone, PartialEq)]
    struct Row(f64, String, String);

    impl MergeCandidate for Row {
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

    proptest! {
        #[test]
        fn sharded_merge_equals_single_table_result(
            rows in rows(), shards in 1_usize..7, k in 1_usize..20, group in prop::option::of(1_usize..4),
            min_score in prop::option::of(0.0_f64..1.0),
        ) {
            let limits = MergeLimits { k, metric: Metric::L2, min_score, per_group: group };
            let meets_min_score = |row: &Row| min_score.is_none_or(|threshold| score(Metric::L2, row.0) >= threshold);
            let mut expected: Vec<Row> = rows.iter().filter(|row| meets_min_score(row)).cloned().collect();
            expected.sort_by(compare_candidates);
            let mut counts: HashMap<String, usize> = HashMap::new();
            expected.retain(|row| {
                let n = counts.entry(row.1.clone()).or_default();
                *n += 1;
                group.is_none_or(|max_hits| *n <= max_hits)
            });

            let unsharded = merge(rows.clone(), limits);
            prop_assert_eq!(&unsharded.hits[..], &expected[..expected.len().min(k)]);
            let without_min_score = merge(rows.clone(), MergeLimits { min_score: None, ..limits });
            let more = without_min_score.hits.len() > expected.len();
            prop_assert_eq!(unsharded.cut_by_score, more);

            // Each shard returns its own top k after the per-group limit. A group may span shards.
            let mut candidates = Vec::new();
            for shard in 0..shards {
                let shard_rows: Vec<Row> =
                    rows.iter().filter(|row| row.2.as_bytes()[1] as usize % shards == shard).cloned().collect();
                candidates.extend(merge(shard_rows, MergeLimits { min_score: None, ..limits }).hits);
            }
            candidates.extend(candidates.first().cloned());
            candidates.reverse();
            let merged = merge(candidates, limits);
            prop_assert_eq!(merged.hits, unsharded.hits);
        }
    }

    #[test]
    fn row_over_group_limit_does_not_set_cut_by_score() {
        let row = |distance: f64, namespace: &str| Row(distance, namespace.to_owned(), "k".to_owned());
        let limits = MergeLimits { k: 5, metric: Metric::Cosine, min_score: Some(0.5), per_group: Some(1) };
        assert!(!merge(vec![row(0.1, "a"), row(0.9, "a")], limits).cut_by_score);
        assert!(merge(vec![row(0.1, "a"), row(0.8, "a"), row(0.9, "b")], limits).cut_by_score);
        assert!(merge(vec![row(0.1, "a"), row(0.9, "a")], MergeLimits { per_group: Some(2), ..limits }).cut_by_score);
    }

    #[test]
    fn row_with_nan_distance_is_dropped() {
        let rows = [-f64::NAN, 0.5, f64::NAN].map(|distance| Row(distance, "n".to_owned(), "k".to_owned()));
        let limits = MergeLimits { k: 5, metric: Metric::Cosine, min_score: None, per_group: None };
        let distances: Vec<f64> = merge(rows.to_vec(), limits).hits.iter().map(|hit| hit.0).collect();
        assert_eq!(distances, [0.5]);
    }

    #[test]
    fn hit_at_exactly_min_score_is_returned() {
        for metric in [Metric::Cosine, Metric::L2, Metric::Dot] {
            for distance in [0.1, 0.3, 1.0 / 3.0, 0.7] {
                let row = || Row(distance, "n".to_owned(), "k".to_owned());
                let limits_at =
                    |threshold: f64| MergeLimits { k: 1, metric, min_score: Some(threshold), per_group: None };
                let threshold = score(metric, distance);
                assert_eq!(merge(vec![row()], limits_at(threshold)).hits.len(), 1, "{metric:?} {distance}");
                let above_score = merge(vec![row()], limits_at(threshold.next_up()));
                assert!(above_score.hits.is_empty() && above_score.cut_by_score, "{metric:?} {distance}");
            }
        }
    }
}
