//! Reads an import file: decompresses it, normalizes each entry, attaches its vector, and groups
//! the lines into chunks for upload.
//!
//! Blank and malformed lines are forwarded too, so the line numbers in the coordinator's errors
//! match the file.

use super::files::vector_file::VectorReader;
use crate::output::error::CommandError;
use atoll_proto::types::exact_number;
use atoll_proto::types::json::PlainJson;
use atoll_proto::types::limits;
use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A chunk is sent once it reaches this size.
pub(crate) const CHUNK_BYTES: usize = 256 * 1024;
/// A smaller chunk is sent after this long, because the coordinator aborts an idle import. The time
/// is checked only after each entry, so an input that blocks still delays the chunk.
pub(super) const CHUNK_FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Limit on the bytes discarded from an overlong line. An input without a newline by then is not
/// line-oriented, and may be endless.
const MAX_SKIPPED_BYTES: u64 = 256 * 1024 * 1024;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Byte order mark, which some editors and shells write at the start of a file.
pub(super) const UTF8_BOM: &[u8] = "\u{feff}".as_bytes();
const UTF16_BOMS: [[u8; 2]; 2] = [[0xff, 0xfe], [0xfe, 0xff]];
/// Fields that an export contains and an import ignores. The coordinator parses a line faster
/// without them.
pub(super) const SERVER_ASSIGNED_FIELDS: [&str; 4] = ["version", "etag", "updated_at", "expires_at"];

/// A function that modifies each entry before it is sent.
pub(crate) type EntryTransform = Box<dyn FnMut(&mut Map<String, Value>) + Send>;

/// Reads entries from a file and returns them as chunks of NDJSON.
pub(crate) struct ImportReader {
    lines: Box<dyn BufRead + Send>,
    vectors: Option<VectorReader>,
    transform: Option<EntryTransform>,
    /// Entries left before the limit is reached, or `None` without a limit.
    remaining: Option<u64>,
    /// Entries read so far.
    entries_read: u64,
    /// Lines read so far, including blank ones.
    lines_read: u64,
    /// Lines that have been added to a chunk.
    lines_consumed: u64,
    at_eof: bool,
}

/// An error from reading the input of an import or restore.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportInputError {
    #[error("line {line}: failed to read the input")]
    Read {
        /// The 1-based line number.
        line: u64,
        source: io::Error,
    },
    /// Like `Read`, for a source that has rows instead of lines.
    #[error("row {row}: failed to read the input")]
    ReadRow { row: u64, source: io::Error },
    /// A file is missing, or its format or header is invalid.
    #[error("cannot read {}", path.display())]
    Open { path: PathBuf, source: io::Error },
    /// An error in one of several files.
    #[error("{file}")]
    InFile { file: String, source: Box<ImportInputError> },
    /// The vector file does not have exactly one row per entry.
    #[error(
        "the files do not match: found {vectors} vectors, but {} entries",
        entries.map_or_else(|| "more".to_owned(), |entries| entries.to_string())
    )]
    CountMismatch {
        vectors: u64,
        /// The number of entries, or `None` if reading stopped at the first entry without a vector.
        entries: Option<u64>,
    },
}

impl ImportInputError {
    /// Adds the name of the file in which the error occurred.
    pub(super) fn in_file(self, file: &str) -> Self {
        if matches!(self, Self::Open { .. }) {
            return self;
        }

        Self::InFile { file: file.to_owned(), source: Box::new(self) }
    }
}

impl From<ImportInputError> for CommandError {
    fn from(error: ImportInputError) -> Self {
        Self::from_chain(&error)
    }
}

impl ImportReader {
    /// Wraps a plain or compressed stream.
    pub(crate) fn new(input: impl Read + Send + 'static) -> io::Result<Self> {
        let lines = open_decompressed(input)?;
        Ok(Self {
            lines,
            vectors: None,
            transform: None,
            remaining: None,
            entries_read: 0,
            lines_read: 0,
            lines_consumed: 0,
            at_eof: false,
        })
    }

    /// Attaches the nth row of `vectors` to the nth entry.
    pub(crate) fn with_vectors(mut self, vectors: VectorReader) -> Self {
        self.vectors = Some(vectors);
        self
    }

    /// Applies `transform` to each entry, after any transforms that were added earlier.
    pub(crate) fn with_transform(
        mut self,
        mut transform: impl FnMut(&mut Map<String, Value>) + Send + 'static,
    ) -> Self {
        self.transform = Some(match self.transform.take() {
            Some(mut first) => Box::new(move |entry| {
                first(entry);
                transform(entry);
            }),
            None => Box::new(transform),
        });
        self
    }

    /// Stops after this many entries.
    pub(crate) fn with_limit(mut self, entries: u64) -> Self {
        self.remaining = Some(entries);
        self
    }

    /// Returns the expected number of remaining entries, based on the vector file and the limit.
    /// Returns `None` if there is neither.
    pub(crate) fn expected_entries(&self) -> Option<u64> {
        match (&self.vectors, self.remaining) {
            (Some(vectors), Some(remaining)) => Some(vectors.remaining().min(remaining)),
            (Some(vectors), None) => Some(vectors.remaining()),
            (None, remaining) => remaining,
        }
    }

    /// Returns the next chunk of complete NDJSON lines, or `None` at the end. Blocks on I/O.
    pub(crate) fn next_chunk(&mut self) -> Result<Option<Bytes>, ImportInputError> {
        let mut chunk = Vec::new();
        let started = Instant::now();

        while chunk.len() < CHUNK_BYTES && !self.at_eof && self.remaining != Some(0) {
            let Some(line) = self.next_entry_line()? else {
                self.at_eof = true;
                break;
            };

            self.remaining = self.remaining.map(|remaining| remaining - 1);
            self.append_entry(line, &mut chunk)?;
            if started.elapsed() >= CHUNK_FLUSH_INTERVAL {
                break;
            }
        }

        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }

    /// Returns the number and the unchanged content of the next non-blank line.
    pub(super) fn next_raw_line(&mut self) -> Result<Option<(u64, Vec<u8>)>, ImportInputError> {
        Ok(self.next_entry_line()?.map(|line| (self.lines_read, line)))
    }

    fn append_entry(&mut self, line: Vec<u8>, chunk: &mut Vec<u8>) -> Result<(), ImportInputError> {
        let vector = self.next_vector()?;

        // Forward the preceding blank lines, so that the coordinator's line numbers match the file.
        chunk.extend((self.lines_consumed + 1..self.lines_read).map(|_| b'\n'));
        self.lines_consumed = self.lines_read;

        match serde_json::from_slice::<PlainJson<Map<String, Value>>>(&line) {
            Ok(PlainJson(mut entry)) if exact_number::find_in_metadata(&line).is_none() => {
                normalize_entry(&mut entry);
                if let Some(vector) = vector {
                    entry.insert("vector".to_owned(), json!({ "b64": vector }));
                }
                if let Some(transform) = &mut self.transform {
                    transform(&mut entry);
                }
                serde_json::to_writer(&mut *chunk, &entry).expect("serializing a JSON value to memory cannot fail");
            }
            // Forward a line unchanged if it is malformed or if parsing has rounded its metadata.
            // The coordinator rejects it with its line number.
            Ok(_) | Err(_) => chunk.extend(&line),
        }

        chunk.push(b'\n');
        Ok(())
    }

    /// Returns the next vector as base64 of little-endian `f32` values.
    fn next_vector(&mut self) -> Result<Option<String>, ImportInputError> {
        let line = self.lines_read;
        let Some(vectors) = &mut self.vectors else {
            return Ok(None);
        };
        vectors.next_base64().map_err(|source| ImportInputError::Read { line, source })
    }

    /// Returns the next non-blank line without its newline. Fails if the line has no vector, or if
    /// vectors remain at the end of the input.
    fn next_entry_line(&mut self) -> Result<Option<Vec<u8>>, ImportInputError> {
        let vectors = self.vectors.as_ref().map(VectorReader::rows);
        loop {
            let read = self.read_line().map_err(explain_early_end);
            let read = read.map_err(|source| ImportInputError::Read { line: self.lines_read + 1, source })?;
            let Some(line) = read else {
                return match vectors.filter(|vectors| *vectors > self.entries_read) {
                    Some(vectors) => Err(ImportInputError::CountMismatch { vectors, entries: Some(self.entries_read) }),
                    None => Ok(None),
                };
            };

            self.lines_read += 1;
            if line.iter().all(u8::is_ascii_whitespace) {
                continue;
            }

            self.entries_read += 1;
            return match vectors.filter(|vectors| *vectors < self.entries_read) {
                Some(vectors) => Err(ImportInputError::CountMismatch { vectors, entries: None }),
                None => Ok(Some(line)),
            };
        }
    }

    /// Reads one line without its newline. An overlong line is truncated to 1 byte over the limit,
    /// so the coordinator rejects that line and continues with the next.
    fn read_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        let limit = limits::MAX_IMPORT_LINE_BYTES + 1;
        if self.lines.by_ref().take(limit as u64).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }

        let has_newline = line.pop_if(|last| *last == b'\n').is_some();
        if !has_newline && line.len() == limit {
            let skipped = self.lines.by_ref().take(MAX_SKIPPED_BYTES).skip_until(b'\n')?;
            if skipped as u64 == MAX_SKIPPED_BYTES {
                return Err(io::Error::other("no end of line found; each entry must be on its own line"));
            }
        } else if self.lines_read == 0 && line.starts_with(UTF8_BOM) {
            line.drain(..UTF8_BOM.len());
        }

        if self.lines_read == 0 && UTF16_BOMS.iter().any(|bom| line.starts_with(bom)) {
            return Err(io::Error::other("the input is UTF-16; convert it with `iconv -f utf-16 -t utf-8`"));
        }
        if !has_newline && line.len() < limit && is_incomplete_object(&line) {
            return Err(io::Error::other("the input is truncated in the middle of an entry; copy it again"));
        }

        Ok(Some(line))
    }
}

/// Rewords a decompressor's error for a stream that ends early.
pub(super) fn explain_early_end(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        io::Error::new(error.kind(), "the compressed stream is truncated; copy the file again")
    } else {
        error
    }
}

fn is_incomplete_object(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    line.starts_with(b"{")
        && serde_json::from_slice::<IgnoredAny>(line).is_err_and(|error| error.is_eof() || !line.ends_with(b"}"))
}

/// Returns whether an input that starts with `head` is compressed with gzip or Zstandard.
pub(super) fn is_compressed(head: &[u8]) -> bool {
    head.starts_with(&GZIP_MAGIC) || head.starts_with(&ZSTD_MAGIC)
}

/// Returns a buffered reader that decompresses `input` if it is compressed.
pub(crate) fn open_decompressed(input: impl Read + Send + 'static) -> io::Result<Box<dyn BufRead + Send>> {
    let mut input = BufReader::with_capacity(CHUNK_BYTES, input);
    // One read from a file or from a pipe's first write is enough to get the magic bytes.
    let head = input.fill_buf()?;

    Ok(if head.starts_with(&GZIP_MAGIC) {
        Box::new(BufReader::with_capacity(CHUNK_BYTES, MultiGzDecoder::new(input)))
    } else if head.starts_with(&ZSTD_MAGIC) {
        Box::new(BufReader::with_capacity(CHUNK_BYTES, zstd::Decoder::with_buffer(input)?))
    } else {
        Box::new(input)
    })
}

/// Adapts an entry to the import API: removes null and server-assigned fields, and uses `text` as
/// the `value` if there is none.
fn normalize_entry(entry: &mut Map<String, Value>) {
    // A null vector is kept, because it stores the entry without a vector.
    entry.retain(|name, value| {
        (!value.is_null() || name == "vector") && !SERVER_ASSIGNED_FIELDS.contains(&name.as_str())
    });
    if !entry.contains_key("value")
        && let Some(text) = entry.remove("text")
    {
        entry.insert("value".to_owned(), text);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::entry::NewEntry;
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use std::fs::File;
    use std::io::{Cursor, Write};

    fn read_all(mut reader: ImportReader) -> Result<String, ImportInputError> {
        let mut text = String::new();
        while let Some(chunk) = reader.next_chunk()? {
            text.push_str(std::str::from_utf8(&chunk).unwrap());
        }
        Ok(text)
    }

    fn reader_for(text: &str) -> ImportReader {
        ImportReader::new(Cursor::new(text.to_owned())).unwrap()
    }

    fn vectors(row_count: u16) -> VectorReader {
        let mut bytes = Vec::new();
        bytes.extend(u32::from(row_count).to_le_bytes());
        bytes.extend(1_u32.to_le_bytes());
        for row in 0..row_count {
            bytes.extend(half::f16::from_f32(f32::from(row) + 0.5).to_le_bytes());
        }
        let length = bytes.len() as u64;
        VectorReader::from_f16bin(Box::new(Cursor::new(bytes)), length).unwrap()
    }

    #[test]
    fn text_becomes_value_and_server_fields_are_removed() {
        let line = "{\"namespace\":\"n\",\"key\":\"k\",\"text\":\"t\",\"tags\":null,\"version\":3,\"created_at\":\"x\",\
            \"vector\":null,\"expires_at\":\"y\"}";
        let sent = read_all(reader_for(line)).unwrap();
        let entry: NewEntry = serde_json::from_str(&sent).unwrap();
        assert_eq!(entry.value.as_deref(), Some("t"));
        assert_eq!((entry.vector, entry.created_at.as_deref()), (Some(None), Some("x")));
        let both = read_all(reader_for("{\"value\":\"v\",\"text\":\"t\"}")).unwrap();
        assert!(both.contains("\"text\":\"t\"") && both.contains("\"value\":\"v\""));
    }

    #[test]
    fn vectors_are_paired_with_entries_by_position() {
        let text = "{\"key\":\"a\"}\n\n{\"key\":\"b\"}\r\n{\"key\":\"c\"}";
        let reader = reader_for(text).with_vectors(vectors(3)).with_limit(2);
        assert_eq!(reader.expected_entries(), Some(2));
        let sent = read_all(reader).unwrap();
        let entry: Value = serde_json::from_str(sent.lines().last().unwrap()).unwrap();
        assert_eq!(entry["key"], "b");
        assert_eq!(entry["vector"]["b64"], STANDARD.encode(1.5_f32.to_le_bytes()));
    }

    #[test]
    fn line_numbers_are_preserved() {
        let text = "\n{\"key\":\"a\"}\n \r\n\n{\"key\":\"b\"}\nnot json\n\n";
        assert_eq!(read_all(reader_for(text)).unwrap(), "\n{\"key\":\"a\"}\n\n\n{\"key\":\"b\"}\nnot json\n");
    }

    #[test]
    fn vector_count_mismatch_is_rejected() {
        let text = "{}\n{}\n\n{}\n";
        for (count, message) in [(2, "2 vectors, but more entries"), (5, "5 vectors, but 3 entries")] {
            let sent = read_all(reader_for(text).with_vectors(vectors(count)).with_limit(100)).unwrap_err();
            assert!(sent.to_string().contains(message), "{sent}");
        }
    }

    #[test]
    fn utf8_bom_is_stripped_and_utf16_is_rejected() {
        assert_eq!(read_all(reader_for("\u{feff}{}\n")).unwrap(), "{}\n");
        let error = read_all(ImportReader::new(Cursor::new(b"\xff\xfe{\0}\0\n\0")).unwrap()).unwrap_err();
        assert!(CommandError::from(error).to_string().contains("UTF-16"));
    }

    #[test]
    fn transforms_apply_in_order() {
        let add = |word: &'static str| {
            move |entry: &mut Map<String, Value>| {
                let before = entry.get("value").and_then(Value::as_str).unwrap_or_default().to_owned();
                entry.insert("value".to_owned(), json!(before + word));
            }
        };
        let sent =
            read_all(reader_for("{}").with_transform(add("a")).with_transform(add("b")).with_transform(add("c")))
                .unwrap();
        assert_eq!(sent, "{\"value\":\"abc\"}\n");
    }

    /// An empty input that blocks for one flush interval.
    struct SlowInput;

    impl Read for SlowInput {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            std::thread::sleep(CHUNK_FLUSH_INTERVAL);
            Ok(0)
        }
    }

    #[test]
    fn slow_input_flushes_a_partial_chunk() {
        let slow = Cursor::new("{}\n").chain(SlowInput).chain(Cursor::new("{}\n{}\n"));
        let mut reader = ImportReader::new(slow).unwrap();
        assert_eq!(reader.next_chunk().unwrap().unwrap(), "{}\n{}\n");
        assert_eq!(reader.next_chunk().unwrap().unwrap(), "{}\n");
    }

    #[test]
    fn gzip_is_detected_by_magic_bytes() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(b"{\"key\":\"a\"}\n{\"key\":\"b\"}\n").unwrap();
        let reader = ImportReader::new(Cursor::new(encoder.finish().unwrap())).unwrap();
        assert_eq!(read_all(reader).unwrap().lines().count(), 2);
    }

    #[test]
    fn malformed_line_is_forwarded_and_overlong_line_is_truncated() {
        assert_eq!(read_all(reader_for("not json\n{}\n")).unwrap(), "not json\n{}\n");
        let long = "x".repeat(limits::MAX_IMPORT_LINE_BYTES * 2);
        let sent = read_all(reader_for(&format!("{{}}\n{long}\n{{}}\n"))).unwrap();
        assert_eq!(sent.lines().map(str::len).collect::<Vec<_>>(), [2, limits::MAX_IMPORT_LINE_BYTES + 1, 2]);
    }

    #[test]
    fn input_that_ends_within_an_entry_is_truncated() {
        let line = r#"{"metadata":{"a":true},"vector":[-1.5]}"#;
        for end in 1..line.len() {
            let error = read_all(reader_for(&line[..end])).unwrap_err();
            assert!(CommandError::from(error).to_string().contains("truncated"), "{end}");
        }
    }

    #[test]
    fn endless_line_is_rejected() {
        let zeros = File::open("/dev/zero").unwrap().take(2 * MAX_SKIPPED_BYTES);
        let error = read_all(ImportReader::new(zeros).unwrap()).map(drop).unwrap_err();
        assert!(CommandError::from(error).to_string().contains("no end of line"));
    }

    #[test]
    fn fully_escaped_maximum_value_fits_in_a_line() {
        let line = json!({"value": "\u{1}".repeat(limits::MAX_VALUE_BYTES)}).to_string();
        assert_eq!(read_all(reader_for(&line)).unwrap().len(), line.len() + 1);
    }

    #[test]
    fn chunks_end_at_line_boundaries() {
        let line = format!("{{\"value\":\"{}\"}}\n", "x".repeat(1_000));
        let mut reader = reader_for(&line.repeat(1_000));
        let mut lines = 0;
        while let Some(chunk) = reader.next_chunk().unwrap() {
            assert!(chunk.ends_with(b"\n") && chunk.len() < CHUNK_BYTES + line.len());
            lines += chunk.iter().filter(|byte| **byte == b'\n').count();
        }
        assert_eq!(lines, 1_000);
    }
}
