//! Validated newtypes for user-chosen names. They can only be constructed by parsing, so every
//! value is valid.

use crate::types::limits;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

const IDENTIFIER_RULE: &str = "use only lowercase letters, digits and underscores, and start with a letter";
const MEMBER_NAME_RULE: &str = "use only lowercase letters, digits, - and _, and start with a letter or a digit";

/// An error from parsing a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("{kind} must not be empty")]
    Empty {
        /// The kind of name, such as "namespace".
        kind: &'static str,
    },
    #[error("{kind} is {bytes} bytes long, but at most {max} are allowed")]
    TooLong {
        /// The kind of name, such as "namespace".
        kind: &'static str,
        /// The actual length.
        bytes: usize,
        /// The maximum length in bytes.
        max: usize,
    },
    /// The name contains a character that is not allowed.
    #[error("{kind} {name:?} is invalid: {rule}")]
    Pattern {
        /// The kind of name, such as "namespace".
        kind: &'static str,
        name: String,
        /// An instruction for making the name valid.
        rule: &'static str,
    },
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $max:expr, $pattern:literal, $rule:expr, $valid:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates `text` as a name.
            ///
            /// # Errors
            ///
            /// Fails if `text` is empty, too long, or does not match the name's pattern.
            pub fn parse(text: &str) -> Result<Self, NameError> {
                if text.is_empty() {
                    return Err(NameError::Empty { kind: $kind });
                }
                if text.len() > $max {
                    return Err(NameError::TooLong { kind: $kind, bytes: text.len(), max: $max });
                }

                let valid: fn(&str) -> bool = $valid;
                if !valid(text) {
                    return Err(NameError::Pattern { kind: $kind, name: text.to_owned(), rule: $rule });
                }

                Ok(Self(Arc::from(text)))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                Self::parse(&text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0.as_ref().to_owned()
            }
        }

        impl std::str::FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::parse(text)
            }
        }

        #[cfg(feature = "openapi")]
        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
                utoipa::openapi::schema::ObjectBuilder::new()
                    .schema_type(utoipa::openapi::schema::Type::String)
                    .min_length(Some(1))
                    .max_length(Some($max))
                    .pattern(Some($pattern))
                    .into()
            }
        }

        #[cfg(feature = "openapi")]
        impl utoipa::ToSchema for $name {
            fn name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name!(
    /// A namespace name: 1 to 256 bytes of UTF-8 without control characters. The namespace is the
    /// tenant key, and the unit of routing and isolation.
    Namespace,
    "namespace",
    limits::MAX_NAMESPACE_BYTES,
    "^[^\\x00-\\x1f\\x7f-\\x9f]+$",
    "remove its control characters",
    |text| !text.contains(char::is_control)
);
name!(
    /// The key that identifies an entry within its namespace: 1 to 512 bytes of UTF-8 without NUL.
    EntryKey,
    "key",
    limits::MAX_ENTRY_KEY_BYTES,
    "^[^\\x00]+$",
    "remove its NUL characters",
    |text| !text.contains('\0')
);
name!(
    /// A collection's name. Until the collection is re-embedded, it also names its table in every shard's schema.
    CollectionName,
    "collection",
    limits::MAX_COLLECTION_NAME_BYTES,
    "^[a-z][a-z0-9_]{0,47}$",
    IDENTIFIER_RULE,
    is_valid_identifier
);
name!(
    /// The name of a read-only SQL login, which is part of the name of its PostgreSQL role.
    SqlLoginName,
    "login",
    limits::MAX_COLLECTION_NAME_BYTES,
    "^[a-z][a-z0-9_]{0,47}$",
    IDENTIFIER_RULE,
    is_valid_identifier
);
name!(
    /// A group's name, chosen by the operator.
    GroupName,
    "group",
    limits::MAX_MEMBER_NAME_BYTES,
    "^[a-z0-9][a-z0-9_-]{0,62}$",
    MEMBER_NAME_RULE,
    is_valid_member_name
);
name!(
    /// A worker's name, chosen by the operator.
    WorkerName,
    "worker",
    limits::MAX_MEMBER_NAME_BYTES,
    "^[a-z0-9][a-z0-9_-]{0,62}$",
    MEMBER_NAME_RULE,
    is_valid_member_name
);

/// Returns the exclusive upper bound, in byte order, of the namespaces that start with `prefix`.
pub fn namespace_prefix_end(prefix: &str) -> String {
    let mut end = prefix.to_owned();
    while let Some(last) = end.pop() {
        if let Some(next) = (last..=char::MAX).nth(1) {
            end.push(next);
            return end;
        }
    }

    // No character can be incremented. This text is longer than any namespace, and sorts after all.
    char::MAX.to_string().repeat(limits::MAX_NAMESPACE_BYTES / char::MAX.len_utf8() + 1)
}

/// Checks the characters of a name that is used in SQL. `text` must not be empty.
fn is_valid_identifier(text: &str) -> bool {
    text.as_bytes()[0].is_ascii_lowercase()
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
}

/// Checks the characters of a group or worker name. `text` must not be empty.
fn is_valid_member_name(text: &str) -> bool {
    let first = text.as_bytes()[0];
    (first.is_ascii_lowercase() || first.is_ascii_digit())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_' || b == b'-')
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn length_limits_are_inclusive_and_count_bytes() {
        assert!(Namespace::parse(&"é".repeat(128)).is_ok());
        assert!(matches!(Namespace::parse(&"a".repeat(257)), Err(NameError::TooLong { bytes: 257, .. })));
        assert!(EntryKey::parse(&"é".repeat(256)).is_ok());
        assert!(EntryKey::parse(&format!("{}a", "é".repeat(256))).is_err());
        assert!(CollectionName::parse(&"c".repeat(48)).is_ok());
        assert!(CollectionName::parse(&"c".repeat(49)).is_err());
    }

    #[test]
    fn invalid_name_is_quoted_with_the_rule_in_words() {
        let message = CollectionName::parse("my-docs").unwrap_err().to_string();
        assert_eq!(message, format!("collection \"my-docs\" is invalid: {IDENTIFIER_RULE}"));
        assert!(!Namespace::parse("a\u{1b}[2J").unwrap_err().to_string().contains(char::is_control));
    }

    #[test]
    fn hostile_names_are_rejected_or_preserved_verbatim() {
        for invalid in ["", "a b", "a'b", "a\"b", "a\0b", "../etc", "a/b", "a\u{202e}b", "ä"] {
            assert!(CollectionName::parse(invalid).is_err(), "{invalid:?}");
        }
        for valid in ["a'b", "\"; drop table x; --", "../../etc/passwd", "a\u{202e}b", "日本語", " "] {
            assert_eq!(EntryKey::parse(valid).unwrap().as_str(), valid);
            assert_eq!(Namespace::parse(valid).unwrap().as_str(), valid);
        }
        for invalid in ["", "a\0b", "a\n", "\u{7f}", "\u{9b}"] {
            assert!(Namespace::parse(invalid).is_err(), "{invalid:?}");
        }
        assert!(EntryKey::parse("a\0b").is_err());
        assert!(CollectionName::parse("_x").is_err());
        assert!(CollectionName::parse("Memory").is_err());
    }

    #[test]
    fn prefix_range_contains_exactly_the_names_with_the_prefix() {
        let last = "\u{10ffff}".repeat(64);
        let names = ["a", "a~", "aé", "a\u{10ffff}", "a\u{10ffff}b", "b", "\u{d7ff}", "\u{e000}", "\u{10ffff}", &last];
        for prefix in names.into_iter().chain([""]) {
            let end = namespace_prefix_end(prefix);
            for name in names {
                assert_eq!((prefix..end.as_str()).contains(&name), name.starts_with(prefix), "{prefix:?} {name:?}");
            }
        }
    }

    #[test]
    fn deserialization_validates_names() {
        assert!(serde_json::from_str::<Namespace>("\"team-a:x.y_z\"").is_ok());
        assert!(serde_json::from_str::<Namespace>("\"team\\ta\"").is_err());
    }
}
