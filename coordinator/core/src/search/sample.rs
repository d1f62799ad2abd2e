//! How much a filter lets through, judged by a sample of a table's rows.
//!
//! PostgreSQL's own estimate knows nothing of ranges inside metadata, nor that some values go with some namespaces. A few hundred rows
//! tell both, without asking anybody. What is estimated decides which way to the rows is taken, never which rows are right: so a
//! sample may be old, and [`holds`] may differ from the SQL condition in the last digit of a number.

use super::tried::{Count, Tried};
use crate::filter::{Comparison, Expr, Test, TimeField};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Comparisons that trying a filter may cost, about: a search waits for it. Usual filters need a thousandth.
const COMPARISONS_MAX: usize = 1_000_000;

/// What a filter can ask of a row.
#[derive(Debug, Clone, PartialEq)]
pub struct SampledRow {
    /// Its namespace.
    pub namespace: String,
    /// Its key.
    pub key: String,
    /// Its metadata.
    pub metadata: Map<String, Value>,
    /// Its tags.
    pub tags: Vec<String>,
    /// When it was first written, in microseconds since 1970.
    pub created_micros: i64,
    /// When it was last changed, in microseconds since 1970.
    pub updated_micros: i64,
}

/// Rows of one table, drawn at random, in random order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Sample {
    /// Each with the place of its namespace among them.
    rows: Vec<(usize, SampledRow)>,
    /// In their order, each with how many of its rows were drawn.
    namespaces: Arc<[(String, u32)]>,
}

impl Sample {
    /// Of these rows, and of others drawn with them of which the namespace alone is held: their metadata would take too much.
    pub fn new(rows: Vec<SampledRow>, others: Vec<String>) -> Self {
        let mut drawn = BTreeMap::new();
        for namespace in rows.iter().map(|row| row.namespace.clone()).chain(others) {
            *drawn.entry(namespace).or_default() += 1;
        }
        let namespaces: Arc<[(String, u32)]> = drawn.into_iter().collect();
        let place = |row: &SampledRow| namespaces.partition_point(|(name, _)| *name < row.namespace);
        Self { rows: rows.into_iter().map(|row| (place(&row), row)).collect(), namespaces }
    }

    /// Bytes that it holds, about, with what came of so many `filters` that were tried on it.
    pub fn bytes(&self, filters: usize) -> usize {
        let rows = self.rows.iter().map(|(_, row)| {
            let tags: usize = row.tags.iter().map(|tag| size_of::<String>() + tag.len()).sum();
            size_of::<SampledRow>() + row.namespace.len() + row.key.len() + tags + map_bytes(&row.metadata)
        });
        let each = size_of::<(String, u32)>() + filters * size_of::<Count>();
        rows.chain(self.namespaces.iter().map(|(name, _)| each + name.len())).sum()
    }

    /// Tries a filter, or none, on the rows of those namespaces that the asker `may_see`: what comes of it can be guessed from how a search is
    /// planned. On few or none if the filter is huge.
    pub fn tried(&self, filter: Option<&Expr>, may_see: impl Fn(&str) -> bool) -> Tried {
        let are_seen: Vec<bool> = self.namespaces.iter().map(|(name, _)| may_see(name)).collect();
        let (mut tried, mut so_far) = (Tried::on_none_of(self.namespaces.clone()), 0);
        for (place, row) in self.rows.iter().filter(|(place, _)| are_seen[*place]) {
            so_far += filter.map_or(0, |filter| comparisons(filter, row));
            if so_far > COMPARISONS_MAX {
                break;
            }
            let indexed = filter.and_then(|filter| indexed_part_holds(filter, row));
            let matches = indexed != Some(false) && filter.is_none_or(|filter| holds(filter, row));
            tried.note(*place, matches, indexed);
        }
        tried
    }
}

fn map_bytes(map: &Map<String, Value>) -> usize {
    map.iter().map(|(name, value)| size_of::<String>() + name.len() + value_bytes(value)).sum()
}

/// Bytes that a JSON value takes in memory, about.
fn value_bytes(value: &Value) -> usize {
    let inside = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len(),
        Value::Array(values) => values.iter().map(value_bytes).sum(),
        Value::Object(map) => map_bytes(map),
    };
    size_of::<Value>() + inside
}

/// How many comparisons it takes to try a filter on a row, at most.
fn comparisons(filter: &Expr, row: &SampledRow) -> usize {
    match filter {
        Expr::All(parts) | Expr::Any(parts) => parts.iter().map(|part| comparisons(part, row)).sum(),
        Expr::Not(part) => comparisons(part, row),
        Expr::Test(test) => match test {
            Test::MetadataIn(_, values) => values.len(),
            Test::MetadataAny(path, values) | Test::MetadataAll(path, values) => {
                let array = member(&row.metadata, path).and_then(Value::as_array);
                values.len() * (1 + array.map_or(0, Vec::len))
            }
            Test::TagsAll(values) => values.len() * (1 + row.tags.len()),
            Test::TagsAny(_) | Test::TagsPrefix(_) => 1 + row.tags.len(),
            Test::MetadataIs(..)
            | Test::MetadataExists(_)
            | Test::MetadataNumber(..)
            | Test::MetadataText(..)
            | Test::MetadataPrefix(..)
            | Test::TagsExist
            | Test::KeyIn(_)
            | Test::Key(..)
            | Test::KeyPrefix(_)
            | Test::Time(..)
            | Test::TimeIn(..) => 1,
        },
    }
}

/// Whether the part of a filter that the indexes on metadata and tags answer lets a row through; none if there is none. It lets
/// through all that the filter lets through.
fn indexed_part_holds(filter: &Expr, row: &SampledRow) -> Option<bool> {
    match filter {
        Expr::All(parts) => parts.iter().filter_map(|part| indexed_part_holds(part, row)).reduce(|a, b| a && b),
        Expr::Any(parts) => {
            parts.iter().map(|part| indexed_part_holds(part, row)).try_fold(false, |any, part| Some(any | part?))
        }
        Expr::Not(_) => None,
        Expr::Test(test) => test.is_indexed().then(|| test_holds(test, row)),
    }
}

/// Whether a filter lets a row through.
pub fn holds(filter: &Expr, row: &SampledRow) -> bool {
    match filter {
        Expr::All(parts) => parts.iter().all(|part| holds(part, row)),
        Expr::Any(parts) => parts.iter().any(|part| holds(part, row)),
        Expr::Not(part) => !holds(part, row),
        Expr::Test(test) => test_holds(test, row),
    }
}

fn test_holds(test: &Test, row: &SampledRow) -> bool {
    let member = |path: &[String]| member(&row.metadata, path);
    let text = |path: &[String]| member(path).and_then(Value::as_str);
    let has = |path: &[String], value: &Value| {
        member(path).and_then(Value::as_array).is_some_and(|array| array.iter().any(|one| is_same(one, value)))
    };
    let time = |field: &TimeField| match field {
        TimeField::Created => row.created_micros,
        TimeField::Updated => row.updated_micros,
    };
    match test {
        Test::MetadataIs(path, value) => member(path).is_some_and(|found| is_same(found, value)),
        Test::MetadataIn(path, values) => {
            member(path).is_some_and(|found| values.iter().any(|value| is_same(found, value)))
        }
        Test::MetadataAny(path, values) => values.iter().any(|value| has(path, value)),
        Test::MetadataAll(path, values) => values.iter().all(|value| has(path, value)),
        Test::MetadataExists(path) => member(path).is_some(),
        Test::MetadataNumber(path, comparison, number) => {
            let (found, bound) = (member(path).and_then(Value::as_f64), number.parse::<f64>());
            matches!((found, bound), (Some(found), Ok(bound)) if compares(found.partial_cmp(&bound), *comparison))
        }
        Test::MetadataText(path, comparison, bound) => {
            text(path).is_some_and(|found| compares(Some(found.as_bytes().cmp(bound.as_bytes())), *comparison))
        }
        Test::MetadataPrefix(path, prefix) => text(path).is_some_and(|found| found.starts_with(prefix.as_str())),
        Test::TagsAny(tags) => row.tags.iter().any(|tag| tags.binary_search(tag).is_ok()),
        Test::TagsAll(tags) => tags.iter().all(|tag| row.tags.contains(tag)),
        Test::TagsExist => !row.tags.is_empty(),
        Test::TagsPrefix(prefix) => row.tags.iter().any(|tag| tag.starts_with(prefix.as_str())),
        Test::KeyIn(keys) => keys.binary_search(&row.key).is_ok(),
        Test::Key(comparison, bound) => compares(Some(row.key.as_bytes().cmp(bound.as_bytes())), *comparison),
        Test::KeyPrefix(prefix) => row.key.starts_with(prefix.as_str()),
        Test::Time(field, comparison, bound) => compares(Some(time(field).cmp(bound)), *comparison),
        Test::TimeIn(field, times) => times.binary_search(&time(field)).is_ok(),
    }
}

/// What is at the path, by names alone.
fn member<'a>(metadata: &'a Map<String, Value>, path: &[String]) -> Option<&'a Value> {
    let (first, inner) = path.split_first()?;
    inner.iter().try_fold(metadata.get(first)?, |value, name| value.as_object()?.get(name))
}

/// Numbers are the same whatever their form.
fn is_same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        _ => a == b,
    }
}

fn compares(order: Option<std::cmp::Ordering>, comparison: Comparison) -> bool {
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
