//! Detects filters that state no condition, by constant folding. Deletes and updates reject them.

use super::{Bound, Comparison, Expr, Predicate};

/// Returns true if the filter restricts nothing, whatever the entries contain.
///
/// An empty prefix, substring or lower bound counts as no condition: it usually results from an
/// unset variable in the client. Logical tautologies such as "a or not a" are not detected.
pub fn is_vacuous(expr: &Expr) -> bool {
    constant_value(expr) == Some(true)
}

/// Returns the value of an expression that does not depend on the entry, and `None` otherwise.
fn constant_value(expr: &Expr) -> Option<bool> {
    match expr {
        Expr::All(parts) => fold(parts, false),
        Expr::Any(parts) => fold(parts, true),
        Expr::Not(part) => constant_value(part).map(|value| !value),
        Expr::Predicate(predicate) => constant_predicate_value(predicate),
    }
}

/// Folds a conjunction (`absorbing` is false) or a disjunction (`absorbing` is true).
fn fold(parts: &[Expr], absorbing: bool) -> Option<bool> {
    let mut result = Some(!absorbing);
    for part in parts {
        match constant_value(part) {
            Some(value) if value == absorbing => return Some(absorbing),
            Some(_) => {}
            None => result = None,
        }
    }

    result
}

fn constant_predicate_value(predicate: &Predicate) -> Option<bool> {
    match predicate {
        Predicate::KeyPrefix(text)
        | Predicate::TagsPrefix(text)
        | Predicate::MetadataPrefix(_, text)
        | Predicate::KeyContains(text)
        | Predicate::ValuePrefix(text)
        | Predicate::ValueContains(text)
        | Predicate::TagsContains(text)
        | Predicate::MetadataContains(_, text) => text.is_empty().then_some(true),
        // Keys are never empty.
        Predicate::Key(comparison, text) => {
            text.is_empty().then_some(matches!(comparison, Comparison::Greater | Comparison::GreaterOrEqual))
        }
        Predicate::KeyIn(keys) => keys.iter().all(String::is_empty).then_some(false),
        Predicate::MetadataRange(_, bounds) => bounds.iter().all(is_empty_lower_bound).then_some(true),
        Predicate::TimeIn(_, times) => times.is_empty().then_some(false),
        Predicate::MetadataEq(..)
        | Predicate::MetadataIn(..)
        | Predicate::MetadataAny(..)
        | Predicate::MetadataAll(..)
        | Predicate::MetadataExists(_)
        | Predicate::TagsAny(_)
        | Predicate::TagsAll(_)
        | Predicate::TagsExist
        | Predicate::ValueExists
        | Predicate::ValueIn(_)
        | Predicate::Time(..) => None,
    }
}

fn is_empty_lower_bound(bound: &(Comparison, Bound)) -> bool {
    matches!(bound, (Comparison::Greater | Comparison::GreaterOrEqual, Bound::Text(text)) if text.is_empty())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::filter::check;
    use serde_json::{Value, json};

    fn vacuous(filter: &Value) -> bool {
        is_vacuous(&check(&serde_json::from_value(filter.clone()).unwrap(), "").unwrap())
    }

    #[test]
    fn vacuous_alternative_makes_disjunction_vacuous() {
        let condition = json!({"field": "key", "eq": "a"});
        assert!(vacuous(&json!({"should": [condition, {"filter": {}}]})));
        assert!(!vacuous(&json!({"must": [condition, {"filter": {}}]})));
    }

    #[test]
    fn empty_substring_is_vacuous() {
        for field in ["key", "tags", "metadata.a[].b"] {
            assert!(vacuous(&json!({"must": [{"field": field, "contains": ""}]})), "{field}");
            assert!(!vacuous(&json!({"must": [{"field": field, "contains": "a"}]})), "{field}");
        }
    }

    #[test]
    fn negation_turns_an_unsatisfiable_filter_into_a_vacuous_one() {
        let condition = json!({"field": "key", "eq": "a"});
        for unsatisfiable in [
            json!({"should": []}),
            json!({"must": [condition, {"field": "tags", "any": []}]}),
            json!({"must": [{"field": "key", "exists": false}]}),
            json!({"must": [{"field": "key", "range": {"lte": ""}}]}),
            json!({"must": [{"field": "key", "eq": ""}]}),
        ] {
            assert!(!vacuous(&unsatisfiable), "{unsatisfiable}");
            assert!(vacuous(&json!({"must_not": [{"filter": unsatisfiable}]})), "{unsatisfiable}");
        }
    }
}
