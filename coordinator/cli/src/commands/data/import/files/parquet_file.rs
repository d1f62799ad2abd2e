//! Reads a Parquet file row by row.

use crate::commands::data::import::reader::ImportInputError;
use crate::commands::data::import::table::{Cells, Record, Schema, TabularInput};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use parquet::basic::{Compression, LogicalType, TimeUnit, Type as PhysicalType};
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::record::reader::RowIter;
use parquet::record::{Field, Row};
use parquet::schema::types::Type;
use serde::de::IgnoredAny;
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Once;

const REWRITE_HINT: &str = "rewrite it with `pyarrow.parquet.write_table(pyarrow.parquet.read_table(old), new)`";

thread_local! {
    /// Set while [`catch_panic`] runs on this thread.
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// Reads the footer. Fails if the file is truncated or uses an unsupported codec.
pub(super) fn open(path: &Path) -> io::Result<TabularInput> {
    let file = File::open(path)?;
    let reader = catch_panic(|| SerializedFileReader::new(file)).map_err(|reason| {
        io::Error::other(format!("the file is truncated or is not Parquet ({reason}); copy it again"))
    })?;

    for chunk in reader.metadata().row_groups().iter().flat_map(|group| group.columns()) {
        if matches!(chunk.compression(), Compression::BROTLI(_) | Compression::LZO) {
            return Err(io::Error::other(format!("Brotli and LZO compression are not supported; {REWRITE_HINT}")));
        }
    }

    let metadata = reader.metadata().file_metadata();
    let rows = u64::try_from(metadata.num_rows()).ok();
    let root = metadata.schema_descr().root_schema_ptr();
    let mut schema = Schema::default();
    for column in root.get_fields() {
        schema.columns.push(column.name().to_owned());
        if is_float_list(column) {
            schema.vector_columns.push(column.name().to_owned());
        }
    }

    let mut reader = RowIter::from_file_into(Box::new(reader));
    let records = (1_u64..).map_while(move |position| {
        let record = catch_panic(|| Ok(reader.next().transpose()?.map(|row| to_record(position, &row, &root))));
        Some(record.transpose()?.map_err(|reason| {
            let message =
                format!("the Parquet data is corrupt or unsupported ({reason}); copy it again, or {REWRITE_HINT}");
            ImportInputError::ReadRow { row: position, source: io::Error::other(message) }
        }))
    });

    Ok(TabularInput { schema, rows, records: Box::new(records) })
}

/// Runs `read`, and returns its error or panic as a message. The row reader panics on corrupt pages
/// and on types that it does not implement.
fn catch_panic<T>(read: impl FnOnce() -> Result<T, ParquetError>) -> Result<T, String> {
    static SILENCE_HOOK: Once = Once::new();
    SILENCE_HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_CATCHING.get() {
                report(info);
            }
        }));
    });

    IS_CATCHING.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(read));
    IS_CATCHING.set(false);

    match result {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(payload) => Err(payload.downcast::<String>().map_or_else(|_| "invalid data".to_owned(), |text| *text)),
    }
}

/// Converts a row. It is malformed if a value has `serde_json`'s reserved key.
fn to_record(position: u64, row: &Row, root: &Type) -> Record {
    let mut cells = Cells::new();
    for ((name, field), column) in row.get_column_iter().zip(root.get_fields()) {
        match to_raw_value(&TypedField { field, column }) {
            Ok(cell) => cells.insert(name.clone(), cell),
            Err(error) => return Record::malformed(position, format!("column `{name}`: {error}"), &row.to_string()),
        };
    }

    Record::new(position, cells)
}

/// Returns a group's child. Returns `parent` if there is no such child.
fn child(parent: &Type, index: usize) -> &Type {
    if parent.is_group() && index < parent.get_fields().len() { &parent.get_fields()[index] } else { parent }
}

/// Returns a list's element type, in the standard layout of 3 levels or a legacy layout.
fn element(list: &Type) -> &Type {
    let repeated = child(list, 0);
    if repeated.is_group() && repeated.get_fields().len() == 1 { child(repeated, 0) } else { repeated }
}

fn logical_type(column: &Type) -> Option<&LogicalType> {
    column.get_basic_info().logical_type_ref()
}

fn is_float_list(column: &Type) -> bool {
    let element = element(column);
    let is_list = column.get_basic_info().converted_type() == parquet::basic::ConvertedType::LIST;
    if !is_list || !element.is_primitive() {
        return false;
    }

    matches!(element.get_physical_type(), PhysicalType::FLOAT | PhysicalType::DOUBLE)
        || logical_type(element) == Some(&LogicalType::Float16)
}

/// Serializes a value as JSON. The row reader drops some logical types, so `column` supplies them.
struct TypedField<'a> {
    field: &'a Field,
    column: &'a Type,
}

impl Serialize for TypedField<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_type = |expected: LogicalType| logical_type(self.column) == Some(&expected);
        let is_nanos = || [true, false].into_iter().any(|utc| has_type(LogicalType::timestamp(utc, TimeUnit::NANOS)));

        match self.field {
            Field::Null => serializer.serialize_none(),
            Field::Bool(value) => value.serialize(serializer),
            Field::Byte(value) => value.serialize(serializer),
            Field::Short(value) => value.serialize(serializer),
            Field::Int(value) => value.serialize(serializer),
            Field::Long(nanos) if is_nanos() => serialize_time(*nanos, 1, serializer),
            Field::Long(value) => value.serialize(serializer),
            Field::UByte(value) => value.serialize(serializer),
            Field::UShort(value) => value.serialize(serializer),
            Field::UInt(value) => value.serialize(serializer),
            Field::ULong(value) => value.serialize(serializer),
            Field::Float16(value) => serialize_float(value.to_f32(), serializer),
            Field::Float(value) => serialize_float(*value, serializer),
            Field::Double(value) => serialize_float(*value, serializer),
            Field::Decimal(_) => serialize_json(self.field.to_string().trim_end_matches('.'), serializer),
            Field::Str(text) if has_type(LogicalType::Json) => serialize_json(text, serializer),
            Field::Str(text) => text.serialize(serializer),
            Field::Bytes(bytes) => match (<[u8; 16]>::try_from(bytes.data()), std::str::from_utf8(bytes.data())) {
                (Ok(uuid), _) if has_type(LogicalType::Uuid) => format_uuid(uuid).serialize(serializer),
                (_, Ok(text)) => text.serialize(serializer),
                (_, Err(_)) => STANDARD.encode(bytes.data()).serialize(serializer),
            },
            Field::Date(_) | Field::TimeMillis(_) | Field::TimeMicros(_) => {
                self.field.to_string().serialize(serializer)
            }
            Field::TimestampMillis(millis) => serialize_time(*millis, 1_000_000, serializer),
            Field::TimestampMicros(micros) => serialize_time(*micros, 1_000, serializer),
            Field::Group(row) => serializer.collect_map(
                row.get_column_iter()
                    .enumerate()
                    .map(|(index, (name, field))| (name, TypedField { field, column: child(self.column, index) })),
            ),
            Field::ListInternal(list) => {
                let column = element(self.column);
                serializer.collect_seq(list.elements().iter().map(|field| TypedField { field, column }))
            }
            Field::MapInternal(map) => {
                let column = child(child(self.column, 0), 1);
                serializer.collect_map(map.entries().iter().map(|(key, field)| {
                    let name = if let Field::Str(name) = key { name.clone() } else { key.to_string() };
                    (name, TypedField { field, column })
                }))
            }
        }
    }
}

/// Serializes an infinity as text, as PostgreSQL does in JSON. NaN becomes null, because pandas
/// uses it for a missing value.
fn serialize_float<S: Serializer>(value: impl Serialize + Into<f64> + Copy, serializer: S) -> Result<S::Ok, S::Error> {
    match value.into() {
        f64::INFINITY => "Infinity".serialize(serializer),
        f64::NEG_INFINITY => "-Infinity".serialize(serializer),
        _ => value.serialize(serializer),
    }
}

/// Serializes a time since the Unix epoch as RFC 3339, or as a number if it is out of range.
fn serialize_time<S: Serializer>(count: i64, unit_nanos: i128, serializer: S) -> Result<S::Ok, S::Error> {
    let nanos = i128::from(count) * unit_nanos;
    let is_in_range = (Timestamp::MIN.as_nanosecond()..=Timestamp::MAX.as_nanosecond()).contains(&nanos);
    if is_in_range && let Ok(time) = Timestamp::from_nanosecond(nanos) {
        return time.to_string().serialize(serializer);
    }

    count.serialize(serializer)
}

/// Serializes `text` verbatim if it is JSON, and otherwise as a string.
fn serialize_json<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    match serde_json::from_str::<&RawValue>(text) {
        Ok(json) => json.serialize(serializer),
        // The text is valid JSON that has the reserved key.
        Err(error) if serde_json::from_str::<IgnoredAny>(text).is_ok() => Err(S::Error::custom(error)),
        Err(_) => text.serialize(serializer),
    }
}

fn format_uuid(bytes: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_panic_becomes_an_error() {
        let page = 7;
        assert_eq!(catch_panic::<()>(|| panic!("bad page {page}")), Err("bad page 7".to_owned()));
    }
}
