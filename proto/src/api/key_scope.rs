//! The namespace patterns that limit what an API key may access.

use crate::{NameError, Namespace};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// Maximum number of namespace patterns per API key.
pub const MAX_KEY_NAMESPACES: usize = 64;
/// The suffix that marks a prefix pattern. Anywhere else, it is an ordinary character.
const WILDCARD: char = '*';

/// An error from parsing a [`NamespacePattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// The pattern is just `*`. Access to all namespaces is expressed by an empty list instead.
    #[error("a bare * is not a valid pattern; omit the namespaces to allow all of them")]
    BareWildcard,
    /// The pattern, without any trailing `*`, is not a valid namespace name.
    #[error("expected a namespace, or a prefix followed by *: {0}")]
    InvalidName(NameError),
}

/// A pattern that matches one namespace, or all namespaces with a common prefix.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum NamespacePattern {
    /// Matches exactly this namespace.
    Exact(Namespace),
    /// Matches every namespace with this prefix. Written with a trailing `*`.
    Prefix(Namespace),
}

impl NamespacePattern {
    /// Parses an exact name such as `team-a`, or a prefix pattern such as `team-a:*`.
    ///
    /// # Errors
    ///
    /// Fails for a bare `*`, or if the name or prefix is not a valid namespace name.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        match text.strip_suffix(WILDCARD) {
            Some("") => Err(PatternError::BareWildcard),
            Some(prefix) => Namespace::parse(prefix).map(Self::Prefix).map_err(PatternError::InvalidName),
            None => Namespace::parse(text).map(Self::Exact).map_err(PatternError::InvalidName),
        }
    }

    /// Returns whether the pattern matches the namespace `name`.
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Exact(exact) => exact.as_str() == name,
            Self::Prefix(prefix) => name.starts_with(prefix.as_str()),
        }
    }

    /// Returns whether the pattern matches every namespace that starts with `prefix`.
    pub fn covers_prefix(&self, prefix: &str) -> bool {
        match self {
            // A prefix always includes names other than the exact one.
            Self::Exact(_) => false,
            Self::Prefix(own_prefix) => prefix.starts_with(own_prefix.as_str()),
        }
    }

    /// Returns the exact name, or the prefix without its `*`.
    pub fn name(&self) -> &Namespace {
        match self {
            Self::Exact(name) | Self::Prefix(name) => name,
        }
    }

    fn covers(&self, other: &Self) -> bool {
        match other {
            Self::Exact(name) => self.matches(name.as_str()),
            Self::Prefix(prefix) => self.covers_prefix(prefix.as_str()),
        }
    }
}

impl TryFrom<String> for NamespacePattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        Self::parse(&text)
    }
}

impl std::str::FromStr for NamespacePattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        Self::parse(text)
    }
}

impl From<NamespacePattern> for String {
    fn from(pattern: NamespacePattern) -> Self {
        pattern.to_string()
    }
}

impl fmt::Display for NamespacePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => write!(f, "{name}"),
            Self::Prefix(prefix) => write!(f, "{prefix}{WILDCARD}"),
        }
    }
}

/// The namespaces that an API key may access. An empty pattern list means all namespaces.
///
/// The list is canonical: it is sorted by name and has no pattern that another one covers, so
/// equivalent inputs compare equal. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<NamespacePattern>", into = "Vec<NamespacePattern>")]
pub struct KeyNamespaces(Arc<[NamespacePattern]>);

/// A pattern list is longer than [`MAX_KEY_NAMESPACES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an API key may have at most {MAX_KEY_NAMESPACES} namespace patterns, {0} given")]
pub struct TooManyPatternsError(usize);

impl KeyNamespaces {
    /// Returns whether all namespaces are allowed, including future ones.
    pub fn is_unrestricted(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the namespace `name` is allowed.
    pub fn contains(&self, name: &str) -> bool {
        self.is_unrestricted() || self.0.iter().any(|pattern| pattern.matches(name))
    }

    /// Returns whether every namespace that starts with `prefix` is allowed.
    pub fn contains_prefix(&self, prefix: &str) -> bool {
        self.is_unrestricted() || self.0.iter().any(|pattern| pattern.covers_prefix(prefix))
    }

    /// Returns the canonical patterns. The slice is empty if all namespaces are allowed.
    pub fn patterns(&self) -> &[NamespacePattern] {
        &self.0
    }
}

impl Default for KeyNamespaces {
    /// Allows all namespaces.
    fn default() -> Self {
        Self(Arc::new([]))
    }
}

impl TryFrom<Vec<NamespacePattern>> for KeyNamespaces {
    type Error = TooManyPatternsError;

    fn try_from(patterns: Vec<NamespacePattern>) -> Result<Self, TooManyPatternsError> {
        if patterns.len() > MAX_KEY_NAMESPACES {
            return Err(TooManyPatternsError(patterns.len()));
        }

        let mut sorted = patterns;
        // Sort a prefix before the identical exact name, so that it precedes everything it covers.
        sorted.sort_by_key(|pattern| (pattern.name().clone(), matches!(pattern, NamespacePattern::Exact(_))));

        let mut minimal: Vec<NamespacePattern> = Vec::with_capacity(sorted.len());
        for pattern in sorted {
            if !minimal.iter().any(|other| other.covers(&pattern)) {
                minimal.push(pattern);
            }
        }

        Ok(Self(minimal.into()))
    }
}

impl From<KeyNamespaces> for Vec<NamespacePattern> {
    fn from(namespaces: KeyNamespaces) -> Self {
        namespaces.0.to_vec()
    }
}

impl fmt::Display for KeyNamespaces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_unrestricted() {
            return f.write_str("all");
        }

        let patterns: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&patterns.join(", "))
    }
}

#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for KeyNamespaces {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, Type};

        let pattern = ObjectBuilder::new().schema_type(Type::String).pattern(Some("^[^\\x00-\\x1f\\x7f-\\x9f]+$"));
        ArrayBuilder::new().items(pattern).max_items(Some(MAX_KEY_NAMESPACES)).into()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for KeyNamespaces {
    fn name() -> std::borrow::Cow<'static, str> {
        "KeyNamespaces".into()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn namespaces(patterns: &[&str]) -> KeyNamespaces {
        let patterns: Vec<NamespacePattern> = patterns.iter().map(|text| text.parse().unwrap()).collect();
        patterns.try_into().unwrap()
    }

    #[test]
    fn pattern_parses_as_exact_name_or_prefix() {
        let longest = "a".repeat(256);
        for valid in ["a", "a*", "team-a:*", "A.b_c:-", "a*b", "a**", "\u{e4} @/*", &longest, &format!("{longest}*")] {
            assert_eq!(NamespacePattern::parse(valid).unwrap().to_string(), valid);
        }
        assert_eq!(NamespacePattern::parse("*"), Err(PatternError::BareWildcard));
        let too_long = format!("{longest}a");
        for invalid in ["", "a\n*", "a\0", &too_long, &format!("{too_long}*")] {
            assert!(matches!(NamespacePattern::parse(invalid), Err(PatternError::InvalidName(_))), "{invalid:?}");
        }
    }

    #[test]
    fn patterns_match_names_and_prefixes() {
        // (patterns, name, expected `contains`, expected `contains_prefix`)
        for (patterns, name, has_name, has_prefix) in [
            (&[][..], "a", true, true),
            (&[], "", true, true),
            (&["a"], "a", true, false),
            (&["a"], "ab", false, false),
            (&["a"], "A", false, false),
            (&["a*"], "a", true, true),
            (&["a*"], "ab", true, true),
            (&["a*"], "", false, false),
            (&["a*"], "b", false, false),
            (&["ab*"], "a", false, false),
            (&["ab*"], "abc", true, true),
            (&["a:*"], "a", false, false),
            (&["a:*"], "a:", true, true),
            (&["b", "a:*"], "b", true, false),
            (&["b", "a:*"], "a:x", true, true),
            // Regex and LIKE wildcards are matched literally.
            (&["a.*"], "ab", false, false),
            (&["a_*"], "ab", false, false),
            (&["a*b"], "axb", false, false),
            (&["a**"], "ab", false, false),
            (&["a**"], "a*b", true, true),
        ] {
            let namespaces = namespaces(patterns);
            assert_eq!(namespaces.contains(name), has_name, "{patterns:?} {name}");
            assert_eq!(namespaces.contains_prefix(name), has_prefix, "{patterns:?} {name}*");
        }
    }

    #[test]
    fn equivalent_pattern_lists_serialize_identically() {
        let to_json = |patterns: &[&str]| serde_json::to_string(&namespaces(patterns)).unwrap();
        assert_eq!(to_json(&["b", "a*", "a", "b", "ab*", "abc"]), r#"["a*","b"]"#);
        assert_eq!(to_json(&["a-b", "a"]), r#"["a","a-b"]"#);
        assert_eq!(to_json(&[]), "[]");
        assert_eq!(namespaces(&["b", "a*"]).to_string(), "a*, b");
        assert_eq!(serde_json::from_str::<KeyNamespaces>("[]").unwrap(), KeyNamespaces::default());
    }

    #[test]
    fn pattern_count_is_limited() {
        let with_patterns = |count: usize| {
            let patterns = (0..count).map(|i| NamespacePattern::parse(&format!("n{i}")).unwrap());
            KeyNamespaces::try_from(patterns.collect::<Vec<_>>())
        };
        assert!(with_patterns(MAX_KEY_NAMESPACES).is_ok());
        assert!(with_patterns(MAX_KEY_NAMESPACES + 1).is_err());
        assert!(serde_json::from_str::<KeyNamespaces>(r#"["*"]"#).is_err());
    }
}
