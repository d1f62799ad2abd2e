//! Safe deserialization of untrusted JSON values.
//!
//! `serde_json` gives an object whose first key is [`RESERVED_KEY`] a special meaning. A [`Value`]
//! parses the key's string as JSON with a fresh recursion limit, so a 500 KB request could overflow
//! the stack. A `RawValue` cannot hold such an object, so a row that stored one could not be read.
//! All client-supplied values must therefore be deserialized through [`PlainJson`].

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Value};
use std::fmt;

/// The only key that metadata and filters must not have.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// A JSON value or object that is deserialized without giving any key a special meaning. A
/// duplicate key is an error, and so is [`RESERVED_KEY`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlainJson<T>(pub T);

impl<'de> Deserialize<'de> for PlainJson<Value> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PlainValueVisitor).map(Self)
    }
}

impl<'de> Deserialize<'de> for PlainJson<Map<String, Value>> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(PlainObjectVisitor).map(Self)
    }
}

/// Deserializes a field that must be an object, treating `null` as an empty one.
pub(crate) fn object<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Map<String, Value>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map_or_else(Map::new, |PlainJson(object)| object))
}

/// Deserializes a list of strings, treating `null` as an empty one.
pub(crate) fn strings<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Deserializes an optional field without treating `null` as absent. `null` is accepted for a
/// `Value` and rejected for an object.
pub(crate) fn present<'de, T, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error>
where
    PlainJson<T>: Deserialize<'de>,
{
    PlainJson::deserialize(deserializer).map(|PlainJson(value)| Some(value))
}

/// Deserializes an optional value, treating `null` as absent.
pub(crate) fn optional<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Ok(Option::<PlainJson<Value>>::deserialize(deserializer)?.map(|PlainJson(value)| value))
}

/// Deserializes an optional list of values, treating `null` as absent.
pub(crate) fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Value>>, D::Error> {
    let list = Option::<Vec<PlainJson<Value>>>::deserialize(deserializer)?;
    Ok(list.map(|list| list.into_iter().map(|PlainJson(value)| value).collect()))
}

/// Returns the message for a client if `name` is [`RESERVED_KEY`].
pub(crate) fn check_key(name: &str) -> Result<(), String> {
    if name == RESERVED_KEY { Err(format!("the key `{RESERVED_KEY}` is reserved; rename it")) } else { Ok(()) }
}

struct PlainObjectVisitor;

impl<'de> Visitor<'de> for PlainObjectVisitor {
    type Value = Map<String, Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut object = Map::new();
        while let Some(name) = members.next_key::<String>()? {
            check_key(&name).map_err(A::Error::custom)?;

            let PlainJson(value) = members.next_value()?;
            match object.entry(name) {
                Entry::Vacant(member) => member.insert(value),
                Entry::Occupied(member) => return Err(A::Error::custom(format!("duplicate key `{}`", member.key()))),
            };
        }

        Ok(object)
    }
}

struct PlainValueVisitor;

impl<'de> Visitor<'de> for PlainValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Value, A::Error> {
        let mut array = Vec::new();
        while let Some(PlainJson(element)) = elements.next_element()? {
            array.push(element);
        }
        Ok(Value::Array(array))
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Value, A::Error> {
        PlainObjectVisitor.visit_map(members).map(Value::Object)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::api::entry::{EntryBody, EntryPatch, NewEntry};
    use crate::api::filter::FilterClause;
    use serde::de::DeserializeOwned;

    #[test]
    fn ordinary_values_parse_like_serde_json() {
        let text = r#"{"a":[null,true,-1,18446744073709551615,0.1,"\u00e9",[],{}],"b":{"c":1,"d":2}}"#;
        let PlainJson::<Value>(parsed) = serde_json::from_str(text).unwrap();
        assert_eq!(parsed, serde_json::from_str::<Value>(text).unwrap());
        assert!(serde_json::from_str::<PlainJson<Map<String, Value>>>("null").is_err());
        assert!(serde_json::from_str::<PlainJson<Value>>(r#"[{"c":1,"c":2}]"#).is_err());
    }

    #[test]
    fn reserved_key_is_rejected_in_all_client_fields() {
        fn assert_rejected<T: DeserializeOwned>(text: &str) {
            for object in
                [r#"{"$serde_json::private::RawValue":"[1]"}"#, r#"{"a":1,"\u0024serde_json::private::RawValue":1}"#]
            {
                let error = serde_json::from_str::<T>(&text.replace('?', object)).err().unwrap();
                assert!(error.to_string().contains("is reserved"), "{text}: {error}");
            }
        }
        assert_rejected::<NewEntry>(r#"{"namespace":"n","key":"k","metadata":{"a":[?]}}"#);
        assert_rejected::<EntryBody>(r#"{"metadata":{"a":{"b":?}}}"#);
        assert_rejected::<EntryPatch>(r#"{"metadata":{"a":?}}"#);
        for operator in ["eq", "ne", "in", "not_in", "any", "all"] {
            assert_rejected::<FilterClause>(&format!(r#"{{"{operator}":[?]}}"#));
        }
        for bound in ["gt", "gte", "lt", "lte"] {
            assert_rejected::<FilterClause>(&format!(r#"{{"range":{{"{bound}":?}}}}"#));
        }
    }
}
