//! Reader for the f16bin vector format: the row count `n` and the dimension count `d` as
//! little-endian `u32`, followed by `n * d` half-precision floats in row-major order.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

const HEADER_BYTES: u64 = 8;
const F16_BYTES: u64 = 2;

/// Reads an f16bin file row by row.
pub(crate) struct F16BinReader {
    reader: Box<dyn Read + Send>,
    dimensions: u32,
    rows: u64,
    remaining: u64,
    buffer: Vec<u8>,
}

impl F16BinReader {
    /// Opens a file. Fails with `InvalidData` if its length does not match its header.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let len_bytes = file.metadata()?.len();
        Self::new(Box::new(BufReader::new(file)), len_bytes)
    }

    /// Reads the header from `reader`, whose total length is `len_bytes`. Fails with `InvalidData`
    /// if the two do not match.
    pub(crate) fn new(mut reader: Box<dyn Read + Send>, len_bytes: u64) -> io::Result<Self> {
        let mut header = [0; HEADER_BYTES as usize];
        reader.read_exact(&mut header)?;
        let [r0, r1, r2, r3, d0, d1, d2, d3] = header;
        let rows = u32::from_le_bytes([r0, r1, r2, r3]);
        let dimensions = u32::from_le_bytes([d0, d1, d2, d3]);
        let row_bytes = u64::from(dimensions) * F16_BYTES;
        let expected = u64::from(rows).checked_mul(row_bytes).and_then(|body| body.checked_add(HEADER_BYTES));
        if dimensions == 0 || expected != Some(len_bytes) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "not an f16bin file: the header declares {rows} rows of {dimensions} dimensions, but \
                     the file has {len_bytes} bytes"
                ),
            ));
        }
        // The length check above bounds `row_bytes` by the file size only if there is a row.
        let buffer = if rows == 0 { Vec::new() } else { vec![0; row_bytes as usize] };
        Ok(Self { reader, dimensions, rows: rows.into(), remaining: rows.into(), buffer })
    }

    pub(crate) fn dimensions(&self) -> u32 {
        self.dimensions
    }

    /// Returns the total number of rows in the file.
    pub(crate) fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the number of rows that have not been read or skipped.
    pub(crate) fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Skips up to `rows` rows, stopping at the end of the file.
    pub(crate) fn skip(&mut self, rows: u64) -> io::Result<()> {
        let rows = rows.min(self.remaining);
        let bytes = rows * self.buffer.len() as u64;
        if io::copy(&mut self.reader.by_ref().take(bytes), &mut io::sink())? < bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.remaining -= rows;
        Ok(())
    }

    /// Returns the next row, or `None` at the end of the file.
    pub(crate) fn next_row(&mut self) -> io::Result<Option<Vec<f32>>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.reader.read_exact(&mut self.buffer)?;
        self.remaining -= 1;
        let values = self.buffer.chunks_exact(2).map(|half| half::f16::from_le_bytes([half[0], half[1]]).to_f32());
        Ok(Some(values.collect()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::Cursor;

    fn encode(rows: u32, dimensions: u32, values: &[f32]) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend(rows.to_le_bytes());
        bytes.extend(dimensions.to_le_bytes());
        for value in values {
            bytes.extend(half::f16::from_f32(*value).to_le_bytes());
        }
        bytes
    }

    fn open(bytes: Vec<u8>) -> io::Result<F16BinReader> {
        let length = bytes.len() as u64;
        F16BinReader::new(Box::new(Cursor::new(bytes)), length)
    }

    #[test]
    fn rows_are_read_in_order_until_the_end() {
        let mut reader = open(encode(3, 2, &[1.0, -0.5, 0.25, 2.0, 65504.0, 0.0])).unwrap();
        assert_eq!((reader.dimensions(), reader.remaining()), (2, 3));
        assert_eq!(reader.next_row().unwrap(), Some(vec![1.0, -0.5]));
        reader.skip(1).unwrap();
        assert_eq!(reader.next_row().unwrap(), Some(vec![65504.0, 0.0]));
        assert_eq!(reader.next_row().unwrap(), None);
        reader.skip(5).unwrap();
    }

    #[test]
    fn file_without_rows_allocates_no_buffer() {
        let mut reader = open(encode(0, u32::MAX, &[])).unwrap();
        assert_eq!(reader.buffer.capacity(), 0);
        assert_eq!(reader.next_row().unwrap(), None);
    }

    #[test]
    fn length_mismatch_is_rejected() {
        assert!(open(encode(2, 2, &[1.0, 2.0, 3.0])).is_err());
        assert!(open(encode(1, 2, &[1.0, 2.0, 3.0])).is_err());
        assert!(open(encode(0, 0, &[])).is_err());
        assert!(open(encode(u32::MAX, u32::MAX, &[])).is_err());
        assert!(open(vec![1, 2, 3]).is_err());
    }
}
