//! Reads a JSON object that holds a whole table, in the orientations of pandas's `to_json`:
//!
//! - `columns`, the default: `{"id": {"0": "a", "1": "b"}}`, or with lists: `{"id": ["a", "b"]}`
//! - `index`: `{"0": {"id": "a"}, "1": {"id": "b"}}`
//! - `split`: `{"columns": ["id"], "index": [0, 1], "data": [["a"], ["b"]]}`
//! - `table`: `{"schema": {…}, "data": [{"index": 0, "id": "a"}]}`

use crate::commands::data::import::field::{EntryField, to_cell};
use crate::commands::data::import::table::{Cells, Record, Schema, TabularInput};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::collections::{BTreeSet, HashMap};
use std::fmt;

/// The column of the rows' labels.
const INDEX_COLUMN: &str = "index";

/// Returns `None` if the object is not a table, and so is a single row.
pub(super) fn parse(json: &[u8]) -> Option<TabularInput> {
    let object: Members = serde_json::from_slice(json).ok()?;
    let frame = from_split(&object)
        .or_else(|| from_table(&object))
        .or_else(|| from_nested_objects(&object))
        .or_else(|| from_lists(&object))?;

    Some(frame.into_table())
}

#[derive(Default)]
struct Frame {
    rows: Vec<Cells>,
    /// The label of each row, or empty.
    labels: Vec<Box<RawValue>>,
}

impl Frame {
    fn into_table(mut self) -> TabularInput {
        let columns: BTreeSet<&String> = self.rows.iter().flat_map(Cells::keys).collect();
        let mut schema = Schema { columns: columns.into_iter().cloned().collect(), is_open: true, ..Schema::default() };

        if !self.labels.is_empty() && !schema.columns.iter().any(|column| column == INDEX_COLUMN) {
            schema.columns.push(INDEX_COLUMN.to_owned());
            schema.ignored_columns.push(INDEX_COLUMN.to_owned());
            for (row, label) in self.rows.iter_mut().zip(self.labels) {
                row.insert(INDEX_COLUMN.to_owned(), label);
            }
        }

        let rows = Some(self.rows.len() as u64);
        let records = (1..).zip(self.rows).map(|(position, cells)| Ok(Record::new(position, cells)));
        TabularInput { schema, rows, records: Box::new(records) }
    }
}

fn from_split(object: &Members) -> Option<Frame> {
    let columns: Vec<&RawValue> = object.parse("columns")?;
    let data: Vec<Vec<Box<RawValue>>> = object.parse("data")?;
    if data.iter().any(|row| row.len() != columns.len()) {
        return None;
    }

    // The columns of a matrix are numbers.
    let to_name = |name: &&RawValue| serde_json::from_str(name.get()).unwrap_or_else(|_| name.get().to_owned());
    let names: Vec<String> = columns.iter().map(to_name).collect();
    let rows = data.into_iter().map(|row| names.iter().cloned().zip(row).collect()).collect();
    Some(Frame { rows, labels: object.parse("index").unwrap_or_default() })
}

fn from_table(object: &Members) -> Option<Frame> {
    object.parse::<Members>("schema")?;
    let mut rows: Vec<Cells> = object.parse("data")?;

    let has_labels = rows.iter().all(|row| row.contains_key(INDEX_COLUMN));
    let labels = rows.iter_mut().filter(|_| has_labels).filter_map(|row| row.remove(INDEX_COLUMN)).collect();
    Some(Frame { rows, labels })
}

fn from_nested_objects(object: &Members) -> Option<Frame> {
    let inner: Vec<Members> = object.parse_all()?;
    let first = inner.first()?;

    // Rows are labelled with numbers by default, and columns often have the name of a field.
    let is_by_row = match (object.are_numbered(), first.are_numbered()) {
        (true, false) => true,
        (false, true) => false,
        (true, true) | (false, false) => first.has_field_name() && !object.has_field_name(),
    };

    let mut frame = Frame::default();
    let mut positions: HashMap<&str, usize> = HashMap::new();
    for ((outer_name, _), members) in object.0.iter().zip(&inner) {
        for (inner_name, cell) in &members.0 {
            let (label, column) = if is_by_row { (outer_name, inner_name) } else { (inner_name, outer_name) };
            let position = *positions.entry(label).or_insert(frame.rows.len());
            if position == frame.rows.len() {
                frame.rows.push(Cells::new());
                frame.labels.push(to_cell(label));
            }

            // A repeated label would lose a row.
            if frame.rows[position].insert(column.clone(), (*cell).to_owned()).is_some() {
                return None;
            }
        }
    }

    Some(frame)
}

fn from_lists(object: &Members) -> Option<Frame> {
    let lists: Vec<Vec<Box<RawValue>>> = object.parse_all()?;
    let length = lists.first()?.len();
    if lists.len() < 2 || lists.iter().any(|list| list.len() != length) {
        return None;
    }

    let mut rows = vec![Cells::new(); length];
    for ((column, _), list) in object.0.iter().zip(lists) {
        for (row, cell) in rows.iter_mut().zip(list) {
            row.insert(column.clone(), cell);
        }
    }

    Some(Frame { rows, labels: Vec::new() })
}

/// The members of an object in their order, on which `--vectors` and `--row-keys` depend.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Members<'a> {
    fn parse<T: Deserialize<'a>>(&self, name: &str) -> Option<T> {
        let &(_, json) = self.0.iter().find(|(member, _)| member == name)?;
        serde_json::from_str(json.get()).ok()
    }

    fn parse_all<T: Deserialize<'a>>(&self) -> Option<Vec<T>> {
        self.0.iter().map(|&(_, json)| serde_json::from_str(json.get()).ok()).collect()
    }

    fn are_numbered(&self) -> bool {
        self.0.iter().all(|(name, _)| name.parse::<i64>().is_ok())
    }

    fn has_field_name(&self) -> bool {
        let fields = [EntryField::Key, EntryField::Value, EntryField::Vector];
        self.0.iter().any(|(name, _)| fields.iter().any(|field| field.column_names().contains(&name.as_str())))
    }
}

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MembersVisitor)
    }
}

struct MembersVisitor;

impl<'de> Visitor<'de> for MembersVisitor {
    type Value = Members<'de>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = map.next_entry()? {
            members.push(member);
        }

        Ok(Members(members))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(json: &str) -> Option<Vec<String>> {
        let records = parse(json.as_bytes())?.records;
        Some(records.map(|record| to_cell(&record.unwrap().cells).get().to_owned()).collect())
    }

    #[test]
    fn rows_keep_their_order_in_both_nested_orientations() {
        for json in [r#"{"a":{"9":1,"10":2}}"#, r#"{"9":{"a":1},"10":{"a":2}}"#] {
            assert_eq!(read(json).unwrap(), [r#"{"a":1,"index":"9"}"#, r#"{"a":2,"index":"10"}"#]);
        }
        for json in [r#"{"text":{"z":1,"y":2}}"#, r#"{"z":{"text":1},"y":{"text":2}}"#] {
            assert_eq!(read(json).unwrap(), [r#"{"index":"z","text":1}"#, r#"{"index":"y","text":2}"#]);
        }
    }

    #[test]
    fn lists_of_equal_length_are_columns() {
        assert_eq!(read(r#"{"a":[1,2],"b":[3,4]}"#).unwrap(), [r#"{"a":1,"b":3}"#, r#"{"a":2,"b":4}"#]);
    }

    #[test]
    fn single_row_is_not_a_table() {
        for json in ["{}", r#"{"id":1,"metadata":{"a":1}}"#, r#"{"vector":[1,2]}"#, r#"{"id":1,"data":[{"a":1}]}"#] {
            assert_eq!(read(json), None, "{json}");
        }
    }
}
