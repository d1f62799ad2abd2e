//! Builds request paths. Names are percent-encoded, because keys can contain any character.

use atoll_proto::{CollectionName, EntryKey, Namespace};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// All but the characters that RFC 3986 calls unreserved.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes text for use as a path segment or a query value.
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, SEGMENT).to_string()
}

/// Returns a collection's path followed by `suffix`, which is empty or begins with a slash.
pub fn collection(name: &CollectionName, suffix: &str) -> String {
    format!("/v1/collections/{}{suffix}", percent_encode(name.as_str()))
}

/// Returns an alias's path.
pub fn alias(name: &CollectionName) -> String {
    format!("/v1/aliases/{}", percent_encode(name.as_str()))
}

/// Returns a namespace's path.
pub fn namespace(collection_name: &CollectionName, namespace: &Namespace) -> String {
    collection(collection_name, &format!("/namespaces/{}", percent_encode(namespace.as_str())))
}

/// Returns an entry's path.
pub fn entry(collection_name: &CollectionName, in_namespace: &Namespace, key: &EntryKey) -> String {
    format!("{}/entries/{}", namespace(collection_name, in_namespace), percent_encode(key.as_str()))
}

/// Returns a query string with its question mark, or an empty string if no parameter has a value.
pub fn query(parameters: &[(&str, Option<String>)]) -> String {
    let mut pairs = Vec::new();
    for (name, value) in parameters {
        if let Some(value) = value {
            pairs.push(format!("{name}={}", percent_encode(value)));
        }
    }

    if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
}

/// Returns whether a path has the segment `.` or `..`. URL normalization would turn such a path
/// into that of another resource, for example from an entry's into its namespace's.
pub(crate) fn has_dot_segment(path_and_query: &str) -> bool {
    let path = path_and_query.split(['?', '#']).next().unwrap_or_default();
    let mut segments = path.split(['/', '\\']).map(|segment| percent_decode_str(segment).decode_utf8_lossy());
    segments.any(|segment| segment == "." || segment == "..")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reserved_characters_in_a_key_are_percent_encoded() {
        let collection = CollectionName::parse("memory_entries").unwrap();
        let namespace = Namespace::parse("team-a:notes.1").unwrap();
        let key = EntryKey::parse("a/b?c#d%é").unwrap();
        assert_eq!(
            entry(&collection, &namespace, &key),
            "/v1/collections/memory_entries/namespaces/team-a%3Anotes.1/entries/a%2Fb%3Fc%23d%25%C3%A9"
        );
    }

    #[test]
    fn query_omits_parameters_without_a_value() {
        assert_eq!(query(&[("a", None)]), "");
        assert_eq!(query(&[("a", None), ("b", Some("x&y".to_owned())), ("c", Some("1".to_owned()))]), "?b=x%26y&c=1");
    }
}
