//! Adapts the lines of common import files to the fields of an entry.

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// Fields that a read returns and that an import ignores.
const SERVER_ASSIGNED_FIELDS: [&str; 4] = ["version", "etag", "updated_at", "expires_at"];

/// Removes server-assigned fields and null fields other than `vector`, and uses `text` as the
/// `value` if there is none. Values are copied verbatim. Returns `None` if the line is not a JSON
/// object.
pub(super) fn normalize(line: &[u8]) -> Option<Vec<u8>> {
    let mut deserializer = serde_json::Deserializer::from_slice(line);
    let mut members = deserializer.deserialize_map(MembersVisitor).ok()?;
    deserializer.end().ok()?;

    members.retain(|(name, value)| {
        (value.get() != "null" || name == "vector") && !SERVER_ASSIGNED_FIELDS.contains(&name.as_str())
    });
    let has_value = members.iter().any(|(name, _)| name == "value");

    let mut normalized = vec![b'{'];
    for (name, value) in &members {
        if normalized.len() > 1 {
            normalized.push(b',');
        }

        let name = if name == "text" && !has_value { "value" } else { name.as_str() };
        serde_json::to_writer(&mut normalized, name).ok()?;
        normalized.push(b':');
        normalized.extend(value.get().as_bytes());
    }

    normalized.push(b'}');
    Some(normalized)
}

/// Collects an object's members in order, including duplicates, without parsing their values.
struct MembersVisitor;

impl<'de> Visitor<'de> for MembersVisitor {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| members.next_entry().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_becomes_value_and_ignored_fields_are_removed() {
        let line = br#"{"value":null,"text":"t","version":3,"other":null,"vector":null,"metadata":{"a":1.50}}"#;
        assert_eq!(normalize(line), Some(br#"{"value":"t","vector":null,"metadata":{"a":1.50}}"#.to_vec()));
        assert_eq!(normalize(b"{} x"), None);
    }
}
