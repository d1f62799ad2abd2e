//! Candidates of a walk that may hide nearer rows.
//!
//! A graph links each row to the nearest that it knows. Of hundreds of rows with one vector, such as a text that was said as often, these are
//! each other, and a walk that comes upon them does not get out again: from there on all its candidates are equally far, however many it looks
//! for. 600 such rows among 2,000 hid 18 of 20 others from searches for these others' own vectors, at every ef. So where several candidates
//! are as far as the last one they do not count, and if too few are left, every row of the namespace is looked at.

use atoll_proto::Metric;

/// Distances are as good as equal when they differ by less than this part, divided by the number of candidates: different rows of a graph lie
/// several times as far apart, for they are the closer together the more are asked for.
pub const SAME: f64 = 0.001;
/// Nothing lies nearer than this, but for inner products: who looks for what was said so often has found it.
pub const NOUGHT: f64 = 1e-6;

/// How many of a walk's candidates surely belong to the nearest rows. They are in the order of the walk: `distance` rises.
pub fn surely_nearest<T>(metric: Metric, candidates: &[T], distance: impl Fn(&T) -> f64) -> usize {
    let Some(last) = candidates.last().map(&distance) else { return 0 };
    if metric != Metric::Dot && last <= NOUGHT {
        return candidates.len();
    }
    let below = last - last.abs() * SAME / candidates.len() as f64;
    match candidates.iter().rev().take_while(|candidate| distance(candidate) >= below).count() {
        1 => candidates.len(),
        as_far => candidates.len() - as_far,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sure(metric: Metric, distances: &[f64]) -> usize {
        surely_nearest(metric, distances, |distance| *distance)
    }

    #[test]
    fn several_that_are_as_far_as_the_last_do_not_count() {
        assert_eq!(sure(Metric::Cosine, &[0.1, 0.2, 0.3, 0.4]), 4);
        assert_eq!(sure(Metric::Cosine, &[0.1, 0.1, 0.3]), 3);
        assert_eq!(sure(Metric::Cosine, &[0.3]), 1);
        assert_eq!(sure(Metric::Cosine, &[0.1, 0.4, 0.4, 0.400_000_01]), 1);
        assert_eq!(sure(Metric::L2, &[7.0; 5]), 0);
        assert_eq!(sure(Metric::Dot, &[-9.0, -5.0, -5.0]), 1);
        assert_eq!(sure(Metric::Cosine, &[]), 0);
    }

    #[test]
    fn nothing_is_hidden_behind_what_was_looked_for() {
        assert_eq!(sure(Metric::Cosine, &[0.0, 0.0, 1e-8]), 3);
        assert_eq!(sure(Metric::Dot, &[0.0, 0.0, 0.0]), 0, "an inner product may be larger");
    }
}
