//! Decompresses gzip request bodies.
//!
//! A gzip stream may consist of several members (RFC 1952, section 2.2), as produced by
//! `cat a.gz b.gz` or by parallel compressors. tower-http's layer decodes the first member and
//! silently drops the rest, which would truncate an import unnoticed.

use crate::http::problem::ApiResult;
use async_compression::tokio::bufread::GzipDecoder;
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use futures::TryStreamExt;
use tokio_util::io::{ReaderStream, StreamReader};

/// Size of the chunks of decompressed output.
const CHUNK_BYTES: usize = 16 * 1024;

/// Wraps the body in a streaming decoder if it is gzip-encoded. Rejects any other encoding except
/// `identity`.
pub(super) fn decompress_request(request: Request) -> ApiResult<Request> {
    let Some(coding) = request.headers().get(header::CONTENT_ENCODING) else { return Ok(request) };
    let coding = coding.to_str().unwrap_or_default().trim().to_ascii_lowercase();

    match coding.as_str() {
        "" | "identity" => Ok(request),
        "gzip" | "x-gzip" => {
            let (mut parts, body) = request.into_parts();
            // These headers describe the compressed body.
            parts.headers.remove(header::CONTENT_ENCODING);
            parts.headers.remove(header::CONTENT_LENGTH);
            Ok(Request::from_parts(parts, gunzip(body)))
        }
        _ => Err(Problem::new(ProblemCode::UnsupportedMediaType, "Content-Encoding must be identity or gzip").into()),
    }
}

fn gunzip(body: Body) -> Body {
    let compressed = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
    let mut decoder = GzipDecoder::new(compressed);
    decoder.multiple_members(true);
    Body::from_stream(ReaderStream::with_capacity(decoder, CHUNK_BYTES))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use bytes::Bytes;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures::stream;
    use std::io::Write;

    fn gzip(text: &str) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    }

    async fn read(compressed: &[u8], chunk: usize) -> Result<Bytes, axum::Error> {
        let chunks: Vec<_> = compressed.chunks(chunk).map(|chunk| Ok::<_, std::io::Error>(chunk.to_vec())).collect();
        let request = Request::builder().header(header::CONTENT_ENCODING, "gzip");
        let request = decompress_request(request.body(Body::from_stream(stream::iter(chunks))).unwrap()).ok().unwrap();
        assert!(request.headers().is_empty());
        axum::body::to_bytes(request.into_body(), usize::MAX).await
    }

    #[tokio::test]
    async fn all_gzip_members_are_read_at_any_chunk_size() {
        let compressed = [gzip("one\n"), gzip(""), gzip("two\n")].concat();
        for chunk_bytes in [1, 7, compressed.len()] {
            assert_eq!(read(&compressed, chunk_bytes).await.unwrap(), "one\ntwo\n", "chunk size {chunk_bytes}");
        }
    }

    #[tokio::test]
    async fn invalid_or_truncated_gzip_is_an_error() {
        let compressed = gzip("one\n");
        assert!(read(&compressed[..compressed.len() - 1], 100).await.is_err(), "truncated stream");
        assert!(read(&[compressed.clone(), b"two\n".to_vec()].concat(), 100).await.is_err(), "trailing plain text");
        assert!(read(b"one\n", 100).await.is_err());
    }

    #[test]
    fn unsupported_encodings_are_rejected() {
        let is_accepted = |coding: &str| {
            let request = Request::builder().header(header::CONTENT_ENCODING, coding).body(Body::empty()).unwrap();
            decompress_request(request).is_ok()
        };
        assert!(is_accepted("identity") && is_accepted("GZIP"));
        assert!(!is_accepted("br") && !is_accepted("gzip, gzip"));
    }
}
