//! The common form of all sources whose columns are mapped to entries, and JSON Lines in that form.

use super::field::{EntryField, to_cell};
use super::reader::{ImportInputError, ImportReader};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};
use std::iter;

/// The number of lines from which the columns of JSON Lines are inferred.
const SAMPLE_ROWS: usize = 1_000;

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
    /// Whether rows may have columns that are not listed.
    pub(super) is_open: bool,
    /// Whether the format has only text, so that numbers and booleans must be inferred.
    pub(super) is_untyped: bool,
    /// The column of each field in a LangChain table. Empty for other sources.
    pub(super) langchain_layout: &'static [(EntryField, &'static str)],
}

/// One row of a [`TabularInput`].
pub(super) struct Record {
    /// The line number in JSON Lines, and otherwise the row number. Both start at 1.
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
    /// Parses a JSON object.
    pub(super) fn from_json(position: u64, json: &[u8]) -> Self {
        match serde_json::from_slice(json) {
            Ok(cells) => Self { position, cells, defect: None },
            Err(error) => {
                let reason = format!("not a JSON object: {error}");
                let original = String::from_utf8_lossy(json);
                Self { position, cells: Cells::new(), defect: Some(Defect { reason, original: to_cell(&original) }) }
            }
        }
    }
}

/// Reads JSON Lines with arbitrary fields. The columns are those of the first rows.
pub(super) fn from_json_lines(mut reader: ImportReader) -> Result<TabularInput, ImportInputError> {
    let lines = iter::from_fn(move || reader.next_raw_line().transpose()).fuse();
    let mut records = lines.map(|line| line.map(|(number, json)| Record::from_json(number, &json)));
    let sample = records.by_ref().take(SAMPLE_ROWS).collect::<Result<Vec<Record>, _>>()?;

    let columns: BTreeSet<&String> = sample.iter().flat_map(|record| record.cells.keys()).collect();
    let schema = Schema { columns: columns.into_iter().cloned().collect(), is_open: true, ..Schema::default() };

    let records = sample.into_iter().map(Ok).chain(records);
    Ok(TabularInput { schema, rows: None, records: Box::new(records) })
}

/// Returns a table of `rows` rows without columns, to pair with a vector file.
pub(super) fn without_columns(rows: u64) -> TabularInput {
    let records = (1..=rows).map(|position| Ok(Record { position, cells: Cells::new(), defect: None }));
    TabularInput { schema: Schema::default(), rows: Some(rows), records: Box::new(records) }
}
