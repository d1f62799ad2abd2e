//! Parses psql's unaligned output, and formats the combined rows of several shards.

use crate::output::format_table;
use atoll_proto::ShardId;
use serde_json::{Value, json};

/// The texts that psql prints between fields and for NULL. Records end with NUL, which no value
/// contains. psql's CSV would not distinguish NULL from an empty string.
#[derive(Debug)]
pub(super) struct Markers {
    pub(super) field: String,
    pub(super) null: String,
}

impl Markers {
    /// Returns markers that no stored value can imitate.
    pub(super) fn random() -> Self {
        let [field, null] = rand::random::<[u128; 2]>().map(|number| format!("<{number:032x}>"));
        Self { field, null }
    }
}

/// The result of a statement on one shard.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ResultSet {
    pub(super) columns: Vec<String>,
    /// The values in PostgreSQL's text format. `None` is NULL.
    pub(super) rows: Vec<Vec<Option<String>>>,
}

impl ResultSet {
    /// Parses a header and its rows. Returns `None` for any other output, such as that of `COPY`.
    pub(super) fn parse(text: &str, markers: &Markers) -> Option<Self> {
        let mut records = text.strip_suffix('\0')?.split('\0').map(|record| record.split(markers.field.as_str()));
        let columns: Vec<String> = records.next()?.map(str::to_owned).collect();
        let value = |field: &str| (field != markers.null).then(|| field.to_owned());
        let rows: Vec<Vec<Option<String>>> = records.map(|fields| fields.map(value).collect()).collect();

        let is_rectangular = rows.iter().all(|row| row.len() == columns.len());
        is_rectangular.then_some(Self { columns, rows })
    }
}

/// The rows of several shards under one header, whose first column is `shard`.
#[derive(Debug)]
pub(super) struct CombinedRows {
    columns: Vec<String>,
    rows: Vec<ShardRow>,
    /// The number of shards that ran the statement.
    pub(super) shard_count: usize,
}

#[derive(Debug)]
struct ShardRow {
    shard: ShardId,
    values: Vec<Option<String>>,
}

impl ShardRow {
    /// Returns the shard and the values. NULL is empty, as in psql.
    fn cells(&self) -> Vec<String> {
        let values = self.values.iter().map(|value| value.clone().unwrap_or_default());
        std::iter::once(self.shard.to_string()).chain(values).collect()
    }
}

impl CombinedRows {
    /// Returns `None` if the results have different columns.
    pub(super) fn new(results: Vec<(ShardId, ResultSet)>) -> Option<Self> {
        let shard_count = results.len();
        let mut columns = results.first()?.1.columns.clone();
        let mut rows = Vec::new();
        for (shard, result) in results {
            if result.columns != columns {
                return None;
            }
            rows.extend(result.rows.into_iter().map(|values| ShardRow { shard, values }));
        }

        columns.insert(0, "shard".to_owned());
        Some(Self { columns, rows, shard_count })
    }

    pub(super) fn table(&self) -> String {
        let header: Vec<&str> = self.columns.iter().map(String::as_str).collect();
        format_table(&header, self.rows.iter().map(ShardRow::cells))
    }

    pub(super) fn json(&self) -> String {
        let to_array = |row: &ShardRow| -> Vec<Value> {
            std::iter::once(json!(row.shard)).chain(row.values.iter().map(|value| json!(value))).collect()
        };
        let rows: Vec<Vec<Value>> = self.rows.iter().map(to_array).collect();
        json!({"columns": self.columns, "rows": rows}).to_string()
    }

    /// Returns CSV without the final line break.
    pub(super) fn csv(&self) -> String {
        let mut writer = csv::Writer::from_writer(Vec::new());
        for record in std::iter::once(self.columns.clone()).chain(self.rows.iter().map(ShardRow::cells)) {
            writer.write_record(record).expect("all records have the header's length");
        }

        let bytes = writer.into_inner().expect("writing to a Vec cannot fail");
        String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(text: &str) -> Option<ResultSet> {
        ResultSet::parse(text, &Markers { field: "|".to_owned(), null: "~".to_owned() })
    }

    #[test]
    fn empty_strings_nulls_and_line_breaks_are_preserved() {
        let results = vec![(ShardId(0), parse("v\0\0~\0").unwrap()), (ShardId(3), parse("v\0a\nb\0").unwrap())];
        let combined = CombinedRows::new(results).unwrap();
        assert_eq!(combined.json(), r#"{"columns":["shard","v"],"rows":[[0,""],[0,null],[3,"a\nb"]]}"#);
        assert_eq!(combined.csv(), "shard,v\n0,\n0,\n3,\"a\nb\"");
    }

    #[test]
    fn output_that_is_not_one_table_is_rejected() {
        for text in ["", "1\n", "a|b\0c\0"] {
            assert_eq!(parse(text), None, "{text:?}");
        }
        let different = vec![(ShardId(0), parse("a\0").unwrap()), (ShardId(1), parse("b\0").unwrap())];
        assert!(CombinedRows::new(different).is_none());
    }
}
