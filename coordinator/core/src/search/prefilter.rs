//! Translates a filter into a condition on row signatures, which the agent applies during its scan.
//! A signature summarizes a row's tags and metadata values. The condition may pass rows that do not
//! match, so PostgreSQL still applies the full filter.

use crate::filter::{Expr, PathSegment, Predicate};
use atoll_proto::internal::index::{RowFilter, Signature};
use serde_json::Value;

/// The most values that an `in` or `any` condition may have in a prefilter. More would be slow to
/// test and would pass most rows by chance.
const MAX_ALTERNATIVES: usize = 64;

/// The part of a filter that signatures can express.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prefilter {
    /// Passes every row that matches the filter.
    pub condition: RowFilter,
    /// True if the condition stands for the whole filter, so that nearly all candidates match.
    pub is_complete: bool,
}

/// Builds the prefilter for `filter`. Returns `None` if signatures cannot rule out any row.
pub fn prefilter(filter: &Expr) -> Option<Prefilter> {
    match filter {
        Expr::All(parts) => {
            let translated: Vec<Prefilter> = parts.iter().filter_map(prefilter).collect();
            let is_complete = translated.len() == parts.len();
            (!translated.is_empty()).then(|| combine(translated, is_complete, RowFilter::All))
        }
        Expr::Any(parts) => Some(combine(parts.iter().map(prefilter).collect::<Option<_>>()?, true, RowFilter::Any)),
        Expr::Not(_) => None,
        Expr::Predicate(predicate) => Some(Prefilter { condition: condition(predicate)?, is_complete: true }),
    }
}

fn combine(mut parts: Vec<Prefilter>, is_complete: bool, join: fn(Vec<RowFilter>) -> RowFilter) -> Prefilter {
    let is_complete = is_complete && parts.iter().all(|part| part.is_complete);
    let condition = match parts.len() {
        1 => parts.remove(0).condition,
        _ => join(parts.into_iter().map(|part| part.condition).collect()),
    };
    Prefilter { condition, is_complete }
}

fn condition(predicate: &Predicate) -> Option<RowFilter> {
    match predicate {
        Predicate::MetadataEq(path, value) => Some(RowFilter::Contains(metadata_term(path, value))),
        Predicate::MetadataIn(path, values) | Predicate::MetadataAny(path, values) => {
            any_of(values.iter().map(|value| metadata_term(path, value)))
        }
        Predicate::MetadataAll(path, values) => all_of(values.iter().map(|value| metadata_term(path, value))),
        Predicate::TagsAny(tags) => any_of(tags.iter().map(|tag| Signature::of_tag(tag))),
        Predicate::TagsAll(tags) => all_of(tags.iter().map(|tag| Signature::of_tag(tag))),
        Predicate::MetadataExists(_)
        | Predicate::MetadataRange(..)
        | Predicate::MetadataContains(..)
        | Predicate::MetadataPrefix(..)
        | Predicate::TagsExist
        | Predicate::TagsPrefix(_)
        | Predicate::TagsContains(_)
        | Predicate::KeyIn(_)
        | Predicate::Key(..)
        | Predicate::KeyPrefix(_)
        | Predicate::KeyContains(_)
        | Predicate::Time(..)
        | Predicate::TimeIn(..) => None,
    }
}

/// Skips each `[]`, because a signature records an array's elements under the array's own path.
fn metadata_term(path: &[PathSegment], value: &Value) -> Signature {
    let names = path.iter().filter_map(|segment| match segment {
        PathSegment::Member(name) => Some(name.clone()),
        PathSegment::AnyElement => None,
    });
    Signature::of_metadata(&names.collect::<Vec<_>>(), value)
}

fn any_of(terms: impl ExactSizeIterator<Item = Signature>) -> Option<RowFilter> {
    (terms.len() <= MAX_ALTERNATIVES).then(|| RowFilter::Any(terms.map(RowFilter::Contains).collect()))
}

fn all_of(terms: impl Iterator<Item = Signature>) -> Option<RowFilter> {
    terms.reduce(Signature::union).map(RowFilter::Contains)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::sample::{SampledRow, row_matches};
    use proptest::prelude::*;
    use serde_json::{Value, json};

    fn scalar() -> impl Strategy<Value = Value> {
        prop::sample::select(vec![json!(1), json!(1.0), json!(2), json!("1"), json!(true), json!(null)])
    }

    fn tags() -> impl Strategy<Value = Vec<String>> {
        prop::collection::btree_set("[a-c]", 0..3).prop_map(Vec::from_iter)
    }

    fn filter() -> impl Strategy<Value = Expr> {
        let [a, b, c] = ["a", "b", "c"].map(|name| PathSegment::Member(name.to_owned()));
        let paths = vec![
            vec![a.clone()],
            vec![a, PathSegment::AnyElement],
            vec![b.clone(), c.clone()],
            vec![b, PathSegment::AnyElement, c],
        ];
        let path = || prop::sample::select(paths.clone());
        let values = || prop::collection::vec(scalar(), 0..3);
        let predicate = prop_oneof![
            (path(), scalar()).prop_map(|(path, value)| Predicate::MetadataEq(path, value)),
            (path(), values()).prop_map(|(path, values)| Predicate::MetadataIn(path, values)),
            (path(), values()).prop_map(|(path, values)| Predicate::MetadataAny(path, values)),
            (path(), values()).prop_map(|(path, values)| Predicate::MetadataAll(path, values)),
            path().prop_map(Predicate::MetadataExists),
            tags().prop_map(Predicate::TagsAny),
            tags().prop_map(Predicate::TagsAll),
        ];
        predicate.prop_map(Expr::Predicate).prop_recursive(3, 12, 3, |inner| {
            let parts = || prop::collection::vec(inner.clone(), 0..3);
            prop_oneof![
                parts().prop_map(Expr::All),
                parts().prop_map(Expr::Any),
                inner.clone().prop_map(|part| Expr::Not(part.into()))
            ]
        })
    }

    fn metadata_value() -> impl Strategy<Value = Value> {
        prop_oneof![scalar(), prop::collection::vec(scalar(), 0..3).prop_map(Value::Array)]
    }

    proptest! {
        #[test]
        fn matching_row_always_passes_prefilter(
            filter in filter(), a in metadata_value(), c in metadata_value(), tags in tags(), is_list in any::<bool>()
        ) {
            let b = if is_list { json!([{"c": c}, {"c": a}]) } else { json!({"c": c}) };
            let metadata = json!({"a": a, "b": b});
            let signature = Signature::of_row(&metadata.to_string(), tags.iter().map(String::as_str));
            let metadata = metadata.as_object().cloned().unwrap_or_default();
            let (namespace, key) = (String::new(), String::new());
            let row = SampledRow { namespace, key, metadata, tags, created_micros: 0, updated_micros: 0 };
            let passes = prefilter(&filter).is_none_or(|prefilter| prefilter.condition.passes(&signature));
            prop_assert!(passes || !row_matches(&filter, &row));
        }
    }

    #[test]
    fn condition_without_signature_makes_prefilter_incomplete() {
        let (tag, other) =
            (Expr::Predicate(Predicate::TagsAll(vec!["a".to_owned()])), Expr::Predicate(Predicate::TagsExist));
        let is_complete = |filter| prefilter(&filter).map(|prefilter| prefilter.is_complete);
        assert_eq!(is_complete(Expr::All(vec![tag.clone()])), Some(true));
        assert_eq!(is_complete(Expr::All(vec![tag.clone(), other.clone()])), Some(false));
        assert_eq!(is_complete(Expr::Any(vec![tag, other])), None);
    }
}
