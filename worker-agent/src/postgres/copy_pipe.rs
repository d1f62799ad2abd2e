//! Streams rows from one session's `COPY TO STDOUT` into another session's `COPY FROM STDIN`.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use bytes::Bytes;
use futures::{SinkExt, TryStreamExt};
use std::pin::pin;

/// Runs `copy_out` on `reader` and feeds its output to `copy_in` on `writer`. Returns the number of
/// bytes. Each session's timeout bounds each wait for that session, not the total time.
///
/// # Errors
///
/// After an error or a cancellation, either session may be in the middle of its statement and must
/// be discarded.
pub(crate) async fn pipe(
    reader: &PgSession,
    copy_out: &str,
    writer: &PgSession,
    copy_in: &str,
) -> Result<u64, PgError> {
    let read = "read a source's rows";
    let write = "write rows to a copy";
    let (chunks, sink) = tokio::try_join!(
        reader.with_timeout(read, reader.client().copy_out(copy_out)),
        writer.with_timeout(write, writer.client().copy_in::<_, Bytes>(copy_in))
    )?;
    let mut chunks = pin!(chunks);
    let mut sink = pin!(sink);

    let mut bytes = 0;
    while let Some(chunk) = reader.with_timeout(read, chunks.try_next()).await? {
        bytes += chunk.len() as u64;
        writer.with_timeout(write, sink.feed(chunk)).await?;
    }

    writer.with_timeout(write, sink.as_mut().finish()).await?;
    Ok(bytes)
}
