//! The common form of all sources whose columns are mapped to entries.

use super::field::{EntryField, to_cell};
use super::reader::ImportInputError;
use serde::Serialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A row's values by column name. They are JSON text, so that numbers are never rounded.
pub(super) type Cells = BTreeMap<String, Box<RawValue>>;

/// The rows of a source. Advancing blocks on I/O.
pub(super) type Records = Box<dyn Iterator<Item = Result<Record, ImportInputError>> + Send>;

/// A source of rows with named columns.
pub(super) struct TabularInput {
    pub(super) schema: Schema,
    /// The number of rows, if it is known in advance.
    pub(super) rows: Option<u64>,
    pub(super) records: Records,
}

/// The columns of a [`TabularInput`].
#[derive(Debug, Default)]
pub(super) struct Schema {
    pub(super) columns: Vec<String>,
    /// The columns whose type can hold a vector.
    pub(super) vector_columns: Vec<String>,
    pub(super) primary_key: Vec<String>,
    /// The columns that are imported only if an option names them.
    pub(super) ignored_columns: Vec<String>,
    /// The dimensions of all vectors, if the format states them.
    pub(super) dimensions: Option<u32>,
    /// Whether a row's position is a line number.
    pub(super) has_line_numbers: bool,
    /// Whether rows may have columns that are not listed.
    pub(super) is_open: bool,
    /// Whether the format has only text, so that numbers and booleans must be inferred.
    pub(super) is_untyped: bool,
    /// The column of each field in a LangChain table. Empty for other sources.
    pub(super) langchain_layout: &'static [(EntryField, &'static str)],
}

/// One row of a [`TabularInput`].
pub(super) struct Record {
    /// The row's file, if the source has several or is documents.
    pub(super) file: Option<Arc<str>>,
    /// The line number or the row number within the file or table. Both start at 1.
    pub(super) position: u64,
    pub(super) cells: Cells,
    /// Set if the row is malformed, in which case `cells` is incomplete.
    pub(super) defect: Option<Defect>,
}

/// The reason why a row cannot become an entry.
pub(super) struct Defect {
    pub(super) reason: String,
    /// The entire row, for the file of rejected rows.
    pub(super) original: Box<RawValue>,
}

impl Record {
    pub(super) fn new(position: u64, cells: Cells) -> Self {
        Self { file: None, position, cells, defect: None }
    }

    /// Returns a row that could not be split into cells.
    pub(super) fn malformed(position: u64, reason: String, original: &(impl Serialize + ?Sized)) -> Self {
        Self { defect: Some(Defect { reason, original: to_cell(original) }), ..Self::new(position, Cells::new()) }
    }

    /// Parses a JSON object.
    pub(super) fn from_json(position: u64, json: &[u8]) -> Self {
        match serde_json::from_slice(json) {
            Ok(cells) => Self::new(position, cells),
            Err(error) => {
                Self::malformed(position, format!("not a JSON object: {error}"), &String::from_utf8_lossy(json))
            }
        }
    }
}
