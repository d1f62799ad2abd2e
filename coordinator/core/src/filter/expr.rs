//! The typed expression tree of a validated filter.

use super::MetadataPath;
use serde_json::Value;

/// A longer list is looked up in a hash table, because the time to start a GIN scan grows with the square
/// of the number of values.
const MAX_INDEXED_LIST_VALUES: usize = 1_000;

/// A Boolean condition on entries.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Expr {
    /// A conjunction. True if empty.
    All(Vec<Expr>),
    /// A disjunction. False if empty.
    Any(Vec<Expr>),
    Not(Box<Expr>),
    Predicate(Predicate),
}

/// One operator applied to one field, with operands of the matching types.
///
/// A metadata path with `[]` leads to several values, of which one must match. The *scalars at a
/// path* are these values, with each array replaced by its elements.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Predicate {
    /// A scalar at the path equals the operand.
    MetadataEq(MetadataPath, Value),
    /// A scalar at the path equals one of the operands.
    MetadataIn(MetadataPath, Vec<Value>),
    /// The metadata value at the path is an array that contains at least one of the scalars.
    MetadataAny(MetadataPath, Vec<Value>),
    /// The metadata value at the path is an array that contains all of the scalars.
    MetadataAll(MetadataPath, Vec<Value>),
    /// The metadata has a value at the path. A JSON null counts as a value.
    MetadataExists(MetadataPath),
    /// One scalar at the path satisfies all of the comparisons. The list is not empty.
    MetadataRange(MetadataPath, Vec<(Comparison, Bound)>),
    /// A scalar at the path is a string with this prefix.
    MetadataPrefix(MetadataPath, String),
    /// A scalar at the path is a string with this substring.
    MetadataContains(MetadataPath, String),
    /// The entry has at least one of these tags. The list is sorted.
    TagsAny(Vec<String>),
    /// The entry has all of these tags.
    TagsAll(Vec<String>),
    /// The entry has at least one tag.
    TagsExist,
    /// The entry has a tag with this prefix.
    TagsPrefix(String),
    /// The entry has a tag with this substring.
    TagsContains(String),
    /// The key is in this sorted list.
    KeyIn(Vec<String>),
    /// The key satisfies the bytewise comparison.
    Key(Comparison, String),
    /// The key has this prefix.
    KeyPrefix(String),
    /// The key has this substring.
    KeyContains(String),
    /// The value is not null.
    ValueExists,
    /// The value is in this sorted list.
    ValueIn(Vec<String>),
    /// The value has this prefix.
    ValuePrefix(String),
    /// The value has this substring.
    ValueContains(String),
    /// The timestamp satisfies the comparison with a value in microseconds since the Unix epoch.
    Time(TimeField, Comparison, i64),
    /// The timestamp is in this sorted list of microseconds since the Unix epoch.
    TimeIn(TimeField, Vec<i64>),
}

impl Predicate {
    /// Returns true if the GIN index on metadata or on tags supports this predicate.
    pub fn is_indexed(&self) -> bool {
        match self {
            Self::MetadataEq(..) => true,
            Self::MetadataIn(_, values) | Self::MetadataAny(_, values) | Self::MetadataAll(_, values) => {
                values.len() <= MAX_INDEXED_LIST_VALUES
            }
            Self::TagsAny(tags) | Self::TagsAll(tags) => tags.len() <= MAX_INDEXED_LIST_VALUES,
            Self::MetadataExists(_)
            | Self::MetadataRange(..)
            | Self::MetadataContains(..)
            | Self::MetadataPrefix(..)
            | Self::TagsExist
            | Self::TagsPrefix(_)
            | Self::TagsContains(_)
            | Self::KeyIn(_)
            | Self::Key(..)
            | Self::KeyPrefix(_)
            | Self::KeyContains(_)
            | Self::ValueExists
            | Self::ValueIn(_)
            | Self::ValuePrefix(_)
            | Self::ValueContains(_)
            | Self::Time(..)
            | Self::TimeIn(..) => false,
        }
    }
}

/// A bound of a range on metadata. Values of another JSON type never satisfy it.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Bound {
    /// A decimal literal.
    Number(String),
    /// A string that is compared bytewise.
    Text(String),
    /// An RFC 3339 timestamp. Other timestamps are compared with `nanos`, which counts from the Unix
    /// epoch. All remaining strings are compared bytewise with `text`.
    Timestamp { text: String, nanos: i128 },
}

/// A comparison operator, with the entry's value on the left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Comparison {
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
}

/// One of an entry's timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TimeField {
    /// The time of the first write.
    Created,
    /// The time of the latest change.
    Updated,
}
