//! The JSON syntax of filters: conditions on an entry's metadata, tags, key, value and timestamps.

use crate::types::json::PlainJson;
use crate::types::{json, limits};
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use std::fmt;

crate::types::object::only_objects!(FilterClause, FilterRange);

/// The members of a [`Filter`].
const FILTER_LISTS: [&str; 3] = ["must", "should", "must_not"];
/// The fields that a condition names without `metadata.`.
const ENTRY_FIELDS: [&str; 5] = ["tags", "key", "value", "created_at", "updated_at"];
/// An error message has no room for a longer filter.
const MAX_SUGGESTED_FILTER_BYTES: usize = 300;
const EXAMPLE_FILTER: &str = r#"{"must":[{"field":"metadata.year","range":{"gte":2020}}]}"#;

/// Maximum number of nested filters. This is enough to nest every allowed condition to the maximum
/// depth.
pub const MAX_NESTED_FILTERS: usize = limits::MAX_FILTER_CONDITIONS * (limits::MAX_FILTER_DEPTH - 1);

/// A filter matches an entry that satisfies all of `must`, at least one of `should` (if present)
/// and none of `must_not`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Filter {
    /// Clauses that must all match.
    #[serde(default, deserialize_with = "clause_list", skip_serializing_if = "Vec::is_empty")]
    pub must: Vec<FilterClause>,
    /// Clauses of which at least one must match. An empty list matches nothing.
    #[serde(default, deserialize_with = "should_list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub should: Option<Vec<FilterClause>>,
    /// Clauses that must not match.
    #[serde(default, deserialize_with = "clause_list", skip_serializing_if = "Vec::is_empty")]
    pub must_not: Vec<FilterClause>,
}

/// A condition, or a nested filter (`{"filter": {…}}`). A condition consists of `field` and exactly
/// one operator. A condition on an array matches if an element matches. `ne` and `not_in` match if
/// no element is equal.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct FilterClause {
    /// A nested filter. Cannot be combined with `field` or an operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(no_recursion))]
    pub filter: Option<Box<Filter>>,
    /// The field to test: `metadata.<path>`, `tags`, `key`, `value`, `created_at` or `updated_at`.
    /// In a path, a name in double quotes is one segment, and `[]` is any element of an array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// Matches if the field equals this scalar.
    #[serde(default, deserialize_with = "json::present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub eq: Option<Value>,
    /// Matches if the field differs from this scalar or is absent.
    #[serde(default, deserialize_with = "json::present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub ne: Option<Value>,
    /// Matches if the field equals one of these scalars.
    #[serde(default, rename = "in", deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub one_of: Option<Vec<Value>>,
    /// Matches if the field equals none of these scalars or is absent.
    #[serde(default, deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub not_in: Option<Vec<Value>>,
    /// Matches if the field is within these bounds: numbers or strings for metadata, strings for
    /// `key`, and RFC 3339 timestamps for `created_at` and `updated_at`. RFC 3339 timestamps in
    /// metadata are compared as instants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<FilterRange>,
    /// Matches if the field is present (true) or absent (false).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// Matches if `tags`, or an array in the metadata, contains at least one of these values.
    #[serde(default, deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub any: Option<Vec<Value>>,
    /// Matches if `tags`, or an array in the metadata, contains all of these values.
    #[serde(default, deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub all: Option<Vec<Value>>,
    /// Matches if the field is a string that starts with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Matches if the field is a string that has this substring. Case-sensitive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contains: Option<String>,
}

/// The bounds of a `range` condition. At least one bound is required.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct FilterRange {
    /// Greater than.
    #[serde(default, deserialize_with = "json::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub gt: Option<Value>,
    /// Greater than or equal to.
    #[serde(default, deserialize_with = "json::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub gte: Option<Value>,
    /// Less than.
    #[serde(default, deserialize_with = "json::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub lt: Option<Value>,
    /// Less than or equal to.
    #[serde(default, deserialize_with = "json::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub lte: Option<Value>,
}

impl Serialize for Filter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Filter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FilterVisitor)
    }
}

struct FilterVisitor;

impl<'de> Visitor<'de> for FilterVisitor {
    type Value = Filter;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Filter, A::Error> {
        // This calls the derived inherent function, which takes precedence over the trait's.
        Filter::deserialize(MapAccessDeserializer::new(FilterMembers { members, has_list: false }))
    }
}

/// Passes on a filter's members. Rejects the shorthand `{"source": "a.md"}` of other stores with an
/// error that shows the equivalent filter.
struct FilterMembers<A> {
    members: A,
    has_list: bool,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for FilterMembers<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        let Some(name) = self.members.next_key::<String>()? else { return Ok(None) };
        if FILTER_LISTS.contains(&name.as_str()) {
            self.has_list = true;
            return seed.deserialize(StrDeserializer::<A::Error>::new(&name)).map(Some);
        }

        // A suggestion must have every condition, or it would select more entries than intended.
        let PlainJson(value) = self.members.next_value::<PlainJson<Value>>()?;
        let mut pairs = vec![(name.clone(), value)];
        while pairs.len() <= limits::MAX_FILTER_CONDITIONS
            && let Some((name, PlainJson(value))) = self.members.next_entry::<String, PlainJson<Value>>()?
        {
            pairs.push((name, value));
        }

        let advice = match equivalent_filter(&pairs).filter(|_| !self.has_list) {
            Some(filter) => format!("write the filter as {filter}"),
            None => format!("a filter has lists of conditions, such as {EXAMPLE_FILTER}"),
        };
        Err(A::Error::custom(format!("unknown field `{name}`, expected `must`, `should` or `must_not`; {advice}")))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.members.next_value_seed(seed)
    }
}

/// Returns the JSON of the filter that requires each named field to have its value, or one of its values.
/// Returns `None` if the pairs may mean something else.
fn equivalent_filter(pairs: &[(String, Value)]) -> Option<String> {
    let is_scalar = |value: &Value| !value.is_array() && !value.is_object();

    let mut conditions = Vec::new();
    for (name, value) in pairs {
        // `field` belongs to a condition that lacks its list, and a namespace is not a field.
        let is_reserved = matches!(name.as_str(), "field" | "namespace") || FILTER_LISTS.contains(&name.as_str());
        let operands = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        if is_reserved || !operands.iter().all(is_scalar) {
            return None;
        }

        let is_field = ENTRY_FIELDS.contains(&name.as_str()) || name.starts_with("metadata.");
        let field = Value::from(if is_field { name.clone() } else { format!("metadata.{name}") });
        let operator = if value.is_array() { "in" } else { "eq" };
        conditions.push(format!(r#"{{"field":{field},"{operator}":{value}}}"#));
    }

    let filter = format!(r#"{{"must":[{}]}}"#, conditions.join(","));
    (filter.len() <= MAX_SUGGESTED_FILTER_BYTES).then_some(filter)
}

fn clause_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<FilterClause>, D::Error> {
    deserialize_bounded(deserializer, limits::MAX_FILTER_CONDITIONS + MAX_NESTED_FILTERS, count_clauses)
}

/// Rejects `null`, so that only an absent `should` places no restriction.
fn should_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<FilterClause>>, D::Error> {
    clause_list(deserializer).map(Some)
}

/// Counts a clause and all clauses nested in it.
fn count_clauses(clause: &FilterClause) -> usize {
    let Some(Filter { must, should, must_not }) = clause.filter.as_deref() else { return 1 };

    let nested = must.iter().chain(should.iter().flatten()).chain(must_not);
    1 + nested.map(count_clauses).sum::<usize>()
}

/// Deserializes a list, aborting once it exceeds 4 times `limit`. `weight` returns how many items
/// an element counts as.
///
/// This bounds memory use, because a few bytes of JSON can expand to hundreds in memory. A list
/// that only slightly exceeds the limit is left for request validation to reject.
pub(crate) fn deserialize_bounded<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
    limit: usize,
    weight: fn(&T) -> usize,
) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_seq(BoundedSeqVisitor { limit, weight })
}

struct BoundedSeqVisitor<T> {
    limit: usize,
    weight: fn(&T) -> usize,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedSeqVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        let mut total_weight = 0;

        while let Some(element) = elements.next_element::<T>()? {
            total_weight += (self.weight)(&element);
            if total_weight > 4 * self.limit {
                return Err(A::Error::custom(format!("the list far exceeds the limit of {} items", self.limit)));
            }
            list.push(element);
        }

        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorthand_is_rejected_with_the_equivalent_filter() {
        let message = |text: &str| serde_json::from_str::<Filter>(text).expect_err(text).to_string();

        let expected = r#"{"must":[{"field":"metadata.source","eq":"a.md"},{"field":"tags","in":["x","y"]}]}"#;
        assert!(message(r#"{"source":"a.md","tags":["x","y"]}"#).contains(expected));
        assert!(serde_json::from_str::<Filter>(expected).is_ok());

        for other in [r#"{"year":{"$gte":1}}"#, r#"{"eq":1,"field":"key"}"#, r#"{"must":[],"a":1}"#, r#"{"mst":[{}]}"#]
        {
            assert!(message(other).contains(EXAMPLE_FILTER), "{other}");
        }
    }

    #[test]
    fn parsing_stops_when_list_far_exceeds_limit() {
        let repeated = |clause: &str, count: usize| vec![clause; count].join(",");
        let parses = |clauses: &str| serde_json::from_str::<Filter>(&format!("{{\"must\":[{clauses}]}}")).is_ok();
        // Parsing stops above 4 × (64 conditions + 256 nested filters) = 1,280 clauses.
        assert!(parses(&repeated("{}", 1_280)));
        assert!(!parses(&repeated("{}", 1_281)));
        let nested = format!("{{\"filter\":{{\"should\":[{}]}}}}", repeated("{}", 127));
        assert!(parses(&repeated(&nested, 10)));
        assert!(!parses(&repeated(&nested, 11)), "nested clauses count towards the limit");
    }
}
