//! Per-row Bloom filters of tags and metadata values, also known as signature files (Faloutsos and
//! Christodoulakis, 1984). They let a scan skip most rows that fail an equality filter.

use crate::types::json::PlainJson;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Bits that one term sets. The false-positive rate is 0.1 % with 10 terms and 5 % with 40.
const BITS_PER_TERM: usize = 3;
const TAG_SEED: u64 = 1;
const METADATA_SEED: u64 = 2;

/// A 256-bit Bloom filter. A term is a tag, or a scalar at a metadata path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature([u64; 4]);

/// A condition on signatures. It passes every row that matches the filter it was derived from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowFilter {
    /// The row has all terms of this signature.
    Contains(Signature),
    /// All conditions hold.
    All(Vec<RowFilter>),
    /// At least one condition holds.
    Any(Vec<RowFilter>),
}

impl Signature {
    /// Contains every term. Stands for a row whose terms are unknown.
    pub const FULL: Self = Self([u64::MAX; 4]);

    /// Returns the signature of a row. `metadata` is JSON text; if it cannot be parsed, the result
    /// is [`Self::FULL`].
    pub fn of_row<'a>(metadata: &str, tags: impl IntoIterator<Item = &'a str>) -> Self {
        let Ok(PlainJson::<Value>(metadata)) = serde_json::from_str(metadata) else { return Self::FULL };
        tags.into_iter().map(Self::of_tag).fold(Self::of_value(METADATA_SEED, &metadata), Self::union)
    }

    /// Returns the signature of one tag.
    pub fn of_tag(tag: &str) -> Self {
        Self::of_term(xxh3_64_with_seed(tag.as_bytes(), TAG_SEED))
    }

    /// Returns the signature of a value at a path of member names.
    pub fn of_metadata(path: &[String], value: &Value) -> Self {
        Self::of_value(path.iter().fold(METADATA_SEED, |parent, name| member_hash(parent, name)), value)
    }

    /// Returns the signature that has the terms of both.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }

    /// Returns true if this signature may have all terms of `other`.
    #[inline]
    pub fn contains(&self, other: &Self) -> bool {
        self.0.iter().zip(other.0).fold(0, |missing, (own, wanted)| missing | (wanted & !own)) == 0
    }

    /// Returns the signature of all scalars in `value`. `path` is the hash of the value's path. An
    /// array's elements count as values at the array's own path.
    fn of_value(path: u64, value: &Value) -> Self {
        let scalar = |bytes: &[u8]| Self::of_term(xxh3_64_with_seed(bytes, path));
        match value {
            Value::Null => scalar(b"\0null"),
            Value::Bool(flag) => scalar(&[0, u8::from(*flag)]),
            // `jsonb` compares numbers by value, so 1 and 1.0 must agree. Adding zero turns -0 into 0.
            Value::Number(number) => scalar(&(number.as_f64().unwrap_or_default() + 0.0).to_le_bytes()),
            Value::String(text) => scalar(text.as_bytes()),
            Value::Array(elements) => {
                elements.iter().map(|element| Self::of_value(path, element)).fold(Self::default(), Self::union)
            }
            Value::Object(members) => members
                .iter()
                .map(|(name, member)| Self::of_value(member_hash(path, name), member))
                .fold(Self::default(), Self::union),
        }
    }

    /// Returns the signature of one term. Each of the hash's low bytes selects one bit.
    fn of_term(hash: u64) -> Self {
        let mut words = [0; 4];
        for bit in &hash.to_le_bytes()[..BITS_PER_TERM] {
            words[usize::from(bit / 64)] |= 1 << (bit % 64);
        }
        Self(words)
    }
}

impl RowFilter {
    /// Returns false only if the row cannot match.
    pub fn passes(&self, row: &Signature) -> bool {
        match self {
            Self::Contains(terms) => row.contains(terms),
            Self::All(parts) => parts.iter().all(|part| part.passes(row)),
            Self::Any(parts) => parts.iter().any(|part| part.passes(row)),
        }
    }
}

fn member_hash(parent: u64, name: &str) -> u64 {
    xxh3_64_with_seed(name.as_bytes(), parent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn has(metadata: &str, path: &[&str], value: Value) -> bool {
        let path: Vec<String> = path.iter().map(ToString::to_string).collect();
        Signature::of_row(metadata, []).contains(&Signature::of_metadata(&path, &value))
    }

    #[test]
    fn a_row_has_its_scalars_and_array_elements_under_their_paths() {
        let metadata = r#"{"a": {"b": "x"}, "list": [1, true, null]}"#;
        assert!(has(metadata, &["a", "b"], json!("x")));
        assert!([json!(1), json!(true), json!(null)].into_iter().all(|value| has(metadata, &["list"], value)));
        assert!(!has(metadata, &["a", "b"], json!("y")) && !has(metadata, &["b"], json!("x")));
        assert!(!has(metadata, &["list"], json!(false)));
    }

    #[test]
    fn numbers_that_jsonb_considers_equal_are_one_term() {
        assert!(has(r#"{"n": 1.000}"#, &["n"], json!(1)));
        assert!(has(r#"{"n": 100000000000000000000000}"#, &["n"], json!(1e23)));
        assert!(has(r#"{"n": 0.0}"#, &["n"], json!(-0.0)));
        assert!(has(r#"{"n": 9007199254740993.0}"#, &["n"], json!(9_007_199_254_740_993_u64)));
    }

    #[test]
    fn a_row_with_unparsable_metadata_passes_every_filter() {
        assert_eq!(Signature::of_row(&format!(r#"{{"n": 1{}}}"#, "0".repeat(400)), []), Signature::FULL);
    }

    #[test]
    fn few_rows_pass_a_filter_that_they_do_not_match() {
        let filter = RowFilter::Contains(Signature::of_tag("wanted"));
        let row = |row: u32| {
            Signature::of_row(
                &json!({"terms": (0..10).map(|term| row * 10 + term).collect::<Vec<_>>()}).to_string(),
                [],
            )
        };
        assert!((0..10_000).filter(|number| filter.passes(&row(*number))).count() < 50);
        assert!(filter.passes(&Signature::of_row("{}", ["other", "wanted"])));
    }
}
