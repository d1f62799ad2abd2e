//! The terms of the attribute index, and conditions on them.
//!
//! A *term* is one value of one field of a row: the field's hash, the value's type, and the value in
//! an encoding whose byte order is the order of the values. An equality is therefore one term, and a
//! range or a prefix is a contiguous run of terms.
//!
//! A long value is *abbreviated* to its first bytes and its hash. Its term still decides equality,
//! and comparisons with bounds that are not long themselves.
//!
//! A *stored string* is the full text of a row's `value`, or of another string that is abbreviated. It
//! decides the substrings and prefixes that a term cannot.

use crate::types::instant::parse_instant;
use crate::types::metadata_path::PathSegment;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

/// The bytes of a term that precede the value.
const HEADER_BYTES: usize = size_of::<u64>() + 1;
/// A longer value is abbreviated.
const MAX_VALUE_BYTES: usize = 160;
/// Like `MAX_VALUE_BYTES`, for the field `value`, which is nearly always long.
const MAX_ENTRY_VALUE_BYTES: usize = 32;
/// Greater than the first byte of any encoded value, and than any byte of UTF-8.
const AFTER_ALL: u8 = 0xff;

/// A field of a row, identified by a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The field has an abbreviated string. The value is empty.
    Abbreviated,
}

/// A condition on a row's terms and stored strings.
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
    /// The row has a term in the range whose [`string_of_term`] contains the text.
    Substring(TermRange, String),
    /// A stored string of the field contains the text.
    StoredSubstring(Field, String),
    /// A stored string of the field starts with the text.
    StoredPrefix(Field, String),
}

/// The terms from `start` up to, but without, `end`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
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
        if self.is_abbreviated(value) {
            term.extend(xxh3_128(value).to_be_bytes());
        }

        term
    }

    /// Returns the term of a string.
    pub fn string_term(self, text: &str) -> Vec<u8> {
        let value_type = if parse_instant(text).is_some() { ValueType::TimestampText } else { ValueType::Text };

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

impl TermRange {
    pub(super) fn contains(&self, term: &[u8]) -> bool {
        *self.start <= *term && *term < *self.end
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

/// Returns the UTF-8 in the term of a string, which is only its first bytes if it is abbreviated. The field
/// must not be [`Field::VALUE`].
#[inline]
pub fn string_of_term(term: &[u8]) -> &[u8] {
    let value = term.get(HEADER_BYTES..).unwrap_or_default();

    &value[..value.len().min(MAX_VALUE_BYTES)]
}

/// Iterates over the UTF-8 of one field's strings in a row's [`super::Attributes::stored_strings`].
#[inline]
pub fn stored_strings(mut encoded: &[u8], field: Field) -> impl Iterator<Item = &[u8]> {
    let all_strings = std::iter::from_fn(move || {
        let (string, rest) = postcard::take_from_bytes::<(Field, &[u8])>(encoded).ok()?;
        encoded = rest;

        Some(string)
    });

    all_strings.filter(move |(owner, _)| *owner == field).map(|(_, string)| string)
}

/// Encodes nanoseconds since the Unix epoch.
pub fn encode_instant(nanos: i128) -> [u8; 12] {
    debug_assert!(nanos.unsigned_abs() < (1 << 94), "the encoding keeps the order only within 95 bits");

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

    if mantissa.starts_with('-') {
        // The last byte orders -1 after -1.5.
        [0].into_iter().chain(body.map(|byte| !byte)).chain([AFTER_ALL]).collect()
    } else {
        [2].into_iter().chain(body).collect()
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
