//! Restricts request types to JSON objects.
//!
//! Serde's derived `Deserialize` for a struct also accepts an array of the fields in declaration
//! order. That form is undocumented, and would make the field order part of the API.

use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserializer, MapAccess, Visitor};
use std::fmt;
use std::marker::PhantomData;

/// A struct that can be deserialized from the fields of a JSON object.
pub(crate) trait FromObject<'de>: Sized {
    /// Runs the struct's derived deserializer on the object's fields.
    fn from_members<A: MapAccess<'de>>(members: MapAccessDeserializer<A>) -> Result<Self, A::Error>;
}

/// Deserializes `T` from a JSON object, rejecting all other JSON types.
pub(crate) fn object<'de, T: FromObject<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    deserializer.deserialize_map(ObjectVisitor(PhantomData))
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: FromObject<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<T, A::Error> {
        T::from_members(MapAccessDeserializer::new(members))
    }
}

/// Implements `Serialize` and an object-only `Deserialize` for the listed structs.
///
/// Each struct must have `#[serde(remote = "Self")]`, which makes the derives generate inherent
/// functions instead of trait implementations.
macro_rules! only_objects {
    ($($name:ident),* $(,)?) => {
        $(
            impl<'de> crate::types::object::FromObject<'de> for $name {
                fn from_members<A: serde::de::MapAccess<'de>>(
                    members: serde::de::value::MapAccessDeserializer<A>,
                ) -> Result<Self, A::Error> {
                    // This calls the derived inherent function, which takes precedence over the
                    // trait's.
                    Self::deserialize(members)
                }
            }

            impl<'de> serde::Deserialize<'de> for $name {
                fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                    crate::types::object::object(deserializer)
                }
            }

            impl serde::Serialize for $name {
                fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                    Self::serialize(self, serializer)
                }
            }
        )*
    };
}

pub(crate) use only_objects;

#[cfg(test)]
mod tests {
    use crate::api::collection::CollectionSettings;
    use crate::api::entry::{EntryId, NewEntry, WriteBatchRequest};
    use crate::api::filter::Filter;
    use crate::api::search::SearchRequest;

    #[test]
    fn array_is_rejected_in_place_of_any_object() {
        assert!(serde_json::from_str::<EntryId>(r#"{"namespace":"n","key":"k"}"#).is_ok());
        assert!(serde_json::from_str::<EntryId>(r#"["n","k"]"#).is_err());
        assert!(serde_json::from_str::<NewEntry>(r#"["n","k",null,[1.0],{},[]]"#).is_err());
        assert!(serde_json::from_str::<WriteBatchRequest>(r#"{"entries":[["n","k"]]}"#).is_err());
        assert!(serde_json::from_str::<Filter>(r#"{"must":[[null,"key","k"]]}"#).is_err());
        assert!(serde_json::from_str::<Filter>(r#"{"must":[{"field":"key","range":["a"]}]}"#).is_err());
        assert!(serde_json::from_str::<Filter>(r#"{"must":[{"filter":[]}]}"#).is_err());
        for body in [r#"{"like":["n","k"],"all":true}"#, r#"{"vector":[1],"all":true,"partial":[true]}"#] {
            assert!(serde_json::from_str::<SearchRequest>(body).is_err(), "{body}");
        }
        assert!(serde_json::from_str::<CollectionSettings>(r#"{"dimensions":3,"index":["speed"]}"#).is_err());
    }

    #[test]
    fn unknown_fields_are_still_rejected() {
        let result = serde_json::from_str::<EntryId>(r#"{"namespace":"n","key":"k","colour":1}"#);
        assert!(result.is_err_and(|error| error.to_string().contains("colour")));
    }
}
