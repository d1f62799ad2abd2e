//! Adds the columns that Hive partitioning stores in a file's path, as in `lang=en/part-0.parquet`.

use crate::commands::data::import::field::{infer_type, to_cell};
use crate::commands::data::import::table::{Cells, TabularInput};
use percent_encoding::percent_decode_str;
use std::path::Path;

/// The spellings of a null value by Hive and by DuckDB.
const NULL_VALUES: [&str; 2] = ["__HIVE_DEFAULT_PARTITION__", "NULL"];

/// Adds each column of the path that the table does not have already.
pub(super) fn add_columns(mut table: TabularInput, path: &Path) -> TabularInput {
    let mut partition = parse(path, table.schema.is_untyped);
    partition.retain(|name, _| !table.schema.columns.contains(name));
    if partition.is_empty() {
        return table;
    }

    table.schema.columns.extend(partition.keys().cloned());
    let records = table.records.map(move |record| {
        let mut record = record?;
        for (name, cell) in &partition {
            record.cells.entry(name.clone()).or_insert_with(|| cell.clone());
        }
        Ok(record)
    });
    TabularInput { schema: table.schema, rows: table.rows, records: Box::new(records) }
}

/// Parses the innermost directories, up to the first one that is not a partition. The mapping
/// infers the types of an untyped table later.
fn parse(path: &Path, is_untyped: bool) -> Cells {
    let directories = path.iter().rev().skip(1);

    let mut cells = Cells::new();
    for (name, value) in directories.map_while(|directory| directory.to_str()?.split_once('=')) {
        let text = (!NULL_VALUES.contains(&value)).then(|| percent_decode_str(value).decode_utf8_lossy());
        let cell = to_cell(&text);
        let name = percent_decode_str(name).decode_utf8_lossy().into_owned();
        cells.insert(name, if is_untyped { cell } else { infer_type(&cell) });
    }

    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_directories_are_decoded() {
        let cells = parse(Path::new("run=1/out/year=2024/lang=en%2Fus/team=NULL/a=b.parquet"), false);
        assert_eq!(to_cell(&cells).get(), r#"{"lang":"en/us","team":null,"year":2024}"#);
    }
}
