//! Translates a filter into a condition on the agents' attribute indexes.
//!
//! The condition passes every row that matches the filter. It is exact except for some ranges, such as
//! those with a long bound, so PostgreSQL still applies the full filter. The complement of a superset is
//! not a superset, so a negation takes a condition that passes only rows that surely match.

use crate::filter::{Bound, Comparison, Expr, PathSegment, Predicate, TimeField};
use atoll_proto::internal::index::Condition;
use atoll_proto::internal::index::attribute::{
    Approximation, Field, TermRange, ValueType, encode_instant, encode_number,
};
use serde_json::Value;
use std::collections::BTreeSet;

const STRING_TYPES: [ValueType; 2] = [ValueType::Text, ValueType::TimestampText];
const NEVER: Condition = Condition::Any(Vec::new());

/// Returns a condition that passes every row that matches `filter`, and nearly no other.
pub fn prefilter(filter: &Expr) -> Condition {
    Condition::Any(vec![is_present(Field::UNINDEXED), translate(filter, Approximation::Superset)])
}

fn translate(filter: &Expr, side: Approximation) -> Condition {
    let translate_all = |parts: &[Expr]| parts.iter().map(|part| translate(part, side)).collect();

    match filter {
        Expr::All(parts) => Condition::All(translate_all(parts)),
        Expr::Any(parts) => Condition::Any(translate_all(parts)),
        Expr::Not(part) => Condition::Not(Box::new(translate(part, side.opposite()))),
        Expr::Predicate(predicate) => translate_predicate(predicate, side),
    }
}

fn translate_predicate(predicate: &Predicate, side: Approximation) -> Condition {
    let strings = |field: Field, texts: &[String]| terms(texts.iter().map(|text| field.string_term(text)));
    let elements = |path: &[PathSegment]| Field::of_path(path).elements();

    match predicate {
        Predicate::MetadataEq(path, value) => equals(&scalar_fields(path), std::slice::from_ref(value)),
        Predicate::MetadataIn(path, values) => equals(&scalar_fields(path), values),
        Predicate::MetadataAny(path, values) => equals(&[elements(path)], values),
        Predicate::MetadataAll(path, values) => {
            let distinct: BTreeSet<Vec<u8>> = values.iter().map(|value| scalar_term(elements(path), value)).collect();
            Condition::All(distinct.into_iter().map(|term| Condition::Terms(vec![term])).collect())
        }
        Predicate::MetadataExists(path) => is_present(Field::of_path(path)),
        Predicate::MetadataRange(path, bounds) => any_scalar(path, |field| metadata_range(field, bounds, side)),
        Predicate::MetadataPrefix(path, text) => any_scalar(path, |field| has_prefix(field, text)),
        Predicate::MetadataContains(path, text) => any_scalar(path, |field| has_substring(field, text)),

        Predicate::TagsAny(tags) => strings(Field::TAGS, tags),
        Predicate::TagsAll(tags) => Condition::All(tags.chunks(1).map(|tag| strings(Field::TAGS, tag)).collect()),
        Predicate::TagsExist => is_present(Field::TAGS),
        Predicate::TagsPrefix(text) => has_prefix(Field::TAGS, text),
        Predicate::TagsContains(text) => has_substring(Field::TAGS, text),

        Predicate::KeyIn(keys) => strings(Field::KEY, keys),
        Predicate::Key(comparison, text) => {
            any_string(|string_type| range(Field::KEY, string_type, &[(*comparison, text.clone().into())], side))
        }
        Predicate::KeyPrefix(text) => has_prefix(Field::KEY, text),
        Predicate::KeyContains(text) => has_substring(Field::KEY, text),

        Predicate::ValueExists => is_present(Field::VALUE),
        Predicate::ValueIn(values) => strings(Field::VALUE, values),
        Predicate::ValuePrefix(text) => has_prefix(Field::VALUE, text),
        Predicate::ValueContains(text) => Condition::StoredSubstring(Field::VALUE, text.clone()),

        Predicate::Time(field, comparison, micros) => {
            range(time_field(*field), ValueType::UnixTime, &[(*comparison, encode_micros(*micros))], side)
        }
        Predicate::TimeIn(field, times) => {
            terms(times.iter().map(|micros| time_field(*field).term(ValueType::UnixTime, &encode_micros(*micros))))
        }
    }
}

/// Returns the fields of the value at a path, and of its elements if it is an array.
fn scalar_fields(path: &[PathSegment]) -> [Field; 2] {
    let field = Field::of_path(path);

    [field, field.elements()]
}

fn any_scalar(path: &[PathSegment], condition: impl Fn(Field) -> Condition) -> Condition {
    Condition::Any(scalar_fields(path).map(condition).into())
}

fn any_string(condition: impl Fn(ValueType) -> Condition) -> Condition {
    Condition::Any(STRING_TYPES.map(condition).into())
}

fn terms(terms: impl Iterator<Item = Vec<u8>>) -> Condition {
    let mut sorted: Vec<Vec<u8>> = terms.collect();
    sorted.sort_unstable();
    sorted.dedup();

    Condition::Terms(sorted)
}

fn is_present(field: Field) -> Condition {
    Condition::Terms(vec![field.term(ValueType::Present, &[])])
}

fn equals(fields: &[Field], scalars: &[Value]) -> Condition {
    terms(fields.iter().flat_map(|field| scalars.iter().map(|scalar| scalar_term(*field, scalar))))
}

fn scalar_term(field: Field, scalar: &Value) -> Vec<u8> {
    match scalar {
        Value::String(text) => field.string_term(text),
        Value::Number(number) => field.term(ValueType::Number, &encode_number(&number.to_string())),
        // A validated filter has no arrays or objects.
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => {
            field.term(ValueType::Literal, scalar.to_string().as_bytes())
        }
    }
}

fn has_prefix(field: Field, prefix: &str) -> Condition {
    let in_terms = any_string(|string_type| Condition::Range(field.values_with_prefix(string_type, prefix.as_bytes())));

    if field.is_abbreviated(prefix.as_bytes()) {
        Condition::All(vec![in_terms, Condition::StoredPrefix(field, prefix.to_owned())])
    } else {
        in_terms
    }
}

fn has_substring(field: Field, text: &str) -> Condition {
    let in_terms = any_string(|string_type| Condition::Substring(field.all_values(string_type), text.to_owned()));

    // The term spares reading the stored strings of most rows.
    let is_abbreviated = Condition::Terms(vec![field.term(ValueType::Abbreviated, &[])]);
    let in_stored = Condition::All(vec![is_abbreviated, Condition::StoredSubstring(field, text.to_owned())]);

    Condition::Any(vec![in_terms, in_stored])
}

/// Returns the condition that one scalar satisfies all `bounds`. A timestamp is compared with a
/// timestamp as an instant, and with any other string as text.
fn metadata_range(field: Field, bounds: &[(Comparison, Bound)], side: Approximation) -> Condition {
    let mut numbers = Vec::new();
    let mut all_texts = Vec::new();
    let mut plain_texts = Vec::new();
    let mut instants = Vec::new();
    for (comparison, bound) in bounds {
        match bound {
            Bound::Number(literal) => numbers.push((*comparison, encode_number(literal))),
            Bound::Text(text) => {
                all_texts.push((*comparison, text.clone().into_bytes()));
                plain_texts.push((*comparison, text.clone().into_bytes()));
            }
            Bound::Timestamp { text, nanos } => {
                all_texts.push((*comparison, text.clone().into_bytes()));
                instants.push((*comparison, encode_instant(*nanos).to_vec()));
            }
        }
    }

    if !numbers.is_empty() {
        return if all_texts.is_empty() { range(field, ValueType::Number, &numbers, side) } else { NEVER };
    }

    let by_text = range(field, ValueType::TimestampText, &plain_texts, side);
    let by_instant = range(field, ValueType::UnixTime, &instants, side);
    let timestamps = match (plain_texts.is_empty(), instants.is_empty(), side) {
        (true, _, _) => by_instant,
        (false, true, _) => by_text,
        // In an array, two different timestamps could each satisfy one kind of bound.
        (false, false, Approximation::Superset) => Condition::All(vec![by_text, by_instant]),
        (false, false, Approximation::Subset) => NEVER,
    };
    Condition::Any(vec![range(field, ValueType::Text, &all_texts, side), timestamps])
}

/// Returns the condition that one value of a type satisfies all comparisons with encoded values.
fn range(field: Field, value_type: ValueType, bounds: &[(Comparison, Vec<u8>)], side: Approximation) -> Condition {
    let mut range = field.all_values(value_type);

    for (comparison, value) in bounds {
        // `equal` has the terms that equal the bound, or that may.
        let is_abbreviated = field.is_abbreviated(value);
        let equal = if is_abbreviated {
            field.values_with_prefix(value_type, value)
        } else {
            let term = field.term(value_type, value);
            TermRange { end: [&term[..], &[0]].concat(), start: term }
        };

        let is_inclusive = matches!(comparison, Comparison::GreaterOrEqual | Comparison::LessOrEqual);
        let includes_equal = if is_abbreviated { side == Approximation::Superset } else { is_inclusive };
        match comparison {
            Comparison::Greater | Comparison::GreaterOrEqual => {
                range.start = range.start.max(if includes_equal { equal.start } else { equal.end });
            }
            Comparison::Less | Comparison::LessOrEqual => {
                range.end = range.end.min(if includes_equal { equal.end } else { equal.start });
            }
        }
    }

    Condition::Range(range)
}

fn time_field(field: TimeField) -> Field {
    match field {
        TimeField::Created => Field::CREATED_AT,
        TimeField::Updated => Field::UPDATED_AT,
    }
}

fn encode_micros(micros: i64) -> Vec<u8> {
    encode_instant(i128::from(micros) * 1_000).to_vec()
}

#[cfg(test)]
#[path = "prefilter_tests.rs"]
mod tests;
