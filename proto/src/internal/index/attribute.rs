//! The terms of the attribute index, and conditions on them.
//!
//! A *term* is one value of one field of a row: the field's hash, the value's type, and the value in
//! an encoding whose byte order is the order of the values. An equality is therefore one term, and a
//! range or a prefix is a contiguous run of terms.
//!
//! A long value is *abbreviated* to its first bytes and its hash. Its term still decides equality,
//! and comparisons with bounds that are not long themselves. The field `value` has no hash, so that
//! agents need to read only its start.

use crate::types::instant::parse_instant;
use crate::types::metadata_path::PathSegment;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

/// The bytes of a term that precede the value.
const HEADER_BYTES: usize = size_of::<u64>() + 1;
/// A longer value is abbreviated.
const MAX_VALUE_BYTES: usize = 160;
/// Like `MAX_VALUE_BYTES`, for the field `value`, which is nearly always long.
pub const MAX_ENTRY_VALUE_BYTES: usize = 32;
/// Greater than the first byte of any encoded value, and than any byte of UTF-8.
const AFTER_ALL: u8 = 0xff;

/// A field of a row, identified by a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Field(u64);

/// The type of a term's value. Values of different types are never equal, and have no order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueType {
    /// The field exists. The value is empty.
    Present,
    /// The JSON text `null`, `true` or `false`.
    Literal,
    /// The result of [`encode_number`].
    Number,
    /// A string that is not an RFC 3339 timestamp.
    Text,
    /// A string that is an RFC 3339 timestamp.
    TimestampText,
    /// The result of [`encode_instant`].
    UnixTime,
}

/// A condition on the set of a row's terms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// All conditions hold. True if empty.
    All(Vec<Condition>),
    /// At least one condition holds. False if empty.
    Any(Vec<Condition>),
    /// The condition does not hold.
    Not(Box<Condition>),
    /// The row has one of these terms, which are sorted.
    Terms(Vec<Vec<u8>>),
    /// The row has a term in the range.
    Range(TermRange),
    /// The row has a term in the range that passes the test.
    Substring(TermRange, SubstringTest),
}

/// The terms from `start` up to, but without, `end`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

/// Tests whether the string of a term contains a text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubstringTest {
    pub text: String,
    /// The result for an abbreviated string whose first bytes do not contain the text.
    pub passes_abbreviated: bool,
}

/// The part of a string that its term holds.
#[derive(Debug, Clone, Copy)]
pub struct IndexedString<'a> {
    /// The string's UTF-8, or its first bytes if it is abbreviated.
    pub start: &'a [u8],
    pub is_abbreviated: bool,
}

/// The side on which a condition errs where abbreviated values leave the result open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Approximation {
    /// The condition holds for every matching row, and may hold for others.
    Superset,
    /// The condition holds only for matching rows, and may miss some.
    Subset,
}

impl Field {
    /// The root of the metadata.
    pub const METADATA: Self = Self(1);
    pub const TAGS: Self = Self(2);
    pub const KEY: Self = Self(3);
    pub const VALUE: Self = Self(4);
    pub const CREATED_AT: Self = Self(5);
    pub const UPDATED_AT: Self = Self(6);
    /// Present in a row whose other terms are incomplete. Such a row passes every filter.
    pub const UNINDEXED: Self = Self(7);

    /// Returns the field at a path in the metadata.
    pub fn of_path(path: &[PathSegment]) -> Self {
        path.iter().fold(Self::METADATA, |parent, segment| match segment {
            PathSegment::Member(name) => parent.member(name),
            PathSegment::AnyElement => parent.elements(),
        })
    }

    /// Returns the field of an object's member.
    #[must_use]
    pub fn member(self, name: &str) -> Self {
        Self(xxh3_64_with_seed(name.as_bytes(), self.0))
    }

    /// Returns the field that all elements of an array share.
    #[must_use]
    pub fn elements(self) -> Self {
        Self(xxh3_64_with_seed(&[AFTER_ALL], self.0))
    }

    /// Returns the term of a value.
    pub fn term(self, value_type: ValueType, value: &[u8]) -> Vec<u8> {
        let mut term = self.prefix(value_type, value);
        match self {
            _ if !self.is_abbreviated(value) => {}
            Self::VALUE => term.push(0),
            _ => term.extend(xxh3_128(value).to_be_bytes()),
        }

        term
    }

    /// Returns the term of a string.
    pub fn string_term(self, text: &str) -> Vec<u8> {
        let value_type = if self != Self::VALUE && parse_instant(text).is_some() {
            ValueType::TimestampText
        } else {
            ValueType::Text
        };

        self.term(value_type, text.as_bytes())
    }

    /// Returns the terms of all values of a type.
    pub fn all_values(self, value_type: ValueType) -> TermRange {
        TermRange { start: self.prefix(value_type, &[]), end: self.prefix(value_type, &[AFTER_ALL]) }
    }

    /// Returns the terms that start with the first bytes of `value`. If `value` is not abbreviated,
    /// these are the terms of all values that start with it.
    pub fn values_with_prefix(self, value_type: ValueType, value: &[u8]) -> TermRange {
        let start = self.prefix(value_type, value);

        // The type's byte is never the largest byte, so the loop ends.
        let mut end = start.clone();
        while end.pop_if(|byte| *byte == AFTER_ALL).is_some() {}
        *end.last_mut().expect("a term has a header") += 1;

        TermRange { start, end }
    }

    /// Returns true if the term of `value` holds only its first bytes.
    pub fn is_abbreviated(self, value: &[u8]) -> bool {
        value.len() > self.max_value_bytes()
    }

    fn prefix(self, value_type: ValueType, value: &[u8]) -> Vec<u8> {
        let value = &value[..value.len().min(self.max_value_bytes())];

        [&self.0.to_be_bytes()[..], &[value_type as u8], value].concat()
    }

    fn max_value_bytes(self) -> usize {
        if self == Self::VALUE { MAX_ENTRY_VALUE_BYTES } else { MAX_VALUE_BYTES }
    }
}

impl Condition {
    /// Evaluates the condition on one row's terms.
    pub fn matches(&self, row: &super::Attributes) -> bool {
        match self {
            Self::All(parts) => parts.iter().all(|part| part.matches(row)),
            Self::Any(parts) => parts.iter().any(|part| part.matches(row)),
            Self::Not(part) => !part.matches(row),
            Self::Terms(terms) => row.terms().any(|term| terms.binary_search_by(|other| other[..].cmp(term)).is_ok()),
            Self::Range(range) => row.terms().any(|term| range.contains(term)),
            Self::Substring(range, test) => row.terms().any(|term| range.contains(term) && test.passes(term)),
        }
    }
}

impl TermRange {
    fn contains(&self, term: &[u8]) -> bool {
        *self.start <= *term && *term < *self.end
    }
}

impl SubstringTest {
    /// Tests the term of a string in any field but [`Field::VALUE`].
    pub fn passes(&self, term: &[u8]) -> bool {
        let IndexedString { start, is_abbreviated } = IndexedString::of(term);

        (self.passes_abbreviated && is_abbreviated) || memchr::memmem::find(start, self.text.as_bytes()).is_some()
    }
}

impl<'a> IndexedString<'a> {
    /// Reads the term of a string in any field but [`Field::VALUE`].
    #[inline]
    pub fn of(term: &'a [u8]) -> Self {
        let value = term.get(HEADER_BYTES..).unwrap_or_default();
        let (start, hash) = value.split_at(value.len().min(MAX_VALUE_BYTES));

        Self { start, is_abbreviated: !hash.is_empty() }
    }
}

impl Approximation {
    /// Returns the approximation that a negated condition needs.
    #[must_use]
    pub fn opposite(self) -> Self {
        match self {
            Self::Superset => Self::Subset,
            Self::Subset => Self::Superset,
        }
    }
}

/// Encodes nanoseconds since the Unix epoch.
pub fn encode_instant(nanos: i128) -> [u8; 12] {
    // 95 bits hold more than 10¹¹ years.
    let [_, _, _, _, low @ ..] = (nanos + (1 << 94)).to_be_bytes();

    low
}

/// Encodes a JSON number exactly, as its sign, its decimal exponent and its significant digits. Equal
/// numbers such as `1.0` and `1e0` have the same encoding, as they are equal in `jsonb`.
pub fn encode_number(literal: &str) -> Vec<u8> {
    let (mantissa, exponent) = literal.split_once(['e', 'E']).unwrap_or((literal, "0"));
    let magnitude = mantissa.trim_start_matches('-');
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));

    let all_digits = [whole, fraction].concat();
    let digits = all_digits.trim_start_matches('0');
    if digits.is_empty() {
        return vec![1];
    }

    // PostgreSQL's `numeric` has exponents below 2¹⁸.
    let digits_before_point = digits.len() as i64 - fraction.len() as i64;
    let exponent = exponent.parse::<i64>().unwrap_or_default().saturating_add(digits_before_point);
    let [_, biased_exponent @ ..] = (exponent.clamp(-(1 << 22), 1 << 22) as i32 + (1 << 23)).to_be_bytes();
    let body = biased_exponent.into_iter().chain(digits.trim_end_matches('0').bytes());

    match mantissa.starts_with('-') {
        // The last byte orders -1 after -1.5.
        true => [0].into_iter().chain(body.map(|byte| !byte)).chain([AFTER_ALL]).collect(),
        false => [2].into_iter().chain(body).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn numbers_beyond_a_double_are_ordered_exactly() {
        let ascending = "-1e400 -10 -1.5 -1 -0.05 0 1e-400 0.1 0.10000000000000001 1 9007199254740992 9007199254740993";
        let encoded: Vec<Vec<u8>> = ascending.split(' ').map(encode_number).collect();

        assert!(encoded.is_sorted_by(|a, b| a < b), "{encoded:?}");
    }

    #[test]
    fn spellings_of_a_number_are_one_term() {
        assert_eq!(["1.000", "1e0", "0.01E+2"].map(encode_number), ["1"; 3].map(encode_number));
        assert_eq!(encode_number("-0.0"), encode_number("0"));
    }

    proptest! {
        #[test]
        fn encodings_preserve_the_order(a in -1e9_f64..1e9, b in -1e9_f64..1e9, c: i64, d: i64) {
            let number = |value: f64| encode_number(&value.to_string());
            let instant = |micros: i64| encode_instant(i128::from(micros) * 1_000);

            prop_assert_eq!(number(a).cmp(&number(b)), a.total_cmp(&b));
            prop_assert_eq!(instant(c).cmp(&instant(d)), c.cmp(&d));
        }
    }
}
