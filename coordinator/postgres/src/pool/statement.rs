//! Builds parameterized SQL, and encodes the parameter types that tokio-postgres lacks. Values are
//! always bound to `$n` placeholders and never interpolated.

use atoll_proto::VectorType;
use bytes::BytesMut;
use half::f16;
use std::fmt::Write;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

pub(crate) type BoundValue = Box<dyn ToSql + Send + Sync>;

/// The text and bound values of one statement.
#[derive(Debug, Default)]
pub(crate) struct SqlBuilder {
    pub(crate) text: String,
    pub(crate) values: Vec<BoundValue>,
}

impl SqlBuilder {
    /// Starts a statement with `text`.
    pub(crate) fn new(text: impl AsRef<str>) -> Self {
        let mut sql = Self { text: String::with_capacity(512), values: Vec::new() };
        sql.push(text.as_ref());
        sql
    }

    /// Appends trusted SQL text.
    pub(crate) fn push(&mut self, text: &str) -> &mut Self {
        self.text.push_str(text);
        self
    }

    /// Adds a placeholder and binds a value to it.
    pub(crate) fn bind(&mut self, value: impl ToSql + Send + Sync + 'static) -> &mut Self {
        self.values.push(Box::new(value));
        write!(self.text, "${}", self.values.len()).expect("writing to a String cannot fail");
        self
    }

    /// Binds a value and returns its placeholder, which the text may use several times.
    pub(crate) fn parameter(&mut self, value: impl ToSql + Send + Sync + 'static) -> String {
        self.fragment(|sql| _ = sql.bind(value))
    }

    /// Returns the text that `build` appends instead of keeping it. Its values stay bound.
    pub(crate) fn fragment(&mut self, build: impl FnOnce(&mut Self)) -> String {
        let start = self.text.len();
        build(self);
        self.text.split_off(start)
    }

    /// Returns the values in the form that tokio-postgres expects.
    pub(crate) fn params(&self) -> Vec<&(dyn ToSql + Sync)> {
        self.values.iter().map(|value| value.as_ref() as &(dyn ToSql + Sync)).collect()
    }
}

/// A vector in pgvector's binary format: the dimension count and a zero, 16 bits each, followed by
/// the components, all big-endian.
///
/// The vector is encoded in the column's own type, because a cast in SQL would run once per row. It
/// is encoded up front, because writing each component into the message is 10 times slower.
#[derive(Debug, Clone)]
pub(crate) struct EncodedVector(Box<[u8]>);

impl EncodedVector {
    /// Encodes `vector` as `vector_type`.
    ///
    /// # Panics
    ///
    /// Panics if the length exceeds `u16::MAX`, which request validation rules out.
    pub(crate) fn new(vector: &[f32], vector_type: VectorType) -> Self {
        let dimensions = u16::try_from(vector.len()).expect("limits keep dimensions at or below 16,000");
        let [high, low] = dimensions.to_be_bytes();

        // Collect whole components and flatten afterwards, to avoid copying byte by byte.
        let bytes = match vector_type {
            VectorType::Float32 => {
                let components = vector.iter().map(|x| x.to_be_bytes());
                [[high, low, 0, 0]].into_iter().chain(components).collect::<Vec<_>>().into_flattened()
            }
            VectorType::Float16 => {
                let components = vector.iter().map(|x| f16::from_f32(*x).to_be_bytes());
                [[high, low], [0, 0]].into_iter().chain(components).collect::<Vec<_>>().into_flattened()
            }
        };

        Self(bytes.into())
    }
}

impl ToSql for EncodedVector {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        out.extend_from_slice(&self.0);
        Ok(IsNull::No)
    }

    fn accepts(ty: &Type) -> bool {
        matches!(ty.name(), "vector" | "halfvec")
    }

    to_sql_checked!();
}

/// A 64-bit transaction ID.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Xid8(pub(crate) u64);

impl ToSql for Xid8 {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        out.extend_from_slice(&self.0.to_be_bytes());
        Ok(IsNull::No)
    }

    fn accepts(ty: &Type) -> bool {
        *ty == Type::XID8
    }

    to_sql_checked!();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn encode(value: &impl ToSql) -> BytesMut {
        let mut bytes = BytesMut::new();
        value.to_sql(&Type::BYTEA, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn vector_encoding_matches_pgvector() {
        let components = [1.5, -2.0, f32::MIN_POSITIVE, 65_504.0];
        let halves: Vec<f16> = components.iter().map(|x| f16::from_f32(*x)).collect();
        let single = EncodedVector::new(&components, VectorType::Float32);
        assert_eq!(encode(&single), encode(&pgvector::Vector::from(components.to_vec())));
        let half = EncodedVector::new(&components, VectorType::Float16);
        assert_eq!(encode(&half), encode(&pgvector::HalfVector::from(halves)));
    }
}
