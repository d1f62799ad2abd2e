//! Filters: conditions on metadata, tags, key and times, as a client writes them.

use crate::{json, limits};
use serde::de::{Deserializer, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;

crate::object::only_objects!(Filter, Clause, Range);

/// Most filters inside a filter: enough for the most conditions, each as deep as one may be.
pub const NESTED_FILTERS: usize = limits::FILTER_CONDITIONS * (limits::FILTER_DEPTH - 1);

/// Matches all of `must`, at least one of `should` (if present) and none of `must_not`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Filter {
    /// Every one holds.
    #[serde(default, deserialize_with = "clauses", skip_serializing_if = "Vec::is_empty")]
    pub must: Vec<Clause>,
    /// At least one holds. An empty list matches nothing.
    #[serde(default, deserialize_with = "alternatives", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub should: Option<Vec<Clause>>,
    /// None holds.
    #[serde(default, deserialize_with = "clauses", skip_serializing_if = "Vec::is_empty")]
    pub must_not: Vec<Clause>,
}

/// A condition, or a filter inside the filter (`{"filter": {…}}`). A condition names a field and exactly one operator.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Clause {
    /// A filter of its own, in place of field and operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(no_recursion))]
    pub filter: Option<Box<Filter>>,
    /// `metadata.<path>`, `tags`, `key`, `created_at` or `updated_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// Equal to a scalar.
    #[serde(default, deserialize_with = "json::given", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub eq: Option<Value>,
    /// Not equal to a scalar, or absent.
    #[serde(default, deserialize_with = "json::given", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub ne: Option<Value>,
    /// Equal to one of the scalars.
    #[serde(default, rename = "in", deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub one_of: Option<Vec<Value>>,
    /// Equal to none of the scalars, or absent.
    #[serde(default, deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub not_in: Option<Vec<Value>>,
    /// Between bounds: numbers for metadata, RFC 3339 times for times, text for key and for text in metadata.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<Range>,
    /// Present (true) or absent (false).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// Has at least one of these: of `tags`, or of an array in the metadata.
    #[serde(default, deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub any: Option<Vec<Value>>,
    /// Has all of these: of `tags`, or of an array in the metadata.
    #[serde(default, deserialize_with = "json::list", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Value>>))]
    pub all: Option<Vec<Value>>,
    /// Text that begins with this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
}

/// Bounds; at least one.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Range {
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

fn clauses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Clause>, D::Error> {
    limited(deserializer, limits::FILTER_CONDITIONS + NESTED_FILTERS, clauses_in)
}

/// Rejects `null`, so that only an absent `should` places no restriction.
fn alternatives<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Clause>>, D::Error> {
    clauses(deserializer).map(Some)
}

/// How many clauses one is, with those inside it.
fn clauses_in(clause: &Clause) -> usize {
    let Some(Filter { must, should, must_not }) = clause.filter.as_deref() else { return 1 };
    1 + must.iter().chain(should.iter().flatten()).chain(must_not).map(clauses_in).sum::<usize>()
}

/// Reads a list of which `limit` elements are allowed, and gives up at four times as many: a few bytes of text may take hundreds in memory.
/// A list that is a little too long is left to those who check it. `count` tells how many elements one is.
pub(crate) fn limited<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
    limit: usize,
    count: fn(&T) -> usize,
) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_seq(Limited { limit, count })
}

struct Limited<T> {
    limit: usize,
    count: fn(&T) -> usize,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Limited<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let (mut list, mut so_far) = (Vec::new(), 0);
        while let Some(element) = elements.next_element::<T>()? {
            so_far += (self.count)(&element);
            if so_far > 4 * self.limit {
                return Err(A::Error::custom(format!("far more than the {} that are allowed", self.limit)));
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
    fn a_list_far_beyond_its_limit_is_not_read() {
        let many = |clause: &str, count: usize| vec![clause; count].join(",");
        let is_read = |clauses: &str| serde_json::from_str::<Filter>(&format!("{{\"must\":[{clauses}]}}")).is_ok();
        assert!(is_read(&many("{}", 1_280)));
        assert!(!is_read(&many("{}", 1_281)));
        let nested = format!("{{\"filter\":{{\"should\":[{}]}}}}", many("{}", 127));
        assert!(is_read(&many(&nested, 10)));
        assert!(!is_read(&many(&nested, 11)), "those inside count too");
    }
}
