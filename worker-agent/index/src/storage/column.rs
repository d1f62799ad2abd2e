//! A byte string for each row of a segment.
//!
//! Tantivy's columns cannot serve here, because they are read into memory as a whole.

use super::StorageError;
use super::sections::{Section, SectionReader, SectionWriter, Sections};
use std::cmp::Ordering;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

/// The page size for values of a few dozen bytes.
pub(super) const SHORT_VALUE_PAGE_BYTES: usize = 256;
/// The sparse index of a sorted column has one value in this many.
const ROWS_PER_RUN: usize = 32;

/// The values are in one section, and their end offsets are in memory.
#[derive(Debug)]
pub(super) struct Column {
    values: Arc<Section>,
    ends: Vec<u32>,
}

/// Reads the values of a column.
#[derive(Debug)]
pub(crate) struct ColumnReader<'a> {
    values: SectionReader<'a>,
    ends: &'a [u32],
}

/// A column of ascending values, with a sparse index in memory. A lookup reads the file once.
#[derive(Debug)]
pub(super) struct SortedColumn {
    pub(super) values: Column,
    /// The first value of each run of `ROWS_PER_RUN` rows.
    first_values: Vec<Box<[u8]>>,
}

impl Column {
    /// Writes the values in row order. `page_bytes` should be the size of a typical read.
    pub(super) fn write(
        sections: &mut SectionWriter<impl Write>,
        name: &str,
        page_bytes: usize,
        values: impl Iterator<Item = Result<impl AsRef<[u8]>, StorageError>>,
    ) -> io::Result<()> {
        let mut ends = Vec::new();
        let mut end = 0;

        sections.begin(name, page_bytes);
        for value in values {
            let value = value?;
            sections.append(value.as_ref())?;

            end += value.as_ref().len();
            ends.push(u32::try_from(end).map_err(io::Error::other)?);
        }

        sections.write_words(&ends_name(name), &ends)
    }

    pub(super) fn open(sections: &Sections, name: &str) -> Result<Self, StorageError> {
        Ok(Self { values: sections.get(name)?, ends: sections.words(&ends_name(name))? })
    }

    pub(super) fn rows(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn reader(&self) -> ColumnReader<'_> {
        ColumnReader { values: self.values.reader(), ends: &self.ends }
    }

    /// Reads a single value.
    pub(super) fn get(&self, row: usize) -> Result<Vec<u8>, StorageError> {
        Ok(self.reader().first_of(row..row + 1)?.to_vec())
    }
}

impl ColumnReader<'_> {
    /// Returns the value of the first of `rows`, and reads ahead for the others.
    #[inline]
    pub(crate) fn first_of(&mut self, rows: Range<usize>) -> Result<&[u8], StorageError> {
        let start = rows.start.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        let end = self.ends[rows.start];

        self.values.read(start as usize..end as usize, || self.ends[rows.end - 1] as usize)
    }
}

impl SortedColumn {
    pub(super) fn write(sections: &mut SectionWriter<impl Write>, name: &str, values: &[&[u8]]) -> io::Result<()> {
        assert!(values.is_sorted_by(|a, b| a < b), "the values of a sorted column strictly ascend");

        let first_values = values.iter().step_by(ROWS_PER_RUN);
        Column::write(sections, name, SHORT_VALUE_PAGE_BYTES, values.iter().map(Ok))?;
        Column::write(sections, &index_name(name), SHORT_VALUE_PAGE_BYTES, first_values.map(Ok))
    }

    pub(super) fn open(sections: &Sections, name: &str) -> Result<Self, StorageError> {
        let index = Column::open(sections, &index_name(name))?;

        let mut reader = index.reader();
        let mut first_values = Vec::with_capacity(index.rows());
        for run in 0..index.rows() {
            first_values.push(reader.first_of(run..index.rows())?.into());
        }

        Ok(Self { values: Column::open(sections, name)?, first_values })
    }

    /// Returns `Ok` with the row of a value, or else `Err` with the number of smaller values.
    pub(super) fn search(&self, value: &[u8]) -> Result<Result<usize, usize>, StorageError> {
        let runs = self.first_values.partition_point(|first| **first <= *value);
        let Some(run) = runs.checked_sub(1) else { return Ok(Err(0)) };
        let end = self.values.rows().min(runs * ROWS_PER_RUN);

        let mut reader = self.values.reader();
        for row in run * ROWS_PER_RUN..end {
            match reader.first_of(row..end)?.cmp(value) {
                Ordering::Less => {}
                Ordering::Equal => return Ok(Ok(row)),
                Ordering::Greater => return Ok(Err(row)),
            }
        }

        Ok(Err(end))
    }
}

fn ends_name(name: &str) -> String {
    format!("{name}_ends")
}

fn index_name(name: &str) -> String {
    format!("{name}_index")
}
