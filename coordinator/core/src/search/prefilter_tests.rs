//! Compares the prefilter with the evaluator of samples. An integration test compares it with SQL.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::filter::check;
use crate::search::sample::{SampledRow, row_matches};
use atoll_proto::internal::index::{Attributes, FilterableRow};
use atoll_proto::types::limits::MAX_VALUE_BYTES;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

const TIMES: [&str; 4] =
    ["2026-01-01T00:00:00Z", "2026-01-01T02:00:00+02:00", "2025-12-31T23:00:00.5-05:00", "1970-01-01T00:00:00Z"];

/// The last strings are longer than a term, and differ only at their end.
fn text(allows_long: bool) -> impl Strategy<Value = String> + Clone {
    let mut texts: Vec<String> =
        ["", "a", "ab", "b", "é", "2026"].iter().chain(&TIMES).map(ToString::to_string).collect();
    if allows_long {
        texts.extend(
            [32, 33, 159, 160, 161].into_iter().flat_map(|length| ["", "b"].map(|end| "a".repeat(length) + end)),
        );
    }

    select(texts)
}

fn scalar(allows_long: bool) -> impl Strategy<Value = Value> + Clone {
    let others = json!([1, 1.0, -2.5, 0, 9_007_199_254_740_992_u64, 1e300, true, false, null]);

    prop_oneof![text(allows_long).prop_map(Value::from), select(others.as_array().unwrap().clone())]
}

fn row(allows_long: bool) -> impl Strategy<Value = SampledRow> {
    let json = scalar(allows_long).prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            prop::collection::btree_map("[ab]", inner, 0..3).prop_map(|members| json!(members)),
        ]
    });

    let texts =
        (text(allows_long), prop::option::of(text(allows_long)), prop::collection::vec(text(allows_long), 0..3));
    (texts, prop::collection::btree_map("[ab]", json, 0..3), select(vec![0, 1_767_225_600_000_000])).prop_map(
        |((key, value, tags), metadata, created_micros)| SampledRow {
            namespace: String::new(),
            key,
            value,
            metadata: metadata.into_iter().collect(),
            tags,
            created_micros,
            updated_micros: 1_767_225_600_000_001,
        },
    )
}

/// Generates filters with every operator on every field, and leaves out the invalid ones.
fn filter(allows_long: bool) -> impl Strategy<Value = Expr> {
    let paths = ["a", "a", "b", "a.b", "a[]", "a[].b", "a[][]"].map(|path| format!("metadata.{path}"));
    let fields = [&paths[..], &["tags", "key", "value", "created_at", "updated_at"].map(String::from)].concat();
    let operand = scalar(allows_long);
    let operator = prop_oneof![
        (select(vec!["eq", "ne"]), operand.clone()),
        (
            select(vec!["in", "not_in", "any", "all"]),
            prop::collection::vec(operand.clone(), 0..3).prop_map(Value::from)
        ),
        (select(vec!["prefix", "contains"]), text(allows_long).prop_map(Value::from)),
        (Just("exists"), any::<bool>().prop_map(Value::from)),
        (Just("range"), prop::collection::btree_map("gte?|lte?", operand, 1..3).prop_map(|bounds| json!(bounds))),
    ];

    let condition = (select(fields), operator).prop_filter_map("invalid", |(field, (operator, operand))| {
        check(&serde_json::from_value(json!({"must": [{"field": field, operator: operand}]})).ok()?, "").ok()
    });
    condition.prop_recursive(2, 6, 3, |inner| {
        let parts = || prop::collection::vec(inner.clone(), 0..3);
        prop_oneof![
            parts().prop_map(Expr::All),
            parts().prop_map(Expr::Any),
            inner.clone().prop_map(|part| Expr::Not(part.into()))
        ]
    })
}

fn attributes(row: &SampledRow) -> Attributes {
    Attributes::of_row(&FilterableRow {
        key: &row.key,
        value: row.value.as_deref(),
        metadata: Some(&json!(row.metadata).to_string()),
        tags: Some(&row.tags.iter().map(String::as_str).collect::<Vec<_>>()),
        created_micros: row.created_micros,
        updated_micros: row.updated_micros,
    })
}

/// Returns true if a range has both a timestamp and another string as its bounds.
fn has_mixed_range(filter: &Expr) -> bool {
    match filter {
        Expr::All(parts) | Expr::Any(parts) => parts.iter().any(has_mixed_range),
        Expr::Not(part) => has_mixed_range(part),
        Expr::Predicate(Predicate::MetadataRange(_, bounds)) => {
            bounds.iter().any(|(_, bound)| matches!(bound, Bound::Text(_)))
                && bounds.iter().any(|(_, bound)| matches!(bound, Bound::Timestamp { .. }))
        }
        Expr::Predicate(_) => false,
    }
}

fn has_range(filter: &Expr) -> bool {
    match filter {
        Expr::All(parts) | Expr::Any(parts) => parts.iter().any(has_range),
        Expr::Not(part) => has_range(part),
        Expr::Predicate(predicate) => matches!(predicate, Predicate::MetadataRange(..) | Predicate::Key(..)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn matching_row_always_passes(filter in filter(true), rows in prop::collection::vec(row(true), 8)) {
        let condition = prefilter(&filter);

        for row in rows.iter().filter(|row| row_matches(&filter, row)) {
            prop_assert!(condition.matches(&attributes(row)), "{row:?}");
        }
    }

    #[test]
    fn prefilter_is_exact_for_short_strings(filter in filter(false), rows in prop::collection::vec(row(false), 8)) {
        let condition = prefilter(&filter);

        for row in rows.iter().filter(|_| !has_mixed_range(&filter)) {
            prop_assert_eq!(condition.matches(&attributes(row)), row_matches(&filter, row), "{:?}", row);
        }
    }

    #[test]
    fn prefilter_without_a_range_is_exact_for_long_strings(
        filter in filter(true),
        rows in prop::collection::vec(row(true), 8),
    ) {
        let condition = prefilter(&filter);

        for row in rows.iter().filter(|_| !has_range(&filter)) {
            prop_assert_eq!(condition.matches(&attributes(row)), row_matches(&filter, row), "{:?}", row);
        }
    }
}

#[test]
fn row_with_unreadable_metadata_passes_every_filter() {
    let too_deep = format!("{}1{}", "{\"a\":".repeat(40), "}".repeat(40));

    for metadata in [None, Some(too_deep.as_str())] {
        let attributes = Attributes::of_row(&FilterableRow { metadata, tags: Some(&[]), ..FilterableRow::default() });
        assert!(prefilter(&Expr::Any(Vec::new())).matches(&attributes));
    }
}

#[test]
fn row_with_an_oversized_value_passes_every_filter() {
    let passes = |length: usize| {
        let value = "a".repeat(length);
        let row = FilterableRow { value: Some(&value), metadata: Some("{}"), tags: Some(&[]), ..Default::default() };

        prefilter(&Expr::Any(Vec::new())).matches(&Attributes::of_row(&row))
    };

    assert_eq!([MAX_VALUE_BYTES, MAX_VALUE_BYTES + 1].map(passes), [false, true]);
}
