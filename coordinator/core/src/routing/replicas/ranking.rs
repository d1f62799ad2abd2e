//! Orders a group's replicas for a read, using the power of two choices.

/// Returns the indexes of `costs` in the order in which to try the replicas.
///
/// The first is the cheaper of two replicas selected by `random`. The others follow by ascending
/// cost, and are used only if the first fails or is slow.
pub fn rank_replicas(costs: &[u64], random: u64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..costs.len()).collect();
    order.sort_by_key(|replica| costs[*replica]);
    let count = costs.len() as u64;
    if count < 2 {
        return order;
    }

    let pick = random % count;
    let shift = 1 + random / count % (count - 1);
    let other = ((pick + shift) % count) as usize;
    let pick = pick as usize;
    debug_assert_ne!(pick, other, "the two choices differ");
    let first = if costs[other] < costs[pick] { other } else { pick };

    order.retain(|replica| *replica != first);
    order.insert(0, first);
    order
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Counts how often each replica is ranked first, over a uniform range of random values.
    fn first_choice_counts(costs: &[u64]) -> Vec<usize> {
        let mut counts = vec![0; costs.len()];
        (0..6_000).for_each(|random| counts[rank_replicas(costs, random)[0]] += 1);
        counts
    }

    #[test]
    fn equal_costs_are_chosen_equally_often() {
        assert_eq!(first_choice_counts(&[5, 5, 5]), [2_000, 2_000, 2_000]);
        assert_eq!(first_choice_counts(&[5, 5]), [3_000, 3_000]);
        assert_eq!((rank_replicas(&[], 7), rank_replicas(&[3], 7)), (vec![], vec![0]));
    }

    #[test]
    fn costliest_is_never_first_and_cheapest_not_always() {
        assert_eq!(first_choice_counts(&[1, 9, 3]), [4_000, 0, 2_000]);
        assert_eq!(first_choice_counts(&[9, 1]), [0, 6_000]);
    }

    proptest! {
        #[test]
        fn order_is_a_permutation_with_fallbacks_sorted_by_cost(
            costs in proptest::collection::vec(0_u64..20, 0..6),
            random: u64,
        ) {
            let order = rank_replicas(&costs, random);
            let mut all = order.clone();
            all.sort_unstable();
            prop_assert_eq!(all, (0..costs.len()).collect::<Vec<_>>());
            prop_assert!(order.iter().skip(1).map(|replica| costs[*replica]).is_sorted());
        }
    }
}
