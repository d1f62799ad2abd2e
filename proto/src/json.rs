//! JSON values that others wrote, read as they stand.
//!
//! `serde_json`'s own [`Value`] takes an object whose first member is named `$serde_json::private::RawValue` for JSON in a string, and reads
//! that in its place, with a limit of depth that begins anew. So metadata would come back as something else, and a request of half a megabyte
//! would overflow the stack. Whatever holds a value of a client's is therefore read through [`Plain`].

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use std::fmt;

/// A value, or an object, in which no name of a member means anything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plain<T>(pub T);

impl<'de> Deserialize<'de> for Plain<Value> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyValue).map(Self)
    }
}

impl<'de> Deserialize<'de> for Plain<Map<String, Value>> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members).map(Self)
    }
}

/// For a field that is an object.
pub(crate) fn object<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Map<String, Value>, D::Error> {
    deserializer.deserialize_map(Members)
}

/// For a field that may be absent. Null is not: it is a value, and no object.
pub(crate) fn given<'de, T, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error>
where
    Plain<T>: Deserialize<'de>,
{
    Plain::deserialize(deserializer).map(|Plain(given)| Some(given))
}

/// For a field that is a value, absent or null.
pub(crate) fn optional<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Ok(Option::<Plain<Value>>::deserialize(deserializer)?.map(|Plain(value)| value))
}

/// For a field that is a list of values, absent or null.
pub(crate) fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Value>>, D::Error> {
    let list = Option::<Vec<Plain<Value>>>::deserialize(deserializer)?;
    Ok(list.map(|list| list.into_iter().map(|Plain(value)| value).collect()))
}

struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Map<String, Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut object = Map::new();
        while let Some((name, Plain(value))) = members.next_entry()? {
            object.insert(name, value);
        }
        Ok(object)
    }
}

struct AnyValue;

impl<'de> Visitor<'de> for AnyValue {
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
        while let Some(Plain(element)) = elements.next_element()? {
            array.push(element);
        }
        Ok(Value::Array(array))
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Value, A::Error> {
        Members.visit_map(members).map(Value::Object)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::entry::{EntryBody, EntryPatch, NewEntry};
    use crate::filter::Clause;
    use serde::Serialize;
    use serde::de::DeserializeOwned;

    const ODD: &str = r#"{"$serde_json::private::RawValue":"[1]"}"#;

    #[test]
    fn values_are_read_as_ever() {
        let text = r#"{"a":[null,true,-1,18446744073709551615,0.1,"\u00e9",[],{}],"b":{"c":1,"c":2}}"#;
        let Plain::<Value>(read) = serde_json::from_str(text).unwrap();
        assert_eq!(read, serde_json::from_str::<Value>(text).unwrap());
        assert!(serde_json::from_str::<Plain<Map<String, Value>>>("null").is_err());
    }

    #[test]
    fn no_name_means_anything_wherever_a_client_has_values() {
        fn keeps_it<T: DeserializeOwned + Serialize>(text: &str) {
            let read: T = serde_json::from_str(&text.replace('?', ODD)).unwrap();
            assert!(serde_json::to_string(&read).unwrap().contains(ODD), "{text}");
        }
        keeps_it::<NewEntry>(r#"{"namespace":"n","key":"k","metadata":{"a":[?]}}"#);
        keeps_it::<EntryBody>(r#"{"metadata":{"a":{"b":?}}}"#);
        keeps_it::<EntryPatch>(r#"{"metadata":{"a":?}}"#);
        for operator in ["eq", "ne", "in", "not_in", "any", "all"] {
            keeps_it::<Clause>(&format!(r#"{{"{operator}":[?]}}"#));
        }
        for bound in ["gt", "gte", "lt", "lte"] {
            keeps_it::<Clause>(&format!(r#"{{"range":{{"{bound}":?}}}}"#));
        }
    }
}
