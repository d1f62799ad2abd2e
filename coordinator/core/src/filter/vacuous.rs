//! Detects filters that state no condition, by constant folding. A delete rejects these filters.

use super::{Comparison, Expr, Test};

/// Returns true if the filter restricts nothing, whatever the entries contain.
///
/// An empty prefix or an empty lower bound counts as no condition: it is the result of an unset
/// variable in the client. Logical tautologies such as "a or not a" are not detected.
pub fn is_vacuous(expr: &Expr) -> bool {
    constant_value(expr) == Some(true)
}

/// Returns the value of an expression that does not depend on the entry, and `None` otherwise.
fn constant_value(expr: &Expr) -> Option<bool> {
    match expr {
        Expr::All(parts) => fold(parts, false),
        Expr::Any(parts) => fold(parts, true),
        Expr::Not(part) => constant_value(part).map(|value| !value),
        Expr::Test(test) => constant_test_value(test),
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

fn constant_test_value(test: &Test) -> Option<bool> {
    match test {
        Test::KeyPrefix(text) | Test::TagsPrefix(text) | Test::MetadataPrefix(_, text) => {
            text.is_empty().then_some(true)
        }
        // Keys are never empty.
        Test::Key(comparison, text) => {
            text.is_empty().then_some(matches!(comparison, Comparison::Greater | Comparison::GreaterOrEqual))
        }
        Test::KeyIn(keys) => keys.iter().all(String::is_empty).then_some(false),
        Test::MetadataText(_, Comparison::Greater | Comparison::GreaterOrEqual, text) => {
            text.is_empty().then_some(true)
        }
        Test::TimeIn(_, times) => times.is_empty().then_some(false),
        Test::MetadataIs(..)
        | Test::MetadataIn(..)
        | Test::MetadataAny(..)
        | Test::MetadataAll(..)
        | Test::MetadataExists(_)
        | Test::MetadataNumber(..)
        | Test::MetadataText(..)
        | Test::TagsAny(_)
        | Test::TagsAll(_)
        | Test::TagsExist
        | Test::Time(..) => None,
    }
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
    fn a_vacuous_alternative_makes_the_whole_list_vacuous() {
        let condition = json!({"field": "key", "eq": "a"});
        assert!(vacuous(&json!({"should": [condition, {"filter": {}}]})));
        assert!(!vacuous(&json!({"must": [condition, {"filter": {}}]})));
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
