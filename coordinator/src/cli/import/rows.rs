//! The lines of an import as the API takes them: read, brought into shape, joined with their vectors, packed into chunks.

use super::f16bin::F16Rows;
use crate::cli::error::CommandError;
use atoll_proto::json::Plain;
use atoll_proto::limits;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use serde_json::{Map, Value, json};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::time::{Duration, Instant};

/// A chunk is sent when it has this many bytes.
pub(crate) const CHUNK_BYTES: usize = 256 * 1024;
/// Or with what has come so long after the one before: the coordinator ends an import that falls silent.
const CHUNK_TIME: Duration = Duration::from_secs(1);
/// Of a line that is too long. What has no end by then is not made of lines, and may have no end at all.
const SKIPPED_BYTES_MAX: u64 = 256 * 1024 * 1024;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// What some editors and shells begin a file with.
const UTF_8_MARK: &[u8] = "\u{feff}".as_bytes();
const UTF_16_MARKS: [[u8; 2]; 2] = [[0xff, 0xfe], [0xfe, 0xff]];
/// What the server gives and does not take: so that what was exported can be imported.
const SERVERS_OWN: [&str; 4] = ["version", "etag", "created_at", "updated_at"];

/// Changes an entry before it is sent.
pub(crate) type Edit = Box<dyn FnMut(&mut Map<String, Value>) + Send>;

/// The entries of a file, as chunks of NDJSON.
pub(crate) struct Rows {
    lines: Box<dyn BufRead + Send>,
    vectors: Option<F16Rows>,
    edit: Option<Edit>,
    left: Option<u64>,
    told_to_end: Option<Box<dyn Fn() -> bool + Send>>,
    /// Entries read so far, also those that were skipped.
    entries: u64,
    /// Lines read so far: entries and blank ones.
    number: u64,
    /// Of them, those that were skipped or are in a chunk.
    passed: u64,
    ended: bool,
}

/// Why reading ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowsError {
    /// The file can't be read.
    #[error("line {line}: the input cannot be read")]
    Read {
        /// Which line, from 1.
        line: u64,
        /// What the system said.
        source: io::Error,
    },
    /// Entries and vectors don't belong together.
    #[error("there are {vectors} vectors, but {} entries: the files do not belong together", entries.map_or_else(|| "more".to_owned(), |entries| entries.to_string()))]
    Unpaired {
        /// Vectors in the file.
        vectors: u64,
        /// Entries, where they are fewer.
        entries: Option<u64>,
    },
}

impl From<RowsError> for CommandError {
    fn from(error: RowsError) -> Self {
        Self::failed(&error)
    }
}

impl Rows {
    /// Opens a file, gzipped or not; `-` is standard input.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") { Self::new(io::stdin()) } else { Self::new(File::open(path)?) }
    }

    /// Reads lines, gzipped or not.
    pub(crate) fn new(input: impl Read + Send + 'static) -> io::Result<Self> {
        let lines = unpacked(input)?;
        Ok(Self {
            lines,
            vectors: None,
            edit: None,
            left: None,
            told_to_end: None,
            entries: 0,
            number: 0,
            passed: 0,
            ended: false,
        })
    }

    /// Gives each entry the vector of the same place.
    pub(crate) fn with_vectors(mut self, vectors: F16Rows) -> Self {
        self.vectors = Some(vectors);
        self
    }

    /// Changes each entry before it is sent, after whatever changes it already.
    pub(crate) fn with_edit(mut self, mut edit: impl FnMut(&mut Map<String, Value>) + Send + 'static) -> Self {
        self.edit = Some(match self.edit.take() {
            Some(mut first) => Box::new(move |entry| {
                first(entry);
                edit(entry);
            }),
            None => Box::new(edit),
        });
        self
    }

    /// Ends early as soon as it is told to.
    pub(crate) fn until(mut self, told: impl Fn() -> bool + Send + 'static) -> Self {
        self.told_to_end = Some(Box::new(told));
        self
    }

    /// Ends after this many entries.
    pub(crate) fn with_limit(mut self, entries: u64) -> Self {
        self.left = Some(entries);
        self
    }

    /// Leaves the first entries out, and their vectors. Gives the number of lines that are left out with them.
    pub(crate) fn skip(&mut self, entries: u64) -> Result<u64, RowsError> {
        for _ in 0..entries {
            if self.next_line()?.is_none() {
                break;
            }
        }
        let line = self.number;
        if let Some(vectors) = &mut self.vectors {
            vectors.skip(entries).map_err(|source| RowsError::Read { line, source })?;
        }
        self.passed = line;
        Ok(line)
    }

    /// Reads to the end, only to see whether each entry has its vector and none is left.
    pub(crate) fn check_pairs(mut self) -> Result<(), RowsError> {
        while self.next_line()?.is_some() {}
        Ok(())
    }

    /// Entries to come, where the vectors tell.
    pub(crate) fn expected(&self) -> Option<u64> {
        match (&self.vectors, self.left) {
            (Some(vectors), Some(left)) => Some(vectors.left().min(left)),
            (Some(vectors), None) => Some(vectors.left()),
            (None, left) => left,
        }
    }

    /// The next entries as NDJSON; none after the last.
    pub(crate) fn next_chunk(&mut self) -> Result<Option<Bytes>, RowsError> {
        self.ended |= self.told_to_end.as_ref().is_some_and(|told| told());
        let mut chunk = Vec::new();
        let begun = Instant::now();
        while chunk.len() < CHUNK_BYTES && !self.ended && self.left != Some(0) {
            let Some(line) = self.next_line()? else {
                self.ended = true;
                break;
            };
            self.left = self.left.map(|left| left - 1);
            self.append(line, &mut chunk)?;
            if begun.elapsed() >= CHUNK_TIME {
                break;
            }
        }
        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }

    fn append(&mut self, line: Vec<u8>, chunk: &mut Vec<u8>) -> Result<(), RowsError> {
        let vector = self.next_vector()?;
        // Blank lines before it go along, so that the coordinator counts as the file does.
        chunk.extend((self.passed + 1..self.number).map(|_| b'\n'));
        self.passed = self.number;
        match serde_json::from_slice::<Plain<Map<String, Value>>>(&line) {
            Ok(Plain(mut entry)) => {
                bring_into_shape(&mut entry);
                if let Some(vector) = vector {
                    entry.insert("vector".to_owned(), json!({ "b64": vector }));
                }
                if let Some(edit) = &mut self.edit {
                    edit(&mut entry);
                }
                serde_json::to_writer(&mut *chunk, &entry).expect("a JSON value serialises into memory");
            }
            // The coordinator says what is wrong with it, under its number.
            Err(_) => chunk.extend(&line),
        }
        chunk.push(b'\n');
        Ok(())
    }

    fn next_vector(&mut self) -> Result<Option<String>, RowsError> {
        let line = self.number;
        let Some(vectors) = &mut self.vectors else {
            return Ok(None);
        };
        let row = vectors.next_row().map_err(|source| RowsError::Read { line, source })?;
        Ok(row.map(|row| STANDARD.encode(row.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>())))
    }

    /// The next line that is not blank, without its end. An error where it has no vector, or vectors are left after the last.
    fn next_line(&mut self) -> Result<Option<Vec<u8>>, RowsError> {
        let vectors = self.vectors.as_ref().map(F16Rows::rows);
        loop {
            let read = self.read_line().map_err(|source| RowsError::Read { line: self.number + 1, source })?;
            let Some(line) = read else {
                return match vectors.filter(|vectors| *vectors > self.entries) {
                    Some(vectors) => Err(RowsError::Unpaired { vectors, entries: Some(self.entries) }),
                    None => Ok(None),
                };
            };
            self.number += 1;
            if line.iter().all(u8::is_ascii_whitespace) {
                continue;
            }
            self.entries += 1;
            return match vectors.filter(|vectors| *vectors < self.entries) {
                Some(vectors) => Err(RowsError::Unpaired { vectors, entries: None }),
                None => Ok(Some(line)),
            };
        }
    }

    /// A line without its end. Of one that is too long just so much that the coordinator refuses it as that, and goes on.
    fn read_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        let limit = limits::IMPORT_LINE_BYTES + 1;
        if self.lines.by_ref().take(limit as u64).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        if line.pop_if(|last| *last == b'\n').is_none() && line.len() == limit {
            if self.lines.by_ref().take(SKIPPED_BYTES_MAX).skip_until(b'\n')? as u64 == SKIPPED_BYTES_MAX {
                return Err(io::Error::other("the line does not end; each entry has to be a line of its own"));
            }
        } else if self.number == 0 && line.starts_with(UTF_8_MARK) {
            line.drain(..UTF_8_MARK.len());
        }
        if self.number == 0 && UTF_16_MARKS.iter().any(|mark| line.starts_with(mark)) {
            return Err(io::Error::other("it is UTF-16; `iconv -f utf-16 -t utf-8` makes it what JSON is"));
        }
        Ok(Some(line))
    }
}

/// Reads what may be gzipped.
pub(crate) fn unpacked(input: impl Read + Send + 'static) -> io::Result<Box<dyn BufRead + Send>> {
    let mut input = BufReader::with_capacity(CHUNK_BYTES, input);
    // The first read gives at least two bytes of any gzip file that comes from a disk or a pipe's first write.
    let is_packed = input.fill_buf()?.starts_with(&GZIP_MAGIC);
    Ok(match is_packed {
        true => Box::new(BufReader::with_capacity(CHUNK_BYTES, MultiGzDecoder::new(input))),
        false => Box::new(input),
    })
}

/// An entry of other making as the API takes it: `text` is the value, null is absent, the server's own fields go.
fn bring_into_shape(entry: &mut Map<String, Value>) {
    entry.retain(|name, value| !value.is_null() && !SERVERS_OWN.contains(&name.as_str()));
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
    use atoll_proto::entry::NewEntry;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use std::io::{Cursor, Write};

    fn all(mut rows: Rows) -> Result<String, RowsError> {
        let mut text = String::new();
        while let Some(chunk) = rows.next_chunk()? {
            text.push_str(std::str::from_utf8(&chunk).unwrap());
        }
        Ok(text)
    }

    fn rows(text: &str) -> Rows {
        Rows::new(Cursor::new(text.to_owned())).unwrap()
    }

    fn vectors(rows: u16) -> F16Rows {
        let mut bytes = Vec::new();
        bytes.extend(u32::from(rows).to_le_bytes());
        bytes.extend(1_u32.to_le_bytes());
        for row in 0..rows {
            bytes.extend(half::f16::from_f32(f32::from(row) + 0.5).to_le_bytes());
        }
        let length = bytes.len() as u64;
        F16Rows::new(Box::new(Cursor::new(bytes)), length).unwrap()
    }

    #[test]
    fn text_becomes_the_value_and_what_the_server_owns_goes() {
        let line =
            "{\"namespace\":\"n\",\"key\":\"k\",\"text\":\"t\",\"tags\":null,\"version\":3,\"created_at\":\"x\"}";
        let sent = all(rows(line)).unwrap();
        let entry: NewEntry = serde_json::from_str(&sent).unwrap();
        assert_eq!(entry.value.as_deref(), Some("t"));
        let both = all(rows("{\"value\":\"v\",\"text\":\"t\"}")).unwrap();
        assert!(both.contains("\"text\":\"t\"") && both.contains("\"value\":\"v\""));
    }

    #[test]
    fn vectors_go_with_the_entry_of_their_place() {
        let text = "{\"key\":\"a\"}\n\n{\"key\":\"b\"}\r\n{\"key\":\"c\"}";
        let mut rows = rows(text).with_vectors(vectors(3)).with_limit(1);
        rows.skip(1).unwrap();
        assert_eq!(rows.expected(), Some(1));
        let sent = all(rows).unwrap();
        let entry: Value = serde_json::from_str(&sent).unwrap();
        assert_eq!(entry["key"], "b");
        assert_eq!(entry["vector"]["b64"], STANDARD.encode(1.5_f32.to_le_bytes()));
    }

    #[test]
    fn lines_keep_their_numbers() {
        let text = "\n{\"key\":\"a\"}\n \r\n\n{\"key\":\"b\"}\nnot json\n\n";
        assert_eq!(all(rows(text)).unwrap(), "\n{\"key\":\"a\"}\n\n\n{\"key\":\"b\"}\nnot json\n");
        let mut rows = rows(text);
        assert_eq!(rows.skip(1).unwrap(), 2);
        assert_eq!(all(rows).unwrap(), "\n\n{\"key\":\"b\"}\nnot json\n");
    }

    #[test]
    fn entries_and_vectors_have_to_be_as_many() {
        let text = "{}\n{}\n\n{}\n";
        for (count, told) in [(2, "2 vectors, but more entries"), (5, "5 vectors, but 3 entries")] {
            let sent = all(rows(text).with_vectors(vectors(count)).with_limit(100)).unwrap_err();
            let skipped = rows(text).with_vectors(vectors(count)).skip(100).unwrap_err();
            assert!(sent.to_string().contains(told) && skipped.to_string().contains(told), "{sent}; {skipped}");
        }
        assert_eq!(rows(text).with_vectors(vectors(3)).skip(100).unwrap(), 4);
    }

    #[test]
    fn a_mark_of_the_encoding_is_no_part_of_the_first_entry() {
        assert_eq!(all(rows("\u{feff}{}\n")).unwrap(), "{}\n");
        let error = all(Rows::new(Cursor::new(b"\xff\xfe{\0}\0\n\0")).unwrap()).unwrap_err();
        assert!(CommandError::from(error).to_string().contains("UTF-16"));
    }

    #[test]
    fn edits_follow_each_other() {
        let add = |word: &'static str| {
            move |entry: &mut Map<String, Value>| {
                let before = entry.get("value").and_then(Value::as_str).unwrap_or_default().to_owned();
                entry.insert("value".to_owned(), json!(before + word));
            }
        };
        let sent = all(rows("{}").with_edit(add("a")).with_edit(add("b")).with_edit(add("c"))).unwrap();
        assert_eq!(sent, "{\"value\":\"abc\"}\n");
    }

    #[test]
    fn it_ends_when_it_is_told_to() {
        let asked = std::sync::atomic::AtomicU32::new(0);
        let line = format!("{{\"value\":\"{}\"}}\n", "x".repeat(CHUNK_BYTES));
        let told = move || asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 2;
        assert_eq!(all(rows(&line.repeat(9)).until(told)).unwrap().lines().count(), 2);
    }

    /// An input that gives nothing, and takes its time for it.
    struct Pause;

    impl Read for Pause {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            std::thread::sleep(CHUNK_TIME);
            Ok(0)
        }
    }

    #[test]
    fn what_has_come_is_sent_though_the_rest_is_slow() {
        let slow = Cursor::new("{}\n").chain(Pause).chain(Cursor::new("{}\n{}\n"));
        let mut rows = Rows::new(slow).unwrap();
        assert_eq!(rows.next_chunk().unwrap().unwrap(), "{}\n{}\n");
        assert_eq!(rows.next_chunk().unwrap().unwrap(), "{}\n");
    }

    #[test]
    fn gzip_is_known_by_its_first_bytes() {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(b"{\"key\":\"a\"}\n{\"key\":\"b\"}\n").unwrap();
        let rows = Rows::new(Cursor::new(packed.finish().unwrap())).unwrap();
        assert_eq!(all(rows).unwrap().lines().count(), 2);
    }

    #[test]
    fn a_broken_line_is_left_to_the_coordinator_and_of_a_long_one_its_beginning() {
        assert_eq!(all(rows("not json\n{}\n")).unwrap(), "not json\n{}\n");
        let long = "x".repeat(limits::IMPORT_LINE_BYTES * 2);
        let sent = all(rows(&format!("{{}}\n{long}\n{{}}\n"))).unwrap();
        assert_eq!(sent.lines().map(str::len).collect::<Vec<_>>(), [2, limits::IMPORT_LINE_BYTES + 1, 2]);
    }

    #[test]
    fn a_line_without_an_end_is_not_read_for_ever() {
        let zeros = File::open("/dev/zero").unwrap().take(2 * SKIPPED_BYTES_MAX);
        let error = all(Rows::new(zeros).unwrap()).map(drop).unwrap_err();
        assert!(CommandError::from(error).to_string().contains("does not end"));
    }

    #[test]
    fn the_longest_value_passes_however_it_is_written() {
        let line = json!({"value": "\u{1}".repeat(limits::VALUE_BYTES)}).to_string();
        assert_eq!(all(rows(&line)).unwrap().len(), line.len() + 1);
    }

    #[test]
    fn chunks_end_at_line_ends() {
        let line = format!("{{\"value\":\"{}\"}}\n", "x".repeat(1_000));
        let mut rows = rows(&line.repeat(1_000));
        let mut lines = 0;
        while let Some(chunk) = rows.next_chunk().unwrap() {
            assert!(chunk.ends_with(b"\n") && chunk.len() < CHUNK_BYTES + line.len());
            lines += chunk.iter().filter(|byte| **byte == b'\n').count();
        }
        assert_eq!(lines, 1_000);
    }
}
