//! Parses `--like NAMESPACE:KEY`, which selects a stored entry as the query of a search.

use atoll_proto::api::entry::EntryId;
use atoll_proto::{EntryKey, Namespace};

/// Splits `text` at the first colon, because keys contain colons more often than namespaces do. A
/// namespace with a colon needs `--like-namespace` and `--like-key`.
pub(crate) fn parse(text: &str) -> Result<EntryId, String> {
    let Some((namespace, key)) = text.split_once(':') else {
        return Err("expected NAMESPACE:KEY".to_owned());
    };

    Ok(EntryId {
        namespace: Namespace::parse(namespace).map_err(|error| error.to_string())?,
        key: EntryKey::parse(key).map_err(|error| error.to_string())?,
    })
}

/// Suggests splitting at the last colon instead, for use when the entry was not found. Returns
/// `None` if there is no other valid split.
pub(crate) fn suggest_other_split(id: &EntryId) -> Option<String> {
    let (rest, key) = id.key.as_str().rsplit_once(':')?;
    let namespace = Namespace::parse(&format!("{}:{rest}", id.namespace)).ok()?;
    let key = EntryKey::parse(key).ok()?;
    Some(format!("if the namespace contains a colon, use --like-namespace {namespace} --like-key {key}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn id_is_split_at_the_first_colon() {
        let id = parse("noun.animal:n-1:2/x").unwrap();
        assert_eq!((id.namespace.as_str(), id.key.as_str()), ("noun.animal", "n-1:2/x"));
    }

    #[test]
    fn invalid_namespace_or_key_is_rejected() {
        for bad in ["", "a", ":k", "a:", "a\tb:k"] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn other_split_is_suggested_only_if_valid() {
        let suggestion = |text| suggest_other_split(&parse(text).unwrap());
        let expected = "if the namespace contains a colon, use --like-namespace team-a:notes --like-key n-1";
        assert_eq!(suggestion("team-a:notes:n-1").as_deref(), Some(expected));
        for input in ["notes:n-1", "notes:n-1:", "notes:no\tnamespace:n-1"] {
            assert_eq!(suggestion(input), None, "{input:?}");
        }
    }
}
