//! Defines the groups of a search that limits its hits per namespace or per metadata value. [`counts`]
//! finds the largest groups of a count.

pub mod counts;

use crate::filter::parse_member_path;

/// The property that the entries of a group share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupBy {
    /// The namespace.
    Namespace,
    /// The metadata member at this path. An entry where it is missing or null is its own group.
    Metadata(Vec<String>),
}

impl GroupBy {
    /// Parses a request's `group_by`.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if `field` is neither `namespace` nor a metadata path.
    pub fn parse(field: &str) -> Result<Self, String> {
        match field {
            "namespace" => Ok(Self::Namespace),
            _ if field.starts_with("metadata.") => parse_member_path(field).map(Self::Metadata),
            _ => Err("group_by must be namespace or a metadata path such as metadata.doc".to_owned()),
        }
    }
}

/// Converts PostgreSQL's text form of a `jsonb` value to a key that is equal for equal values.
///
/// That form already has sorted members, fixed escapes and no exponents, so only the trailing zeros
/// of fractions are removed. Parsing the numbers instead would round the long ones.
pub fn group_key(jsonb_text: &str) -> String {
    let trim_fraction = |key: &mut String| key.truncate(key.trim_end_matches('0').trim_end_matches('.').len());

    let mut key = String::with_capacity(jsonb_text.len());
    let mut in_string = false;
    let mut is_escaped = false;
    let mut in_fraction = false;

    for character in jsonb_text.chars() {
        if in_fraction && !character.is_ascii_digit() {
            trim_fraction(&mut key);
            in_fraction = false;
        }

        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => in_string = !in_string,
            '.' => in_fraction = !in_string,
            _ => {}
        }
        key.push(character);
    }

    if in_fraction {
        trim_fraction(&mut key);
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_by_is_the_namespace_or_a_metadata_path() {
        assert_eq!(GroupBy::parse("namespace"), Ok(GroupBy::Namespace));
        assert_eq!(GroupBy::parse("metadata.a.b"), Ok(GroupBy::Metadata(vec!["a".to_owned(), "b".to_owned()])));
        for field in ["", "key", "metadata", "metadata.", "metadata.a[]", "metadata.a\0"] {
            assert!(GroupBy::parse(field).is_err(), "{field:?}");
        }
    }

    #[test]
    fn group_key_drops_only_the_trailing_zeros_of_fractions() {
        for (text, key) in [
            ("100", "100"),
            ("100.00", "100"),
            ("0.0", "0"),
            ("-1.050", "-1.05"),
            (r#""1.0""#, r#""1.0""#),
            (r#"{"a\"1.0": [1.0, "\\", 2.50]}"#, r#"{"a\"1.0": [1, "\\", 2.5]}"#),
        ] {
            assert_eq!(group_key(text), key);
        }
    }
}
