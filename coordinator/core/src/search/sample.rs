//! Estimates a filter's selectivity by evaluating it on a random sample of a table's rows.
//!
//! PostgreSQL's statistics cover neither ranges inside metadata nor correlations between values and
//! namespaces. A few hundred cached rows capture both without a query. The estimate affects only
//! the plan, never which rows pass the filter. A sample may therefore be stale, and [`row_matches`]
//! may differ from the SQL condition in the last digit of a number.

use super::selectivity::{MatchCount, SelectivityEstimate};
use crate::filter::{Bound, Comparison, Expr, PathSegment, Predicate, TimeField, parse_instant};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The approximate budget of comparisons for evaluating one filter, which a search waits for.
/// Typical filters use 0.1 % of it.
const MAX_COMPARISONS: usize = 1_000_000;

/// The columns of a sampled row that a filter can refer to.
#[derive(Debug, Clone, PartialEq)]
pub struct SampledRow {
    pub namespace: String,
    pub key: String,
    /// The start of the value.
    pub value: Option<String>,
    pub metadata: Map<String, Value>,
    pub tags: Vec<String>,
    /// The creation time, in microseconds since the Unix epoch.
    pub created_micros: i64,
    /// The time of the latest change, in microseconds since the Unix epoch.
    pub updated_micros: i64,
}

/// A random sample of one table's rows, in random order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TableSample {
    /// Each row with the index of its namespace in `namespaces`.
    rows: Vec<(usize, SampledRow)>,
    /// The namespaces, sorted by name, each with its number of sampled rows.
    namespaces: Arc<[(String, u32)]>,
}

impl TableSample {
    /// Builds a sample. `namespace_only` has the namespace of each further sampled row whose
    /// metadata was too large to retain.
    pub fn new(rows: Vec<SampledRow>, namespace_only: Vec<String>) -> Self {
        let mut row_counts = BTreeMap::new();
        for namespace in rows.iter().map(|row| row.namespace.clone()).chain(namespace_only) {
            *row_counts.entry(namespace).or_default() += 1;
        }
        let namespaces: Arc<[(String, u32)]> = row_counts.into_iter().collect();

        let namespace_index = |row: &SampledRow| namespaces.partition_point(|(name, _)| *name < row.namespace);
        let rows = rows.into_iter().map(|row| (namespace_index(&row), row)).collect();

        Self { rows, namespaces }
    }

    /// Returns the approximate memory use, including the cached estimates of `cached_filters`
    /// filters.
    pub fn bytes(&self, cached_filters: usize) -> usize {
        let rows = self.rows.iter().map(|(_, row)| {
            let tags: usize = row.tags.iter().map(|tag| size_of::<String>() + tag.len()).sum();
            let value = row.value.as_ref().map_or(0, String::len);
            size_of::<SampledRow>() + row.namespace.len() + row.key.len() + value + tags + map_bytes(&row.metadata)
        });

        let namespace_bytes = size_of::<(String, u32)>() + cached_filters * size_of::<MatchCount>();
        rows.chain(self.namespaces.iter().map(|(name, _)| namespace_bytes + name.len())).sum()
    }

    /// Evaluates `filter` on the sample. `None` matches every row.
    ///
    /// Only rows in namespaces for which `is_visible` returns true are evaluated, because the
    /// chosen plan could leak information about other namespaces to the client. A very large filter
    /// is evaluated on few rows, or on none.
    pub fn evaluate(&self, filter: Option<&Expr>, is_visible: impl Fn(&str) -> bool) -> SelectivityEstimate {
        let visible: Vec<bool> = self.namespaces.iter().map(|(name, _)| is_visible(name)).collect();
        let mut estimate = SelectivityEstimate::new(self.namespaces.clone());

        let mut total_comparisons = 0;
        for (namespace_index, row) in self.rows.iter().filter(|(namespace_index, _)| visible[*namespace_index]) {
            total_comparisons += filter.map_or(0, |filter| max_comparisons(filter, row));
            if total_comparisons > MAX_COMPARISONS {
                break;
            }

            let indexed = filter.and_then(|filter| indexed_part_matches(filter, row));
            let matches = indexed != Some(false) && filter.is_none_or(|filter| row_matches(filter, row));
            estimate.record(*namespace_index, matches, indexed);
        }

        estimate
    }
}

/// Returns the approximate memory use of a parsed JSON object.
pub fn map_bytes(map: &Map<String, Value>) -> usize {
    // A map allocates B-tree nodes for 11 members, however few it has.
    const NODE_BYTES: usize = 640;

    let member_bytes: usize =
        map.iter().map(|(name, value)| size_of::<String>() + name.len() + value_bytes(value)).sum();
    if map.is_empty() { 0 } else { NODE_BYTES + member_bytes }
}

/// Returns the approximate memory use of a JSON value.
fn value_bytes(value: &Value) -> usize {
    let heap_bytes = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len(),
        Value::Array(values) => {
            let unused_bytes = (values.capacity() - values.len()) * size_of::<Value>();
            unused_bytes + values.iter().map(value_bytes).sum::<usize>()
        }
        Value::Object(map) => map_bytes(map),
    };
    size_of::<Value>() + heap_bytes
}

/// Returns an upper bound on the comparisons that evaluating `filter` on `row` takes.
fn max_comparisons(filter: &Expr, row: &SampledRow) -> usize {
    match filter {
        Expr::All(parts) | Expr::Any(parts) => parts.iter().map(|part| max_comparisons(part, row)).sum(),
        Expr::Not(part) => max_comparisons(part, row),
        Expr::Predicate(predicate) => match predicate {
            Predicate::MetadataIn(path, values)
            | Predicate::MetadataAny(path, values)
            | Predicate::MetadataAll(path, values) => {
                values.len() * values_and_elements(&row.metadata, path).count().max(1)
            }
            Predicate::MetadataEq(path, _)
            | Predicate::MetadataExists(path)
            | Predicate::MetadataRange(path, _)
            | Predicate::MetadataPrefix(path, _)
            | Predicate::MetadataContains(path, _) => values_and_elements(&row.metadata, path).count().max(1),
            Predicate::TagsAll(values) => values.len() * (1 + row.tags.len()),
            Predicate::TagsAny(_) | Predicate::TagsPrefix(_) | Predicate::TagsContains(_) => 1 + row.tags.len(),
            Predicate::TagsExist
            | Predicate::KeyIn(_)
            | Predicate::Key(..)
            | Predicate::KeyPrefix(_)
            | Predicate::KeyContains(_)
            | Predicate::ValueExists
            | Predicate::ValueIn(_)
            | Predicate::ValuePrefix(_)
            | Predicate::ValueContains(_)
            | Predicate::Time(..)
            | Predicate::TimeIn(..) => 1,
        },
    }
}

/// Evaluates only the part of `filter` that the GIN indexes on metadata and tags support. Returns
/// `None` if there is no such part. That part passes every row that the whole filter passes.
fn indexed_part_matches(filter: &Expr, row: &SampledRow) -> Option<bool> {
    match filter {
        Expr::All(parts) => parts.iter().filter_map(|part| indexed_part_matches(part, row)).reduce(|a, b| a && b),
        Expr::Any(parts) => {
            parts.iter().map(|part| indexed_part_matches(part, row)).try_fold(false, |any, part| Some(any | part?))
        }
        Expr::Not(_) => None,
        Expr::Predicate(predicate) => predicate.is_indexed().then(|| predicate_matches(predicate, row)),
    }
}

/// Returns true if `row` matches `filter`.
pub fn row_matches(filter: &Expr, row: &SampledRow) -> bool {
    match filter {
        Expr::All(parts) => parts.iter().all(|part| row_matches(part, row)),
        Expr::Any(parts) => parts.iter().any(|part| row_matches(part, row)),
        Expr::Not(part) => !row_matches(part, row),
        Expr::Predicate(predicate) => predicate_matches(predicate, row),
    }
}

fn predicate_matches(predicate: &Predicate, row: &SampledRow) -> bool {
    let found = |path: &[PathSegment]| values_and_elements(&row.metadata, path);
    let strings = |path: &[PathSegment]| found(path).filter_map(Value::as_str);
    let array_contains = |path: &[PathSegment], value: &Value| {
        values_at(&row.metadata, path).into_iter().flat_map(elements).any(|element| json_eq(element, value))
    };
    let time = |field: &TimeField| match field {
        TimeField::Created => row.created_micros,
        TimeField::Updated => row.updated_micros,
    };

    match predicate {
        Predicate::MetadataEq(path, value) => found(path).any(|actual| json_eq(actual, value)),
        Predicate::MetadataIn(path, values) => {
            found(path).any(|actual| values.iter().any(|value| json_eq(actual, value)))
        }
        Predicate::MetadataAny(path, values) => values.iter().any(|value| array_contains(path, value)),
        Predicate::MetadataAll(path, values) => values.iter().all(|value| array_contains(path, value)),
        Predicate::MetadataExists(path) => found(path).next().is_some(),
        Predicate::MetadataRange(path, bounds) => found(path)
            .any(|actual| bounds.iter().all(|(comparison, bound)| satisfies(compare(actual, bound), *comparison))),
        Predicate::MetadataPrefix(path, prefix) => strings(path).any(|actual| actual.starts_with(prefix.as_str())),
        Predicate::MetadataContains(path, part) => strings(path).any(|actual| actual.contains(part.as_str())),
        Predicate::TagsAny(tags) => row.tags.iter().any(|tag| tags.binary_search(tag).is_ok()),
        Predicate::TagsAll(tags) => tags.iter().all(|tag| row.tags.contains(tag)),
        Predicate::TagsExist => !row.tags.is_empty(),
        Predicate::TagsPrefix(prefix) => row.tags.iter().any(|tag| tag.starts_with(prefix.as_str())),
        Predicate::TagsContains(part) => row.tags.iter().any(|tag| tag.contains(part.as_str())),
        Predicate::KeyIn(keys) => keys.binary_search(&row.key).is_ok(),
        Predicate::Key(comparison, bound) => satisfies(Some(row.key.as_bytes().cmp(bound.as_bytes())), *comparison),
        Predicate::KeyPrefix(prefix) => row.key.starts_with(prefix.as_str()),
        Predicate::KeyContains(part) => row.key.contains(part.as_str()),
        Predicate::ValueExists => row.value.is_some(),
        Predicate::ValueIn(values) => row.value.as_ref().is_some_and(|value| values.binary_search(value).is_ok()),
        Predicate::ValuePrefix(prefix) => row.value.as_ref().is_some_and(|value| value.starts_with(prefix.as_str())),
        Predicate::ValueContains(part) => row.value.as_ref().is_some_and(|value| value.contains(part.as_str())),
        Predicate::Time(field, comparison, bound) => satisfies(Some(time(field).cmp(bound)), *comparison),
        Predicate::TimeIn(field, times) => times.binary_search(&time(field)).is_ok(),
    }
}

/// Returns the values that `path` leads to. Names are object keys, never array indexes.
fn values_at<'a>(metadata: &'a Map<String, Value>, path: &[PathSegment]) -> Vec<&'a Value> {
    let Some((PathSegment::Member(first), inner)) = path.split_first() else { return Vec::new() };

    let mut values = Vec::from_iter(metadata.get(first));
    for segment in inner {
        values = match segment {
            PathSegment::Member(name) => values.into_iter().filter_map(|value| value.get(name)).collect(),
            PathSegment::AnyElement => values.into_iter().flat_map(elements).collect(),
        };
    }
    values
}

/// Returns the values that `path` leads to, each followed by its elements if it is an array.
fn values_and_elements<'a>(
    metadata: &'a Map<String, Value>,
    path: &[PathSegment],
) -> impl Iterator<Item = &'a Value> + use<'a> {
    values_at(metadata, path).into_iter().flat_map(|value| std::iter::once(value).chain(elements(value)))
}

fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns `None` if `value` and `bound` have different JSON types.
fn compare(value: &Value, bound: &Bound) -> Option<std::cmp::Ordering> {
    match bound {
        Bound::Number(number) => value.as_f64()?.partial_cmp(&number.parse::<f64>().ok()?),
        Bound::Text(text) => Some(value.as_str()?.cmp(text.as_str())),
        Bound::Timestamp { text, nanos } => {
            let value = value.as_str()?;
            Some(parse_instant(value).map_or_else(|| value.cmp(text.as_str()), |instant| instant.cmp(nanos)))
        }
    }
}

/// Compares JSON values. Numbers are compared by value, so 2 equals 2.0.
fn json_eq(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        _ => a == b,
    }
}

fn satisfies(order: Option<std::cmp::Ordering>, comparison: Comparison) -> bool {
    let Some(order) = order else { return false };
    match comparison {
        Comparison::Greater => order.is_gt(),
        Comparison::GreaterOrEqual => order.is_ge(),
        Comparison::Less => order.is_lt(),
        Comparison::LessOrEqual => order.is_le(),
    }
}

#[cfg(test)]
#[path = "sample_tests.rs"]
mod tests;
