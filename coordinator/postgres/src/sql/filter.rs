//! Translates a validated filter into a SQL condition. Every value and metadata key from the filter
//! is bound as a parameter, and never appears in the text.

use crate::pool::statement::SqlBuilder;
use atoll_core::filter::{Bound, Comparison, Expr, PathSegment, Predicate, TimeField};
use atoll_core::search::plan::RowPath;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};
use tokio_postgres::types::Json;

/// Converts the text column `string` to nanoseconds since the Unix epoch, or to null if it is not an
/// RFC 3339 timestamp. Matches [`atoll_core::filter::parse_instant`].
///
/// A cast to `timestamptz` would fail the statement on February 31, in the year 0000 and for offsets
/// of 16 hours or more. The pattern therefore admits only real dates, and the year is shifted by one
/// 400-year calendar cycle.
pub(super) const INSTANT_NANOS: &str = include_str!("instant.sql");

/// Without an index, a longer list is looked up in a hash table. Containment would test each row once
/// for each value.
const MAX_CONTAINMENT_VALUES: usize = 8;
/// If a filter's metadata lists have more values in total, no index serves those lists. PostgreSQL tests
/// each value against a row separately and cannot be interrupted meanwhile. During an index scan, it also
/// keeps up to two copies of the row's metadata per value.
const MAX_TOTAL_INDEXED_VALUES: usize = 2_000;

/// Appends the condition, in parentheses.
pub(super) fn push_condition(sql: &mut SqlBuilder, expr: &Expr) {
    push_condition_for_path(sql, expr, RowPath::Any);
}

/// Appends the condition in a form that only the indexes of `path` can serve. `Filter` and `Both`
/// allow the GIN indexes on metadata and tags, `Namespaces` allows the others, and `Any` allows
/// all. The remaining tests are wrapped in `is true`, which no index supports.
pub(super) fn push_condition_for_path(sql: &mut SqlBuilder, expr: &Expr, path: RowPath) {
    let indexes_lists = metadata_list_values(expr) <= MAX_TOTAL_INDEXED_VALUES;
    push_expr(sql, expr, IndexUse { path, indexes_lists });
}

/// The indexes that a condition may use.
#[derive(Clone, Copy)]
struct IndexUse {
    path: RowPath,
    /// False if no index may serve a metadata list of more than [`MAX_CONTAINMENT_VALUES`].
    indexes_lists: bool,
}

impl IndexUse {
    fn allows(self, test: &Predicate) -> bool {
        if let Predicate::MetadataIn(_, values) | Predicate::MetadataAny(_, values) = test
            && values.len() > MAX_CONTAINMENT_VALUES
            && !self.indexes_lists
        {
            return false;
        }

        let is_list = matches!(
            test,
            Predicate::MetadataIn(..)
                | Predicate::MetadataAny(..)
                | Predicate::MetadataAll(..)
                | Predicate::TagsAny(_)
                | Predicate::TagsAll(_)
        );
        if is_list && !test.is_indexed() {
            return false;
        }

        match self.path {
            RowPath::Any => true,
            RowPath::Namespaces => !test.is_indexed(),
            RowPath::Filter | RowPath::Both => test.is_indexed(),
        }
    }
}

/// Counts the values of the metadata lists that an index could serve.
fn metadata_list_values(expr: &Expr) -> usize {
    match expr {
        Expr::All(parts) | Expr::Any(parts) => parts.iter().map(metadata_list_values).sum(),
        Expr::Predicate(test @ (Predicate::MetadataIn(_, values) | Predicate::MetadataAny(_, values)))
            if test.is_indexed() =>
        {
            values.len()
        }
        Expr::Not(_) | Expr::Predicate(_) => 0,
    }
}

fn push_expr(sql: &mut SqlBuilder, expr: &Expr, indexes: IndexUse) {
    match expr {
        Expr::All(parts) => push_joined(sql, parts, indexes, " and ", "true"),
        Expr::Any(parts) => push_joined(sql, parts, indexes, " or ", "false"),
        // A test on a missing field yields null, which the negation must treat as false.
        Expr::Not(part) => {
            sql.push("(not coalesce(");
            // No index can serve a negation.
            push_expr(sql, part, IndexUse { path: RowPath::Namespaces, ..indexes });
            sql.push(", false))");
        }
        Expr::Predicate(test) => {
            let may_use_index = indexes.allows(test);

            sql.push("(");
            push_test(sql, test, may_use_index);
            sql.push(if may_use_index { ")" } else { ") is true" });
        }
    }
}

fn push_joined(sql: &mut SqlBuilder, parts: &[Expr], indexes: IndexUse, separator: &str, empty: &str) {
    sql.push("(");
    if parts.is_empty() {
        sql.push(empty);
    }

    for (i, part) in parts.iter().enumerate() {
        if i > 0 {
            sql.push(separator);
        }
        push_expr(sql, part, indexes);
    }
    sql.push(")");
}

fn push_test(sql: &mut SqlBuilder, test: &Predicate, may_use_index: bool) {
    // PostgreSQL detoasts a plain column again for each array element, but an expression only once.
    let contains_any = if may_use_index { "metadata @> any(" } else { "(metadata #> '{}') @> any(" };

    match test {
        // The GIN index on `metadata` supports containment.
        Predicate::MetadataEq(path, value) => {
            // Not `@> any(…)`: PostgreSQL scans a GIN index once for each combination of the
            // elements of all such conditions.
            sql.push("metadata @> ").bind(nest_json(path, value)).push("::jsonb or ");
            sql.push("metadata @> ").bind(nest_json(path, [value])).push("::jsonb");
        }
        Predicate::MetadataIn(path, values) if !may_use_index && values.len() > MAX_CONTAINMENT_VALUES => {
            let list = hashed_list(sql, values);
            push_any_scalar(sql, path, |sql, scalar| {
                sql.push(&format!("({scalar} in {list}) is true"));
            });
        }
        Predicate::MetadataAny(path, values) if !may_use_index && values.len() > MAX_CONTAINMENT_VALUES => {
            let list = hashed_list(sql, values);
            push_any_value(sql, path, |sql, value| {
                sql.push(&format!("case when jsonb_typeof({value}) = 'array' then exists (select "));
                sql.push(&format!(
                    "from jsonb_array_elements({value}) as elements(element) where (element in {list}) is true) end"
                ));
            });
        }
        Predicate::MetadataIn(path, values) => {
            let documents: Vec<_> =
                values.iter().flat_map(|value| [nest_json(path, value), nest_json(path, [value])]).collect();
            sql.push(contains_any).bind(documents).push("::jsonb[])");
        }
        Predicate::MetadataAny(path, values) => {
            let documents: Vec<_> = values.iter().map(|value| nest_json(path, [value])).collect();
            sql.push(contains_any).bind(documents).push("::jsonb[])");
        }
        Predicate::MetadataAll(path, values) => {
            sql.push("metadata @> ").bind(nest_json(path, values)).push("::jsonb");
        }
        Predicate::MetadataExists(path) => push_any_value(sql, path, |sql, value| {
            sql.push(value).push(" is not null");
        }),
        Predicate::MetadataRange(path, bounds) => push_any_scalar(sql, path, |sql, scalar| {
            for (i, (comparison, bound)) in bounds.iter().enumerate() {
                sql.push(if i > 0 { " and " } else { "" });
                push_bound(sql, scalar, *comparison, bound);
            }
        }),
        Predicate::MetadataPrefix(path, text) => push_any_scalar(sql, path, |sql, scalar| {
            sql.push("starts_with(").push(&as_text(scalar, "string")).push(", ").bind(text.clone()).push("::text)");
        }),
        Predicate::MetadataContains(path, text) => push_any_scalar(sql, path, |sql, scalar| {
            sql.push("strpos(").push(&as_text(scalar, "string")).push(", ").bind(text.clone()).push("::text) > 0");
        }),
        Predicate::TagsAny(tags) if !test.is_indexed() => {
            let list = hashed_list(sql, tags);
            sql.push(&format!("exists (select from unnest(tags) as tag where (to_jsonb(tag) in {list}) is true)"));
        }
        Predicate::TagsAny(tags) => {
            sql.push("tags && ").bind(tags.clone()).push("::text[]");
        }
        Predicate::TagsAll(tags) => {
            sql.push("tags @> ").bind(tags.clone()).push("::text[]");
        }
        Predicate::TagsExist => {
            sql.push("cardinality(tags) > 0");
        }
        Predicate::TagsPrefix(text) => {
            sql.push("exists (select from unnest(tags) as tag where starts_with(tag, ");
            sql.bind(text.clone()).push("::text))");
        }
        Predicate::TagsContains(text) => {
            sql.push("exists (select from unnest(tags) as tag where strpos(tag, ");
            sql.bind(text.clone()).push("::text) > 0)");
        }
        Predicate::KeyIn(keys) => {
            sql.push("key = any(").bind(keys.clone()).push("::text[])");
        }
        Predicate::Key(comparison, text) => {
            sql.push("key ").push(operator(*comparison)).push(" ").bind(text.clone()).push("::text");
        }
        Predicate::KeyPrefix(text) => {
            sql.push("starts_with(key, ").bind(text.clone()).push("::text)");
        }
        Predicate::KeyContains(text) => {
            sql.push("strpos(key, ").bind(text.clone()).push("::text) > 0");
        }
        Predicate::ValueExists => {
            sql.push("value is not null");
        }
        Predicate::ValueIn(values) => {
            sql.push("value = any(").bind(values.clone()).push("::text[])");
        }
        Predicate::ValuePrefix(text) => {
            sql.push("starts_with(value, ").bind(text.clone()).push("::text)");
        }
        Predicate::ValueContains(text) => {
            sql.push("strpos(value, ").bind(text.clone()).push("::text) > 0");
        }
        Predicate::Time(field, comparison, micros) => {
            sql.push(column(*field)).push(" ").push(operator(*comparison)).push(" ");
            sql.bind(system_time(*micros)).push("::timestamptz");
        }
        Predicate::TimeIn(field, micros) => {
            let times: Vec<SystemTime> = micros.iter().copied().map(system_time).collect();
            sql.push(column(*field)).push(" = any(").bind(times).push("::timestamptz[])");
        }
    }
}

/// Returns a subquery of the scalars. PostgreSQL hashes it once per statement, provided that `is true`
/// keeps it from becoming a join.
fn hashed_list<T: Clone + Into<Value>>(sql: &mut SqlBuilder, scalars: &[T]) -> String {
    format!("(select jsonb_array_elements({}::jsonb))", sql.parameter(Value::from(scalars)))
}

/// Appends a comparison of the `jsonb` expression `scalar` with `bound`.
fn push_bound(sql: &mut SqlBuilder, scalar: &str, comparison: Comparison, bound: &Bound) {
    let operator = operator(comparison);
    let string = as_text(scalar, "string");

    match bound {
        Bound::Number(number) => {
            sql.push(&format!("{}::numeric {operator} ", as_text(scalar, "number")));
            sql.bind(number.clone()).push("::text::numeric");
        }
        Bound::Text(text) => {
            sql.push(&format!("{string} {operator} ")).bind(text.clone()).push("::text");
        }
        Bound::Timestamp { text, nanos } => {
            sql.push(&format!("(select coalesce({INSTANT_NANOS} {operator} ")).bind(nanos.to_string());
            sql.push(&format!("::text::numeric, string {operator} ")).bind(text.clone());
            // `offset 0` makes PostgreSQL extract the string only once.
            sql.push(&format!("::text) from (select {string} offset 0) as extracted(string))"));
        }
    }
}

/// Returns SQL for the text of the `jsonb` expression `scalar`, or null if it has another JSON type.
fn as_text(scalar: &str, json_type: &str) -> String {
    format!("(case when jsonb_typeof({scalar}) = '{json_type}' then {scalar} #>> '{{}}' end collate \"C\")")
}

/// Like [`push_any_value`], but tests the elements of a value that is an array.
fn push_any_scalar(sql: &mut SqlBuilder, path: &[PathSegment], push_test: impl Fn(&mut SqlBuilder, &str)) {
    push_any_value(sql, path, |sql, value| {
        sql.push(&format!("case when jsonb_typeof({value}) = 'array' then "));
        sql.push(&format!("exists (select from jsonb_array_elements({value}) as elements(element) where "));
        push_test(sql, "element");
        sql.push(") else ");
        push_test(sql, value);
        sql.push(" end");
    });
}

/// Appends a condition that holds if a value at `path` passes a test. `push_test` receives the
/// value as a `jsonb` expression, which it may repeat.
fn push_any_value(sql: &mut SqlBuilder, path: &[PathSegment], push_test: impl Fn(&mut SqlBuilder, &str)) {
    if path.contains(&PathSegment::AnyElement) {
        sql.push("exists (select from jsonb_path_query(metadata, (select ").bind(json_path(path));
        sql.push("::text::jsonpath)) as items(item) where ");
        push_test(sql, "item");
        sql.push(")");
        return;
    }

    let mut value = "(metadata".to_owned();
    for segment in path {
        if let PathSegment::Member(name) = segment {
            // `#>` would treat a numeric key as an array index.
            value += &format!(" -> {}::text", sql.parameter(name.clone()));
        }
    }
    value.push(')');

    push_test(sql, &value);
}

/// Returns `path` in the SQL/JSON path language. Lax mode would descend into arrays without `[]`.
/// Strict mode fails on a value of the wrong structure, so a filter guards each step.
fn json_path(path: &[PathSegment]) -> String {
    let steps = path.iter().map(|segment| match segment {
        PathSegment::Member(name) => format!(" ? (exists(@.{0})).{0}", json!(name)),
        PathSegment::AnyElement => r#" ? (@.type() == "array")[*]"#.to_owned(),
    });
    format!("strict ${}", steps.collect::<String>())
}

/// Returns `{"a":[{"b":value}]}` for the path `a[].b`. The JSON is built as text, because nested
/// maps would take about 100 times the memory for each value and shard.
fn nest_json(path: &[PathSegment], value: impl Serialize) -> Json<Box<RawValue>> {
    let opening = path.iter().map(|segment| match segment {
        PathSegment::Member(name) => format!("{{{}:", json!(name)),
        PathSegment::AnyElement => "[".to_owned(),
    });
    let closing = path.iter().rev().map(|segment| if *segment == PathSegment::AnyElement { ']' } else { '}' });

    let opening: String = opening.collect();
    let closing: String = closing.collect();
    let text = format!("{opening}{}{closing}", json!(value));
    Json(RawValue::from_string(text).expect("the keys and the value are valid JSON, and every bracket is closed"))
}

fn column(field: TimeField) -> &'static str {
    match field {
        TimeField::Created => "created_at",
        TimeField::Updated => "updated_at",
    }
}

fn operator(comparison: Comparison) -> &'static str {
    match comparison {
        Comparison::Greater => ">",
        Comparison::GreaterOrEqual => ">=",
        Comparison::Less => "<",
        Comparison::LessOrEqual => "<=",
    }
}

/// Converts microseconds since the Unix epoch, which may be negative.
pub(super) fn system_time(micros: i64) -> SystemTime {
    let offset = Duration::from_micros(micros.unsigned_abs());
    if micros >= 0 { SystemTime::UNIX_EPOCH + offset } else { SystemTime::UNIX_EPOCH - offset }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    fn member(name: &str) -> PathSegment {
        PathSegment::Member(name.to_owned())
    }

    fn sql_of(expr: &Expr) -> String {
        let mut sql = SqlBuilder::new("");
        push_condition(&mut sql, expr);
        sql.text
    }

    #[test]
    fn filter_compiles_to_parameterized_sql() {
        let filter = json!({
            "must": [{"field": "metadata.a.b", "eq": "x'; drop table y; --"}],
            "should": [{"field": "tags", "any": ["q"]}, {"field": "key", "prefix": "p"}],
            "must_not": [{"field": "metadata.c.0", "exists": true}]
        });
        let expr = atoll_core::filter::check(&serde_json::from_value(filter).unwrap(), "").unwrap();
        assert_eq!(
            sql_of(&expr),
            "((metadata @> $1::jsonb or metadata @> $2::jsonb) and \
             ((tags && $3::text[]) or (starts_with(key, $4::text))) and \
             (not coalesce(((metadata -> $5::text -> $6::text) is not null), false)))"
        );
    }

    #[test]
    fn timestamp_list_is_bound_as_one_array() {
        let filter = json!({"must": [{"field": "updated_at", "in": vec!["2026-01-31T12:00:00Z"; 1_000]}]});
        let expr = atoll_core::filter::check(&serde_json::from_value(filter).unwrap(), "").unwrap();
        assert_eq!(sql_of(&expr), "((updated_at = any($1::timestamptz[])))");
    }

    #[test]
    fn unindexed_list_test_detoasts_metadata_once() {
        let list = || Expr::Predicate(Predicate::MetadataIn(vec![member("a")], vec![json!(1), json!(2)]));
        assert_eq!(sql_of(&list()), "(metadata @> any($1::jsonb[]))");
        assert!(sql_of(&Expr::Not(Box::new(list()))).contains("(metadata #> '{}') @> any("));
    }

    #[test]
    fn long_lists_are_hashed_instead_of_compared_value_by_value() {
        let list = |length| Expr::Predicate(Predicate::MetadataAny(vec![member("a")], vec![json!(1); length]));
        let tags = |length| Expr::Predicate(Predicate::TagsAny(vec!["t".to_owned(); length]));

        assert!(sql_of(&list(1_000)).contains("@>"));
        assert!(!sql_of(&list(1_001)).contains("@>"));
        assert!(!sql_of(&Expr::Not(Box::new(list(9)))).contains("@>"));
        assert!(!sql_of(&Expr::All(vec![list(1_000), list(1_000), list(9)])).contains("@>"));
        assert!(sql_of(&tags(1_000)).contains("&&"));
        assert!(!sql_of(&tags(1_001)).contains("&&"));
    }

    #[test]
    fn nested_json_escapes_keys_and_supports_deep_paths() {
        assert_eq!(
            nest_json(&[member("a\""), PathSegment::AnyElement, member("}")], ["\\"]).0.get(),
            r#"{"a\"":[{"}":["\\"]}]}"#
        );
        assert!(nest_json(&vec![member("a"); 128], [1]).0.get().contains("[1]"));
    }

    fn hostile_text() -> impl Strategy<Value = String> {
        prop_oneof![
            any::<String>(),
            Just("'".to_owned()),
            Just("$1) or true --".to_owned()),
            Just("\\'; --".to_owned())
        ]
        .prop_map(|text| text.replace('\0', ""))
    }

    proptest! {
        /// The SQL text depends only on a filter's structure, never on its values.
        #[test]
        fn values_never_become_syntax(a in hostile_text(), b in hostile_text(), path in hostile_text()) {
            let path = json!(path).to_string();
            let sql_for = |path: &str, a: &str, b: &str| {
                let filter = json!({
                    "must": [
                        {"field": format!("metadata.{path}"), "eq": a},
                        {"field": format!("metadata.{path}"), "in": [a, b]},
                        {"field": format!("metadata.{path}"), "range": {"gt": a, "lte": b}}, {"field": "key", "ne": b},
                        {"field": format!("metadata.{path}[].{path}"), "contains": a},
                        {"field": format!("metadata.{path}"), "any": [a]},
                        {"field": format!("metadata.{path}"), "all": [a, b]}
                    ],
                    "should": [{"field": "tags", "all": [a, b]}, {"field": "tags", "prefix": a}],
                    "must_not": [{"field": format!("metadata.{path}"), "prefix": b}, {"field": "key", "range": {"lt": a}}]
                });
                sql_of(&atoll_core::filter::check(&serde_json::from_value(filter).unwrap(), "").unwrap())
            };
            prop_assert_eq!(sql_for(&path, &a, &b), sql_for("p", "x", "y"));
        }
    }
}
