//! Streams the feed's rows in batches of bounded size, and decodes them.

use super::RESPONSE_TIMEOUT;
use crate::postgres::Row;
use crate::postgres::connect::PgError;
use crate::postgres::types::{FromSql, Type};
use crate::state::memory_index::IndexDefinition;
use atoll_proto::internal::index::Signature;
use futures::TryStreamExt;
use half::f16;
use std::pin::Pin;
use std::time::{Duration, Instant};

/// A batch ends with the row that reaches this size.
const BATCH_BYTES: usize = 8 << 20;
/// A batch also ends after this time. Tokenizing long values can be slow and yield few bytes, which
/// must not count as an unresponsive server.
const BATCH_INTERVAL: Duration = Duration::from_secs(5);

/// The rows of a running statement. Holds `None` after the last row.
pub struct RowStream(Option<Pin<Box<crate::postgres::RowStream>>>);

/// Rows that are not decoded yet, so that another thread can do it.
#[derive(Debug)]
pub struct RowBatch(Vec<Row>);

/// The current state of one key. A statement reads either `vector` or `terms`.
#[derive(Debug)]
pub struct ChangedRow<'a> {
    pub namespace: &'a str,
    pub key: &'a str,
    /// `None` if the row was deleted, has expired or has no vector.
    pub vector: Option<&'a [f32]>,
    /// The value's terms with their frequencies. Empty if the row was deleted or has expired.
    pub terms: &'a [(&'a str, u32)],
    /// A Bloom filter of the tags and the metadata.
    pub signature: Signature,
    /// True if the row has an expiry time.
    pub expires: bool,
}

/// Returns the select list that `RowBatch::for_each` decodes. An expired row is read as a delete.
/// Large metadata would saturate the signature and is not read.
pub(super) fn columns(index: IndexDefinition) -> String {
    let content = match index {
        IndexDefinition::Quantized { .. } => "embedding".to_owned(),
        IndexDefinition::Text(language) => language.tsvector_sql("value"),
    };
    format!(
        "namespace, key, case when expires_at is null or expires_at > now() then {content} end, \
         case when pg_column_size(metadata) <= 8192 then metadata::text end, tags, expires_at is not null"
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
    /// Fails if the statement fails, or if the server does not send the batch in time.
    pub async fn next_batch(&mut self) -> Result<Option<RowBatch>, PgError> {
        let (mut batch, mut bytes, started) = (Vec::new(), 0, Instant::now());
        let receive = async {
            while let Some(rows) = self.0.as_mut().filter(|_| bytes < BATCH_BYTES) {
                let Some(row) = rows.try_next().await? else {
                    self.0 = None;
                    break;
                };
                bytes += row.raw_size_bytes() + size_of::<Row>();
                batch.push(row);
                if started.elapsed() >= BATCH_INTERVAL {
                    break;
                }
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

    /// Decodes each row. A row whose content has an unexpected type counts as deleted, and one
    /// whose namespace or key has an unexpected type is skipped.
    pub fn for_each(&self, mut visit: impl FnMut(ChangedRow<'_>)) {
        let (mut numbers, mut terms) = (Vec::new(), Vec::new());
        for row in &self.0 {
            let (Ok(namespace), Ok(key)) = (row.try_get(0), row.try_get(1)) else { continue };
            terms.clear();
            let vector = match row.try_get(2) {
                Ok(Some(Content::Embedding(embedding))) => Some(embedding.decode(&mut numbers)),
                Ok(Some(Content::TsVector(lexemes))) => {
                    terms.extend(decode_lexemes(lexemes));
                    None
                }
                Ok(None) | Err(_) => None,
            };
            let signature = match (row.try_get(3), row.try_get::<_, Vec<&str>>(4)) {
                (Ok(metadata), Ok(tags)) => Signature::of_row(metadata, tags),
                _ => Signature::FULL,
            };
            visit(ChangedRow {
                namespace,
                key,
                vector,
                terms: &terms,
                signature,
                expires: row.try_get(5).unwrap_or(false),
            });
        }
    }
}

/// The indexed column in its binary format, without the 4-byte header.
enum Content<'a> {
    Embedding(Embedding<'a>),
    TsVector(&'a [u8]),
}

/// pgvector's binary format: big-endian numbers.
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

impl<'a> FromSql<'a> for Content<'a> {
    fn from_sql(sql_type: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        let body = raw.get(4..).ok_or("the value has no header")?;
        Ok(match sql_type.name() {
            "tsvector" => Self::TsVector(body),
            name => Self::Embedding(Embedding { is_half: name == "halfvec", numbers: body }),
        })
    }

    fn accepts(sql_type: &Type) -> bool {
        matches!(sql_type.name(), "vector" | "halfvec" | "tsvector")
    }
}

/// Iterates over a `tsvector`'s lexemes with their numbers of positions. Each lexeme is a
/// NUL-terminated string, a big-endian 16-bit count, and that many 16-bit positions.
fn decode_lexemes(mut bytes: &[u8]) -> impl Iterator<Item = (&str, u32)> {
    std::iter::from_fn(move || {
        let lexeme = std::ffi::CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()?;
        let (count, rest) = bytes[lexeme.len() + 1..].split_first_chunk()?;
        let count = u16::from_be_bytes(*count);
        bytes = rest.get(2 * usize::from(count)..)?;
        Some((lexeme, u32::from(count)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lexeme_frequency_is_its_number_of_positions() {
        let bytes = b"cat\0\0\x02\0\x01\0\x03\xc3\xa4rzt\0\0\x01\0\x02";
        assert_eq!(decode_lexemes(bytes).collect::<Vec<_>>(), [("cat", 2), ("ärzt", 1)]);
        assert_eq!(decode_lexemes(&bytes[..bytes.len() - 1]).collect::<Vec<_>>(), [("cat", 2)]);
    }
}
