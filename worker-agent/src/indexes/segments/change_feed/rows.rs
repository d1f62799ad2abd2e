//! Streams a table's rows in batches of bounded size, and decodes them.

use super::RESPONSE_TIMEOUT;
use crate::postgres::Row;
use crate::postgres::error::PgError;
use crate::postgres::types::{FromSql, Type};
use crate::state::index_version::IndexDefinition;
use atoll_proto::internal::index::{Attributes, FilterableRow, INDEXED_METADATA_SQL};
use atoll_proto::types::limits::MAX_VALUE_BYTES;
use atoll_text::{Analyzer, Document};
use futures::TryStreamExt;
use half::f16;
use std::error::Error;
use std::pin::Pin;
use std::time::SystemTime;
use tokio::time::timeout;

/// A batch ends with the row that reaches this size.
const BATCH_BYTES: usize = 4 << 20;
/// The microseconds from the Unix epoch to PostgreSQL's epoch, the start of the year 2000.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;
/// Stands for the columns after `IS_LIVE` in the row of a deleted key.
pub(super) const NULL_CONTENTS: &str = "null, null, null, null, null, null, null";

/// The positions of the columns that [`columns`] selects.
mod column {
    pub(super) const NAMESPACE: usize = 0;
    pub(super) const KEY: usize = 1;
    pub(super) const IS_LIVE: usize = 2;
    pub(super) const EMBEDDING: usize = 3;
    pub(super) const VALUE: usize = 4;
    pub(super) const METADATA: usize = 5;
    pub(super) const TAGS: usize = 6;
    pub(super) const CREATED_AT: usize = 7;
    pub(super) const UPDATED_AT: usize = 8;
    pub(super) const EXPIRES_AT: usize = 9;
}

/// The rows of a running statement. Holds `None` after the last row.
pub(crate) struct RowStream(Option<Pin<Box<crate::postgres::RowStream>>>);

/// Rows that are not decoded yet, so that another thread can do it.
#[derive(Debug, Default)]
pub(crate) struct RowBatch {
    rows: Vec<Row>,
    /// The size of the rows as PostgreSQL sent them.
    pub(crate) bytes: usize,
}

/// One row of a batch.
#[derive(Debug)]
pub(crate) enum Change<'a> {
    /// The current state of a key.
    Upsert {
        namespace: &'a str,
        key: &'a str,
        vector: Option<Vec<f32>>,
        document: Document,
        attributes: Attributes,
        expires_at: Option<SystemTime>,
    },
    /// The key was deleted or has expired.
    Delete { namespace: &'a str, key: &'a str },
    /// Rows may have been deleted without a tombstone, or their tombstones were purged.
    MissedDeletes,
}

/// A `vector` or a `halfvec`.
pub(super) struct Embedding(pub(super) Vec<f32>);

/// A `timestamptz`, in microseconds since the Unix epoch.
struct UnixMicros(i64);

/// Returns the select list that [`RowBatch::changes`] decodes. A value that is longer than the API
/// allows is cut, but remains too long.
pub(super) fn columns(index: IndexDefinition) -> String {
    let embedding = if index.vectors.is_some() { "embedding" } else { "null::text" };
    let value = format!(
        "case when octet_length(value) <= {MAX_VALUE_BYTES} then value else left(value, {MAX_VALUE_BYTES} + 1) end"
    );

    format!(
        "namespace, key, expires_at is null or expires_at > now(), {embedding}, {value}, \
         {INDEXED_METADATA_SQL}, tags, created_at, updated_at, expires_at"
    )
}

impl RowStream {
    pub(super) fn new(rows: crate::postgres::RowStream) -> Self {
        Self(Some(Box::pin(rows)))
    }

    /// Returns the next batch, or `None` after the last row.
    ///
    /// # Errors
    ///
    /// Fails if the statement fails, or if the server sends no row for `RESPONSE_TIMEOUT`.
    pub(crate) async fn next_batch(&mut self) -> Result<Option<RowBatch>, PgError> {
        let mut batch = RowBatch::default();

        while let Some(rows) = self.0.as_mut().filter(|_| batch.bytes < BATCH_BYTES) {
            let received = timeout(RESPONSE_TIMEOUT, rows.try_next()).await;
            let received = received.map_err(|_| PgError::Timeout { timeout: RESPONSE_TIMEOUT })?;

            match received.map_err(PgError::classify("read a table"))? {
                Some(row) => {
                    batch.bytes += row.raw_size_bytes() + size_of::<Row>();
                    batch.rows.push(row);
                }
                None => self.0 = None,
            }
        }

        Ok((!batch.rows.is_empty()).then_some(batch))
    }
}

impl RowBatch {
    /// Decodes and analyzes each row. A column with an unexpected type counts as null, and a row whose
    /// ID has an unexpected type is skipped.
    pub(crate) fn changes<'a>(&'a self, analyzer: Option<&'a Analyzer>) -> impl Iterator<Item = Change<'a>> {
        self.rows.iter().filter_map(move |row| decode(row, analyzer))
    }

    /// Iterates over the namespaces and keys.
    pub(crate) fn ids(&self) -> impl Iterator<Item = (&str, &str)> {
        self.rows.iter().filter_map(|row| row.try_get(column::NAMESPACE).ok().zip(row.try_get(column::KEY).ok()))
    }
}

fn decode<'a>(row: &'a Row, analyzer: Option<&Analyzer>) -> Option<Change<'a>> {
    let Some(namespace) = row.try_get(column::NAMESPACE).ok()? else { return Some(Change::MissedDeletes) };
    let key = row.try_get(column::KEY).ok()?;
    if !row.try_get(column::IS_LIVE).unwrap_or(false) {
        return Some(Change::Delete { namespace, key });
    }

    let value = row.try_get(column::VALUE).ok();
    let metadata = row.try_get(column::METADATA).ok();
    let tags: Option<Vec<&str>> = row.try_get(column::TAGS).ok();
    let micros = |column: usize| row.try_get(column).map_or(0, |UnixMicros(micros)| micros);
    let attributes = Attributes::of_row(&FilterableRow {
        key,
        value,
        metadata,
        tags: tags.as_deref(),
        created_micros: micros(column::CREATED_AT),
        updated_micros: micros(column::UPDATED_AT),
    });

    Some(Change::Upsert {
        namespace,
        key,
        vector: row.try_get(column::EMBEDDING).ok().map(|Embedding(vector)| vector),
        document: analyzer.map(|analyzer| analyzer.analyze_entry(value, metadata)).unwrap_or_default(),
        attributes,
        expires_at: row.try_get(column::EXPIRES_AT).ok(),
    })
}

/// pgvector's binary format is a header of 4 bytes, and big-endian numbers.
impl FromSql<'_> for Embedding {
    fn from_sql(sql_type: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let numbers = raw.get(4..).ok_or("the vector has no header")?;

        Ok(Self(if sql_type.name() == "halfvec" {
            numbers.as_chunks().0.iter().map(|bytes| f16::from_be_bytes(*bytes).to_f32()).collect()
        } else {
            numbers.as_chunks().0.iter().map(|bytes| f32::from_be_bytes(*bytes)).collect()
        }))
    }

    fn accepts(sql_type: &Type) -> bool {
        matches!(sql_type.name(), "vector" | "halfvec")
    }
}

impl FromSql<'_> for UnixMicros {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self(i64::from_be_bytes(raw.try_into()?).saturating_add(POSTGRES_EPOCH_MICROS)))
    }

    fn accepts(sql_type: &Type) -> bool {
        *sql_type == Type::TIMESTAMPTZ
    }
}
