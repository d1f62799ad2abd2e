//! What a filter says, once it is checked.

use serde_json::Value;

/// A condition on entries.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Expr {
    /// Every one holds; holds if there is none.
    All(Vec<Expr>),
    /// At least one holds; doesn't hold if there is none.
    Any(Vec<Expr>),
    /// It doesn't hold.
    Not(Box<Expr>),
    /// One field, one operator.
    Test(Test),
}

/// One field, one operator, operands of the types that the two allow.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Test {
    /// The metadata has this scalar at the path.
    MetadataIs(Path, Value),
    /// The metadata has one of these scalars at the path.
    MetadataIn(Path, Vec<Value>),
    /// The metadata has an array at the path that contains one of these scalars.
    MetadataAny(Path, Vec<Value>),
    /// The metadata has an array at the path that contains all of these scalars.
    MetadataAll(Path, Vec<Value>),
    /// The metadata has anything at the path, also a JSON null.
    MetadataExists(Path),
    /// The metadata has a number at the path that compares so with a decimal literal.
    MetadataNumber(Path, Comparison, String),
    /// The metadata has text at the path that compares so, byte by byte.
    MetadataText(Path, Comparison, String),
    /// The metadata has text at the path that begins so.
    MetadataPrefix(Path, String),
    /// The entry has one of these tags, which are in their order.
    TagsAny(Vec<String>),
    /// The entry has all of these tags.
    TagsAll(Vec<String>),
    /// The entry has a tag.
    TagsExist,
    /// The entry has a tag that begins so.
    TagsPrefix(String),
    /// The key is one of these, which are in their order.
    KeyIn(Vec<String>),
    /// The key compares so, byte by byte.
    Key(Comparison, String),
    /// The key begins so.
    KeyPrefix(String),
    /// The time compares so with microseconds since 1970.
    Time(TimeField, Comparison, i64),
    /// The time is one of these, which are in their order.
    TimeIn(TimeField, Vec<i64>),
}

impl Test {
    /// Whether one of the indexes on metadata and tags answers it.
    pub fn is_indexed(&self) -> bool {
        match self {
            Self::MetadataIs(..)
            | Self::MetadataIn(..)
            | Self::MetadataAny(..)
            | Self::MetadataAll(..)
            | Self::TagsAny(_)
            | Self::TagsAll(_) => true,
            Self::MetadataExists(_)
            | Self::MetadataNumber(..)
            | Self::MetadataText(..)
            | Self::MetadataPrefix(..)
            | Self::TagsExist
            | Self::TagsPrefix(_)
            | Self::KeyIn(_)
            | Self::Key(..)
            | Self::KeyPrefix(_)
            | Self::Time(..)
            | Self::TimeIn(..) => false,
        }
    }
}

/// Names of nested members, outermost first; never empty.
pub type Path = Vec<String>;

/// How two values compare.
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

/// Times of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TimeField {
    /// When it was first written.
    Created,
    /// When it was last changed.
    Updated,
}
