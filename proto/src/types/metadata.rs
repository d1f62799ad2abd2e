//! Entry metadata as raw JSON text.

use crate::types::json::PlainJson;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// An entry's metadata as read from PostgreSQL. The JSON is passed to the client without building a
/// value tree, so its cost is proportional to its bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoredMetadata(Box<RawValue>);

impl StoredMetadata {
    /// Wraps JSON text.
    ///
    /// # Errors
    ///
    /// Fails if `json` is not valid JSON.
    pub fn new(json: String) -> Result<Self, serde_json::Error> {
        RawValue::from_string(json).map(Self)
    }

    /// Serializes parsed metadata.
    pub fn from_object(object: &Map<String, Value>) -> Self {
        Self(serde_json::value::to_raw_value(object).expect("a JSON object serializes to JSON"))
    }

    /// Returns the JSON text.
    pub fn as_str(&self) -> &str {
        self.0.get()
    }

    /// Returns whether the metadata is an object with the top-level key `name`. This parses the
    /// entire text.
    pub fn contains_key(&self, name: &str) -> bool {
        let object = serde_json::from_str::<PlainJson<Map<String, Value>>>(self.as_str());
        object.is_ok_and(|PlainJson(object)| object.contains_key(name))
    }
}

/// Compares the JSON text, not the parsed values.
impl PartialEq for StoredMetadata {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn json_text_passes_through_unchanged() {
        let text = r#"{"b": [1.50, 1e400, 123456789012345678901234567890], "a": "\u00e9"}"#;
        let stored: StoredMetadata = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&stored).unwrap(), text);
        assert_eq!(StoredMetadata::new(text.to_owned()).unwrap(), stored);
        assert!(serde_json::from_str::<Option<StoredMetadata>>("null").unwrap().is_none());
        assert!(StoredMetadata::new("{".to_owned()).is_err());
    }

    #[test]
    fn only_top_level_keys_are_found() {
        let stored = StoredMetadata::new(r#"{"a": {"b": 1}}"#.to_owned()).unwrap();
        assert!(stored.contains_key("a") && !stored.contains_key("b"));
        assert!(!StoredMetadata::new("7".to_owned()).unwrap().contains_key("a"));
    }
}
