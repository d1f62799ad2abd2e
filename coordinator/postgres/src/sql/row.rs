//! Decodes the rows of a collection's table into entries.

use crate::pool::ShardError;
use crate::sql::ShardTable;
use atoll_proto::api::entry::{Entry, IncludeField};
use atoll_proto::types::limits::MAX_METADATA_BYTES;
use atoll_proto::{ETag, StoredMetadata, Vector, VectorType};
use std::num::NonZeroU32;
use std::time::SystemTime;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, Type};

/// The optional fields of a complete entry.
pub(super) const ALL_FIELDS: &[IncludeField] =
    &[IncludeField::Value, IncludeField::Metadata, IncludeField::Tags, IncludeField::Vector];

/// Returns the select list that [`entry`] decodes. Fields that are not in `include` are null.
pub(super) fn columns(table: &ShardTable, include: &[IncludeField]) -> String {
    let column = |field: IncludeField, name: &str, sql_type: &str| {
        if include.contains(&field) { name.to_owned() } else { format!("null::{sql_type} as {name}") }
    };
    let embedding = if table.has_vectors() {
        column(IncludeField::Vector, "embedding", table.vector_type())
    } else {
        "null::text as embedding".to_owned()
    };

    format!(
        "namespace, key, version, created_at, updated_at, {}, {}, {}, {embedding}, expires_at, ttl_seconds",
        column(IncludeField::Value, "value", "text"),
        column(IncludeField::Metadata, "metadata", "jsonb"),
        column(IncludeField::Tags, "tags", "text[]"),
    )
}

/// Decodes a row that was selected with [`columns`] and the same `include`.
pub(super) fn entry(
    worker: &str,
    table: &ShardTable,
    include: &[IncludeField],
    row: &Row,
) -> Result<Entry, ShardError> {
    let classify = |error| ShardError::from_postgres(worker, error);
    let vector = if table.has_vectors() { embedding(worker, table.settings.vector_type, row, 8)? } else { None };
    let version = row.try_get(2).map_err(classify)?;
    let updated_at = row.try_get(4).map_err(classify)?;
    let expires_at: Option<SystemTime> = row.try_get(9).map_err(classify)?;

    Ok(Entry {
        namespace: row.try_get(0).map_err(classify)?,
        key: row.try_get(1).map_err(classify)?,
        version,
        etag: etag(version, updated_at),
        created_at: format_time(worker, row.try_get(3).map_err(classify)?)?,
        updated_at: format_time(worker, updated_at)?,
        expires_at: expires_at.map(|at| format_time(worker, at)).transpose()?,
        ttl_seconds: decode_ttl(row.try_get(10).map_err(classify)?),
        value: row.try_get(5).map_err(classify)?,
        metadata: metadata(worker, row, 6)?,
        tags: row.try_get(7).map_err(classify)?,
        vector: include.contains(&IncludeField::Vector).then_some(vector),
    })
}

/// Returns the ETag of a row from its `version` and `updated_at` columns.
pub(super) fn etag(version: i64, updated_at: SystemTime) -> ETag {
    let updated_at_us = jiff::Timestamp::try_from(updated_at).map_or(i64::MAX, |timestamp| timestamp.as_microsecond());
    ETag { version, updated_at_us }
}

/// Returns the SQL condition that the row `alias` has the ETag whose version and microseconds are
/// bound to the parameters `$first` and `$first + 1`.
pub(super) fn has_etag(alias: &str, first: usize) -> String {
    let second = first + 1;
    format!("({alias}.version = ${first}::int8 and extract(epoch from {alias}.updated_at) * 1000000 = ${second}::int8)")
}

/// Converts the `ttl_seconds` column to an entry's own TTL.
pub(super) fn decode_ttl(seconds: Option<i64>) -> Option<NonZeroU32> {
    NonZeroU32::new(u32::try_from(seconds?).ok()?)
}

/// Converts an entry's own TTL to the `ttl_seconds` column.
pub(super) fn encode_ttl(seconds: Option<NonZeroU32>) -> Option<i64> {
    seconds.map(|seconds| i64::from(seconds.get()))
}

/// Decodes a metadata column, and keeps the JSON as text.
pub(super) fn metadata(worker: &str, row: &Row, column: usize) -> Result<Option<StoredMetadata>, ShardError> {
    metadata_text(worker, row, column)?.map(|text| parse_metadata(worker, text)).transpose()
}

/// Returns the text of a metadata column, without checking its syntax.
pub(super) fn metadata_text(worker: &str, row: &Row, column: usize) -> Result<Option<String>, ShardError> {
    let stored: Option<RawJsonb> = row.try_get(column).map_err(|error| ShardError::from_postgres(worker, error))?;
    Ok(stored.map(|RawJsonb(text)| text))
}

/// Checks the syntax of the result of [`metadata_text`].
pub(super) fn parse_metadata(worker: &str, text: String) -> Result<StoredMetadata, ShardError> {
    StoredMetadata::new(text).map_err(|error| malformed(worker, error))
}

/// Returns an upper bound on the memory that metadata with this much text takes once it is parsed.
pub(super) fn max_parsed_metadata_bytes(text_bytes: usize) -> usize {
    /// The 5 bytes of `{"":}` become a map of 640 bytes.
    const MAX_EXPANSION: usize = 128;

    // The text beyond the limit consists of the spaces and zeros that PostgreSQL adds.
    MAX_EXPANSION * text_bytes.min(MAX_METADATA_BYTES)
}

/// Decodes an embedding column without loss of precision.
pub(super) fn embedding(
    worker: &str,
    vector_type: VectorType,
    row: &Row,
    column: usize,
) -> Result<Option<Vector>, ShardError> {
    let stored =
        row.try_get::<_, Option<RawVector<'_>>>(column).map_err(|error| ShardError::from_postgres(worker, error))?;
    let Some(stored) = stored else { return Ok(None) };

    let mut components = Vec::new();
    stored.decode_into(worker, vector_type, &mut components)?;

    let vector = Vector::new(components).map_err(|error| malformed(worker, error))?;
    Ok(Some(vector))
}

/// Decodes an embedding column into `buffer`, replacing its contents.
pub(super) fn read_components(
    worker: &str,
    vector_type: VectorType,
    row: &Row,
    column: usize,
    buffer: &mut Vec<f32>,
) -> Result<(), ShardError> {
    let stored: RawVector<'_> = row.try_get(column).map_err(|error| ShardError::from_postgres(worker, error))?;
    stored.decode_into(worker, vector_type, buffer)
}

/// A `jsonb` value in PostgreSQL's binary format: the version byte 1, followed by the JSON text.
struct RawJsonb(String);

impl<'a> FromSql<'a> for RawJsonb {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        let Some((&1, text)) = raw.split_first() else { return Err("unsupported jsonb format version".into()) };
        Ok(Self(std::str::from_utf8(text)?.to_owned()))
    }

    fn accepts(ty: &Type) -> bool {
        *ty == Type::JSONB
    }
}

/// A vector in pgvector's binary format: the dimension count and a zero, 16 bits each, followed by
/// the components, all big-endian.
struct RawVector<'a>(&'a [u8]);

impl<'a> FromSql<'a> for RawVector<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(raw))
    }

    fn accepts(ty: &Type) -> bool {
        matches!(ty.name(), "vector" | "halfvec")
    }
}

impl RawVector<'_> {
    fn decode_into(&self, worker: &str, vector_type: VectorType, buffer: &mut Vec<f32>) -> Result<(), ShardError> {
        let length_error = || malformed(worker, "the vector's length does not match its header");
        let (header, components) = self.0.split_first_chunk::<4>().ok_or_else(length_error)?;
        let dimensions = usize::from(u16::from_be_bytes([header[0], header[1]]));

        buffer.clear();
        match vector_type {
            VectorType::Float32 => {
                buffer.extend(components.as_chunks().0.iter().map(|bytes| f32::from_be_bytes(*bytes)))
            }
            VectorType::Float16 => {
                buffer.extend(components.as_chunks().0.iter().map(|bytes| half::f16::from_be_bytes(*bytes).to_f32()));
            }
        }

        if buffer.len() == dimensions { Ok(()) } else { Err(length_error()) }
    }
}

fn malformed(worker: &str, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ShardError {
    ShardError::MalformedRow { worker: worker.to_owned(), source: source.into() }
}

/// Formats a time as in RFC 3339, with microseconds.
pub(super) fn format_time(worker: &str, time_value: SystemTime) -> Result<String, ShardError> {
    match jiff::Timestamp::try_from(time_value) {
        Ok(timestamp) => Ok(format!("{timestamp:.6}")),
        Err(error) => Err(malformed(worker, error)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use bytes::BytesMut;
    use tokio_postgres::types::ToSql;

    fn encode(vector: &impl ToSql) -> Vec<u8> {
        let mut bytes = BytesMut::new();
        vector.to_sql(&Type::BYTEA, &mut bytes).unwrap();
        bytes.to_vec()
    }

    #[test]
    fn vector_decoding_matches_pgvector() {
        let mut components = vec![7.0; 9];
        let single = encode(&pgvector::Vector::from(vec![1.5, -2.0, f32::MIN_POSITIVE]));
        RawVector(&single).decode_into("w", VectorType::Float32, &mut components).unwrap();
        assert_eq!(components, [1.5, -2.0, f32::MIN_POSITIVE]);
        let half = encode(&pgvector::HalfVector::from(vec![half::f16::from_f32(0.5), half::f16::from_f32(-65_504.0)]));
        RawVector(&half).decode_into("w", VectorType::Float16, &mut components).unwrap();
        assert_eq!(components, [0.5, -65_504.0]);
    }

    #[test]
    fn truncated_vector_is_reported_as_malformed() {
        let encoded = encode(&pgvector::Vector::from(vec![1.0, 2.0]));
        for length in 0..encoded.len() {
            let result = RawVector(&encoded[..length]).decode_into("w", VectorType::Float32, &mut Vec::new());
            assert!(matches!(result, Err(ShardError::MalformedRow { .. })), "{length} bytes");
        }
    }
}
