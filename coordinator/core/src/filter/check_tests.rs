#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::json;

fn checked(filter: Value) -> Result<Expr, Vec<FieldError>> {
    check(&serde_json::from_value(filter).unwrap(), "/filter")
}

fn pointer_of_error(filter: Value) -> String {
    checked(filter).unwrap_err()[0].pointer.clone()
}

#[test]
fn the_documented_example_is_understood() {
    let expr = checked(json!({
        "must": [{"field": "metadata.lang", "eq": "en"}, {"field": "metadata.score", "range": {"gte": 2, "lt": 9}}],
        "should": [{"field": "tags", "any": ["a", "b"]}],
        "must_not": [{"field": "metadata.deleted", "exists": true}]
    }));
    let path = |name: &str| vec![name.to_owned()];
    assert_eq!(
        expr.unwrap(),
        Expr::All(vec![
            Expr::Test(Test::MetadataIs(path("lang"), json!("en"))),
            Expr::All(vec![
                Expr::Test(Test::MetadataNumber(path("score"), Comparison::GreaterOrEqual, "2".to_owned())),
                Expr::Test(Test::MetadataNumber(path("score"), Comparison::Less, "9".to_owned())),
            ]),
            Expr::Any(vec![Expr::Test(Test::TagsAny(vec!["a".to_owned(), "b".to_owned()]))]),
            Expr::Not(Box::new(Expr::Test(Test::MetadataExists(path("deleted"))))),
        ])
    );
}

#[test]
fn what_is_wrong_is_named_by_its_pointer() {
    assert_eq!(pointer_of_error(json!({"must": [{"eq": 1}]})), "/filter/must/0");
    assert_eq!(pointer_of_error(json!({"must": [{"field": "metadata.a"}]})), "/filter/must/0");
    assert_eq!(pointer_of_error(json!({"must": [{"field": "metadata.a", "eq": 1, "ne": 2}]})), "/filter/must/0");
    assert_eq!(pointer_of_error(json!({"must": [{"field": "value", "eq": 1}]})), "/filter/must/0/field");
    assert_eq!(pointer_of_error(json!({"must": [{"field": "metadata.", "eq": 1}]})), "/filter/must/0/field");
    assert_eq!(pointer_of_error(json!({"should": [{"field": "tags", "any": [1]}]})), "/filter/should/0/any");
    assert_eq!(pointer_of_error(json!({"must": [{"field": "key", "prefix": "a\u{0}"}]})), "/filter/must/0/prefix");
    assert_eq!(
        pointer_of_error(json!({"must": [{"field": "created_at", "range": {"gt": "x"}}]})),
        "/filter/must/0/range/gt"
    );
    assert_eq!(pointer_of_error(json!({"must": [{"field": "metadata.a", "eq": [1]}]})), "/filter/must/0/eq");
    assert_eq!(pointer_of_error(json!({"must": [{"field": "key", "any": []}]})), "/filter/must/0/any");
}

#[test]
fn empty_lists_follow_set_logic() {
    let (nothing, everything) = (Expr::Any(Vec::new()), Expr::All(Vec::new()));
    assert_eq!(checked(json!({"should": []})).unwrap(), Expr::All(vec![nothing.clone()]));
    for field in ["metadata.a", "tags"] {
        let with = |operator: &str| checked(json!({"must": [{"field": field, operator: []}]})).unwrap();
        assert_eq!(with("in"), Expr::All(vec![nothing.clone()]));
        assert_eq!(with("any"), Expr::All(vec![nothing.clone()]));
        assert_eq!(with("not_in"), Expr::All(vec![negated(nothing.clone())]));
        assert_eq!(with("all"), Expr::All(vec![everything.clone()]));
    }
}

#[test]
fn limits_hold_at_n_and_n_plus_one() {
    let condition = json!({"field": "metadata.a", "eq": null});
    let with = |n: usize| json!({"must": vec![condition.clone(); n]});
    assert!(checked(with(64)).is_ok());
    assert!(checked(with(65)).is_err());
    let nested = |depth: usize| (1..depth).fold(with(1), |inner, _| json!({"must": [{"filter": inner}]}));
    assert!(checked(nested(5)).is_ok());
    assert!(checked(nested(6)).is_err());
    let filters = |n: usize| json!({"must": vec![json!({"filter": {}}); n]});
    assert!(checked(filters(256)).is_ok());
    assert!(checked(filters(257)).is_err());
    let all_deep = json!({"must": vec![json!({"filter": nested(4)}); 64]});
    assert!(checked(all_deep).is_ok(), "each condition may be as deep as one alone");
    let values = |n: usize| json!({"must": [{"field": "key", "in": vec!["x"; n]}]});
    assert!(checked(values(1_000)).is_ok());
    assert!(checked(values(1_001)).is_err());
    let deep = |names: usize| json!({"must": [{"field": format!("metadata{}", ".a".repeat(names)), "eq": 1}]});
    assert!(checked(deep(128)).is_ok());
    assert!(checked(deep(129)).is_err());
}

#[test]
fn lists_of_metadata_are_bounded_together() {
    for operator in ["in", "not_in", "any", "all"] {
        let list = |values: usize| json!({"field": "metadata.a", operator: vec![1; values]});
        let keys = json!({"field": "key", "in": vec!["k"; 1_000]});
        assert!(checked(json!({"must": [list(1_000), list(1_000), keys]})).is_ok());
        let errors = checked(json!({"must": [list(1_000), list(1_000)], "should": [list(1)]})).unwrap_err();
        assert!(errors[0].detail.starts_with("at most 2000 values"), "{errors:?}");
    }
}

#[test]
fn bytes_are_counted_as_they_are_sent() {
    let beside = r#"{"field":"key","eq":""}"#.len();
    let key = |bytes: usize| checked(json!({"must": [{"field": "key", "eq": "k".repeat(bytes - beside)}]}));
    assert!(key(limits::FILTER_BYTES).is_ok() && key(limits::FILTER_BYTES + 1).is_err());
    let list = |name: String| checked(json!({"must": [{"field": format!("metadata.{name}"), "in": vec![1; 1_000]}]}));
    assert!(list("a".repeat(1_000)).is_ok() && list("a".repeat(1_100)).is_err());
    assert!(list("\u{1}".repeat(200)).is_err(), "six bytes each");
}

#[test]
fn paths_that_are_followed_name_by_name_are_bounded_together() {
    let deepest =
        json!({"field": format!("metadata{}", ".a".repeat(128)), "range": {"gt": 0, "gte": "a", "lt": 1, "lte": "b"}});
    let beside = |operator: &str, operand: Value| {
        checked(json!({"must": [deepest, {"field": "metadata.b", operator: operand}]}))
    };
    assert!(beside("eq", json!(1)).is_ok(), "512 names, and a path that is sent as a value");
    for (operator, operand) in [("exists", json!(true)), ("prefix", json!("p")), ("range", json!({"lt": 1}))] {
        let errors = beside(operator, operand).unwrap_err();
        assert!(errors[0].detail.starts_with("at most 512 names"), "{errors:?}");
    }
}

#[test]
fn a_time_between_two_microseconds_bounds_both() {
    let with = |operator: &str, time: &str| {
        let Expr::All(all) = checked(json!({"must": [{"field": "created_at", "range": {operator: time}}]})).unwrap()
        else {
            panic!("must is all of them")
        };
        format!("{all:?}")
    };
    let (whole, between) = ("1969-12-31T23:59:59.999999Z", "1969-12-31T23:59:59.9999995Z");
    assert_eq!(with("lt", between), with("lte", whole));
    assert_eq!(with("gte", between), with("gt", whole));
    assert_eq!([with("lte", between), with("gt", between)], [with("lte", whole), with("gt", whole)]);
}

#[test]
fn nothing_equals_a_time_between_two_microseconds() {
    let with = |operator: &str, operand: Value| {
        checked(json!({"must": [{"field": "created_at", operator: operand}]})).unwrap()
    };
    let (whole, between) = ("1970-01-01T00:00:00.000001Z", "1970-01-01T00:00:00.000001789Z");
    let one_of = |micros: &[i64]| Expr::Test(Test::TimeIn(TimeField::Created, micros.to_vec()));
    assert_eq!(with("eq", json!(between)), Expr::All(vec![one_of(&[])]));
    assert_eq!(with("ne", json!(between)), Expr::All(vec![negated(one_of(&[]))]));
    assert_eq!(with("in", json!([between, whole, "1970-01-01T00:00:00Z"])), Expr::All(vec![one_of(&[0, 1])]));
}

#[test]
fn times_are_of_the_years_that_rfc_3339_knows() {
    let with = |time: &str| checked(json!({"must": [{"field": "created_at", "range": {"gte": time}}]}));
    for good in ["0000-01-01T00:00:00Z", "9999-12-30T22:00:00Z", "2026-01-31T12:00:00+01:00"] {
        assert!(with(good).is_ok(), "{good}");
    }
    for bad in ["-000001-12-31T23:59:59Z", "-009999-01-02T02:00:00Z", "+010000-01-01T00:00:00Z", "2026-01-31"] {
        assert_eq!(with(bad).unwrap_err()[0].pointer, "/filter/must/0/range/gte", "{bad}");
    }
}
