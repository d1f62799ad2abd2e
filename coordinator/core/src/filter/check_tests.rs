//! Tests filter validation: the resulting expression, error pointers and size limits.

#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::json;

fn check_json(filter: Value) -> Result<Expr, Vec<FieldError>> {
    check(&serde_json::from_value(filter).unwrap(), "/filter")
}

fn error_pointer(filter: Value) -> String {
    check_json(filter).unwrap_err()[0].pointer.clone()
}

#[test]
fn documented_example_is_parsed() {
    let expr = check_json(json!({
        "must": [{"field": "metadata.lang", "eq": "en"}, {"field": "metadata.score", "range": {"gte": 2, "lt": 9}}],
        "should": [{"field": "tags", "any": ["a", "b"]}],
        "must_not": [{"field": "metadata.deleted", "exists": true}]
    }));
    let path = |name: &str| vec![PathSegment::Member(name.to_owned())];
    assert_eq!(
        expr.unwrap(),
        Expr::All(vec![
            Expr::Predicate(Predicate::MetadataEq(path("lang"), json!("en"))),
            Expr::Predicate(Predicate::MetadataRange(
                path("score"),
                vec![
                    (Comparison::GreaterOrEqual, Bound::Number("2".to_owned())),
                    (Comparison::Less, Bound::Number("9".to_owned()))
                ]
            )),
            Expr::Any(vec![Expr::Predicate(Predicate::TagsAny(vec!["a".to_owned(), "b".to_owned()]))]),
            Expr::Not(Box::new(Expr::Predicate(Predicate::MetadataExists(path("deleted"))))),
        ])
    );
}

#[test]
fn errors_point_to_the_invalid_field() {
    assert_eq!(error_pointer(json!({"must": [{"eq": 1}]})), "/filter/must/0");
    assert_eq!(error_pointer(json!({"must": [{"field": "metadata.a"}]})), "/filter/must/0");
    assert_eq!(error_pointer(json!({"must": [{"field": "metadata.a", "eq": 1, "ne": 2}]})), "/filter/must/0");
    assert_eq!(error_pointer(json!({"must": [{"field": "version", "eq": 1}]})), "/filter/must/0/field");
    assert_eq!(error_pointer(json!({"must": [{"field": "metadata.", "eq": 1}]})), "/filter/must/0/field");
    assert_eq!(error_pointer(json!({"should": [{"field": "tags", "any": [1]}]})), "/filter/should/0/any");
    assert_eq!(error_pointer(json!({"must": [{"field": "key", "prefix": "a\u{0}"}]})), "/filter/must/0/prefix");
    assert_eq!(
        error_pointer(json!({"must": [{"field": "created_at", "range": {"gt": "x"}}]})),
        "/filter/must/0/range/gt"
    );
    assert_eq!(error_pointer(json!({"must": [{"field": "metadata.a", "eq": [1]}]})), "/filter/must/0/eq");
    assert_eq!(error_pointer(json!({"must": [{"field": "key", "any": []}]})), "/filter/must/0/any");
}

#[test]
fn empty_lists_follow_set_logic() {
    let (nothing, everything) = (Expr::Any(Vec::new()), Expr::All(Vec::new()));
    assert_eq!(check_json(json!({"should": []})).unwrap(), Expr::All(vec![nothing.clone()]));
    for field in ["metadata.a", "tags"] {
        let with = |operator: &str| check_json(json!({"must": [{"field": field, operator: []}]})).unwrap();
        assert_eq!(with("in"), Expr::All(vec![nothing.clone()]));
        assert_eq!(with("any"), Expr::All(vec![nothing.clone()]));
        assert_eq!(with("not_in"), Expr::All(vec![negate(nothing.clone())]));
        assert_eq!(with("all"), Expr::All(vec![everything.clone()]));
    }
}

#[test]
fn limits_accept_n_and_reject_n_plus_one() {
    let condition = json!({"field": "metadata.a", "eq": null});
    let with = |n: usize| json!({"must": vec![condition.clone(); n]});
    assert!(check_json(with(64)).is_ok());
    assert!(check_json(with(65)).is_err());
    let nested = |depth: usize| (1..depth).fold(with(1), |inner, _| json!({"must": [{"filter": inner}]}));
    assert!(check_json(nested(5)).is_ok());
    assert!(check_json(nested(6)).is_err());
    let filters = |n: usize| json!({"must": vec![json!({"filter": {}}); n]});
    assert!(check_json(filters(256)).is_ok());
    assert!(check_json(filters(257)).is_err());
    let all_deep = json!({"must": vec![json!({"filter": nested(4)}); 64]});
    assert!(check_json(all_deep).is_ok(), "every condition may have the maximum depth");
    let values = |n: usize| json!({"must": [{"field": "key", "in": vec!["x"; n]}]});
    assert!(check_json(values(10_000)).is_ok());
    assert!(check_json(values(10_001)).is_err());
    let each = |n: usize| json!({"must": [{"field": "metadata.a[].b", "all": vec![1; n]}]});
    assert!(check_json(each(64)).is_ok());
    assert!(check_json(each(65)).is_err());
    let deep = |segments: usize| json!({"must": [{"field": format!("metadata{}", ".a".repeat(segments)), "eq": 1}]});
    assert!(check_json(deep(128)).is_ok());
    assert!(check_json(deep(129)).is_err());
}

#[test]
fn metadata_lists_share_one_value_limit() {
    for operator in ["in", "not_in", "any", "all"] {
        let list = |values: usize| json!({"field": "metadata.a", operator: vec![1; values]});
        let keys = json!({"field": "key", "in": vec!["k"; 1_000]});
        assert!(check_json(json!({"must": [list(10_000), list(10_000), keys]})).is_ok());
        let errors = check_json(json!({"must": [list(10_000), list(10_000)], "should": [list(1)]})).unwrap_err();
        assert!(errors[0].detail.starts_with("at most 20000 values"), "{errors:?}");
    }
}

#[test]
fn byte_limit_counts_serialized_json() {
    let overhead = r#"{"field":"key","eq":""}"#.len();
    let key = |bytes: usize| check_json(json!({"must": [{"field": "key", "eq": "k".repeat(bytes - overhead)}]}));
    assert!(key(limits::MAX_FILTER_BYTES).is_ok() && key(limits::MAX_FILTER_BYTES + 1).is_err());
    // A list's path counts once per value, so 1,000 values with a 1,100-byte path exceed 1 MiB.
    let list =
        |name: String| check_json(json!({"must": [{"field": format!("metadata.{name}"), "in": vec![1; 1_000]}]}));
    assert!(list("a".repeat(1_000)).is_ok() && list("a".repeat(1_100)).is_err());
    assert!(list("\u{1}".repeat(200)).is_err(), "each character is escaped to 6 bytes");
}

/// `exists`, `prefix` and each `range` bound inline their path in the SQL text, and count toward
/// the limit. `eq` passes its path as a parameter, and does not count.
#[test]
fn traversed_paths_share_one_segment_limit() {
    // 4 bounds of 128 segments each reach the limit exactly.
    let deepest =
        json!({"field": format!("metadata{}", ".a".repeat(128)), "range": {"gt": 0, "gte": "a", "lt": 1, "lte": "b"}});
    let with_deepest = |operator: &str, operand: Value| {
        check_json(json!({"must": [deepest, {"field": "metadata.b", operator: operand}]}))
    };
    assert!(with_deepest("eq", json!(1)).is_ok(), "512 segments, plus a path that is bound as a value");
    for (operator, operand) in [("exists", json!(true)), ("prefix", json!("p")), ("range", json!({"lt": 1}))] {
        let errors = with_deepest(operator, operand).unwrap_err();
        assert!(errors[0].detail.starts_with("at most 512 path segments"), "{errors:?}");
    }
}

#[test]
fn sub_microsecond_bound_adjusts_the_operator() {
    let with = |operator: &str, time: &str| {
        let Expr::All(all) = check_json(json!({"must": [{"field": "created_at", "range": {operator: time}}]})).unwrap()
        else {
            panic!("`must` is a conjunction")
        };
        format!("{all:?}")
    };
    let (exact, between) = ("1969-12-31T23:59:59.999999Z", "1969-12-31T23:59:59.9999995Z");
    assert_eq!(with("lt", between), with("lte", exact));
    assert_eq!(with("gte", between), with("gt", exact));
    assert_eq!([with("lte", between), with("gt", between)], [with("lte", exact), with("gt", exact)]);
}

#[test]
fn sub_microsecond_timestamp_equals_nothing() {
    let with = |operator: &str, operand: Value| {
        check_json(json!({"must": [{"field": "created_at", operator: operand}]})).unwrap()
    };
    let (exact, between) = ("1970-01-01T00:00:00.000001Z", "1970-01-01T00:00:00.000001789Z");
    let one_of = |micros: &[i64]| Expr::Predicate(Predicate::TimeIn(TimeField::Created, micros.to_vec()));
    assert_eq!(with("eq", json!(between)), Expr::All(vec![one_of(&[])]));
    assert_eq!(with("ne", json!(between)), Expr::All(vec![negate(one_of(&[]))]));
    assert_eq!(with("in", json!([between, exact, "1970-01-01T00:00:00Z"])), Expr::All(vec![one_of(&[0, 1])]));
}

#[test]
fn timestamps_outside_rfc_3339_range_are_rejected() {
    let with = |time: &str| check_json(json!({"must": [{"field": "created_at", "range": {"gte": time}}]}));
    // 9999-12-30T22:00:00Z is the last whole second that `jiff::Timestamp` can represent.
    for valid in ["0000-01-01T00:00:00Z", "9999-12-30T22:00:00Z", "2026-01-31T12:00:00+01:00"] {
        assert!(with(valid).is_ok(), "{valid}");
    }
    for invalid in ["-000001-12-31T23:59:59Z", "-009999-01-02T02:00:00Z", "+010000-01-01T00:00:00Z", "2026-01-31"] {
        assert_eq!(with(invalid).unwrap_err()[0].pointer, "/filter/must/0/range/gte", "{invalid}");
    }
}
