//! Reads JSON Lines, and JSON files that hold an array of objects, a sequence of objects or a data
//! frame. The columns are those of the first rows.

use super::{data_frame, open_error};
use crate::commands::data::import::reader::{ImportInputError, ImportReader, UTF8_BOM, explain_early_end};
use crate::commands::data::import::table::{Record, Schema, TabularInput};
use atoll_proto::types::limits::MAX_IMPORT_LINE_BYTES;
use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::iter;
use std::path::Path;

/// The columns are inferred from this many rows, or from fewer if they reach `SAMPLE_BYTES`.
const SAMPLE_ROWS: usize = 1_000;
const SAMPLE_BYTES: usize = 64 * 1024 * 1024;
/// A data frame is one object, which must fit in memory.
const MAX_OBJECT_BYTES: usize = 1024 * 1024 * 1024;
/// The words that Python's `json` module writes although JSON lacks them, with their replacements.
const NON_FINITE_NUMBERS: [(&str, &str); 3] =
    [("NaN", "null"), ("Infinity", "\"Infinity\""), ("-Infinity", "\"-Infinity\"")];

/// Opens JSON Lines. A malformed line is rejected, and does not affect the others.
pub(super) fn open_lines(path: &Path, mut reader: ImportReader) -> Result<TabularInput, ImportInputError> {
    let lines = iter::from_fn(move || reader.next_raw_line().transpose());
    let records = lines.map(|line| {
        let (number, json) = line?;
        if json.len() > MAX_IMPORT_LINE_BYTES {
            let reason = format!("the line is longer than {MAX_IMPORT_LINE_BYTES} bytes");
            return Ok(Record::malformed(number, reason, &String::from_utf8_lossy(&json)));
        }
        Ok(parse_record(number, &json))
    });

    let mut table = infer_columns(path, records)?;
    table.schema.has_line_numbers = true;
    Ok(table)
}

/// Opens JSON with any line breaks. Only a data frame is read into memory as a whole.
pub(super) fn open_values(path: &Path, input: impl BufRead + Send + 'static) -> Result<TabularInput, ImportInputError> {
    let mut scanner = ObjectScanner { input, state: ScanState::Start };
    let first = scanner.next_row(1)?;

    if let Some(object) = &first
        && scanner.state == ScanState::InSequence
        && scanner.peek().is_ok_and(|next| next.is_none())
        && let Some(table) = data_frame::parse(&replace_non_finite_numbers(object))
    {
        return Ok(table);
    }

    let rest = (2..).map_while(move |position| scanner.next_row(position).transpose());
    let objects = (1..).zip(first.map(Ok).into_iter().chain(rest));
    infer_columns(path, objects.map(|(position, object)| Ok(parse_record(position, &object?))))
}

fn infer_columns(
    path: &Path,
    records: impl Iterator<Item = Result<Record, ImportInputError>> + Send + 'static,
) -> Result<TabularInput, ImportInputError> {
    let mut records = records.fuse();
    let mut sample = Vec::new();
    let mut sample_bytes = 0;
    let mut rows = None;
    while sample.len() < SAMPLE_ROWS && sample_bytes < SAMPLE_BYTES {
        let Some(record) = records.next().transpose()? else {
            rows = Some(sample.len() as u64);
            break;
        };

        sample_bytes += record.cells.values().map(|cell| cell.get().len()).sum::<usize>();
        sample_bytes += record.defect.as_ref().map_or(0, |defect| defect.original.get().len());
        sample.push(record);
    }

    if sample.iter().all(|record| record.defect.is_some())
        && let Some(defect) = sample.first().and_then(|record| record.defect.as_ref())
    {
        let reason = format!("no row is valid JSON ({}); pass --format if it has another format", defect.reason);
        return Err(open_error(path, reason));
    }

    let columns: BTreeSet<&String> = sample.iter().flat_map(|record| record.cells.keys()).collect();
    let schema = Schema { columns: columns.into_iter().cloned().collect(), is_open: true, ..Schema::default() };

    let records = sample.into_iter().map(Ok).chain(records);
    Ok(TabularInput { schema, rows, records: Box::new(records) })
}

fn parse_record(position: u64, json: &[u8]) -> Record {
    let record = Record::from_json(position, json);
    if record.defect.is_none() {
        return record;
    }

    let repaired = Record::from_json(position, &replace_non_finite_numbers(json));
    if repaired.defect.is_none() { repaired } else { record }
}

fn replace_non_finite_numbers(json: &[u8]) -> Vec<u8> {
    let mut strings = StringTracker::default();
    let mut replaced = Vec::with_capacity(json.len());
    let mut rest = json;

    while let Some((&byte, tail)) = rest.split_first() {
        let may_match = strings.is_outside(byte) && matches!(byte, b'N' | b'I' | b'-');
        match NON_FINITE_NUMBERS.iter().find(|(word, _)| may_match && rest.starts_with(word.as_bytes())) {
            Some((word, replacement)) => {
                replaced.extend(replacement.as_bytes());
                rest = &rest[word.len()..];
            }
            None => {
                replaced.push(byte);
                rest = tail;
            }
        }
    }

    replaced
}

/// Distinguishes the bytes of JSON strings from the others.
#[derive(Default, Clone, Copy, PartialEq)]
enum StringTracker {
    #[default]
    Outside,
    Inside,
    AfterBackslash,
}

impl StringTracker {
    /// Advances by one byte, and returns whether that byte is outside of all strings.
    fn is_outside(&mut self, byte: u8) -> bool {
        let before = *self;
        *self = match (before, byte) {
            (Self::Outside, b'"') | (Self::AfterBackslash, _) => Self::Inside,
            (Self::Inside, b'"') | (Self::Outside, _) => Self::Outside,
            (Self::Inside, b'\\') => Self::AfterBackslash,
            (Self::Inside, _) => Self::Inside,
        };

        before == Self::Outside && *self == Self::Outside
    }
}

/// Finds the objects of a JSON stream without parsing them. serde_json cannot pause between the
/// elements of an array, and rejects NaN.
struct ObjectScanner<R> {
    input: R,
    state: ScanState,
}

#[derive(Clone, Copy, PartialEq)]
enum ScanState {
    Start,
    /// After an element of the outer array.
    InArray,
    AfterArray,
    /// There is no outer array.
    InSequence,
}

impl<R: BufRead> ObjectScanner<R> {
    fn next_row(&mut self, row: u64) -> Result<Option<Vec<u8>>, ImportInputError> {
        self.next_object().map_err(|error| ImportInputError::ReadRow { row, source: explain_early_end(error) })
    }

    fn next_object(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.state == ScanState::Start && self.input.fill_buf()?.starts_with(UTF8_BOM) {
            self.input.consume(UTF8_BOM.len());
        }

        loop {
            match (self.state, self.peek()?) {
                (ScanState::Start, Some(b'[')) | (ScanState::InArray, Some(b',')) => {
                    self.input.consume(1);
                    self.state = ScanState::InArray;
                    if self.peek()? != Some(b']') {
                        return self.read_object().map(Some);
                    }
                }
                (ScanState::InArray, Some(b']')) => {
                    self.input.consume(1);
                    self.state = ScanState::AfterArray;
                }
                (ScanState::Start | ScanState::InSequence, Some(_)) => {
                    self.state = ScanState::InSequence;
                    return self.read_object().map(Some);
                }
                (ScanState::InArray, None) => return Err(truncated()),
                (ScanState::Start | ScanState::InSequence | ScanState::AfterArray, None) => return Ok(None),
                (ScanState::InArray | ScanState::AfterArray, Some(_)) => {
                    return Err(io::Error::other("the JSON is invalid after the previous row; `jq` shows where"));
                }
            }
        }
    }

    /// Skips white space, and returns the next byte without consuming it.
    fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.input.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.input.consume(1),
                next => return Ok(next),
            }
        }
    }

    fn read_object(&mut self) -> io::Result<Vec<u8>> {
        if self.peek()?.ok_or_else(truncated)? != b'{' {
            return Err(io::Error::other("each row must be a JSON object, as pandas writes with `orient=\"records\"`"));
        }

        let mut object = Vec::new();
        let mut strings = StringTracker::default();
        let mut depth = 0_usize;
        while object.len() <= MAX_OBJECT_BYTES {
            let available = self.input.fill_buf()?;
            if available.is_empty() {
                return Err(truncated());
            }

            let end = available.iter().position(|&byte| {
                if strings.is_outside(byte) {
                    depth = depth + usize::from(byte == b'{') - usize::from(byte == b'}');
                }
                depth == 0
            });

            let length = end.map_or(available.len(), |end| end + 1);
            object.extend_from_slice(&available[..length]);
            self.input.consume(length);
            if end.is_some() {
                return Ok(object);
            }
        }

        Err(io::Error::other("a JSON object is larger than 1 GiB; write Parquet or JSON Lines instead"))
    }
}

fn truncated() -> io::Error {
    io::Error::other("the JSON is truncated, or has an unmatched quote or bracket; copy it again")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::commands::data::import::field::to_cell;
    use std::io::{BufReader, Cursor};

    fn read(json: &str) -> Result<Vec<String>, ImportInputError> {
        let input = BufReader::with_capacity(4, Cursor::new(json.to_owned()));
        let records = open_values(Path::new("rows.json"), input)?.records;
        records.map(|record| Ok(to_cell(&record?.cells).get().to_owned())).collect()
    }

    #[test]
    fn arrays_and_sequences_have_the_same_rows() {
        let first = r#"{"a":"}\"\\","b":{"c":[1]}}"#;
        for json in [format!("\u{feff}[\n{first} ,{{}}]\n"), format!("{first}\n\n{{\n}}")] {
            assert_eq!(read(&json).unwrap(), [first, "{}"]);
        }
        assert!(read("[ ]").unwrap().is_empty());
    }

    #[test]
    fn every_truncation_of_an_array_is_an_error() {
        let json = r#"[{"a":"]"}, {"a":{"b":2}}]"#;
        for end in 1..json.len() {
            assert!(atoll_proto::error_chain(&read(&json[..end]).unwrap_err()).contains("truncated"), "{end}");
        }
        assert!(read("[{}] {}").is_err() && read("[{} {}]").is_err());
    }

    #[test]
    fn non_finite_numbers_are_replaced_outside_of_strings() {
        let rows = read(r#"[{"a":NaN,"b":"NaN","c":[-Infinity,-1]}]"#).unwrap();
        assert_eq!(rows, [r#"{"a":null,"b":"NaN","c":["-Infinity",-1]}"#]);
    }
}
