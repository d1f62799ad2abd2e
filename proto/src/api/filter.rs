//! The JSON syntax of filters: conditions on an entry's metadata, tags, key, value and timestamps.

use crate::types::{json, limits};
use serde::de::{Deserializer, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;

crate::types::object::only_objects!(Filter, FilterClause, FilterRange);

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
