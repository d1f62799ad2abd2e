use super::*;
use proptest::prelude::*;

const ROWS: u64 = 5_000;

fn tier() -> Tier {
    Tier::of(ROWS, 1)
}

/// A tier in which each rung found so many of ten, in each of so many searches.
fn measured(found: &[(u32, u32)], searches: u32) -> Calibration {
    let mut calibration = Calibration::default();
    let each: Vec<(u32, u32, f64)> = found.iter().map(|(ef, found)| (*ef, *found, 1.0)).collect();
    (0..searches).for_each(|_| calibration.add(tier(), &each, 10, 0, ROWS));
    calibration
}

#[test]
fn stored_vectors_that_are_all_found_vouch_for_no_small_ef() {
    let flawless = measured(&LADDER.map(|ef| (ef, 10)), 200);
    let ef = |profile| flawless.ef(tier(), promise(profile));
    assert_eq!([Profile::Speed, Profile::Balanced, Profile::Accuracy].map(ef), [24, 40, 64].map(Some));
}

proptest! {
    #[test]
    fn an_ef_that_falls_short_is_taken_only_if_none_is_known_to_do(
        found in prop::collection::btree_map(1_u32..=1_000, 0_u32..=10, 1..9), searches in 100_u32..400, target in 0.0_f64..=1.0,
    ) {
        let found: Vec<(u32, u32)> = found.into_iter().collect();
        let calibration = measured(&found, searches);
        let ef = calibration.ef(tier(), target).expect("enough was measured");
        let rungs = &calibration.tiers[&tier()].rungs;
        // Half of what may be missed is left to queries that are not stored.
        let reaches = |ef: u32| ef >= least_ef(target) && rungs[&ef].least() >= 1.0 - (1.0 - target) / 2.0;
        prop_assert!(rungs.contains_key(&ef));
        match rungs.keys().find(|ef| reaches(**ef)) {
            Some(least) => prop_assert_eq!(ef, *least),
            None => prop_assert_eq!(Some(&ef), rungs.keys().last()),
        }
    }

    #[test]
    fn who_wants_more_gets_no_less(
        found in prop::collection::btree_map(1_u32..=1_000, 0_u32..=10, 1..9), searches in 100_u32..400,
        a in 0.0_f64..=1.0, b in 0.0_f64..=1.0,
    ) {
        let calibration = measured(&found.into_iter().collect::<Vec<_>>(), searches);
        prop_assert!(calibration.ef(tier(), a.min(b)) <= calibration.ef(tier(), a.max(b)));
    }

    #[test]
    fn too_little_measured_says_nothing(searches in 0_u32..100, target in 0.0_f64..=1.0) {
        prop_assert_eq!(measured(&[(40, 10)], searches).ef(tier(), target), None);
        prop_assert_eq!(measured(&[(40, 10)], 200).ef(Tier::of(ROWS, 2), target), None, "another tier");
    }

    #[test]
    fn every_search_has_one_tier(rows in 0_u64..10_000_000, walks in 1_u32..1_000) {
        let tier = Tier::of(rows, walks);
        let ((from, until), (least, most)) = (tier.rows(), tier.walks());
        prop_assert!(from <= rows && until.is_none_or(|until| rows < until));
        prop_assert!(least <= walks && most.is_none_or(|most| walks < most));
    }
}

#[test]
fn promises_are_kept_once_a_flawless_tier_is_believed() {
    let calibration = measured(&[(24, 9), (40, 10), (64, 10)], 100);
    for (profile, ef) in [(Profile::Accuracy, 64), (Profile::Balanced, 40), (Profile::Speed, 40)] {
        assert_eq!(calibration.ef(tier(), promise(profile)), Some(ef), "{profile:?}");
    }
    assert_eq!(calibration.ef(tier(), 0.75), Some(24));
    assert_eq!(calibration.ef(tier(), 1.0), Some(64), "nothing vouches for that");
}

#[test]
fn a_tier_is_measured_until_it_is_known_and_again_when_it_has_changed() {
    let mut calibration = measured(&[(40, 10)], 199);
    assert!(calibration.wants(tier(), 0, ROWS));
    calibration.add(tier(), &[(40, 10, 1.0)], 10, 0, ROWS);
    assert!(!calibration.wants(tier(), 0, ROWS));
    assert!(calibration.wants(Tier::of(ROWS, 2), 0, ROWS), "one that was never measured");
    assert!(!calibration.wants(tier(), 3_599, ROWS + ROWS / 4));
    let mut grown = calibration.clone();
    assert!(grown.wants(tier(), 10, ROWS * 2));
    assert!(calibration.wants(tier(), 3_600, ROWS));
    for calibration in [grown, calibration] {
        assert!(calibration.ef(tier(), 0.9).is_some(), "it stays believed");
    }
}

#[test]
fn a_tier_is_measured_for_longer_while_a_smaller_ef_may_do() {
    // With ef 40 one search in so many misses a hit. Gives the searches that a round took, and the usual profile's ef after it.
    let round = |calibration: &mut Calibration, one_in: u32, now_s: u64| {
        let mut searches = 0;
        while calibration.wants(tier(), now_s, ROWS) {
            searches += 1;
            let found = if searches % one_in == 0 { 9 } else { 10 };
            calibration.add(tier(), &[(40, found, 1.0), (64, 10, 1.0)], 10, now_s, ROWS);
        }
        (searches, calibration.ef(tier(), promise(Profile::Balanced)).expect("enough was measured"))
    };
    let first = |one_in| round(&mut Calibration::default(), one_in, 0);
    assert_eq!(first(50), (200, 40), "it surely does");
    assert_eq!(first(5), (200, 64), "it does not");
    assert!(matches!(first(14), (201..600, 40)), "it turns out to do: {:?}", first(14));
    let mut calibration = Calibration::default();
    assert_eq!(round(&mut calibration, 11, 0), (600, 64), "the doubt stays");
    assert!(matches!(round(&mut calibration, 5, 3_600), (100..=101, 64)), "a long round weighs no more on the next");
}

#[test]
fn a_new_round_changes_nothing_until_it_is_done() {
    // So many searches vouch for 24, and half of them would not.
    let mut calibration = measured(&[(24, 9), (40, 10)], 200);
    let mut ef_after = |searches: u32| {
        (0..searches).for_each(|_| calibration.add(tier(), &[(24, 5, 1.0), (40, 10, 1.0)], 10, 3_600, ROWS));
        (calibration.wants(tier(), 3_600, ROWS), calibration.ef(tier(), 0.77))
    };
    assert_eq!(ef_after(0), (true, Some(24)));
    assert_eq!(ef_after(99), (true, Some(24)));
    assert_eq!(ef_after(1), (false, Some(40)));
}

#[test]
fn a_search_that_made_way_for_others_puts_nothing_off() {
    let mut calibration = Calibration::default();
    calibration.begin(tier(), 0);
    for _ in 0..9 {
        assert!(calibration.wants(tier(), 1, ROWS));
        let before = calibration.begin(tier(), 1);
        assert!(!calibration.wants(tier(), 1, ROWS));
        calibration.make_way(tier(), before);
    }
    calibration.begin(tier(), 1);
    assert!(!calibration.wants(tier(), 2, ROWS) && calibration.wants(tier(), 3, ROWS), "as after the first alone");
}

#[test]
fn a_tier_that_no_search_measures_is_tried_ever_more_rarely() {
    let mut calibration = Calibration::default();
    let mut begun = Vec::new();
    for now_s in 0..20_000 {
        if calibration.wants(tier(), now_s, ROWS) {
            calibration.begin(tier(), now_s);
            begun.push(now_s);
        }
    }
    assert_eq!(begun[..5], [0, 1, 3, 7, 15]);
    assert_eq!(begun[12..], [4_095, 7_695, 11_295, 14_895, 18_495], "once an hour in the end");
    assert!(calibration.wants(Tier::of(ROWS, 2), 20_000, ROWS), "another tier");
    calibration.add(tier(), &[(40, 10, 1.0)], 10, 20_000, ROWS);
    assert!(calibration.wants(tier(), 20_000, ROWS), "one was measured at last");
}
