//! Vectors and their JSON encodings, distance metrics, and vector storage types.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{self, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::sync::Arc;

/// The distance metric between two vectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Metric {
    /// Cosine distance (1 minus the cosine similarity), pgvector's `<=>`.
    Cosine,
    /// Euclidean distance, pgvector's `<->`.
    L2,
    /// Negative inner product, pgvector's `<#>`.
    Dot,
}

/// The storage type of a collection's vectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum VectorType {
    /// pgvector's `vector` type: 4 bytes per dimension.
    Float32,
    /// pgvector's `halfvec` type: 2 bytes per dimension.
    Float16,
}

/// A vector of finite `f32` components. Cloning is cheap.
///
/// Deserializes from a JSON array, from `{"b64": "<little-endian f32>"}` or from pgvector's text
/// form `"[1,2,3]"`, and serializes as an array.
#[derive(Debug, Clone, PartialEq)]
pub struct Vector(Arc<[f32]>);

/// An error from constructing or decoding a [`Vector`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VectorError {
    /// A component is NaN, infinite, or out of range for `f32`.
    #[error("vector component {index} is not a finite 32-bit float")]
    NotFinite {
        /// The index of the first such component.
        index: usize,
    },
    /// The text is not valid base64, or its decoded length is not a multiple of 4.
    #[error("b64 must be standard base64 of little-endian 32-bit floats")]
    Base64,
}

impl Vector {
    /// Creates a vector from its components.
    ///
    /// # Errors
    ///
    /// Fails if a component is NaN or infinite.
    pub fn new(components: Vec<f32>) -> Result<Self, VectorError> {
        match components.iter().position(|x| !x.is_finite()) {
            Some(index) => Err(VectorError::NotFinite { index }),
            None => Ok(Self(components.into())),
        }
    }

    pub fn as_slice(&self) -> &[f32] {
        &self.0
    }

    pub fn dimensions(&self) -> usize {
        self.0.len()
    }

    /// Encodes the components as base64 of little-endian `f32`, which is typically less than half
    /// the size of a JSON array.
    pub fn to_b64(&self) -> String {
        let bytes: Vec<u8> = self.0.iter().flat_map(|x| x.to_le_bytes()).collect();
        STANDARD.encode(bytes)
    }

    /// Decodes the output of [`Self::to_b64`].
    ///
    /// # Errors
    ///
    /// Fails if the encoding is invalid or a component is not finite.
    pub fn from_b64(text: &str) -> Result<Self, VectorError> {
        let bytes = STANDARD.decode(text).map_err(|_| VectorError::Base64)?;
        let (components, []) = bytes.as_chunks() else { return Err(VectorError::Base64) };

        Self::new(components.iter().copied().map(f32::from_le_bytes).collect())
    }
}

impl Serialize for Vector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Vector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(VectorVisitor)
    }
}

struct VectorVisitor;

impl<'de> Visitor<'de> for VectorVisitor {
    type Value = Vector;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of numbers, {\"b64\": \"…\"} or a string such as \"[1,2,3]\"")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Vector, E> {
        let list = text.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let components = list.and_then(|list| list.split(',').map(|number| number.trim().parse().ok()).collect());
        let components = components.ok_or_else(|| E::invalid_value(de::Unexpected::Str(text), &self))?;
        Vector::new(components).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Vector, A::Error> {
        // JSON gives no length hint, so reserve enough for a typical embedding.
        let mut components = Vec::with_capacity(seq.size_hint().unwrap_or(512).min(4096));
        while let Some(component) = seq.next_element::<f64>()? {
            components.push(component as f32);
        }

        Vector::new(components).map_err(de::Error::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vector, A::Error> {
        let mut vector = None;
        while let Some(field) = map.next_key::<String>()? {
            if field != "b64" {
                return Err(de::Error::unknown_field(&field, &["b64"]));
            }

            let text: String = map.next_value()?;
            vector = Some(Vector::from_b64(&text).map_err(de::Error::custom)?);
        }

        vector.ok_or_else(|| de::Error::missing_field("b64"))
    }
}

#[cfg(feature = "openapi")]
mod schema {
    use super::Vector;
    use utoipa::openapi::RefOr;
    use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, OneOfBuilder, Schema, Type};

    impl utoipa::PartialSchema for Vector {
        fn schema() -> RefOr<Schema> {
            let components = ArrayBuilder::new().items(ObjectBuilder::new().schema_type(Type::Number).build());
            let b64 = ObjectBuilder::new()
                .property("b64", ObjectBuilder::new().schema_type(Type::String).build())
                .required("b64");
            let text = ObjectBuilder::new().schema_type(Type::String).description(Some("pgvector's text form"));
            RefOr::T(Schema::OneOf(OneOfBuilder::new().item(components).item(b64).item(text).build()))
        }
    }

    impl utoipa::ToSchema for Vector {
        fn name() -> std::borrow::Cow<'static, str> {
            "Vector".into()
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn array_and_base64_forms_are_equivalent() {
        let array: Vector = serde_json::from_str("[1, -0.5, 1e-3]").unwrap();
        let b64: Vector = serde_json::from_value(serde_json::json!({"b64": array.to_b64()})).unwrap();
        assert_eq!(array, b64);
    }

    #[test]
    fn text_form_is_parsed() {
        let parse = |text: &str| serde_json::from_value::<Vector>(text.into());
        assert_eq!(parse(" [1, -0.5,1e-3]").unwrap().as_slice(), [1.0, -0.5, 1e-3]);
        for invalid in ["", "[]", "1,2", "[1,]", "[1 2]", "[NaN]", "[1e39]"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn non_finite_or_malformed_vector_is_rejected() {
        assert!(serde_json::from_str::<Vector>("[1e39]").is_err());
        assert!(serde_json::from_str::<Vector>("[\"1\"]").is_err());
        let nan = STANDARD.encode(f32::NAN.to_le_bytes());
        assert!(serde_json::from_value::<Vector>(serde_json::json!({ "b64": nan })).is_err());
        assert!(serde_json::from_str::<Vector>("{\"b64\":\"AAA=\"}").is_err());
        assert!(serde_json::from_str::<Vector>("{\"b64\":\"AAAAAA==\",\"x\":1}").is_err());
        assert!(serde_json::from_str::<Vector>("{}").is_err());
    }

    #[test]
    fn json_round_trip_is_exact() {
        let vector = Vector::new(vec![0.1, f32::MIN_POSITIVE, f32::MAX, -0.0]).unwrap();
        let text = serde_json::to_string(&vector).unwrap();
        assert_eq!(serde_json::from_str::<Vector>(&text).unwrap(), vector);
    }
}
