//! Joins columns such as `0,1,2` or `dim_1,dim_2,dim_3` into a vector, as a data frame writes a
//! matrix.

use super::MappingOptions;
use crate::commands::data::import::field::{EntryField, to_cell};
use crate::commands::data::import::table::{Cells, Schema, TabularInput};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// This many numbered columns are a vector even if the collection expects another size, so that the
/// error states both sizes. Fewer may be other data, such as `address1,address2`.
const MIN_EVIDENT_DIMENSIONS: usize = 32;

/// Replaces the numbered columns by one vector column, unless the table has a vector already.
/// `dimensions` are the collection's, or `None` if it is yet to be created.
pub(in super::super) fn join(table: TabularInput, options: &MappingOptions, dimensions: Option<u32>) -> TabularInput {
    let Some(components) = find(&table.schema, options, dimensions) else { return table };
    let TabularInput { mut schema, rows, records } = table;

    let name = format!("{}..{}", components[0], components[components.len() - 1]);
    schema.columns.retain(|column| !components.contains(column));
    schema.columns.push(name.clone());
    schema.vector_columns.push(name.clone());
    schema.dimensions = u32::try_from(components.len()).ok();

    let records = records.map(move |record| {
        let mut record = record?;
        let vector = take_vector(&mut record.cells, &components);
        record.cells.insert(name.clone(), vector);
        Ok(record)
    });
    TabularInput { schema, rows, records: Box::new(records) }
}

/// Returns the components' columns in order, if exactly one series of columns qualifies.
fn find(schema: &Schema, options: &MappingOptions, dimensions: Option<u32>) -> Option<Vec<String>> {
    let is_vector =
        |column: &String| EntryField::Vector.column_names().iter().any(|name| column.eq_ignore_ascii_case(name));
    if options.vector_column.is_some() || !schema.vector_columns.is_empty() || schema.columns.iter().any(is_vector) {
        return None;
    }

    let named = options.named_columns();
    let mut series: BTreeMap<&str, BTreeMap<usize, &String>> = BTreeMap::new();
    for column in schema.columns.iter().filter(|column| !named.contains(&column.as_str())) {
        let prefix = column.trim_end_matches(|character: char| character.is_ascii_digit());
        if let Ok(number) = column[prefix.len()..].parse() {
            series.entry(prefix).or_default().insert(number, column);
        }
    }

    series.retain(|prefix, columns| {
        let count = columns.len();
        let starts_at = |first: usize| columns.keys().copied().eq(first..first + count);
        let is_evident = count >= MIN_EVIDENT_DIMENSIONS || (prefix.is_empty() && starts_at(0));
        let has_expected_size = dimensions.is_some_and(|dimensions| dimensions as usize == count);
        count > 1 && (starts_at(0) || starts_at(1)) && (is_evident || has_expected_size)
    });

    let (_, columns) = series.pop_first()?;
    series.is_empty().then(|| columns.into_values().cloned().collect())
}

/// Removes the components' cells. A component that is not a finite number becomes null, which
/// rejects the row. If all cells are empty, the row has no vector.
fn take_vector(cells: &mut Cells, components: &[String]) -> Box<RawValue> {
    let mut numbers = Vec::with_capacity(components.len());
    let mut is_empty = true;
    for column in components {
        let cell = cells.remove(column);
        let json = cell.as_deref().map_or("null", RawValue::get);
        is_empty &= json == "null";

        // Excel writes decimal commas in many locales.
        numbers.push(json.trim_matches('"').trim().replace(',', ".").parse::<f64>().ok());
    }

    to_cell(&(!is_empty).then_some(numbers))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::commands::data::import::table::Record;

    fn find_in(columns: &str, dimensions: Option<u32>) -> Option<String> {
        let schema = Schema { columns: columns.split(',').map(str::to_owned).collect(), ..Schema::default() };
        find(&schema, &MappingOptions::default(), dimensions).map(|columns| columns.join(","))
    }

    #[test]
    fn series_is_a_vector_if_it_is_evident_or_has_the_expected_size() {
        assert_eq!(find_in("id,2,0,1", None).unwrap(), "0,1,2");
        assert_eq!(find_in("x1,x2,x3,line1,line2", Some(3)).unwrap(), "x1,x2,x3");
        for columns in ["line1,line2", "2020,2021,2022", "0,1,3", "0,1,2,embedding", "x1,x2,x3,y1,y2,y3"] {
            assert_eq!(find_in(columns, Some(3)), None, "{columns}");
        }
    }

    #[test]
    fn missing_component_is_null_and_empty_row_has_no_vector() {
        for (row, vector) in [(r#"{"0":"1,5","1":2}"#, "[1.5,2.0]"), (r#"{"0":"nan"}"#, "[null,null]"), ("{}", "null")]
        {
            let mut cells = Record::from_json(1, row.as_bytes()).cells;
            assert_eq!(take_vector(&mut cells, &["0".to_owned(), "1".to_owned()]).get(), vector);
        }
    }
}
