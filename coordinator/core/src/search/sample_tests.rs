#![allow(clippy::unwrap_used)]
use super::*;
use proptest::prelude::{any, prop_assert, proptest};
use serde_json::json;

fn filter(json: Value) -> Expr {
    crate::filter::check(&serde_json::from_value(json).unwrap(), "/filter").unwrap()
}

fn row(namespace: &str, key: &str, metadata: Value, tags: &[&str]) -> SampledRow {
    SampledRow {
        value: None,
        namespace: namespace.to_owned(),
        key: key.to_owned(),
        metadata: metadata.as_object().unwrap().clone(),
        tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
        created_micros: 1_000_000,
        updated_micros: 2_000_000,
    }
}

#[test]
fn filter_evaluation_follows_sql_semantics() {
    let metadata = json!({
        "a": {"b": 2.0}, "l": ["x", 1], "t": "mid", "z": null, "o": [{"n": 1}, {"n": 9}],
        "at": "2026-06-09T21:30:00-07:00"
    });
    let row = row("n", "key-5", metadata, &["red", "blue"]);
    let clauses = [
        (true, json!({"field": "metadata.a.b", "eq": 2})),
        (false, json!({"field": "metadata.a", "eq": 2})),
        (true, json!({"field": "metadata.a.b", "in": [1, 2]})),
        (true, json!({"field": "metadata.a.b", "range": {"gt": 1.5, "lte": 2}})),
        (false, json!({"field": "metadata.t", "range": {"gt": 1}})),
        (true, json!({"field": "metadata.t", "range": {"gte": "mid", "lt": "mie"}})),
        (true, json!({"field": "metadata.t", "prefix": "mi"})),
        (true, json!({"field": "metadata.l", "any": [7, 1]})),
        (false, json!({"field": "metadata.l", "all": ["x", 7]})),
        (true, json!({"field": "metadata.l", "eq": "x"})),
        (false, json!({"field": "metadata.l", "not_in": [1]})),
        (true, json!({"field": "metadata.o[].n", "all": [1, 9]})),
        (false, json!({"field": "metadata.o.n", "exists": true})),
        (true, json!({"field": "metadata.o[].n", "range": {"gt": 1}})),
        (false, json!({"field": "metadata.o[].n", "range": {"gt": 1, "lt": 9}})),
        (true, json!({"field": "metadata.at", "range": {"gte": "2026-06-10T00:00:00Z"}})),
        (true, json!({"field": "metadata.t", "contains": "id"})),
        (true, json!({"field": "tags", "contains": "lu"})),
        (false, json!({"field": "key", "contains": "6"})),
        (true, json!({"field": "metadata.z", "exists": true})),
        (true, json!({"field": "metadata.nothing", "ne": 3})),
        (false, json!({"field": "metadata.l.0", "exists": true})),
        (true, json!({"field": "tags", "any": ["green", "red"]})),
        (false, json!({"field": "tags", "all": ["green", "red"]})),
        (true, json!({"field": "tags", "prefix": "bl"})),
        (true, json!({"field": "tags", "exists": true})),
        (true, json!({"field": "key", "in": ["key-5"]})),
        (false, json!({"field": "key", "range": {"gt": "key-5"}})),
        (true, json!({"field": "key", "prefix": "key"})),
        (true, json!({"field": "created_at", "range": {"lte": "1970-01-01T00:00:01Z"}})),
        (
            true,
            json!({
                "field": "created_at", "in": ["1970-01-01T00:00:09Z", "1970-01-01T00:00:08Z", "1970-01-01T00:00:01Z"]
            }),
        ),
        (false, json!({"field": "updated_at", "eq": "1970-01-01T00:00:01Z"})),
        (false, json!({"field": "updated_at", "range": {"lt": "1970-01-01T00:00:02Z"}})),
    ];
    for (expected, clause) in clauses {
        assert_eq!(row_matches(&filter(json!({"must": [clause]})), &row), expected, "{clause}");
        assert_eq!(row_matches(&filter(json!({"must_not": [clause]})), &row), !expected, "not {clause}");
    }
    assert!(row_matches(&filter(json!({})), &row));
}

#[test]
fn indexed_part_passes_superset_of_filter() {
    let part = |filter_json: Value| {
        let row = row("n", "other", json!({"a": 1}), &["a"]);
        indexed_part_matches(&filter(filter_json), &row)
    };
    let (tag, no_tag) = (json!({"field": "tags", "any": ["a"]}), json!({"field": "tags", "any": ["b"]}));
    let (metadata, key) = (json!({"field": "metadata.a", "eq": 1}), json!({"field": "key", "prefix": "a"}));
    let both = json!({"must": [tag, key], "must_not": [metadata]});
    assert_eq!(part(both), Some(true), "key and negated conditions are ignored");
    assert_eq!(part(json!({"must": [tag, no_tag]})), Some(false));
    assert_eq!(part(json!({"should": [no_tag, metadata]})), Some(true));
    assert_eq!(part(json!({"should": [tag, key]})), None);
    assert_eq!(part(json!({})), None);
}

#[test]
fn selectivity_is_specific_to_searched_namespaces() {
    let rows = (0..400).map(|i| {
        let namespace = if i % 2 == 0 { "even" } else { "odd" };
        row(namespace, "k", json!({"even": i % 2 == 0, "tenth": i % 10 == 0}), &[])
    });
    let sample = TableSample::new(rows.collect(), Vec::new());
    let even = filter(json!({"must": [{"field": "metadata.even", "eq": true}]}));
    let estimate = sample.evaluate(Some(&even), |_| true);
    let matching_in = |namespace: &'static str| estimate.matching_share(move |name| name == namespace);
    assert!(matching_in("even") > 0.99 && matching_in("odd") < 0.01);
    let indexed = estimate.indexed_share().unwrap();
    assert!((0.47..=0.53).contains(&indexed), "share of the whole table: {indexed}");
    let scope_share = estimate.scope_share(|name| name == "odd");
    assert!((0.47..=0.53).contains(&scope_share), "{scope_share}");
    // A namespace without sampled rows falls back to the table's selectivity.
    let unknown = matching_in("absent");
    assert!((0.4..=0.6).contains(&unknown), "{unknown}");
    assert!(estimate.scope_share(|name| name == "absent") < 0.01);
    assert!(TableSample::default().evaluate(Some(&even), |_| true).is_empty());
    assert_eq!(sample.evaluate(None, |_| true).indexed_share(), None);
    let restricted = sample.evaluate(Some(&even), |name| name == "odd");
    assert!(
        restricted.matching_share(|name| name == "even") < 0.01,
        "rows that the client may not see must not affect the selectivity"
    );
    assert!(
        (0.47..=0.53).contains(&restricted.scope_share(|name| name == "even")),
        "hidden rows still count toward the namespace's share"
    );
}

#[test]
fn rows_without_metadata_count_toward_namespace_share() {
    let small = (0..100).map(|i| row("small", "k", json!({"even": i % 2 == 0}), &[]));
    let sample = TableSample::new(small.collect(), vec!["large".to_owned(); 300]);
    let even = filter(json!({"must": [{"field": "metadata.even", "eq": true}]}));
    for estimate in [sample.evaluate(None, |_| true), sample.evaluate(Some(&even), |_| true)] {
        let scope = ["small", "large"].map(|scope| estimate.scope_share(|name| name == scope));
        assert!((0.24..=0.26).contains(&scope[0]) && (0.74..=0.76).contains(&scope[1]), "{scope:?}");
    }
    let matching = sample.evaluate(Some(&even), |_| true).matching_share(|name| name == "large");
    assert!((0.45..=0.55).contains(&matching), "estimated from the other namespaces: {matching}");
    let large = TableSample::new(Vec::new(), vec!["large".to_owned(); 300]);
    let estimate = large.evaluate(Some(&even), |_| true);
    assert!(
        estimate.evaluated_rows() == 0 && !estimate.is_empty() && estimate.scope_share(|name| name == "large") > 0.99
    );
}

#[test]
fn large_filter_is_evaluated_on_fewer_rows() {
    let sample =
        TableSample::new((0..600).map(|_| row("n", "k", json!({"tags": ["a", "b", "c"]}), &[])).collect(), Vec::new());
    let evaluated_rows = |values: usize, times: usize| {
        let tags: Vec<String> = (0..values).map(|i| format!("t{i}")).collect();
        let clauses: Vec<Value> = (0..times).map(|_| json!({"field": "metadata.tags", "any": tags})).collect();
        let filter = filter(json!({"must": clauses}));
        let estimate = sample.evaluate(Some(&filter), |_| true);
        assert!(estimate.scope_share(|name| name == "n") > 0.99, "the namespace's share uses all sampled rows");
        estimate.evaluated_rows()
    };
    assert_eq!(evaluated_rows(1, 1), 600);
    assert_eq!(evaluated_rows(1_000, 1), 250);
    assert_eq!(evaluated_rows(1_000, 2), 125);
    let with_array = row("n", "k", json!({"acl": vec!["x"; 99]}), &[]);
    let sample = TableSample::new(vec![with_array; 600], Vec::new());
    let acl = filter(json!({"must": [{"field": "metadata.acl", "any": vec!["y"; 1_000]}]}));
    assert_eq!(sample.evaluate(Some(&acl), |_| true).evaluated_rows(), 10, "each value is compared with each element");
}

proptest! {
    #[test]
    fn shares_are_strictly_between_0_and_1(matches in proptest::collection::vec((any::<bool>(), any::<bool>()), 1..400)) {
        let rows = matches.iter().map(|(here, hit)| {
            row(if *here { "here" } else { "there" }, "k", json!({"hit": hit}), if *hit { &["hit"] } else { &[] })
        });
        let sample = TableSample::new(rows.collect(), Vec::new());
        for clause in [json!({"field": "metadata.hit", "eq": true}), json!({"field": "tags", "exists": true})] {
            let filter = filter(json!({"must": [clause]}));
            let estimate = sample.evaluate(Some(&filter), |_| true);
            let here = |name: &str| name == "here";
            for share in
                [Some(estimate.matching_share(here)), Some(estimate.scope_share(here)), estimate.indexed_share()]
                    .into_iter()
                    .flatten()
            {
                prop_assert!(share > 0.0 && share < 1.0);
            }
        }
    }
}
