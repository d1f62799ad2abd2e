//! Reads files that hold only vectors:
//!
//! - NumPy's `.npy`, with a 2-dimensional array of floats in C or Fortran order.
//! - fvecs: each row is its dimension count as a little-endian `u32`, followed by `f32` values.
//! - f16bin: the row count and the dimension count as little-endian `u32`, followed by `f16` values.

use super::format::{self, Format};
use crate::commands::data::import::field::to_cell;
use crate::commands::data::import::reader::ImportInputError;
use crate::commands::data::import::table::{Cells, Record, Schema, TabularInput};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use npyz::{DType, NpyHeader, Order};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

const F16BIN_HEADER_BYTES: u64 = 8;
const FVECS_PREFIX_BYTES: u64 = 4;
/// An array in Fortran order is transposed in blocks of about this size.
const TRANSPOSED_BLOCK_BYTES: u64 = 16 * 1024 * 1024;

/// Reads a vector file row by row.
pub(crate) struct VectorReader {
    reader: Box<dyn Read + Send>,
    layout: Layout,
    remaining: u64,
    buffer: Vec<u8>,
}

/// The arrangement of a file's bytes.
#[derive(Clone, Copy)]
struct Layout {
    rows: u64,
    dimensions: u32,
    header_bytes: u64,
    /// The size of the dimension count before each row, or 0.
    prefix_bytes: u64,
    /// The size of one little-endian float: 2, 4 or 8.
    float_bytes: u64,
}

impl Layout {
    fn row_bytes(&self) -> u64 {
        self.prefix_bytes + u64::from(self.dimensions) * self.float_bytes
    }

    fn file_bytes(&self) -> Option<u64> {
        self.rows.checked_mul(self.row_bytes())?.checked_add(self.header_bytes)
    }
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

fn read_u32(reader: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    reader.read_exact(&mut bytes).map_err(|error| invalid(format!("the header is truncated: {error}")))?;
    Ok(u32::from_le_bytes(bytes))
}

impl VectorReader {
    /// Opens a file and detects its format, which defaults to f16bin. Fails with `InvalidData` if
    /// the file's length does not match its header.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let detected = format::detect(path, BufReader::new(File::open(path)?).fill_buf()?);
        match detected {
            Ok(format) => Self::open_as(path, format),
            // An f16bin file's row count may look like another format's magic number.
            Err(unsupported) => Self::open_as(path, Format::F16bin).map_err(|_| invalid(unsupported)),
        }
    }

    /// Like [`Self::open`], for a known format.
    pub(super) fn open_as(path: &Path, format: Format) -> io::Result<Self> {
        let file = File::open(path)?;
        let len_bytes = file.metadata()?.len();
        let mut reader = BufReader::new(file);

        let layout = match format {
            Format::Npy => match read_npy_header(&mut reader)? {
                (layout, Order::C) => layout,
                (layout, Order::Fortran) => {
                    let rows = Transposer { file: reader.into_inner(), layout, next_row: 0, block: Cursor::default() };
                    return Self::with_layout(Box::new(rows), layout, len_bytes);
                }
            },
            Format::Fvecs => {
                let dimensions = read_u32(&mut reader)?;
                reader.rewind()?;
                let row =
                    Layout { rows: 1, dimensions, header_bytes: 0, prefix_bytes: FVECS_PREFIX_BYTES, float_bytes: 4 };
                Layout { rows: len_bytes.div_ceil(row.row_bytes()), ..row }
            }
            Format::F16bin | Format::Jsonl | Format::Json => return Self::from_f16bin(Box::new(reader), len_bytes),
            Format::Parquet | Format::Csv | Format::Tsv | Format::Text => {
                return Err(invalid("expected .npy, .fvecs or f16bin; import a table directly, with --vector-column"));
            }
        };

        Self::with_layout(Box::new(reader), layout, len_bytes)
    }

    /// Reads an f16bin header from `reader`, whose total length is `len_bytes`. Fails with
    /// `InvalidData` if the two do not match.
    pub(crate) fn from_f16bin(mut reader: Box<dyn Read + Send>, len_bytes: u64) -> io::Result<Self> {
        let rows = u64::from(read_u32(&mut reader)?);
        let dimensions = read_u32(&mut reader)?;
        let layout = Layout { rows, dimensions, header_bytes: F16BIN_HEADER_BYTES, prefix_bytes: 0, float_bytes: 2 };

        let as_float32 = Layout { float_bytes: 4, ..layout };
        if layout.file_bytes() != Some(len_bytes) && as_float32.file_bytes() == Some(len_bytes) {
            return Err(invalid(format!(
                "float32 .fbin is not supported; convert it with \
                 `numpy.save(\"v.npy\", numpy.fromfile(path, \"f4\", offset=8).reshape(-1, {dimensions}))`"
            )));
        }

        Self::with_layout(reader, layout, len_bytes)
    }

    fn with_layout(reader: Box<dyn Read + Send>, layout: Layout, len_bytes: u64) -> io::Result<Self> {
        debug_assert!(matches!(layout.float_bytes, 2 | 4 | 8), "a float has 2, 4 or 8 bytes");

        let Layout { rows, dimensions, .. } = layout;
        if dimensions == 0 || layout.file_bytes() != Some(len_bytes) {
            return Err(invalid(format!(
                "the file is truncated, or is not .npy, .fvecs or f16bin: its {len_bytes} bytes do not match \
                 {rows} rows of {dimensions} dimensions; copy it again"
            )));
        }

        // The length check above bounds a row's size by the file size only if there is a row.
        let buffer = if rows == 0 { Vec::new() } else { vec![0; layout.row_bytes() as usize] };
        Ok(Self { reader, layout, remaining: rows, buffer })
    }

    pub(crate) fn dimensions(&self) -> u32 {
        self.layout.dimensions
    }

    /// Returns the total number of rows in the file.
    pub(crate) fn rows(&self) -> u64 {
        self.layout.rows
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

        let (prefix, floats) = self.buffer.split_at(self.layout.prefix_bytes as usize);
        if !prefix.is_empty() && prefix != self.layout.dimensions.to_le_bytes().as_slice() {
            return Err(invalid("the fvecs file's rows differ in their dimensions"));
        }

        Ok(Some(match self.layout.float_bytes {
            2 => floats.as_chunks::<2>().0.iter().map(|bytes| half::f16::from_le_bytes(*bytes).to_f32()).collect(),
            4 => floats.as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect(),
            _ => floats.as_chunks::<8>().0.iter().map(|bytes| f64::from_le_bytes(*bytes) as f32).collect(),
        }))
    }

    /// Like [`Self::next_row`], but returns base64 of little-endian `f32` values.
    pub(crate) fn next_base64(&mut self) -> io::Result<Option<String>> {
        let Some(row) = self.next_row()? else { return Ok(None) };

        let bytes: Vec<u8> = row.iter().flat_map(|value| value.to_le_bytes()).collect();
        Ok(Some(STANDARD.encode(bytes)))
    }

    /// Returns a table whose only column is the vector.
    pub(super) fn into_table(mut self) -> TabularInput {
        let schema =
            Schema { columns: vec!["vector".to_owned()], dimensions: Some(self.dimensions()), ..Schema::default() };
        let rows = Some(self.rows());

        let records = (1..).map_while(move |row| {
            let base64 = self.next_base64().map_err(|source| ImportInputError::ReadRow { row, source }).transpose()?;
            let cell = base64.map(|base64| to_cell(&BTreeMap::from([("b64", base64)])));
            Some(cell.map(|cell| Record::new(row, Cells::from([("vector".to_owned(), cell)]))))
        });
        TabularInput { schema, rows, records: Box::new(records) }
    }
}

/// Returns the rows of an array that is stored column by column, as that of a data frame is.
struct Transposer {
    file: File,
    layout: Layout,
    /// The first row after `block`.
    next_row: u64,
    block: Cursor<Vec<u8>>,
}

impl Transposer {
    fn read_block(&mut self) -> io::Result<Vec<u8>> {
        let Layout { rows, dimensions, header_bytes, float_bytes, .. } = self.layout;
        let row_bytes = self.layout.row_bytes();
        let block_rows = TRANSPOSED_BLOCK_BYTES.div_ceil(row_bytes).min(rows - self.next_row);

        let mut block = vec![0; (block_rows * row_bytes) as usize];
        let mut column = vec![0; (block_rows * float_bytes) as usize];
        for dimension in 0..u64::from(dimensions) {
            self.file.read_exact_at(&mut column, header_bytes + (dimension * rows + self.next_row) * float_bytes)?;

            let start = (dimension * float_bytes) as usize;
            let floats = column.chunks_exact(float_bytes as usize);
            for (row, float) in block.chunks_exact_mut(row_bytes as usize).zip(floats) {
                row[start..start + float.len()].copy_from_slice(float);
            }
        }

        self.next_row += block_rows;
        Ok(block)
    }
}

impl Read for Transposer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.fill_buf()?.is_empty() {
            self.block = Cursor::new(self.read_block()?);
        }

        self.block.read(buffer)
    }
}

fn read_npy_header(reader: &mut BufReader<File>) -> io::Result<(Layout, Order)> {
    let header = NpyHeader::from_reader(&mut *reader)
        .map_err(|error| invalid(format!("the .npy header is truncated or invalid: {error}")))?;

    let float_bytes = match header.dtype() {
        DType::Plain(name) => [2_u64, 4, 8].into_iter().find(|bytes| name.to_string() == format!("<f{bytes}")),
        DType::Array(..) | DType::Record(_) => None,
    };
    let (Some(float_bytes), &[rows, dimensions]) = (float_bytes, header.shape()) else {
        return Err(invalid(format!(
            "expected a 2-dimensional float array, but found {} of shape {:?}; \
             convert it with `numpy.ascontiguousarray(numpy.vstack(array), \"<f4\")`",
            header.dtype().descr(),
            header.shape()
        )));
    };

    let dimensions = u32::try_from(dimensions).map_err(|_| invalid("the array has too many columns"))?;
    let layout = Layout { rows, dimensions, header_bytes: reader.stream_position()?, prefix_bytes: 0, float_bytes };
    Ok((layout, header.order()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn encode(rows: u32, dimensions: u32, values: &[f32]) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend(rows.to_le_bytes());
        bytes.extend(dimensions.to_le_bytes());
        for value in values {
            bytes.extend(half::f16::from_f32(*value).to_le_bytes());
        }
        bytes
    }

    fn open(bytes: Vec<u8>) -> io::Result<VectorReader> {
        let length = bytes.len() as u64;
        VectorReader::from_f16bin(Box::new(Cursor::new(bytes)), length)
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
    fn fvecs_is_read_unless_truncated() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("v.fvecs");
        let bytes = [1_u32.to_le_bytes(), 0.5_f32.to_le_bytes()].concat().repeat(2);
        std::fs::write(&path, &bytes).unwrap();
        let mut reader = VectorReader::open(&path).unwrap();
        assert_eq!((reader.rows(), reader.next_row().unwrap()), (2, Some(vec![0.5])));
        std::fs::write(&path, &bytes[..15]).unwrap();
        assert!(VectorReader::open(&path).err().unwrap().to_string().contains("truncated"));
    }

    #[test]
    fn float32_fbin_is_named() {
        assert!(open(encode(1, 2, &[0.0; 4])).err().unwrap().to_string().contains("float32 .fbin"));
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
