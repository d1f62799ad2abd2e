//! A byte string for each row of a segment.
//!
//! Tantivy's columns cannot serve here. They hold their whole mapping, so their reads cannot be verified.

use super::StorageError;
use super::sections::{Section, SectionWriter, Sections};
use super::store::Access;
use std::io::{self, Write};
use std::sync::Arc;

/// Values are short, and are read one at a time.
const PAGE_BYTES: usize = 256;

/// The values are in one section, and their end offsets are in memory.
#[derive(Debug)]
pub(super) struct Column {
    values: Arc<Section>,
    ends: Vec<u32>,
}

impl Column {
    /// Writes the values in row order.
    pub(super) fn write<'a>(
        sections: &mut SectionWriter<impl Write>,
        name: &str,
        values: impl Iterator<Item = &'a [u8]>,
    ) -> io::Result<()> {
        let mut joined = Vec::new();
        let mut ends = Vec::new();
        for value in values {
            joined.extend_from_slice(value);
            ends.push(u32::try_from(joined.len()).map_err(io::Error::other)?);
        }

        sections.begin(name, PAGE_BYTES)?;
        sections.append(&joined)?;
        sections.write_words(&ends_name(name), &ends)
    }

    pub(super) fn open(sections: &Sections, name: &str) -> Result<Self, StorageError> {
        Ok(Self { values: sections.get(name)?, ends: sections.words(&ends_name(name))? })
    }

    pub(super) fn rows(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn get(&self, row: usize) -> Result<&[u8], StorageError> {
        let start = row.checked_sub(1).map_or(0, |previous| self.ends[previous]);

        self.values.read(start as usize..self.ends[row] as usize, Access::Random)
    }

    /// Returns the number of values that are less than `bound`. The values must be sorted.
    pub(super) fn rows_before(&self, bound: &[u8]) -> Result<usize, StorageError> {
        let mut rows = 0..self.rows();
        while !rows.is_empty() {
            let middle = rows.start.midpoint(rows.end);
            match self.get(middle)? < bound {
                true => rows.start = middle + 1,
                false => rows.end = middle,
            }
        }

        Ok(rows.start)
    }
}

fn ends_name(name: &str) -> String {
    format!("{name}_ends")
}
