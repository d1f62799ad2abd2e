//! Reads CSV and TSV files that have a header row. An empty cell is null, and all others are text.

use crate::commands::data::import::field::to_cell;
use crate::commands::data::import::reader::{ImportInputError, UTF8_BOM, explain_early_end};
use crate::commands::data::import::table::{Cells, Defect, Record, Schema, TabularInput};
use csv::{ByteRecord, ReaderBuilder};
use std::collections::BTreeSet;
use std::io::{self, BufRead, Read};

/// The delimiters that are detected, in order of preference. Excel uses semicolons in many locales.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// Reads the header. Without a `delimiter`, the header reveals it.
pub(super) fn open(
    mut input: impl BufRead + Send + 'static,
    delimiter: Option<u8>,
) -> Result<TabularInput, ImportInputError> {
    let header_error = |source| ImportInputError::Read { line: 1, source: explain_early_end(source) };
    if input.fill_buf().map_err(header_error)?.starts_with(UTF8_BOM) {
        input.consume(UTF8_BOM.len());
    }

    let head = input.fill_buf().map_err(header_error)?;
    // Excel accepts a first line that states the delimiter.
    let delimiter = if let [b's', b'e', b'p', b'=', stated, b'\r' | b'\n', ..] = *head {
        input.consume(b"sep=;".len());
        stated
    } else {
        delimiter.unwrap_or_else(|| detect_delimiter(head))
    };

    let input = QuoteChecker { input, delimiter, state: CellState::Start, line: 1, quote_line: 1 };
    let reader = ReaderBuilder::new().delimiter(delimiter).has_headers(false).flexible(true).from_reader(input);
    let mut rows = reader.into_byte_records().map(|row| row.map_err(to_io_error)).peekable();

    let header = rows.next().unwrap_or_else(|| Err(io::Error::other("the file is empty; it needs a header row")));
    let mut columns = to_texts(&header.map_err(header_error)?);
    for (index, name) in columns.iter_mut().enumerate().filter(|(_, name)| name.is_empty()) {
        // pandas writes its index without a name, and reads it with this one.
        *name = format!("Unnamed: {index}");
    }
    if columns.iter().collect::<BTreeSet<_>>().len() < columns.len() {
        return Err(header_error(io::Error::other("the header row repeats a name; give each column its own name")));
    }

    let schema = Schema { columns: columns.clone(), is_untyped: true, ..Schema::default() };
    let records = (1_u64..).map_while(move |position| {
        let record = rows.next()?.and_then(|row| {
            if row.len() < columns.len() && rows.peek().is_none() {
                Err(io::Error::other("the input is truncated in the middle of a row; copy it again"))
            } else {
                Ok(to_record(position, &columns, &row))
            }
        });
        Some(record.map_err(|source| ImportInputError::ReadRow { row: position, source }))
    });

    // Excel writes rows that once had content as a line of delimiters.
    let records = records.filter(|record| !record.as_ref().is_ok_and(is_blank));
    Ok(TabularInput { schema, rows: None, records: Box::new(records) })
}

/// Returns the most frequent delimiter in the first row, outside of quotes.
fn detect_delimiter(head: &[u8]) -> u8 {
    let unquoted = head.trim_ascii_start().split(|byte| *byte == b'"').step_by(2).flatten();
    let header: Vec<u8> = unquoted.copied().take_while(|byte| !b"\r\n".contains(byte)).collect();

    let count = |delimiter: &u8| header.iter().filter(|byte| *byte == delimiter).count();
    DELIMITERS.into_iter().rev().max_by_key(count).unwrap_or(b',')
}

fn is_blank(record: &Record) -> bool {
    record.defect.is_none() && record.cells.len() > 1 && record.cells.values().all(|cell| cell.get() == "null")
}

fn to_record(position: u64, columns: &[String], row: &ByteRecord) -> Record {
    let mut reason = None;
    if row.len() != columns.len() {
        reason = Some(format!("the row has {} cells, but the header has {}", row.len(), columns.len()));
    }

    let mut cells = Cells::new();
    for (column, cell) in columns.iter().zip(row) {
        let Ok(text) = std::str::from_utf8(cell) else {
            reason = Some(format!(
                "column `{column}` is not UTF-8; save the file as \"CSV UTF-8\" in Excel, or convert it with \
                 `iconv -f cp1252 -t utf-8`"
            ));
            continue;
        };
        let value = if text.is_empty() { None } else { Some(text) };
        cells.insert(column.clone(), to_cell(&value));
    }

    let defect = reason.map(|reason| Defect { reason, original: to_cell(&to_texts(row)) });
    Record { defect, ..Record::new(position, cells) }
}

fn to_texts(row: &ByteRecord) -> Vec<String> {
    row.iter().map(|cell| String::from_utf8_lossy(cell).into_owned()).collect()
}

fn to_io_error(error: csv::Error) -> io::Error {
    let kind = if let csv::ErrorKind::Io(cause) = error.kind() { cause.kind() } else { io::ErrorKind::InvalidData };
    explain_early_end(io::Error::new(kind, error))
}

/// Fails at text after a closing quote, and at a quote that is never closed. The parser accepts
/// both, so that a stray quote would merge the following rows into one cell.
struct QuoteChecker<R> {
    input: R,
    delimiter: u8,
    state: CellState,
    line: u64,
    /// The line of the last opening quote.
    quote_line: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum CellState {
    Start,
    Unquoted,
    Quoted,
    /// After a quote that either closes the cell or is the first of a doubled quote.
    AfterQuote,
}

impl<R: BufRead> Read for QuoteChecker<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let available = self.input.fill_buf()?;
        if available.is_empty() && self.state == CellState::Quoted {
            return Err(io::Error::other(format!(
                "the quote on line {} is not closed; close it, or copy the input again if it is truncated",
                self.quote_line
            )));
        }

        let mut length = 0;
        for (&byte, slot) in available.iter().zip(buffer) {
            self.state = match (self.state, byte) {
                (CellState::Quoted, b'"') => CellState::AfterQuote,
                (CellState::Quoted, _) | (CellState::AfterQuote, b'"') => CellState::Quoted,
                _ if [self.delimiter, b'\r', b'\n'].contains(&byte) => CellState::Start,
                (CellState::Start, b'"') => {
                    self.quote_line = self.line;
                    CellState::Quoted
                }
                (CellState::Start | CellState::Unquoted, _) => CellState::Unquoted,
                // Return the earlier rows first, so that the error has the right row number.
                (CellState::AfterQuote, _) if length > 0 => break,
                (CellState::AfterQuote, _) => {
                    return Err(io::Error::other(format!(
                        "the quoted cell that starts on line {} has text after its closing quote on line {}; \
                         enclose the entire cell in quotes, and double each quote within it",
                        self.quote_line, self.line
                    )));
                }
            };
            self.line += u64::from(byte == b'\n');
            *slot = byte;
            length += 1;
        }

        self.input.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(text: &'static str) -> Result<Vec<Record>, ImportInputError> {
        open(text.as_bytes(), None)?.records.collect()
    }

    #[test]
    fn valid_quotes_are_accepted() {
        let records = read("\u{feff}\"n,\",text\r\n5\" nail,\"a,\n\"\"b\"\"\"\r\n\"\",\"c\"").unwrap();
        let rows: Vec<String> = records.iter().map(|record| to_cell(&record.cells).get().to_owned()).collect();
        assert_eq!(rows, [r#"{"n,":"5\" nail","text":"a,\n\"b\""}"#, r#"{"n,":null,"text":"c"}"#]);
    }

    #[test]
    fn delimiter_is_detected_and_blank_rows_are_skipped() {
        for text in ["\"a,b,c\";d\r\n1,5;2\r\n;\r\n", "a,b,c\td\t\t\t\n1,5\t2\t\t\t", "sep=|\r\na,b,c|d\r\n1,5|2"] {
            let records = read(text).unwrap();
            assert_eq!((records.len(), records[0].cells["a,b,c"].get()), (1, "\"1,5\""), "{text}");
        }
    }

    #[test]
    fn stray_quote_is_an_error_that_names_its_line() {
        for (text, expected) in [
            ("id,text\n0,a\n1,\"unclosed\n2,b\n3,\"c\"\n4,d", "line 3 has text after its closing quote on line 5"),
            ("id,text\n0,a\n1,\"unclosed\n2,b\n", "the quote on line 3 is not closed"),
        ] {
            let error = atoll_proto::error_chain(&read(text).err().unwrap());
            assert!(error.starts_with("row 2: ") && error.contains(expected), "{error}");
        }
    }

    #[test]
    fn short_row_is_rejected_and_short_last_row_is_truncation() {
        let records = read("a,b\n1\n2,3\n").unwrap();
        assert!(records[0].defect.is_some() && records[1].defect.is_none());
        for text in ["a,b\n1,2\n3", "a,b\n1,2\n3,\"[1,"] {
            assert!(matches!(read(text), Err(ImportInputError::ReadRow { row: 2, .. })), "{text}");
        }
    }
}
