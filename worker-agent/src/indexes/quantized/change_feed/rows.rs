//! Streams the feed's rows in batches of bounded size, and decodes them.

use super::RESPONSE_TIMEOUT;
use crate::postgres::Row;
use crate::postgres::connect::PgError;
use crate::postgres::types::{FromSql, Type};
use atoll_proto::internal::quantized::Signature;
use futures::TryStreamExt;
use half::f16;
use std::pin::Pin;

/// The select list that `RowBatch::for_each` decodes. An expired row is read as a delete. Large
/// metadata would saturate the signature and is not read.
pub(super) const COLUMNS: &str = "namespace, key, \
    case when expires_at is null or expires_at > now() then embedding end, \
    case when pg_column_size(metadata) <= 8192 then metadata::text end, \
    tags, expires_at is not null";
/// A batch ends with the row that reaches this size.
const BATCH_BYTES: usize = 8 << 20;

/// The rows of a running statement. Holds `None` after the last row.
pub struct RowStream(Option<Pin<Box<crate::postgres::RowStream>>>);

/// Rows that are not decoded yet, so that another thread can do it.
#[derive(Debug)]
pub struct RowBatch(Vec<Row>);

/// The current state of one key.
#[derive(Debug)]
pub struct ChangedRow<'a> {
    pub namespace: &'a str,
    pub key: &'a str,
    /// `None` if the row was deleted, has expired or has no vector.
    pub vector: Option<&'a [f32]>,
    /// A Bloom filter of the tags and the metadata.
    pub signature: Signature,
    /// True if the row has an expiry time.
    pub expires: bool,
}

impl RowStream {
    pub(super) fn new(rows: crate::postgres::RowStream) -> Self {
        Self(Some(Box::pin(rows)))
    }

    /// Returns the next batch, or `None` after the last row.
    ///
    /// # Errors
    ///
    /// Fails if the statement fails, or if the server does not send the batch in time.
    pub async fn next_batch(&mut self) -> Result<Option<RowBatch>, PgError> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let receive = async {
            while let Some(rows) = self.0.as_mut().filter(|_| bytes < BATCH_BYTES) {
                let Some(row) = rows.try_next().await? else {
                    self.0 = None;
                    break;
                };
                bytes += row.raw_size_bytes() + size_of::<Row>();
                batch.push(row);
            }
            Ok(())
        };
        let received = tokio::time::timeout(RESPONSE_TIMEOUT, receive).await;
        received
            .map_err(|_| PgError::Timeout { timeout: RESPONSE_TIMEOUT })?
            .map_err(PgError::classify("read a table"))?;
        Ok((!batch.is_empty()).then_some(RowBatch(batch)))
    }
}

impl RowBatch {
    /// Returns the number of rows, which is at least 1.
    pub fn row_count(&self) -> usize {
        self.0.len()
    }

    /// Decodes each row. A row whose vector has an unexpected type counts as deleted, and one whose
    /// namespace or key has an unexpected type is skipped.
    pub fn for_each(&self, mut visit: impl FnMut(ChangedRow<'_>)) {
        let mut numbers = Vec::new();
        for row in &self.0 {
            let (Ok(namespace), Ok(key)) = (row.try_get(0), row.try_get(1)) else { continue };
            let embedding = row.try_get::<_, Embedding<'_>>(2).ok();
            let vector = embedding.map(|embedding| embedding.decode(&mut numbers));
            let signature = match (row.try_get(3), row.try_get::<_, Vec<&str>>(4)) {
                (Ok(metadata), Ok(tags)) => Signature::of_row(metadata, tags),
                _ => Signature::FULL,
            };
            visit(ChangedRow { namespace, key, vector, signature, expires: row.try_get(5).unwrap_or(false) });
        }
    }
}

/// pgvector's binary format: a 4-byte header, then big-endian numbers.
struct Embedding<'a> {
    is_half: bool,
    numbers: &'a [u8],
}

impl Embedding<'_> {
    fn decode<'b>(&self, output: &'b mut Vec<f32>) -> &'b [f32] {
        output.clear();
        match self.is_half {
            true => output.extend(self.numbers.as_chunks().0.iter().map(|bytes| f16::from_be_bytes(*bytes).to_f32())),
            false => output.extend(self.numbers.as_chunks().0.iter().map(|bytes| f32::from_be_bytes(*bytes))),
        }
        output
    }
}

impl<'a> FromSql<'a> for Embedding<'a> {
    fn from_sql(sql_type: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self { is_half: sql_type.name() == "halfvec", numbers: raw.get(4..).ok_or("the vector has no header")? })
    }

    fn accepts(sql_type: &Type) -> bool {
        matches!(sql_type.name(), "vector" | "halfvec")
    }
}
