//! Reads CSV and TSV files that have a header row. An empty cell is null, and all others are text.

use crate::commands::data::import::field::to_cell;
use crate::commands::data::import::reader::{ImportInputError, UTF8_BOM, explain_early_end};
use crate::commands::data::import::table::{Cells, Defect, Record, Schema, TabularInput};
use csv::{ByteRecord, ReaderBuilder};
use std::collections::BTreeSet;
use std::io::{self, BufRead, Read};

/// Reads the header.
pub(in super::super) fn open(
    mut input: impl BufRead + Send + 'static,
    delimiter: u8,
) -> Result<TabularInput, ImportInputError> {
    let header_error = |source| ImportInputError::Read { line: 1, source };
    if input.fill_buf().map_err(header_error)?.starts_with(UTF8_BOM) {
        input.consume(UTF8_BOM.len());
    }

    let input = QuoteChecker { input, delimiter, state: CellState::Start, line: 1, quote_line: 1 };
    let reader = ReaderBuilder::new().delimiter(delimiter).has_headers(false).flexible(true).from_reader(input);
    let mut rows = reader.into_byte_records().map(|row| row.map_err(to_io_error)).peekable();

    let header = rows.next().unwrap_or_else(|| Err(io::Error::other("the file is empty; it needs a header row")));
    let columns = to_texts(&header.map_err(header_error)?);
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

    Ok(TabularInput { schema, rows: None, records: Box::new(records) })
}

fn to_record(position: u64, columns: &[String], row: &ByteRecord) -> Record {
    let mut reason = None;
    if row.len() != columns.len() {
        reason = Some(format!("the row has {} cells, but the header has {}", row.len(), columns.len()));
    }

    let mut cells = Cells::new();
    for (column, cell) in columns.iter().zip(row) {
        let Ok(text) = std::str::from_utf8(cell) else {
            reason = Some(format!("column `{column}` is not UTF-8; convert the file with `iconv`"));
            continue;
        };
        let value = if text.is_empty() { None } else { Some(text) };
        cells.insert(column.clone(), to_cell(&value));
    }

    let defect = reason.map(|reason| Defect { reason, original: to_cell(&to_texts(row)) });
    Record { position, cells, defect }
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
        open(text.as_bytes(), b',')?.records.collect()
    }

    #[test]
    fn valid_quotes_are_accepted() {
        let records = read("\u{feff}\"n,\",text\r\n5\" nail,\"a,\n\"\"b\"\"\"\r\n\"\",\"c\"").unwrap();
        let rows: Vec<String> = records.iter().map(|record| to_cell(&record.cells).get().to_owned()).collect();
        assert_eq!(rows, [r#"{"n,":"5\" nail","text":"a,\n\"b\""}"#, r#"{"n,":null,"text":"c"}"#]);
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
